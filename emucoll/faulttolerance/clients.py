"""The connections of a server, each of which is served by a coroutine that the network steps,
without a Task.

The coordinator and every manager are such servers. This module must not know the clients' protocol.
"""

from collections.abc import Callable, Coroutine
from typing import Any

from emucoll.errors import ConnectionClosed, ListenFailed
from emucoll.net.base import Channel, Clock, Listener, begin_drive

ACCEPT_RETRY_S = 0.01
"""Seconds to wait when no descriptor is left for accepting. Meanwhile the kernel keeps newcomers
waiting.
"""


class Clients:
    """The connections that a server has accepted."""

    def __init__(
        self, clock: Clock, serve_client: Callable[[Channel], Coroutine[Any, Any, None]]
    ) -> None:
        """Make a server without connections. `serve_client` may await nothing but its channel,
        which is closed when the coroutine ends.
        """
        self._clock = clock
        self._serve_client = serve_client
        self._served: dict[Channel, Coroutine[Any, Any, None]] = {}
        self._listener: Listener | None = None
        self._fault: BaseException | None = None

    async def serve(self, listener: Listener) -> None:
        """Accept clients until cancelled, then close their connections. Raises the error that
        `fail` got.
        """
        self._listener = listener
        try:
            while True:
                try:
                    channel = await listener.accept()
                except ListenFailed:
                    await self._clock.sleep(ACCEPT_RETRY_S)
                    continue
                self._served[channel] = client = self._serve_and_close(channel)
                begin_drive(client, self.fail)
        except ConnectionClosed:
            if self._fault is not None:
                raise self._fault from None
            raise
        finally:
            # Iterate over a copy: closing a client removes it from `_served`.
            for client in list(self._served.values()):
                client.close()

    async def _serve_and_close(self, channel: Channel) -> None:
        try:
            await self._serve_client(channel)
        finally:
            del self._served[channel]
            channel.close()

    def fail(self, error: BaseException) -> None:
        """End the server with an error that it can't recover from: a bug of emucoll, or an error in
        a policy that the user wrote.
        """
        # Clients run outside of the Task of `serve`. Closing the listener wakes that Task, which
        # then raises the error.
        self._fault = self._fault or error
        if self._listener is not None:
            self._listener.close()
