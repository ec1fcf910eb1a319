"""Waits for virtual time alone, without a Future and without a turn of the loop at their end."""

from collections.abc import Awaitable

from emucoll.net.waits import Pollable, wait_readable
from emucoll.sim.loop import VirtualLoop


class Nap(Pollable):
    """What a sleeping coroutine waits for."""

    __slots__ = ()

    def __init__(self) -> None:
        self.reader = None  # all that is used of Pollable

    def end(self, _: None = None) -> None:
        """Resume the coroutine that sleeps."""
        if self.reader is not None:
            self.reader.step()


def until(loop: VirtualLoop, when: float) -> Awaitable[None]:
    """Suspend until `when`, or not at all if that has passed. The result must be awaited at
    once.
    """
    nap = Nap()
    loop.at(when, Nap.end, nap)
    return wait_readable(nap)
