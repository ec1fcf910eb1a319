"""The names at which the ranks of one emulated host meet, as real ranks do at a fixed port or at a
Unix socket.

A name stands for an ordinary listener, whose port the network has chosen. No fixed port of this
machine is ever bound or contacted, so two jobs cannot meet. This module must not know which network
it runs on, nor how the names reach other processes.
"""

import asyncio
from collections.abc import Callable

from emucoll.errors import LocalProtocolError
from emucoll.hosts import Binding, HostName
from emucoll.wire.address import Address


class HostNames:
    """The names that the ranks of one process can see."""

    def __init__(self) -> None:
        """Begin without names."""
        self._bindings: dict[HostName, Binding] = {}
        self._waiting: dict[HostName, list[tuple[int, asyncio.Future[None]]]] = {}
        self.on_listen: Callable[[int, HostName, Binding], None] = lambda slot, name, binding: None
        """Is called when the rank in a slot of this process has begun to listen at a name."""
        self.on_wake: Callable[[int, int], None] = lambda rank, listening_rank: None
        """Is called when a rank has waited for a name, and another has begun to listen at it."""

    def bind(self, name: HostName, binding: Binding) -> None:
        """Enter a listener, and wake the ranks that wait for it. Raises LocalProtocolError if the
        name is taken.
        """
        earlier = self._bindings.setdefault(name, binding)
        if earlier is not binding:
            first, second = sorted((earlier.rank, binding.rank))
            who = f"ranks {first} and {second} both listen"
            if first == second:
                who = f"rank {first} listens twice"
            raise LocalProtocolError(
                f"{who} at the name {name.name!r} on host {name.host}, but a name can be used only "
                "once on each host"
            )
        for rank, future in self._waiting.pop(name, ()):
            if not future.done():  # its rank may have crashed or given up
                self.on_wake(rank, binding.rank)
                future.set_result(None)

    async def find(self, name: HostName, rank: int) -> Address:
        """Let `rank` wait until somebody listens at a name, and return the listener's address."""
        if name not in self._bindings:
            future = asyncio.get_running_loop().create_future()
            self._waiting.setdefault(name, []).append((rank, future))
            await future
        return self._bindings[name].address
