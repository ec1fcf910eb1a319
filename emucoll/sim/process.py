"""The parts of a simulated process that its connections use: its CPU, its network interface, and
the conditions of the network around it.

`emucoll.sim.network` implements the protocols. They let `emucoll.sim.channel` be typed without
importing that module, which imports the channel. They cost nothing at run time.
"""

from collections.abc import Callable
from typing import Any, Protocol

from emucoll.net.counters import Counters
from emucoll.sim.cost import Costs
from emucoll.sim.faults import Links
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.path import Path


class Serial:
    """A device that does one thing at a time: a CPU or a network interface."""

    __slots__ = ("busy_s", "free_at", "slow")

    def __init__(self, slow: float = 1.0) -> None:
        """Make a device that is free from the beginning. Everything takes it `slow` times as
        long.
        """
        self.free_at = self.busy_s = 0.0
        self.slow = slow

    def spend(self, now: float, s: float) -> float:
        """Keep the device busy for `s` seconds as soon as it is free, and return when that is
        done.
        """
        s *= self.slow
        start = self.free_at
        if start < now:
            start = now
        self.free_at = start + s
        self.busy_s += s
        return self.free_at

    def done_s(self, now: float) -> float:
        """Return how many seconds the device has been busy until `now`."""
        return self.busy_s - max(0.0, self.free_at - now)


class NetworkConditions(Protocol):
    """What applies to the messages of all processes (see `emucoll.sim.network.VirtualWorld`)."""

    links: Links | None
    path: Path | None
    jitter: Callable[[], float] | None


class SimulatedProcess(Protocol):
    """The owner of one end of a connection (see `emucoll.sim.network.VirtualNetwork`)."""

    number: int
    host: int
    costs: Costs
    cpu: Serial
    wire: Serial
    counters: Counters
    open: dict[Any, None]
    """The open connections and listeners."""

    @property
    def loop(self) -> VirtualLoop:
        """The simulation's event loop."""

    @property
    def world(self) -> NetworkConditions:
        """The network that the process is in."""

    def queue_for_link(self, seconds: float) -> float:
        """Give the link of the process's host a write of `seconds`, and return when it is sent."""
