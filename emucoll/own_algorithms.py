"""Runs the user's formations and AllGathers with a state of its own for each rank.

emucoll reads the attributes of the object that it has loaded. A rank runs another one: that of its
own copy of the modules, or a new instance of the class if the ranks share the modules.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from functools import partial, wraps
from types import ModuleType
from typing import Any

from emucoll.collectives.comm import AllGatherFunction, Comm
from emucoll.formation.base import Formation
from emucoll.imports.copies import Turn, UsersModules, present_turn
from emucoll.rank import Rank

Finder = Callable[[ModuleType], Any]
"""Returns an algorithm from a copy of the module that the user has named."""


class InOwnModules(Coroutine[Any, Any, Any]):
    """Wraps a rank's coroutine, so that each of its steps has the rank's modules."""

    __slots__ = ("_turn", "wrapped")

    def __init__(self, turn: Turn, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._turn, self.wrapped = turn, coroutine

    def send(self, value: Any = None) -> Any:
        """Resume the coroutine with a value."""
        modules, copies = self._turn
        return modules.take_turn(copies, self.wrapped.send, value)

    def throw(self, *error: Any) -> Any:
        """Resume the coroutine with an exception."""
        modules, copies = self._turn
        return modules.take_turn(copies, self.wrapped.throw, *error)

    def close(self) -> None:
        """Close the coroutine."""
        self.wrapped.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self  # type: ignore[return-value]

    __next__ = send


def with_own_copy(
    function: AllGatherFunction, modules: UsersModules, find: Finder
) -> AllGatherFunction:
    """Return an AllGather that runs each rank's own copy of `function`."""

    @wraps(function)
    def start(comm: Comm) -> Coroutine[Any, Any, object]:
        copies = {} if comm._modules is None else comm._modules
        coroutine = modules.take_turn(copies, lambda: find(modules.import_root())(comm))
        return InOwnModules(Turn(modules, copies), coroutine)

    return start


@dataclass(frozen=True)
class OwnFormation:
    """Stands in for the user's formation where a rank calls it."""

    modules: UsersModules
    original: ModuleType
    find: Finder

    def form(self, rank: Rank, *arguments: object) -> Coroutine[Any, Any, Any]:
        """See Formation."""
        return self._call("form", rank, *arguments)

    def provide_addresses(self, rank: Rank, *arguments: object) -> Coroutine[Any, Any, Any]:
        """See Formation."""
        return self._call("provide_addresses", rank, *arguments)

    def _call(self, method: str, rank: Rank, *arguments: object) -> Coroutine[Any, Any, Any]:
        def start(get_module: Callable[[], ModuleType]) -> Any:
            if rank.formation is None:
                rank.formation = self.find(get_module())
            return getattr(rank.formation, method)(rank, *arguments)

        if self.modules.copied_because is None:
            return start(lambda: self.original)  # type: ignore[no-any-return]
        loop = asyncio.get_running_loop()
        if getattr(loop.get_task_factory(), "func", None) is not _make_task:
            loop.set_task_factory(partial(_make_task, loop.get_task_factory()))
        if rank.modules is None:
            rank.modules = {}
        coroutine = self.modules.take_turn(rank.modules, start, self.modules.import_root)
        return InOwnModules(Turn(self.modules, rank.modules), coroutine)


def _make_task(earlier_factory: Any, loop: Any, coroutine: Any, **keywords: Any) -> Any:
    """Give a task the modules of the rank that starts it."""
    if (turn := present_turn()) is not None:
        coroutine = InOwnModules(turn, coroutine)
    if earlier_factory is None:
        return asyncio.Task(coroutine, loop=loop, **keywords)
    return earlier_factory(loop, coroutine, **keywords)


_own_formations: dict[int, tuple[Formation, OwnFormation]] = {}
"""By the `id` of the loaded object, which may be unhashable."""


def register_formation(formation: Formation, own: OwnFormation) -> None:
    """Let `as_ranks_run_it` return `own` for this formation."""
    _own_formations[id(formation)] = formation, own


def as_ranks_run_it(formation: Formation) -> Formation | OwnFormation:
    """Return what a rank has to call for a formation. One of emucoll's has no state."""
    return _own_formations[id(formation)][1] if id(formation) in _own_formations else formation
