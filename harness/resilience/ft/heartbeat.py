"""Send a replica's heartbeats from a thread with an event loop of its own.

The replica's ranks may keep the main event loop busy for seconds, and without heartbeats the
replica would count as dead.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

from emucoll.faulttolerance.leader import run_heartbeats
from emucoll.faulttolerance.replica import Replica
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork


class HeartbeatThread:
    """A thread that sends heartbeats until it is stopped or the process ends."""

    def __init__(
        self, source: str, replica: Replica, every_s: float, has_begun: Callable[[], object]
    ) -> None:
        """Start to send a heartbeat every `every_s` seconds from the address `source`. `has_begun`
        is called once, in the thread, when the first heartbeat was sent.
        """
        self._stopped: Future[None] = Future()
        self._has_begun: Callable[[], object] | None = has_begun
        beating = self._send_heartbeats(source, replica, every_s)
        self._thread = threading.Thread(
            target=asyncio.run, args=(beating,), name="heart", daemon=True
        )
        self._thread.start()

    async def _send_heartbeats(self, source: str, replica: Replica, every_s: float) -> None:
        """Send heartbeats until the replica's main thread stops them."""
        network = TcpNetwork(source)
        beating = asyncio.create_task(
            run_heartbeats(network, TcpClock(), replica, every_s, self._on_heartbeat_sent)
        )
        stopped = asyncio.wrap_future(self._stopped)
        try:
            await asyncio.wait((beating, stopped), return_when=asyncio.FIRST_COMPLETED)
            if beating.done():  # it ends only by an error, which is raised here
                beating.result()
        finally:
            beating.cancel()
            await asyncio.gather(beating, return_exceptions=True)
            network.close()

    def _on_heartbeat_sent(self) -> None:
        """Report the first heartbeat; do nothing at later ones."""
        if self._has_begun is not None:
            has_begun, self._has_begun = self._has_begun, None
            has_begun()

    def stop(self) -> None:
        """Stop the heartbeats, and wait until their connection is closed."""
        self._stopped.set_result(None)
        self._thread.join()
