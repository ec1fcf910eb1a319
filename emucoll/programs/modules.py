"""Watches the first import of the user's code, which happens before any rank exists.

emucoll only inspects its result, or lets the ranks share it if they could not tell. So it must
leave nothing behind that acts for a rank, such as a signal handler or a running thread.
"""

import concurrent.futures.thread
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

from emucoll.programs.calls import innermost_users_frame
from emucoll.programs.patching import Patches, namespace
from emucoll.source_files import is_installed, is_users_file, name_line

_first_import: FirstImport | None = None


class FirstImport:
    """What the user's own code does while it is imported."""

    def __init__(self, module_name: str) -> None:
        self._package = module_name.partition(".")[0]
        self.first_question: str | None = None
        """The `file:line` that has first asked for something that is a rank's own."""
        self.threads: dict[threading.Thread, str] = {}
        """The threads that it has started, each with the `file:line`."""
        self.to_undo: list[Callable[[], object]] = []
        """Takes back its effects, in case each rank imports the modules itself."""
        self._has_ended = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Return the context in which to import the code."""
        global _first_import
        outer, _first_import = _first_import, self
        start, add_handler = threading.Thread.start, logging.Logger.addHandler

        def add_until_copied(logger: logging.Logger, handler: logging.Handler) -> None:
            undo_if_copied(partial(logger.removeHandler, handler))
            add_handler(logger, handler)

        try:
            with Patches() as patches:
                patches.set(threading.Thread, "start", lambda thread: self._start(thread, start))
                patches.set(logging.Logger, "addHandler", add_until_copied)
                yield
        finally:
            _first_import, self._has_ended = outer, True
            for thread in self.threads:  # at its exit, Python would wait for those of a pool
                concurrent.futures.thread._threads_queues.pop(thread, None)  # type: ignore[attr-defined]

    def is_own(self, frame: FrameType | None) -> bool:
        """Return whether a frame runs the user's own code, and not Python's or a library's."""
        if frame is None or not is_users_file(frame.f_code.co_filename):
            return False
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        return package == self._package or not is_installed(frame.f_code.co_filename, package)

    def _start(self, thread: threading.Thread, start: Any) -> None:
        """Start a real thread, for which the import may wait. No thread can be killed, so this one
        stops for good at its first line after the import.
        """
        frame = innermost_users_frame()
        if frame is not None and self.is_own(frame):
            self.threads[thread], run = _line_of(frame), thread.run

            def run_traced() -> None:
                sys.settrace(self._stop_after_import)
                run()

            vars(thread).update(run=run_traced, _daemonic=True)
        start(thread)

    def _stop_after_import(self, frame: FrameType, _event: str, _value: object) -> Any:
        # Within a library, the thread may hold a lock that others need.
        if frame.f_code.co_filename != threading.__file__ and not self.is_own(frame):
            return None
        if self._has_ended:
            threading.Event().wait()
        return self._stop_after_import


def _line_of(frame: FrameType) -> str:
    return name_line((frame.f_code.co_filename, frame.f_lineno))


def root_of(package: str) -> str:
    """Return the folder of `sys.path` in which a top-level module or package was found."""
    names = namespace(sys.modules[package]) if package in sys.modules else {}
    location = next(iter(names.get("__path__") or ()), None) or names.get("__file__") or ""
    return str(location).rpartition("/")[0]


def copy_modules_if_imported_by(frame: FrameType | None) -> bool:
    """Return whether a frame runs the user's own code at its first import. If so, each rank will
    import its own modules.
    """
    if frame is None or _first_import is None or not _first_import.is_own(frame):
        return False
    _first_import.first_question = _first_import.first_question or _line_of(frame)
    return True


def is_asked_at_import() -> bool:
    """Return whether the user's own code is reading a rank's identity at its first import."""
    return _first_import is not None and copy_modules_if_imported_by(innermost_users_frame())


def undo_if_copied(undo: Callable[[], object]) -> None:
    """If the user's own code is being first imported, and ranks get copies, call this then."""
    if _first_import is not None and _first_import.is_own(innermost_users_frame()):
        _first_import.to_undo.append(undo)


def first_question() -> str | None:
    """Return the line of the running first import that has asked for what is a rank's own."""
    return None if _first_import is None else _first_import.first_question
