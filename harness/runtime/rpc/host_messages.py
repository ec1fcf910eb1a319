"""The messages between the controller and the process that starts the workers of another host."""

from typing import TypeAlias

import msgspec

from emucoll.machine import Machine


class ProbeHost(msgspec.Struct, frozen=True, kw_only=True, tag="survey"):
    """A request to a host to describe itself with `HostFacts`."""

    folder: str
    """The controller's working folder, in which the user's modules are looked for, too."""
    modules: list[str]
    """The modules of the user's algorithms."""
    network: str | None
    ipv6: bool
    search_path: list[str] = []
    """Further folders in which the controller finds a program and its modules."""


class Software(msgspec.Struct, frozen=True, kw_only=True):
    """What must be the same on all hosts."""

    python: str
    """The implementation, and the first two numbers of its version."""
    version: str
    source: str
    """A digest of emucoll's source: revisions between two releases have one version."""
    modules: dict[str, str | None]
    """A digest of each of the user's modules; None if it is not found."""


class HostFacts(msgspec.Struct, frozen=True, kw_only=True, tag="facts"):
    """A host's software, resources and addresses."""

    software: Software
    machine: Machine
    kernel_id: str
    """Equal on containers of one machine, which share its cores and memory."""
    addresses: list[str]
    """The addresses that its ranks may use."""
    all_addresses: list[str]
    ports_in_use: int
    """The most ports of one of `addresses` that listeners cannot have at present."""
    probe_ports: list[int]
    """For each of `addresses` a port at which other hosts can try to connect."""
    ignored_code: str | None = None
    """A warning about files of compiled code on the host that are not trusted."""


class ProbeConnections(msgspec.Struct, frozen=True, kw_only=True, tag="probe"):
    """A request to connect to these addresses and ports."""

    targets: list[tuple[str, int]]


class ConnectionFailures(msgspec.Struct, frozen=True, kw_only=True, tag="probed"):
    """Why connecting has failed, by address."""

    failures: dict[str, str]


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, tag="beat"):
    """A heartbeat, in either direction."""


class Ping(msgspec.Struct, frozen=True, kw_only=True, tag="ping"):
    """A request for `Pong`."""


class Pong(msgspec.Struct, frozen=True, kw_only=True, tag="pong"):
    """A host's clocks, which all its processes share."""

    monotonic_s: float
    time_of_day_s: float
    listen_overflows: int | None
    """How many connections had found an accept queue full when its last process ended, or when it
    started.
    """


class Spawn(msgspec.Struct, frozen=True, kw_only=True, tag="spawn"):
    """A request to start the processes of these names."""

    names: list[str]
    uses_engine: bool = False
    hash_seeds: dict[str, int] = {}


class Spawned(msgspec.Struct, frozen=True, kw_only=True, tag="spawned"):
    """A process has started."""

    name: str
    pid: int


class SendSignal(msgspec.Struct, frozen=True, kw_only=True, tag="signal"):
    """A request to send a process the signal of this name."""

    name: str
    signal: str


class Exited(msgspec.Struct, frozen=True, kw_only=True, tag="exited"):
    """A process has ended. A negative code is the number of a signal."""

    name: str
    code: int
    last_output: str


class PrepareLibrary(msgspec.Struct, frozen=True, kw_only=True, tag="library"):
    """A request to link a real library, and to get ready to start its ranks at `address`."""

    path: str
    topology_xml: str
    variables: dict[str, str]
    address: str


class LibraryPrepared(msgspec.Struct, frozen=True, kw_only=True, tag="linked"):
    """The digest of the host's copy of the library, or why it cannot be used there."""

    digest: str | None = None
    error: str | None = None


class ForRealRank(msgspec.Struct, frozen=True, kw_only=True, tag="to-rank"):
    """A request of `runtime.library.events`, for the process `name`."""

    name: str
    json: bytes


class FromRealRank(msgspec.Struct, frozen=True, kw_only=True, tag="from-rank"):
    """An event of `runtime.library.events`, of the process `name`."""

    name: str
    json: bytes


HostMessage: TypeAlias = (
    PrepareLibrary
    | LibraryPrepared
    | ForRealRank
    | FromRealRank
    | ProbeHost
    | HostFacts
    | ProbeConnections
    | ConnectionFailures
    | Heartbeat
    | Ping
    | Pong
    | Spawn
    | Spawned
    | SendSignal
    | Exited
)
