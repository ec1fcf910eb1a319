"""Gives each rank its own copy of a program's modules, if one import cannot serve all ranks.

`RANK = int(os.environ["RANK"])` at the top of a module is common, and one shared import would give
all ranks the same value. It would also give them the same `STOP = threading.Event()`. Other
programs are imported once, which saves time and memory.
"""

import importlib
import logging
import queue
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import copy
from functools import cache
from importlib.machinery import ModuleSpec
from types import CodeType, FrameType, ModuleType
from typing import Any

from emucoll.programs.calls import innermost_users_frame
from emucoll.programs.patching import Patches, Redirect, namespace
from emucoll.programs.process import EmulatedProcess
from emucoll.source_files import is_installed, is_own_file, is_users_file

STATEFUL_CLASSES = (
    *(threading.Thread, threading.Event, threading.Condition, threading.Semaphore),
    *(threading.BoundedSemaphore, threading.Barrier, threading.Timer),
    *(queue.Queue, ThreadPoolExecutor),
)
"""One of these that is made at import would connect all ranks, and would wait on real locks."""
_LOGGING_CLASSES = (logging.Filterer, logging.Filter, logging.Formatter, logging.LoggerAdapter)
_first_import: "FirstImport | None" = None


class FirstImport:
    """Watches the import of a program, which happens before any rank exists."""

    def __init__(self, module_name: str) -> None:
        self._package = module_name.partition(".")[0]
        self._known_before = set(sys.modules)
        self._askers: set[str] = set()
        """The top-level packages whose code has asked for something that is a rank's own."""
        self.first_question: str | None = None
        """The `file:line` at which that happened first."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Return the context in which to import the program."""
        global _first_import
        _first_import = self
        try:
            with Patches() as patches:
                for cls in STATEFUL_CLASSES:
                    patches.set(cls, "__init__", _noting_caller(vars(cls)["__init__"]))
                yield
        finally:
            _first_import = None

    def own_package(self, frame: FrameType | None) -> str | None:
        """Return a frame's top-level package; None for Python's own and for libraries."""
        if frame is None or not is_users_file(frame.f_code.co_filename):
            return None
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        is_library = package != self._package and is_installed(frame.f_code.co_filename, package)
        return None if is_library else package

    def note_question(self, frame: FrameType | None) -> bool:
        """Record the frame's package and return True, if it is the program's own."""
        if frame is None or (package := self.own_package(frame)) is None:
            return False
        self._askers.add(package)
        self.first_question = self.first_question or f"{frame.f_code.co_filename}:{frame.f_lineno}"
        return True

    def note_host_name(self, frame: FrameType | None) -> None:
        """Record that a frame has asked for the host's name, unless it is a logger of another
        package. A wrong name in its lines is not worth a copy of that package for each rank.
        """
        is_logger = frame is not None and isinstance(frame.f_locals.get("self"), _LOGGING_CLASSES)
        if not is_logger or self.own_package(frame) == self._package:
            self.note_question(frame)

    def modules_to_copy(self) -> dict[str, ModuleType]:
        """Return the modules that each rank has to import for itself: none, or all new ones that
        lie beside the program or beside a module that has asked.
        """
        return self._modules_beside({self._package, *self._askers}) if self._askers else {}

    def modules_to_copy_with_faults(self, own_modules: Iterable[str]) -> dict[str, ModuleType]:
        """Return all of the user's modules if some lie in another folder than the program, as a
        checkout of a library does. A restart must reset their state, too.
        """
        packages = {name.partition(".")[0] for name in own_modules} | {self._package}
        if len({root_of(package) for package in packages}) == 1:
            return self.modules_to_copy()
        return self.copyable_modules(own_modules)

    def copyable_modules(self, own_modules: Iterable[str]) -> dict[str, ModuleType]:
        """Return all of the user's modules. One that was imported before the program may have been
        configured since, so it is left out.
        """
        packages = {name.partition(".")[0] for name in own_modules} | {self._package}
        return self._modules_beside(packages | self._askers)

    def _modules_beside(self, packages: set[str]) -> dict[str, ModuleType]:
        roots = {root_of(package) for package in packages}
        for name in sys.modules.keys() - self._known_before:
            root = root_of(package := name.partition(".")[0])
            if root and root in roots and not is_installed(root, package):
                packages.add(package)
        return {
            name: module
            for name, module in sys.modules.items()
            if name.partition(".")[0] in packages
            and name not in self._known_before
            and not str(namespace(module).get("__file__")).endswith(".so")
        }


def root_of(package: str) -> str:
    """Return the folder of `sys.path` in which a top-level module or package was found."""
    names = namespace(sys.modules[package]) if package in sys.modules else {}
    location = next(iter(names.get("__path__") or ()), None) or names.get("__file__") or ""
    return str(location).rpartition("/")[0]


def is_own_module(spec: ModuleSpec) -> bool:
    """Return whether a module is a Python file of the user's."""
    file = spec.origin or ""
    return file.endswith(".py") and is_own_file(file) and not is_installed(file, spec.name)


def is_programs_import(frame: FrameType | None) -> bool:
    """Return whether a frame runs the program's own code at its first import."""
    return _first_import is not None and _first_import.own_package(frame) is not None


def copy_modules_if_imported_by(frame: FrameType | None) -> bool:
    """Return `is_programs_import(frame)`. If it is True, each rank will import its own modules."""
    return _first_import is not None and _first_import.note_question(frame)


def is_asked_at_import() -> bool:
    """Return whether the program's own code is reading a rank's identity at first import."""
    return _first_import is not None and _first_import.note_question(innermost_users_frame())


def note_host_name_at_import() -> None:
    """Have the modules copied if the program's own code is asking for its host at first import."""
    if _first_import is not None:
        _first_import.note_host_name(innermost_users_frame())


class OwnedByRank(Redirect):
    """Makes something that ranks must not share, so a call at import has the modules copied."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        """See Redirect."""
        copy_modules_if_imported_by(sys._getframe(1))
        return super().__call__(*arguments, **keywords)


def _noting_caller(constructor: Callable[..., None]) -> Callable[..., None]:
    def construct(*arguments: object, **keywords: object) -> None:
        copy_modules_if_imported_by(sys._getframe(1))
        constructor(*arguments, **keywords)

    return construct


class ModuleCopier:
    """An entry of `sys.meta_path` that imports modules again from code that is compiled once."""

    def __init__(self, originals: Mapping[str, ModuleType], patches: Patches) -> None:
        """Stay in place until `patches` is closed, which also puts the originals back."""
        self._originals = originals
        self._code: Callable[[str], CodeType] = cache(self._compile)
        sys.meta_path.insert(0, self)
        patches.callback(sys.meta_path.remove, self)
        patches.callback(sys.modules.update, originals)

    def import_for(self, process: EmulatedProcess, module_name: str) -> ModuleType:
        """Import the program's module for the running rank, and return it."""
        for name in (*self._originals, *process.shared.modules_imported_by_each):
            sys.modules.pop(name, None)
        module = importlib.import_module(module_name)
        process.modules = {
            name: sys.modules[name] for name in self._originals if name in sys.modules
        }
        return module

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        spec: ModuleSpec | None = getattr(self._originals.get(name), "__spec__", None)
        if spec is None or not spec.has_location or not hasattr(spec.loader, "get_code"):
            return None  # Python finds it as before
        spec = copy(spec)
        spec.loader = self  # type: ignore[assignment]
        return spec

    def create_module(self, _spec: ModuleSpec) -> None:
        """See `importlib.abc.Loader`."""

    def exec_module(self, module: ModuleType) -> None:
        """See `importlib.abc.Loader`."""
        exec(self._code(module.__name__), vars(module))

    def _compile(self, name: str) -> CodeType:
        spec: Any = self._originals[name].__spec__
        code: CodeType = spec.loader.get_code(name)
        return code
