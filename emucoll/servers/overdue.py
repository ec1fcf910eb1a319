"""Time limits for a server's clients: a client that does not do what it should in time is
disconnected.

A single coroutine watches all clients, so that none needs a timer of its own. It must not know what
the clients should do.
"""

import asyncio

from emucoll.net.base import Channel, Clock
from emucoll.trace import DroppedConnections


class Overdue:
    """The clients for which a server is waiting for one particular reason, and since when."""

    def __init__(
        self, clock: Clock, limit_s: float, reason: str, dropped: DroppedConnections
    ) -> None:
        """Close a client's connection after `limit_s` seconds, and add `reason` to `dropped`."""
        self._clock = clock
        self._limit_s = limit_s
        self._reason = reason
        self._dropped = dropped
        self.since: dict[Channel, float] = {}
        """For each client that is being waited for, the time at which that began; the longest wait
        is first. A server may read this directly, since a call for each of a hundred thousand
        clients would take time.
        """
        self._somebody = asyncio.Event()

    def expect(self, channel: Channel, since: float | None = None) -> None:
        """Start the time limit for a client: now, or at `since`, which must not be earlier than the
        start of any other client's limit.
        """
        self.since[channel] = self._clock.now() if since is None else since
        self._somebody.set()

    def settle(self, channel: Channel) -> None:
        """End the time limit for a client, which has done what it should or has left."""
        self.since.pop(channel, None)

    async def watch(self) -> None:
        """Close the connections of clients that exceed the limit, until cancelled.

        While there is no client to watch, this waits for one instead of sleeping: in virtual time,
        a clock that ticks without need would never stop.
        """
        while True:
            if not self.since:
                self._somebody.clear()
                await self._somebody.wait()
                continue
            # All clients have the same limit, so the oldest entry expires first, and a client that
            # is added during the sleep cannot expire earlier.
            channel, since = next(iter(self.since.items()))
            left_s = since + self._limit_s - self._clock.now()
            if left_s > 0:
                await self._clock.sleep(left_s)
                continue
            self._dropped.append(self._reason)
            # Remove the entry first: `close` can resume the client's coroutine, which calls
            # `settle`.
            del self.since[channel]
            channel.close()
