"""Counters of a process's socket calls, and of what it sent."""

from emucoll.net.base import LISTEN_BACKLOG, Address, Channel, Listener, Network


class Counters:
    """The number of socket calls of each kind, and of messages and bytes sent, by one process's
    network since it was made.
    """

    __slots__ = (
        "accepts",
        "bytes_sent",
        "connects",
        "messages",
        "other",
        "reads",
        "writes",
    )

    def __init__(self) -> None:
        """Start at zero."""
        self.reads = self.writes = self.accepts = self.connects = self.other = 0
        self.bytes_sent = self.messages = 0

    def add(self, other: Counters) -> None:
        """Add the counts of `other`."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))

    @property
    def syscalls(self) -> int:
        """The total number of socket calls, epoll included."""
        return self.reads + self.writes + self.accepts + self.connects + self.other


class Counting:
    """A network that also counts its outgoing connections in a second set of counters. It serves to
    count a part of a process's work, or the same part over several processes.
    """

    __slots__ = ("_counters", "_network")

    def __init__(self, network: Network, counters: Counters) -> None:
        """Use `network` for everything, and count each new connection in `counters` too."""
        self._network = network
        self._counters = counters

    def listen(self, backlog: int = LISTEN_BACKLOG) -> Listener:
        """See Network.listen."""
        return self._network.listen(backlog)

    async def connect(self, address: Address, deadline_s: float) -> Channel:
        """See Network.connect."""
        channel = await self._network.connect(address, deadline_s)
        self._counters.connects += 1
        return channel
