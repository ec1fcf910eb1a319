"""`threading.local` within a rank. Python's own has one set of values for each real thread, which
all ranks of a worker and their threads would share.
"""

import gc
import sys
import threading
import weakref
from collections import defaultdict, deque
from copy import copy
from typing import Any

from emucoll.programs.green import thread_ident
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import CURRENT, EmulatedProcess
from emucoll.source_files import is_users_file

REAL_LOCAL: Any = threading.local
_CONTAINERS = (list, dict, set, deque, defaultdict)
_ABSENT: Any = object()


class Local(threading.local):
    """A `threading.local` with values for each thread of each rank. Outside of ranks it is Python's
    own. Within them it follows Python's rules for attributes, with the thread's values in the place
    of the instance's dictionary.
    """

    __slots__ = ()

    def __new__(cls, /, *arguments: Any, **keywords: Any) -> Any:
        """Give the calling thread its values, since Python is about to call `__init__` for it."""
        self = REAL_LOCAL.__new__(cls, *arguments, **keywords)
        if (process := CURRENT.get()) is not None:
            _add_values(process, self)
        return self

    def __getattribute__(self, name: str) -> Any:
        process = CURRENT.get()
        if process is None:
            return REAL_LOCAL.__getattribute__(self, name)
        values = _values(process, self)
        if name == "__dict__":
            return values
        member = _class_member(self, name)
        if name in values and not _is_data_descriptor(member):
            return values[name]
        if member is _ABSENT:
            raise _no_attribute(self, name)
        get = getattr(type(member), "__get__", None)
        return member if get is None else get(member, self, type(self))

    def __setattr__(self, name: str, value: object) -> None:
        process = CURRENT.get()
        if process is None or name == "__dict__":
            REAL_LOCAL.__setattr__(self, name, value)
            return
        values, member = _values(process, self), _class_member(self, name)
        if _is_data_descriptor(member):
            member.__set__(self, value)
        else:
            values[name] = value

    def __delattr__(self, name: str) -> None:
        process = CURRENT.get()
        if process is None or name == "__dict__":
            REAL_LOCAL.__delattr__(self, name)
            return
        values, member = _values(process, self), _class_member(self, name)
        if _is_data_descriptor(member):
            member.__delete__(self)
        elif values.pop(name, _ABSENT) is _ABSENT:
            raise _no_attribute(self, name)


def _class_member(local: Local, name: str) -> Any:
    for base in type(local).__mro__:
        if name in (members := vars(base)):
            return members[name]
    return _ABSENT


def _is_data_descriptor(member: object) -> bool:
    return hasattr(type(member), "__set__") or hasattr(type(member), "__delete__")


def _no_attribute(local: Local, name: str) -> AttributeError:
    kind = "_thread._local" if type(local) is Local else type(local).__name__
    return AttributeError(f"{kind!r} object has no attribute {name!r}")


def _locals_of_thread(process: EmulatedProcess) -> dict[int, tuple[dict[str, Any], object]]:
    """Return the running thread's values by the `id` of their local, which may be unhashable."""
    return process.own((Local, thread_ident(process)), dict)  # type: ignore[no-any-return]


def _add_values(process: EmulatedProcess, local: Local) -> dict[str, Any]:
    table, key = _locals_of_thread(process), id(local)
    # The reference is kept only for its callback, which frees the values with their local.
    table[key] = {}, weakref.ref(local, lambda _reference: table.pop(key, None))
    return table[key][0]


def _values(process: EmulatedProcess, local: Local) -> dict[str, Any]:
    """Return the running thread's values. Its first use of a local calls `__init__` again."""
    table = _locals_of_thread(process)
    if (entry := table.get(id(local))) is not None:
        return entry[0]
    values = _add_values(process, local)
    if type(local).__init__ is not object.__init__:
        arguments, keywords = _constructor_arguments(local)
        try:
            type(local).__init__(local, *arguments, **keywords)
        except BaseException:
            del table[id(local)]  # the next use tries again
            raise
    if thread_ident(process) == process.main_ident:
        # In a real process the main thread has run the imports, and has what they have set.
        for name, value in REAL_LOCAL.__getattribute__(local, "__dict__").items():
            values.setdefault(name, copy(value) if type(value) in _CONTAINERS else value)
    return values


def _constructor_arguments(local: Local) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments that a local was made with, which may have been before any patch.

    The C class keeps them in fields that only the garbage collector is shown: a tuple, then the
    keywords if there are any, then tables whose keys are not strings.
    """
    fields = gc.get_referents(local)
    index = max(index for index, field in enumerate(fields) if type(field) is tuple)
    following = fields[index + 1]
    has_keywords = type(following) is dict and all(type(key) is str for key in following)
    return fields[index], following if has_keywords else {}


def free_values(process: EmulatedProcess) -> None:
    """Free the values of the running thread, which is about to end."""
    if process.private is not None:
        process.private.pop((Local, thread_ident(process)), {}).clear()


class _LocalClass(Redirect):
    """Makes a Local also outside of ranks, since a module's local is made at import."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return Local(*arguments, **keywords)


def patch_thread_locals(patches: Patches) -> None:
    """Let `threading.local` and its subclasses tell the threads of ranks apart."""
    patches.rebind([_LocalClass(REAL_LOCAL, Local, base=Local)])
    for subclass in REAL_LOCAL.__subclasses__():  # these were defined without the patches
        file = getattr(sys.modules.get(subclass.__module__), "__file__", None)
        if file and is_users_file(file):
            bases = subclass.__bases__
            subclass.__bases__ = tuple(Local if base is REAL_LOCAL else base for base in bases)
            patches.callback(setattr, subclass, "__bases__", bases)
