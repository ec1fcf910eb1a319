"""Notices when ranks change the globals of a module that they share.

In a real job each rank is a process, whose globals are its own and are lost when it crashes. Here
they would connect the ranks, and survive a restart.
"""

import functools
import gc
import itertools
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from emucoll.programs.modules import STATEFUL_CLASSES
from emucoll.programs.patching import namespace

_MAX_DEPTH, _MAX_ITEMS = 4, 100
"""How far into a global's value a change is noticed. A change of a container's size always is."""
_PLAIN_VALUES = (int, str, bytes, type(None))
_CACHED_FUNCTION = type(functools.cache(print))


class SharedGlobals:
    """The globals of some modules as they were before the ranks ran."""

    def __init__(self, program_module: str, module_names: Iterable[str]) -> None:
        self._program_module = program_module
        self._modules = {name: sys.modules[name] for name in module_names if name in sys.modules}
        self._before = self._fingerprints(self._modules)

    def watch(self, module_name: str) -> None:
        """Add a module that has just been imported."""
        self._modules[module_name] = sys.modules[module_name]
        self._before |= self._fingerprints([module_name])

    def changed(self) -> list[str]:
        """Return the globals that have changed. Those outside of the program's module have the
        name of their module, as in `helpers.CACHE`.
        """
        now = self._fingerprints(self._modules)
        return [name for name in now if now[name] != self._before.get(name)]

    def _fingerprints(self, module_names: Iterable[str]) -> dict[str, object]:
        fingerprints: dict[str, object] = {}
        for module_name in module_names:
            prefix = "" if module_name == self._program_module else f"{module_name}."
            for name, value in list(namespace(self._modules[module_name]).items()):
                if not name.startswith("__") and not issubclass(type(value), ModuleType):
                    fingerprints |= self._by_variable(prefix + name, value)
        return fingerprints

    def _by_variable(self, name: str, value: Any) -> dict[str, object]:
        """Each attribute of one of the user's classes counts as a variable of its own."""
        if not (issubclass(type(value), type) and value.__module__ in self._modules):
            return {name: self._fingerprint(value, _MAX_DEPTH)}
        fingerprints: dict[str, object] = {name: id(value)}
        for attribute, field in list(vars(value).items()):
            if not attribute.startswith("__"):
                fingerprints[f"{name}.{attribute}"] = self._fingerprint(field, _MAX_DEPTH - 1)
        return fingerprints

    def _fingerprint(self, value: Any, depth: int) -> object:
        """Return something that differs once a value, or what it contains, has changed."""
        kind = type(value)  # `isinstance` would run the code of a proxy
        if kind in _PLAIN_VALUES:
            return value
        if kind in (float, itertools.count, bytearray):
            return repr(value)
        if kind is _CACHED_FUNCTION:
            return value.cache_info().currsize if value.__module__ in self._modules else id(value)
        if issubclass(kind, STATEFUL_CLASSES):  # the module was imported too early to be copied
            return id(value), *(field for field in vars(value).values() if isinstance(field, int))
        parts = self._parts(value) if depth else None
        if parts is None:
            return id(value)
        first_parts = itertools.islice(parts, _MAX_ITEMS)
        return id(value), len(parts), [self._fingerprint(part, depth - 1) for part in first_parts]

    def _parts(self, value: Any) -> Any:
        """Return the values in a container or in an object of the user's; None for other things."""
        kind = type(value)
        if issubclass(kind, dict):
            return dict.values(value)
        if issubclass(kind, list | tuple | set | deque):
            return value
        if kind is FunctionType and value.__module__ in self._modules:
            defaults = *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()
            return [*defaults, *vars(value).values(), *gc.get_referents(*value.__closure__ or ())]
        if kind in (staticmethod, classmethod):
            return [value.__func__]
        owner = value if issubclass(kind, type) else kind
        if kind is not SimpleNamespace and owner.__module__ not in self._modules:
            return None
        attributes: Mapping[str, object] = getattr(value, "__dict__", {})
        return [field for name, field in attributes.items() if not name.startswith("__")]
