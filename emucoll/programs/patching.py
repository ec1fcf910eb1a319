"""Replaces functions and classes wherever modules have bound them, and puts them back."""

import sys
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from emucoll.programs.process import CURRENT, NotEmulated
from emucoll.rebinding import rebind_within
from emucoll.source_files import is_installed, is_users_file

_UNPATCHED_MODULES = ("emucoll", "_socket", "_signal", "posix")
"""emucoll itself, and the modules in C, through which Python's imports reach the originals."""
_KEEPERS_OF_ORIGINALS = ("sched", "selectors", "timeit")
"""Python's own modules that keep a clock or a wait in a default argument or a class attribute."""
_ABSENT = object()
ImportWrapper = Callable[[str, Callable[[], None]], None]
"""Gets the name of a module, and the function that executes its code."""


class Redirect:
    """Stands in for a function or a class. A rank that calls it gets `emulated`, with its
    EmulatedProcess as the first argument. For everything else it behaves as the original.

    Unlike a function, it does not become a method where a class keeps it as an attribute.
    """

    def __init__(self, original: Any, emulated: Callable[..., Any], base: type | None = None):
        """`base` is what subclasses inherit from in place of the original class."""
        self.__wrapped__, self._emulated, self._base = original, emulated, base or original

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        """Call the emulation within a rank, and else the original."""
        process = CURRENT.get()
        if process is None:
            return self.__wrapped__(*arguments, **keywords)
        return self._emulated(process, *arguments, **keywords)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __mro_entries__(self, _bases: object) -> tuple[type]:
        return (self._base,)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, (self.__wrapped__, self._base))

    def __subclasscheck__(self, subclass: type) -> bool:
        return issubclass(subclass, (self.__wrapped__, self._base))

    # Annotations such as `TCPStore | None` and `SimpleQueue[int]` are evaluated at import.
    def __or__(self, other: object) -> Any:
        return self.__wrapped__ | getattr(other, "__wrapped__", other)

    def __ror__(self, other: object) -> Any:
        return other | self.__wrapped__

    def __getitem__(self, item: object) -> Any:
        return self.__wrapped__[item]


def refuse(name: str, advice: str) -> Callable[..., None]:
    """Return an emulation that stops the rank, because `name` has none."""

    def stop(*_arguments: object, **_keywords: object) -> None:
        raise NotEmulated(name, advice)

    return stop


class Patches(ExitStack):
    """Changes to modules and classes, which are undone when this is closed."""

    def __init__(self, keepers: Container[str] = _KEEPERS_OF_ORIGINALS) -> None:
        """`rebind` also searches the functions and classes of the packages in `keepers`."""
        super().__init__()
        self._keepers = keepers
        self._postponed: list[Redirect] | None = None

    @contextmanager
    def rebinding_together(self) -> Iterator[None]:
        """Postpone `rebind` to the end of the block, so that all modules are searched only once."""
        postponed: list[Redirect] = []
        self._postponed = postponed
        try:
            yield
        finally:
            self._postponed = None
        self.rebind(postponed)

    def rebind(self, redirects: Iterable[Redirect]) -> None:
        """Put each redirect in its original's place in every module, including modules that have
        done `from time import sleep`. Modules that are imported meanwhile are restored, too.
        """
        if self._postponed is not None:
            self._postponed += redirects
            return
        redirects = list(redirects)
        # Globals are matched by `id`, because they may be unhashable or define their own `==`.
        _rebind({id(redirect.__wrapped__): redirect for redirect in redirects}, self._keepers)
        originals = {id(redirect): redirect.__wrapped__ for redirect in redirects}
        self.callback(_rebind, originals, self._keepers)

    def set(self, owner: object, name: str, value: object) -> None:
        """Replace one attribute of a module or a class."""
        # Not `getattr`: an inherited attribute is restored by deleting the override, and a
        # descriptor such as `staticmethod` must be put back as it was.
        previous = vars(owner).get(name, _ABSENT)
        setattr(owner, name, value)
        if previous is _ABSENT:
            self.callback(delattr, owner, name)
        else:
            self.callback(setattr, owner, name, previous)

    def method(self, owner: type, name: str, emulated: Callable[..., Any]) -> None:
        """Replace a method within ranks. `emulated` gets the EmulatedProcess, the original method,
        and then the instance and the arguments.
        """
        original = getattr(owner, name)

        def dispatch(*arguments: Any, **keywords: Any) -> Any:
            process = CURRENT.get()
            if process is None:
                return original(*arguments, **keywords)
            return emulated(process, original, *arguments, **keywords)

        self.set(owner, name, dispatch)

    def wrap_imports(self, selects: Callable[[ModuleSpec], bool], wrapper: ImportWrapper) -> None:
        """Let `wrapper` execute the selected ones of the modules that are imported from now on."""
        finder = _WrappingFinder(selects, wrapper)
        sys.meta_path.insert(0, finder)
        self.callback(sys.meta_path.remove, finder)


class _WrappingFinder:
    """An entry of `sys.meta_path` that asks the other finders, and wraps some of their loaders."""

    def __init__(self, selects: Callable[[ModuleSpec], bool], wrapper: ImportWrapper) -> None:
        self._selects, self._wrapper = selects, wrapper
        self._is_searching = False

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        spec = self._ask_others(name, path, target)
        if spec is None or spec.loader is None or not self._selects(spec):
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_wrapped(module: ModuleType) -> None:
            vars(loader).pop("exec_module", None)
            self._wrapper(name, lambda: execute(module))

        loader.exec_module = execute_wrapped
        return spec

    def _ask_others(self, name: str, path: Any, target: Any) -> ModuleSpec | None:
        if self._is_searching:  # another finder is asking all others, too
            return None
        self._is_searching = True
        try:
            finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
            specs = (finder.find_spec(name, path, target) for finder in finders)
            return next(filter(None, specs), None)
        finally:
            self._is_searching = False


def patchable_modules() -> Iterator[ModuleType]:
    """Yield the loaded modules in which names are replaced."""
    for name, module in list(sys.modules.items()):
        # `isinstance` would ask a lazy module for its class, and so import it.
        is_module = issubclass(type(module), ModuleType)
        if is_module and name.partition(".")[0] not in _UNPATCHED_MODULES:
            yield module


def namespace(module: ModuleType) -> dict[str, Any]:
    """Return a module's globals, without triggering the import of a lazy module."""
    names: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return names


def _rebind(replacements: dict[int, Any], keepers: Container[str]) -> None:
    """Replace every global whose `id` is a key of `replacements`."""
    for module in patchable_modules():
        names = namespace(module)
        if not replacements.keys().isdisjoint(map(id, names.values())):
            for name, value in list(names.items()):
                names[name] = replacements.get(id(value), value)
        # Searching the functions of all installed packages would take seconds with PyTorch.
        file, name = str(names.get("__file__") or "<frozen>"), str(names.get("__name__"))
        is_keeper = name.partition(".")[0] in keepers
        if is_keeper or (is_users_file(file) and not is_installed(file, name)):
            rebind_within(names, replacements)
