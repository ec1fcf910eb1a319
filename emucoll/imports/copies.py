"""Gives each rank its own copy of the user's modules, unless it is proven that they keep no state.

A copy is a new import, from code that is compiled once. A rank's copies are in `sys.modules` for
each of its turns, where `import` and `pickle` look for them. Installed packages remain shared.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from functools import cached_property
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from io import StringIO
from time import thread_time
from types import CodeType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from emucoll.imports.log_handlers import separate_handlers
from emucoll.imports.repetition import prepare_for_repeated_imports
from emucoll.imports.stateless import find_state
from emucoll.source_files import is_installed, loaded_own_modules, own_modules

Copies: TypeAlias = dict[str, ModuleType]
"""The modules of one rank, by name."""


class Turn(NamedTuple):
    """Whose copies are in `sys.modules`."""

    modules: UsersModules
    copies: Copies


_turn: Turn | None = None
_STATE = "<state>"
"""The name of an entry among a rank's copies that is never in `sys.modules`."""


def present_turn() -> Turn | None:
    """Return whose copies are in `sys.modules`; None for the originals."""
    return _turn


class _Loader(SourceFileLoader):
    """Loads one module again and again."""

    @cached_property
    def code(self) -> CodeType:
        # A profile and a check add their marks in the method of the base class.
        code = super().get_code(self.name) if self.path else None
        return code or compile("", "<namespace package>", "exec")

    def get_code(self, fullname: str) -> CodeType:
        return self.code


def _is_importing_copy() -> bool:
    frame = sys._getframe().f_back
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame is not None and isinstance(frame.f_globals.get("__loader__"), _Loader)


class _Finder:
    """An entry of `sys.meta_path` that spares each rank the search for its modules."""

    @staticmethod
    def find_spec(name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        return None if _turn is None else _turn.modules.specs.get(name)


def _install() -> None:
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
        prepare_for_repeated_imports(_is_importing_copy)
        separate_handlers(_state_of_rank)


def _state_of_rank() -> dict[Any, Any] | None:
    """Return a dictionary that lasts as long as the running rank's copies."""
    if _turn is None:
        return None
    if _STATE not in _turn.copies:
        _turn.copies[_STATE] = ModuleType(_STATE)
    return vars(_turn.copies[_STATE])


def _resident_bytes() -> int:
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


class UsersModules:
    """A module that the user has named, with all of the user's modules that it may import."""

    def __init__(self, root: str, imported: Iterable[str]) -> None:
        """`root` has been imported. That has added the modules `imported`, perhaps by names that
        it has computed.
        """
        self.root = root
        package = root.partition(".")[0]

        def is_library(file: str, name: str) -> bool:
            return is_installed(file, name) and name.partition(".")[0] != package

        loaded = loaded_own_modules(imported).items()
        roots = [root, *(name for name, file in loaded if not is_library(file, name))]
        files = own_modules(roots, is_library)
        files = {name: file for name, file in files.items() if file.endswith(".py")}
        files.pop("__main__", None)  # it is emucoll, or the script that has called emucoll
        self.files = files
        """The source of each module by its name, including those that are not imported yet."""
        self.copied_because = find_state(files)
        """The variable or the line that may give ranks a state; None if they share the modules."""
        self.copy_bytes = 0
        """About how much memory a copy has needed as rank 0 of 1."""
        self._patches: list[tuple[object, str, object]] = []
        """The functions and classes that the first import has put into libraries, by their place.
        Those of a copy are taken out again, since each would wrap the one before.
        """
        self.names: set[str] = set()
        self.specs: dict[str, ModuleSpec] = {}
        """How to import each of these that has been imported before."""
        self._templates: dict[str, dict[str, Any]] = {}
        """The globals of each such module before its code runs."""
        for name in files:
            self._add(name, files[name])
        self._known = set(sys.modules)
        self._known_count = len(sys.modules)

    def _add(self, name: str, file: str) -> None:
        """Let each rank import a module for itself. The file of a namespace package is empty."""
        self.names.add(name)
        parent = name.rpartition(".")[0]
        if parent and parent not in self.names:  # it gets the module as an attribute
            self._add(parent, getattr(sys.modules.get(parent), "__file__", None) or "")
        if name in sys.modules:
            folders = getattr(sys.modules[name], "__path__", None)
            spec = spec_from_file_location(name, file, loader=_Loader(name, file))
            assert spec is not None
            spec.submodule_search_locations = None if folders is None else list(folders)
            spec.has_location = bool(file)
            self.specs[name], self._templates[name] = spec, vars(module_from_spec(spec))

    def take_turn(self, copies: Copies, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function with a rank's copies in `sys.modules`. What it imports of the user's
        modules is added to them.
        """
        global _turn
        if _turn is None and len(sys.modules) != self._known_count:
            self._add_new_modules()  # the ranks of other code may have imported and changed them
        # Turns can nest: a rank that closes a channel resumes its peer at once.
        outer, _turn = _turn, Turn(self, copies)
        hidden: Copies = {}
        self._exchange(copies, hidden)
        try:
            return function(*arguments)
        finally:
            _turn = outer
            self._exchange(hidden, copies)
            if outer is None and len(self.specs) < len(self.names):
                self._keep_first_copies(copies)
            if outer is None and len(sys.modules) != self._known_count:
                copies.update(self._add_new_modules())

    def _exchange(self, shown: Copies, taken: Copies) -> None:
        """Move the user's modules from `sys.modules` to `taken`, and show others in their place."""
        for name in self.names:
            if (module := sys.modules.pop(name, None)) is not None:
                taken[name] = module
            if name in shown:
                sys.modules[name] = shown[name]

    def _add_new_modules(self) -> Copies:
        """Add those of the user's that have been imported by a computed name, and return them."""
        added = {}
        for name, file in loaded_own_modules(sys.modules.keys() - self._known - self.names).items():
            if file.endswith(".py") and not is_installed(file, name):
                added[name] = sys.modules[name]
                self._add(name, file)
        self._known, self._known_count = set(sys.modules), len(sys.modules)
        return added

    def _keep_first_copies(self, copies: Copies) -> None:
        """Let the first copy of a module that only ranks import stand for its original. A sweep
        looks there for the files on which a result depends.
        """
        # A namespace package looks for its folders in its parent, which has to come first.
        for name in sorted((self.names - self.specs.keys()) & copies.keys()):
            file = getattr(sys.modules.setdefault(name, copies[name]), "__file__", None)
            self._add(name, file or "")

    def import_root(self) -> ModuleType:
        """Return the named module of the rank whose turn it is, and import it if need be."""
        _install()
        folders = len(sys.path)
        try:
            return self._import(self.root)
        finally:
            for owner, name, value in self._patches:
                setattr(owner, name, value)
            if len(sys.path) > folders:  # or it would get the same folder from every rank
                sys.path[:] = dict.fromkeys(sys.path)

    def _import(self, name: str) -> ModuleType:
        """Do what `importlib.import_module` does, in a tenth of its time."""
        if name not in self._templates:  # such as an extension module, which cannot be copied
            return import_module(name)
        parent_name, _, last = name.rpartition(".")
        parent = self._import(parent_name) if parent_name else None
        if name not in sys.modules:
            module = sys.modules[name] = ModuleType(name)
            vars(module).update(self._templates[name])
            exec(module.__loader__.code, vars(module))  # type: ignore[union-attr]
            if parent is not None:
                setattr(parent, last, sys.modules[name])
        return sys.modules[name]

    def try_copy(self) -> None:
        """Learn what a copy needs, and what it replaces in libraries. Raises what it raises."""
        _install()
        # `isinstance` would load a lazy object.
        owners: list[Any] = [mod for mod in [*sys.modules.values()] if type(mod) is ModuleType]
        for name in self.specs:
            owners += [v for v in vars(sys.modules[name]).values() if issubclass(type(v), type)]
        contents = [(owner, dict(vars(owner))) for owner in owners]
        before_bytes, copies = _resident_bytes(), Copies()
        try:
            self.take_turn(copies, self.import_root)
            self.copy_bytes = _resident_bytes() - before_bytes
        finally:
            for owner, before in contents:
                now = vars(owner)
                for name, value in before.items():
                    if now.get(name) is not value and callable(value):
                        self._patches.append((owner, name, value))
                        setattr(owner, name, value)

    @contextmanager
    def spare_copy(self) -> Iterator[None]:
        """Import the modules for no rank, so that the cost can be measured within the block."""
        copies: Copies = {}
        # Only the first import of code that ranks share has to succeed, and to show its output.
        with suppress(Exception), redirect_stdout(StringIO()):
            self.take_turn(copies, self.import_root)
        yield
        for module in copies.values():
            vars(module).clear()  # its functions refer to it, and the collector may be off

    @cached_property
    def import_s(self) -> float:
        """The CPU time of an import, without that of compiling and of installed packages."""
        for spec in self.specs.values():
            spec.loader.get_code(spec.name)  # type: ignore[union-attr]
        began_s = thread_time()
        with self.spare_copy():
            return thread_time() - began_s
