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
        self, source: str, replica: Replica, interval_s: float, on_first_sent: Callable[[], object]
    ) -> None:
        """Start to send a heartbeat every `interval_s` seconds from the address `source`.
        `on_first_sent` is called once, in the thread, when the first heartbeat was sent.
        """
        self._stopped: Future[None] = Future()
        """Resolved by `stop`. It is a concurrent future, since it is shared between two threads."""
        self._on_first_sent: Callable[[], object] | None = on_first_sent
        sending = self._send_heartbeats(source, replica, interval_s)
        self._thread = threading.Thread(
            target=asyncio.run, args=(sending,), name="heartbeat", daemon=True
        )
        self._thread.start()

    async def _send_heartbeats(self, source: str, replica: Replica, interval_s: float) -> None:
        """Send heartbeats until the replica's main thread stops them."""
        network = TcpNetwork(source)
        sending = asyncio.create_task(
            run_heartbeats(network, TcpClock(), replica, interval_s, self._on_heartbeat_sent)
        )
        stopped = asyncio.wrap_future(self._stopped)
        try:
            await asyncio.wait((sending, stopped), return_when=asyncio.FIRST_COMPLETED)
            if sending.done():  # it ends only by an error, which is raised here
                sending.result()
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            network.close()

    def _on_heartbeat_sent(self) -> None:
        """Report the first heartbeat; do nothing at later ones."""
        if self._on_first_sent is not None:
            on_first_sent, self._on_first_sent = self._on_first_sent, None
            on_first_sent()

    def stop(self) -> None:
        """Stop the heartbeats, and wait until their connection is closed."""
        self._stopped.set_result(None)
        self._thread.join()
