"""Maps the addresses that a program uses to the listeners behind them.

No port that a program names is ever bound or contacted. Each of its servers is a listener on a port
that the network chooses, and the run's table of ports records which one. So a run cannot collide
with another run or with a service of this machine.
"""

import os
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple, Protocol

from emucoll.net.base import Address, Channel
from emucoll.net.counters import Counters

LOOPBACK = -1
"""In place of a host's number: 127.0.0.1, which all ranks share."""


class Endpoint(NamedTuple):
    """An address as a program sees it."""

    host: int
    port: int


class Binding(NamedTuple):
    """The server at an endpoint."""

    rank: int
    is_wildcard: bool
    """Whether it is bound to 0.0.0.0, so that its host's ranks also reach it at 127.0.0.1."""
    address: Address | None = None
    """Where its listener is; None until it listens."""


class Greeting(NamedTuple):
    """What a server learns of a connection that it accepts."""

    rank: int
    port: int
    """The client's rank and port."""
    is_loopback: bool


class Stream(Channel, Protocol):
    """What the channels of both worlds offer beyond what algorithms use."""

    @property
    def queued_bytes(self) -> int:
        """The bytes that were sent, and that the network has not taken yet."""

    def shutdown(self) -> None:
        """End the stream in the sending direction. Nothing may be queued."""

    def abort(self) -> None:
        """Close the connection with a reset."""


class PortTable(Protocol):
    """The servers of all ranks of a run."""

    def claim(self, endpoint: Endpoint, binding: Binding) -> bool:
        """Enter a server, and return False if the endpoint is taken."""

    def find(self, endpoint: Endpoint) -> Binding | None:
        """Return the server at an endpoint."""

    def release(self, endpoint: Endpoint) -> None:
        """Remove a server."""

    def greet(self, channel: Stream, greeting: Greeting, counters: Counters) -> None:
        """Identify the client to the server. This is not the program's traffic, so it is left out
        of the client's `counters`.
        """

    async def greeting(self, channel: Stream) -> Greeting | None:
        """Return the client of an accepted connection, or None if it is not a rank of this run.
        Raises ConnectionClosed.
        """


class SimulatedPorts:
    """The table of a simulation (implements `PortTable`)."""

    def __init__(self) -> None:
        self._bindings: dict[Endpoint, Binding] = {}
        self._greetings: dict[object, Greeting] = {}

    def claim(self, endpoint: Endpoint, binding: Binding) -> bool:
        """See PortTable."""
        return self._bindings.setdefault(endpoint, binding) is binding

    def find(self, endpoint: Endpoint) -> Binding | None:
        """See PortTable."""
        return self._bindings.get(endpoint)

    def release(self, endpoint: Endpoint) -> None:
        """See PortTable."""
        del self._bindings[endpoint]

    def release_all(self, rank: int) -> None:
        """Remove the servers of a rank that has crashed."""
        bindings = self._bindings.items()
        self._bindings = {endpoint: kept for endpoint, kept in bindings if kept.rank != rank}

    def greet(self, channel: Any, greeting: Greeting, counters: Counters) -> None:
        """See PortTable."""
        self._greetings[channel.peer] = greeting

    async def greeting(self, channel: Stream) -> Greeting | None:
        """See PortTable."""
        return self._greetings.pop(channel, None)


class FolderPorts:
    """The table of the workers of one machine (implements `PortTable`).

    An entry is a symbolic link whose target is the binding. Making and reading one are atomic, take
    microseconds, and need no descriptor.
    """

    _GREETING = Struct("<QIH?")

    def __init__(self, folder: str, magic: int) -> None:
        """`magic` opens every connection between the ranks of this run."""
        self._folder, self._magic = folder, magic

    def _path(self, endpoint: Endpoint) -> str:
        return f"{self._folder}/{endpoint.host}:{endpoint.port}"

    def claim(self, endpoint: Endpoint, binding: Binding) -> bool:
        """See PortTable."""
        fields = (binding.rank, int(binding.is_wildcard), *(binding.address or ())[:2])
        try:
            os.symlink(" ".join(map(str, fields)), self._path(endpoint))
        except FileExistsError:
            return False
        return True

    def find(self, endpoint: Endpoint) -> Binding | None:
        """See PortTable."""
        try:
            rank, is_wildcard, *listener = os.readlink(self._path(endpoint)).split()
        except FileNotFoundError:
            return None
        address = Address(listener[0], int(listener[1])) if listener else None
        return Binding(int(rank), is_wildcard == "1", address)

    def release(self, endpoint: Endpoint) -> None:
        """See PortTable."""
        with suppress(FileNotFoundError):  # the run is over, and its folder has been removed
            os.unlink(self._path(endpoint))

    def greet(self, channel: Stream, greeting: Greeting, counters: Counters) -> None:
        """See PortTable."""
        counters.bytes_sent -= self._GREETING.size
        channel.send(self._GREETING.pack(self._magic, *greeting), messages=0)

    async def greeting(self, channel: Stream) -> Greeting | None:
        """See PortTable."""
        data = b""
        # `recv` reads a byte ahead, which would cut the program's first message in two.
        while missing := self._GREETING.size - len(data):
            if not (piece := await channel.recv_some(missing)):
                return None
            data += piece
        magic, *fields = self._GREETING.unpack(data)
        return Greeting(*fields) if magic == self._magic else None
