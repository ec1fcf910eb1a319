"""A user's program: its function, and what it needs of the machine."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from emucoll.errors import UsageError
from emucoll.formation.base import Formation
from emucoll.imports.copies import UsersModules
from emucoll.parameters import split_name
from emucoll.plans.steps import Plan
from emucoll.programs.calls import PROGRAM as PROGRAM
from emucoll.rank import Job, Rank, Ring

NO_SERVER = "none"
SIGNATURES = "`def {0}(store, rank, world_size)` or `async def {0}(rank, world_size)`"


def is_async_program(function: Any) -> bool:
    """Return whether a program is a coroutine, which gets no store."""
    # A decorator may be a plain function that returns the coroutine of the one it wraps.
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))


@dataclass(frozen=True)
class Program:
    """The function that every rank calls."""

    path: str
    """`module:function`, as the user has named it, followed by any keywords."""
    function: Callable[..., Any]
    is_async: bool
    modules: UsersModules = field(compare=False)

    @classmethod
    def of(cls, path: str, function: object, modules: UsersModules) -> Program:
        """Return the program of the function that was loaded from `path`. Raises UsageError if it
        has neither of the two signatures.
        """
        name = split_name(path)[0].partition(":")[2]
        expected = f"expected {SIGNATURES.format(name)}"
        if not callable(function) or isinstance(function, type):
            kind = "class" if isinstance(function, type) else type(function).__name__
            raise UsageError(f"program {path}: it is of type {kind}: {expected}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(f"program {path}: it is a generator: {expected}")
        is_async = is_async_program(function)
        try:
            signature = inspect.signature(function)
        except ValueError:  # a function in C need not describe itself
            return cls(path, function, is_async, modules)
        try:
            signature.bind(*range(2 if is_async else 3))
        except TypeError:
            found = f"{'async def' if is_async else 'def'} {name}{signature}"
            raise UsageError(f"program {path}: it is `{found}`: {expected}") from None
        return cls(path, function, is_async, modules)

    @property
    def plan(self) -> Plan:
        """A plan without steps, from which a run's servers and descriptors are derived."""
        formation = _AsyncioNeeds() if self.is_async else _StoreNeeds()
        return Plan(name=self.path, text=self.path, formation=formation, steps=())


class _StoreNeeds(Formation):
    """What a rank of a Store program holds: its connection to the store, and room for a clone."""

    name = PROGRAM
    server = "store"
    unformed_descriptors = formed_descriptors = 2
    listeners = 0

    async def form(self, rank: Rank, job: Job) -> Ring:
        raise AssertionError("a program forms no ring")


class _AsyncioNeeds(_StoreNeeds):
    """What a rank of an asyncio program is assumed to hold."""

    server = NO_SERVER
    unformed_descriptors = formed_descriptors = 4
    listeners = 1
