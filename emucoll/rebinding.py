"""Replaces the references to a function that a module has taken when it was imported.

Setting `os.scandir` does not reach `scandir = staticmethod(os.scandir)` in a class, or the default
in `def close(unlink=os.unlink)`. Each release of Python has other such places.
"""

from collections.abc import Mapping
from types import FunctionType
from typing import Any

Replacements = Mapping[int, Any]
"""New values by the `id` of the old ones, which may be unhashable or define their own `==`."""


def rebind_within(names: Mapping[str, Any], replacements: Replacements) -> None:
    """Replace the default arguments and class attributes of all that a module defines. `names` are
    the module's globals.
    """
    for value in list(names.values()):
        _rebind_definition(value, names.get("__name__"), replacements)


def _rebind_definition(value: Any, module_name: object, replacements: Replacements) -> None:
    # `isinstance` would ask a lazy object for its class, and so load it.
    if type(value) is FunctionType and value.__module__ == module_name:
        _rebind_defaults(value, replacements)
        _rebind_definition(vars(value).get("__wrapped__"), module_name, replacements)
    elif issubclass(type(value), type) and vars(value).get("__module__") == module_name:
        for name, member in list(vars(value).items()):
            is_wrapped = type(member) is staticmethod or type(member) is classmethod
            old = member.__func__ if is_wrapped else member
            if id(old) in replacements:
                new = replacements[id(old)]
                setattr(value, name, type(member)(new) if is_wrapped else new)
            elif type(old) is FunctionType:
                _rebind_definition(old, module_name, replacements)


def _rebind_defaults(function: FunctionType, replacements: Replacements) -> None:
    # Python stops optimizing the calls of a function whose defaults were set, even to equal ones.
    defaults = function.__defaults__ or ()
    if defaults and any(id(old) in replacements for old in defaults):
        function.__defaults__ = tuple(replacements.get(id(old), old) for old in defaults)
    keyword_defaults = function.__kwdefaults__ or {}
    for name, old in keyword_defaults.items():
        keyword_defaults[name] = replacements.get(id(old), old)
