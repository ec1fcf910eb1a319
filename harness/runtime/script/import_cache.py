"""Spares the ranks of a script from repeating each other's work while they import.

In the checkout of a framework, imports take nine tenths of a small run. The cache is a temporary
folder that lasts for one run, or for all runs that a check makes with one revision.
"""

import hashlib
import marshal
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import CodeType

CACHE_VARIABLE = "_EMUCOLL_IMPORT_CACHE"
"""A check names the folder in this variable. The folder has to bypass the layer."""
INPUTS_JOURNAL = "inputs"
"""The file in that folder that tells the check which paths a script has read, missed or listed."""


class ImportCache:
    """The compiled code of the user's files, and the slow modules that all ranks have imported."""

    def __init__(self, folder_of_run: str) -> None:
        self._folder = Path(os.environ.get(CACHE_VARIABLE, folder_of_run))
        self._list_of_modules = self._folder / "shared-modules"

    def compile_once(self, path: str, source: bytes, make: Callable[[], CodeType]) -> CodeType:
        """Return the code that `make` has returned for this source, in whichever process."""
        key = hashlib.sha256(os.fsencode(path) + b"\0" + source).hexdigest()
        with ExitStack() as stack:
            try:
                file = stack.enter_context(open(self._folder / key, "a+b", buffering=0))
                file.seek(0)
                os.lockf(file.fileno(), os.F_LOCK, 0)  # ranks import the same files at once
            except OSError:
                return make()
            with suppress(EOFError):  # it is new, or its writer was killed
                code: CodeType = marshal.loads(file.read())
                return code
            code = make()
            with suppress(OSError):
                file.truncate(0)
                file.write(marshal.dumps(code))
            return code

    def shared_modules(self, command: str) -> tuple[str, ...]:
        """Return the modules that the ranks of the previous run shared, if it had this command."""
        try:
            earlier_command, _, names = self._list_of_modules.read_text("ascii").partition("\n")
        except OSError:
            return ()
        return tuple(names.split()) if earlier_command == command else ()

    def keep_shared_modules(self, command: str, names: Iterable[str]) -> None:
        """Let the next run import these modules once, before it starts its first ranks."""
        with suppress(OSError):
            self._list_of_modules.write_text("\n".join([command, *names]), "ascii")
