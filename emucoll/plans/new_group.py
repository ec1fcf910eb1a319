"""What a rank does in its calls of `torch.distributed.new_group` for one kind of groups.

Source: PyTorch 2.13, distributed_c10d.py, without a bound device. Emulated ranks and the clients of
a projection both run this code.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Literal, NamedTuple, Protocol, TypeAlias

from emucoll.formation.store_client import Store
from emucoll.net.base import Clock
from emucoll.wire.tcpstore import user_key

Callers: TypeAlias = Literal["all", "members"]
"""Who calls `new_group` for a group. `members` is PyTorch's `use_local_synchronization`."""
StoreBarrier: TypeAlias = Literal["off", "on", "polling"]
"""The barrier of a call's callers. It is off since PyTorch 2.1 unless TORCH_DIST_INIT_BARRIER is 1,
and polled until 2.0.
"""
POLL_S = 0.01
BARRIER_REQUESTS = 3
"""The requests of a caller in a barrier that does not poll."""


class Caller(Protocol):
    """What the calls need of a rank."""

    @property
    def clock(self) -> Clock:
        """See Rank.clock."""

    def span(self, name: str, peer: str | None = None) -> AbstractContextManager[None]:
        """See Rank.span."""


class OwnGroup(NamedTuple):
    """The group of which a caller is a member."""

    number: int
    size: int
    initialize: Callable[[], Awaitable[None]] | None
    """Makes its communicator, if the call does that."""


class Calls(NamedTuple):
    """The calls that make the groups of one kind."""

    names: range
    """The groups' names: PyTorch counts them, and 0 is that of all ranks."""
    nranks: int
    callers: Callers
    barrier: StoreBarrier
    call_s: float
    """PyTorch's own time for a call, which checks and sorts the group's ranks."""
    attempt: int = 0

    async def make(self, caller: Caller, store: Store, own: OwnGroup | None) -> None:
        """Make one rank's calls, in the groups' order."""
        if self.callers == "members":
            if own is not None:
                await self._call(caller, store, own.number, own.size, own)
        elif self.barrier != "off":
            for number in range(len(self.names)):
                await self._call(caller, store, number, self.nranks, own)
        elif own is None:
            await self._spend(caller, len(self.names))
        else:  # the calls for others' groups only take time, and there may be 100,000
            await self._spend(caller, own.number)
            await self._call(caller, store, own.number, self.nranks, own)
            await self._spend(caller, len(self.names) - own.number - 1)

    async def _call(
        self, caller: Caller, store: Store, number: int, callers: int, own: OwnGroup | None
    ) -> None:
        """Make the call for one group, as `callers` ranks do."""
        await self._spend(caller, 1)
        if own is not None and own.number == number and own.initialize is not None:
            await own.initialize()
        if self.barrier == "off":
            return
        prefix = f"/worker/attempt_{self.attempt}/default_pg"
        key = user_key(f"{prefix}/store_based_barrier_key:{self.names[number]}")
        with caller.span("store_barrier", peer="store"):
            if self.barrier == "polling":
                await _poll_for_all(store, key, callers, caller.clock)
            else:
                await _wait_for_all(store, key, callers)

    async def _spend(self, caller: Caller, calls: int) -> None:
        if calls and self.call_s:
            with caller.span("calls"):
                await caller.clock.sleep(calls * self.call_s)


async def _wait_for_all(store: Store, key: bytes, count: int) -> None:
    """Return once `count` ranks have arrived. Here only the last rank sets the final key. In
    PyTorch, every rank whose second ADD sees the full count sets it, which would make the number of
    requests depend on timing.
    """
    is_last = await store.add(key, 1) == count
    # The result is not needed, but PyTorch sends this request, so the store must serve it.
    await store.add(key, 0)
    if is_last:
        await store.set(key + b":last_worker", b"1")
    await store.wait((key + b":last_worker",))


async def _poll_for_all(store: Store, key: bytes, count: int, clock: Clock) -> None:
    """Return once the store has counted `count` ranks."""
    await store.add(key, 1)
    while await store.add(key, 0) < count:
        await clock.sleep(POLL_S)
