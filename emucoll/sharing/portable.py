"""Proves that the instances of one rank's copy of a class work as those of any other rank's."""

from types import FunctionType, ModuleType

from emucoll.sharing.definitions import CONSTRUCTORS, Program
from emucoll.sharing.effects import ATOMS, is_users_function
from emucoll.sharing.reads import reads_of_function
from emucoll.sharing.rewriting import SOURCES


def is_closed(cls: type, program: Program) -> bool:
    """Return whether nothing that the methods of a class read can come to differ between ranks.
    `Inputs` has proven that they only compute, and that it is all equal now.
    """
    members = {name: each for base in cls.__mro__[::-1] for name, each in vars(base).items()}
    for name, member in members.items():
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        if is_users_function(function) and name not in CONSTRUCTORS:
            if not _reads_constants(function, program, set()):
                return False
        elif isinstance(member, list | dict | set | type) and not name.startswith("_"):
            return False
    names = (
        members.keys() - members.get("__dataclass_fields__", ()) - set(members.get("__slots__", ()))
    )
    return all(program.is_fixed(name) for name in names if not name.startswith("__"))


def _reads_constants(function: FunctionType, program: Program, seen: set[FunctionType]) -> bool:
    code = function.__code__
    if function in seen:
        return True
    seen.add(function)
    source, defaults = SOURCES[code.co_filename], function.__kwdefaults__ or {}
    values = [*(function.__defaults__ or ()), *defaults.values()]
    for definition in source.functions[code.co_firstlineno]:
        for name, *_ in reads_of_function(source, definition, None).paths:
            if name in code.co_freevars or not program.is_fixed(name):
                return False
            values.append(function.__globals__.get(name))
    return all(
        _reads_constants(value, program, seen)
        if is_users_function(value)
        else type(value) in ATOMS
        or (type(value) is ModuleType and value.__name__ not in program.names)
        for value in values
    )
