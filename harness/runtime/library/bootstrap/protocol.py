"""The input of the C program (`program/main.c`), and its output (`program/report.c`)."""

from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import numpy as np

from emucoll.sim.cost import Costs

NANOS_PER_S = 1e9
STORE_VARIABLES = {"MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}
"""Where the program's store listens."""
MAX_TABLES = 32
Mode: TypeAlias = Literal["private", "gathered", "computed"]
"""Whether each rank has its own copy of a table, or all share one. See `program/tables.c`."""


class Table(NamedTuple):
    """An array of each rank that grows with the job, in a run of a certain size."""

    mode: Mode
    caller: int
    """The address from which it is allocated."""
    depth: int
    """The bytes of the stack that are in use at that time."""
    occurrence: int
    """How many allocations with the same caller and depth come before it."""
    size: int
    record_bytes: int

    def __str__(self) -> str:
        return ":".join(map(str, (self.mode[0], *self[1:])))


class BootstrapJob(NamedTuple):
    """One run of the program."""

    nranks: int
    roots: int
    tables: tuple[Table, ...]
    """The first one is that of `record_bytes`."""
    record_bytes: int = 0
    """The size of a record in one more AllGather after the bootstrap; 0 for none."""
    stops_at_ring: bool = False
    surveys: bool = False
    """Whether the allocations of one rank are reported."""
    samples: bool = False
    """Whether the places where roots compute, and where anyone sleeps, are reported."""
    is_preliminary: bool = True
    """False for the user's own run. Only that has faults, late ranks and the cluster's limits."""


def cost_arguments(costs: Costs) -> list[str]:
    """Return the program's arguments for a cluster. Times are in nanoseconds."""

    def given_or(seconds: float | None, otherwise: float) -> float:
        return otherwise if seconds is None else seconds

    rack_latency_s = given_or(costs.intra_rack_latency_s, costs.latency_s)
    times_s = [
        ("latency", costs.latency_s),
        ("rack_latency", rack_latency_s),
        ("host_latency", given_or(costs.intra_host_latency_s, rack_latency_s)),
        ("handshake_latency", given_or(costs.handshake_latency_s, -1.0)),
        ("send", costs.send_s),
        ("receive", costs.recv_s),
        ("store_read", given_or(costs.store_read_s, costs.recv_s)),
        ("connect", costs.connect_s),
        ("accept", costs.accept_s),
        ("listen", costs.listen_s),
        ("byte_femtos", costs.byte_s * 1e6),
        ("syn_give_up", costs.syn_give_up_s),
        *(("syn_retry", seconds) for seconds in costs.syn_retries_s),
    ]
    return [
        *(f"{name}={round(seconds * NANOS_PER_S)}" for name, seconds in times_s),
        f"hosts_per_rack={costs.hosts_per_rack}",
        f"somaxconn={costs.somaxconn}",
        f"window_bytes={costs.window_bytes}",
    ]


class _Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="event"):
    pass


class Allocation(_Event, frozen=True, kw_only=True, tag="allocation"):
    """An allocation of the surveyed rank."""

    caller: int
    depth: int
    size: int


class Advance(_Event, frozen=True, kw_only=True, tag="progress"):
    """How many ranks have started and have formed their part of the ring, and about how many
    messages and bytes they have sent.
    """

    started: int = 0
    formed: int = 0
    messages: int = 0
    bytes: int = 0


class Copies(msgspec.Struct, frozen=True, kw_only=True):
    """The ranks' copies of a table at the end. They are compared only if all ranks have one."""

    holders: int
    is_made_late: bool = False
    """Whether it is allocated after a rank has connected to another."""
    unlike_copies: int = 0
    """How many differ from the shared copy, or else from that of rank 0."""
    filled_records: int = 0
    """How many records of that copy are not zero."""
    most_received_bytes: int = 0
    """The most that one rank has received directly into the table."""
    equal_records: int = 0
    """For a private table, how many records of all copies equal that of the record's own rank."""
    distinct_records: int = 0
    """For a private table, how many ranks have another record than the next rank."""
    wrong_rank: int = -1
    wrong_slot: int = -1
    """For a private table, the first record that differs from that of its own rank."""


class Stack(msgspec.Struct, frozen=True, kw_only=True):
    """The return addresses of a rank or root, innermost first."""

    process: int
    frames: list[int]


Activity: TypeAlias = Literal["root computes", "root sleeps", "rank sleeps"]


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """An activity with one stack."""

    activity: Activity
    amount: int
    """A number of samples, the nanoseconds of all sleeps of roots, or those of the longest sleep of
    a rank.
    """
    frames: list[int]


Outcome: TypeAlias = Literal[
    "finished",
    # A rank was made to crash, and no other waits any more.
    "rank-crashed",
    # The library has failed.
    "hang", "error", "exit", "crash", "stack-overflow", "spin",
    "wrong-record", "missing-record", "sent-too-early", "outside-table", "wrong-ring",
    # The program has met one of its limits.
    "unsupported", "not-stopped", "not-shareable", "memory", "address-space", "open-files",
    "missing-function",
    # The program has not reported anything.
    "deadline", "lost",
]  # fmt: skip


class Ended(_Event, frozen=True, kw_only=True, tag="ended"):
    """How the run has ended. Processes are numbered with the ranks first, then the roots, and then
    the store.
    """

    outcome: Outcome
    version: int = 0
    process: int = -1
    """The one that was running."""
    code: int = 0
    """A result of NCCL, a signal or an exit code."""
    what: str = ""
    """The function that has returned an error, the feature that is not supported, or what is wrong
    with the ring.
    """
    table: int = 0
    slot: int = 0
    sender: int = -1
    offset: int = 0
    size: int = 0
    rss_bytes: int = 0
    cpu_s: float = 0.0
    has_unfollowed_loop: bool = False
    """Whether some loop may have had a deadline that could not expire. See `program/spinning.c`."""
    is_log_full: bool = False
    tables: list[Copies] = []
    stacks: list[Stack] = []
    places: list[Place] = []


decode_event = msgspec.json.Decoder(Allocation | Advance | Ended).decode


class State(IntEnum):
    """The state of a rank or root when the run ends."""

    READY = 0
    WAITING = 1
    SLEEPING = 2
    FINISHED = 3
    NOT_STARTED = 4
    CRASHED = 5
    FAILED = 6
    """It has returned an error while another rank was missing."""


class Wait(IntEnum):
    """What a process waits for."""

    NOTHING = 0
    CONNECTION = 1
    DATA = 2
    ROOM = 3
    THREAD = 4


ROW = np.dtype(
    [
        (name, np.int64)
        for name in (
            *("messages", "bytes", "connections", "chain", "peak_descriptors", "dropped_syns"),
            *("cpu", "in_socket_calls", "first_connect_at", "formed_at", "bootstrapped_at"),
            *("finished_at", "now", "state", "wait", "awaited", "neighbour", "requests"),
        )
    ]
)
"""What the program reports about each process. Times are in nanoseconds."""
