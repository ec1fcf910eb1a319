"""Sleeping in virtual time. Unlike `asyncio.sleep`, it needs no Future, and it resumes the
coroutine without a further turn of the event loop.
"""

from collections.abc import Awaitable

from emucoll.net.waits import Pollable, wait_readable
from emucoll.sim.loop import VirtualLoop


class Sleeper(Pollable):
    """What a sleeping coroutine waits for."""

    __slots__ = ()

    def __init__(self) -> None:
        self.reader = None  # all that is used of Pollable

    def end(self, _: None = None) -> None:
        """Resume the coroutine that sleeps."""
        if self.reader is not None:
            self.reader.step()


def sleep_until(loop: VirtualLoop, when: float) -> Awaitable[None]:
    """Suspend until `when`, or for no virtual time if that has passed. The result must be awaited
    at once.
    """
    sleeper = Sleeper()
    loop.at(when, Sleeper.end, sleeper)
    return wait_readable(sleeper)
