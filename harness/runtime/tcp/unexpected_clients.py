"""Recognize unexpected clients of a run's servers: those that are not its workers.

Each worker connects from its own address in 127.0.0.0/8. Over IPv6 all share ::1, and unexpected
clients can't be recognized.
"""

from emucoll.harness.runtime.rpc.messages import RootStall
from emucoll.net.base import Channel
from emucoll.net.tcp import TcpChannel, TcpListener
from emucoll.servers.root import RootServer
from emucoll.trace import Strangers

_MAX_UNKNOWN_CHANNELS = 1000
"""How many connections of unexpected clients that have sent nothing yet are remembered. Most of
them never send anything.
"""


class ServerClients:
    """The clients of one server."""

    def __init__(self, workers: dict[str, str], external: bool) -> None:
        """`workers` are the workers' names by address; empty if they share one address. `external`
        is True if other programs take part as ranks, from any address.
        """
        self._workers = workers
        self._only_workers = bool(workers) and not external
        self._unknown_channels: dict[Channel, None] = {}
        """The latest connections from addresses of no worker that have sent nothing yet."""
        self.strangers = Strangers()
        """The addresses of unexpected clients that have sent a valid first message."""

    def watch(self, listener: TcpListener) -> None:
        """Recognize unexpected clients of this listener from now on.

        The address of a client comes with its connection. To ask the kernel for it later would take
        a system call for each rank.
        """
        if self._only_workers:
            listener.hear_of = self._on_connection

    def _on_connection(self, channel: TcpChannel, host: str) -> None:
        """Remember a new connection if it comes from the address of no worker."""
        if host not in self._workers:
            self._unknown_channels[channel] = None
            if len(self._unknown_channels) > _MAX_UNKNOWN_CHANNELS:
                oldest = next(iter(self._unknown_channels))
                del self._unknown_channels[oldest]

    def is_stranger(self, channel: Channel) -> bool:
        """Return whether the client of this connection is certainly no rank. If so, its address is
        added to `strangers`.
        """
        if channel not in self._unknown_channels:
            return False
        del self._unknown_channels[channel]
        self.strangers.append(self.describe(channel) or "an address that it has left")
        return True

    def describe(self, channel: Channel) -> str | None:
        """Return the client's address, after the worker's name if it belongs to one:
        `127.0.0.1:4711`, or `worker 1 at 127.9.8.7:4711`. None if the connection is closed.
        """
        assert isinstance(channel, TcpChannel)
        try:
            address = channel.peer_address()
        except OSError:
            return None
        worker = self._workers.get(address.host)
        return str(address) if worker is None else f"{worker} at {address}"

    def stall_report(self, root: RootServer, listener: TcpListener, now: float) -> RootStall:
        """Return which client the root is reading from, and how much time such clients have cost
        it.
        """
        reading = root.reading
        return RootStall(
            peer=None if reading is None else self.describe(reading),
            silent_s=0.0 if reading is None else now - root.reading_since,
            wasted_s=root.wasted_s,
            waiting=listener.waiting(),
            checked_in=root.checked_in,
        )
