"""Recognize unexpected clients of a run's servers: those that are not its workers.

Each worker connects from its own address in 127.0.0.0/8. Over IPv6 all share ::1, and unexpected
clients can't be recognized.
"""

from emucoll.harness.runtime.rpc.messages import RootStall
from emucoll.net.base import Channel
from emucoll.net.tcp import TcpChannel, TcpListener
from emucoll.servers.root import RootServer
from emucoll.trace import DroppedConnections

_MAX_UNEXPECTED_CHANNELS = 1000
"""How many connections of unexpected clients that have sent nothing yet are remembered. Most of
them never send anything.
"""


class ServerClients:
    """The clients of one server."""

    def __init__(self, workers: dict[str, str], external: bool) -> None:
        """`workers` are the workers' names by address; empty if they share one address. `external`
        is True if other programs take part as ranks, from any address.
        """
        self._worker_by_address = workers
        self._expects_only_workers = bool(workers) and not external
        self._unexpected_channels: dict[Channel, None] = {}
        """The latest connections from addresses of no worker that have sent nothing yet. The dict
        serves as an ordered set.
        """
        self.unexpected_addresses = DroppedConnections()
        """The addresses of unexpected clients that have sent a valid first message."""

    def watch(self, listener: TcpListener) -> None:
        """Recognize unexpected clients of this listener from now on, if all ranks have known
        addresses.

        The listener passes on each client's address when it accepts the connection. To ask the
        kernel for it later would take a system call for each rank.
        """
        if self._expects_only_workers:
            listener.hear_of = self._on_connection

    def _on_connection(self, channel: TcpChannel, host: str) -> None:
        """Remember a new connection if it comes from the address of no worker."""
        if host not in self._worker_by_address:
            self._unexpected_channels[channel] = None  # the dict is an ordered set
            if len(self._unexpected_channels) > _MAX_UNEXPECTED_CHANNELS:
                oldest = next(iter(self._unexpected_channels))
                del self._unexpected_channels[oldest]

    def is_unexpected(self, channel: Channel) -> bool:
        """Return whether the client of this connection is certainly no rank. If so, its address is
        added to `unexpected_addresses`. The store asks once, at a client's first valid request.
        """
        if channel not in self._unexpected_channels:
            return False
        del self._unexpected_channels[channel]
        self.unexpected_addresses.append(self.describe(channel) or "an unknown address")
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
        worker = self._worker_by_address.get(address.host)
        return str(address) if worker is None else f"{worker} at {address}"

    def stall_report(self, root: RootServer, listener: TcpListener, now: float) -> RootStall:
        """Return which client the root is reading from and since when, and how much time it has
        wasted on clients that it rejected. It reads one client at a time, so all others wait.
        """
        channel = root.reading
        return RootStall(
            peer=None if channel is None else self.describe(channel),
            silent_s=0.0 if channel is None else now - root.reading_since,
            wasted_s=root.wasted_s,
            waiting=listener.waiting(),
            checked_in=root.checked_in,
        )
