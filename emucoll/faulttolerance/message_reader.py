"""Messages of `emucoll.wire.replicas` over a channel, and a deadline for peers that are silent.

Everything here can be awaited inside a drive, which is how servers serve their clients.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, overload

from emucoll.errors import ConnectionClosed, DeadlineExceeded, RemoteProtocolError
from emucoll.net.base import Channel
from emucoll.wire.replicas import MOST_BYTES, Incoming

READ_BYTES = 1 << 16
"""The most bytes that one read takes."""


class MessageReader:
    """One end of a connection, on which messages arrive."""

    __slots__ = ("_incoming", "channel")

    def __init__(self, channel: Channel, most_bytes: int = MOST_BYTES) -> None:
        """Read messages from `channel`. A message longer than `most_bytes` is an error."""
        self.channel = channel
        self._incoming = Incoming(most_bytes)

    @overload
    async def receive[A](self, kind: type[A], /) -> A: ...
    @overload
    async def receive[A, B](self, kind: type[A], other: type[B], /) -> A | B: ...

    async def receive(self, *kinds: type[Any]) -> Any:
        """Return the next message, which must be of one of these kinds. Raises RemoteProtocolError
        when it is of another kind, and ConnectionClosed when the peer has closed the connection.
        """
        while (message := self._incoming.take()) is None:
            data = await self.channel.recv_some(READ_BYTES)
            if not data:
                raise ConnectionClosed("the peer closed the connection")
            self._incoming.feed(data)
        if not isinstance(message, kinds):
            wanted = " or ".join(kind.__name__ for kind in kinds)
            raise RemoteProtocolError(
                f"expected a {wanted}, but received a {type(message).__name__}"
            )
        return message


@contextmanager
def close_on_timeout(limit_s: float, channel: Channel) -> Iterator[None]:
    """Limit the time that the block may work with a channel. After `limit_s` the channel is closed
    and DeadlineExceeded is raised. This works without a Task that could be cancelled.
    """
    is_late = False

    def close() -> None:
        nonlocal is_late
        is_late = True
        channel.close()

    timer = asyncio.get_running_loop().call_later(limit_s, close)
    try:
        yield
    except ConnectionClosed:
        if is_late:
            raise DeadlineExceeded(f"the peer took longer than {limit_s:g} s") from None
        raise
    finally:
        timer.cancel()
