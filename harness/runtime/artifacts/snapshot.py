"""A job at the moment at which its files are collected. Times are seconds since its start."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import blake2b
from typing import ClassVar, Literal, NamedTuple

import msgspec

from emucoll.hosts import HostMap

HOSTS_PER_RACK = 4
EPOCH_S = 1_767_225_600
"""When every job starts, so that equal jobs leave equal files: the beginning of 2026."""


class InitStage(IntEnum):
    """How far a rank has come in an initialization."""

    BEGUN = 0
    BOOTSTRAPPED = 1
    CONNECTING = 2
    CONNECTED = 3
    DONE = 4


@dataclass(eq=False)
class Group:
    """A process group and its communicator."""

    name: str
    description: str
    members: Sequence[int]
    comm_id: int


class Init(NamedTuple):
    """One rank's initialization of a communicator."""

    group: Group
    position: int
    began_s: float
    progress: InitStage
    seconds: dict[str, float]
    """By the names of NCCL's timers, `total` among them. Empty if times are not known."""


class SnapshotCall(NamedTuple):
    """One rank's part in a collective."""

    group: Group
    number: int
    operation: str
    elements: int
    dtype: str
    created_s: float
    completed_s: float | None


@dataclass(slots=True)
class Process:
    """The process that was started for a rank."""

    rank: int
    state: Literal["alive", "dead", "never-started"] = "alive"
    inits: list[Init] = field(default_factory=list)
    calls: list[SnapshotCall] = field(default_factory=list)
    warning: str | None = None
    """NCCL's last WARN."""
    error: str | None = None
    """PyTorch's last message."""


class Answer(msgspec.Struct, kw_only=True, tag_field="schema", tag="emucoll.answer/1"):
    """The correct diagnosis of a job whose fault is known. `emucoll lab --out DIR` stores it with
    each job as `answer.json`. `emucoll run` and `emucoll ft run` write the same file with `--leave
    DIR`.
    """

    schema: ClassVar[str] = "emucoll.answer/1"

    verdict: Literal["hang", "late", "healthy"]
    """What happened to the job. A crash counts as `hang`."""
    what: str
    """The name or a description of the fault."""
    ranks: list[int]
    """The faulty ranks."""
    nranks: int
    """The number of ranks in the job."""


class Placement(NamedTuple):
    """Where a rank's process runs."""

    host: str
    address: str
    pid: int
    device: int


class JobSnapshot:
    """The processes and groups of a job."""

    def __init__(self, hosts: HostMap, identity: str, version: str = "2.30.7") -> None:
        """Give each rank of `hosts` a process with a made-up host name, address and pid. `identity`
        makes the communicators' ids differ from other jobs'; `version` is NCCL's.
        """
        self.hosts, self.version, self._identity = hosts, version, identity
        # The formulas only have to give plausible values, which are distinct where they must be.
        self.places = [
            Placement(
                host=f"rack{host // HOSTS_PER_RACK:04}-node{host % HOSTS_PER_RACK}",
                address=f"10.{host // 62_500}.{host // 250 % 250}.{host % 250 + 1}",
                pid=4000 + host % 97 * 16 + device,
                device=device,
            )
            for host, size in enumerate(hosts.sizes)
            for device in range(size)
        ]
        self.processes = [Process(rank) for rank in range(len(self.places))]
        self.channels: int | None = None
        """The number of channels of all communicators, if it was chosen."""
        self.groups: list[Group] = []
        self.world = self.add_group("default_pg", range(len(self.places)))

    def add_group(self, description: str, members: Sequence[int]) -> Group:
        """Add a process group and return it. It is named by its number, as in PyTorch, and its
        NCCL commId is a hash of that name and the job's identity.
        """
        name = str(len(self.groups))
        digest = blake2b(f"{self._identity} {name}".encode(), digest_size=8).digest()
        # The top bit gives every commId 16 hexadecimal digits.
        self.groups.append(Group(name, description, members, int.from_bytes(digest) | 1 << 63))
        return self.groups[-1]
