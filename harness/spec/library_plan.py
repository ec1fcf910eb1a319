"""The content of a plan file: what a real NCCL was seen to do.

A spec holds this content whole, so that a result records it and other hosts need no copy of the
file. Servers decode specs, so this module imports no third-party package but msgspec.
`emucoll.harness.spec.plan_file` reads and writes the files.
"""

import hashlib
from typing import Annotated, Literal

import msgspec

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e6)]
_Count = Annotated[int, msgspec.Meta(ge=1, le=2**31 - 1)]
_Bytes = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]

MAX_REACH = 8
"""By how many times a library's CPU is extrapolated beyond its largest size without a warning."""


class Curve(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The CPU time of one rank in a job of n ranks. It equals `constant_s` + `linear_s` × n +
    `quadratic_s` × n².
    """

    constant_s: _Seconds = 0.0
    linear_s: _Seconds = 0.0
    quadratic_s: _Seconds = 0.0

    def at(self, nranks: int) -> float:
        """Return the seconds for this number of ranks."""
        return self.constant_s + self.linear_s * nranks + self.quadratic_s * nranks**2


class Timer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The CPU time under one timer of NCCL's `Init timings` line, in two parts."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z][a-z0-9_]{0,63}\Z")]
    local: Curve
    """The rank's own computation. Emulated ranks are charged this time."""
    sockets: Curve = Curve()
    """The time in the socket calls of AllGathers. It is not charged, because emulated ranks make
    these calls themselves.

    A simulation takes their cost from the cluster.
    """


class RingAllGather(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An AllGather over the bootstrap ring. `two_way` is True if blocks travel in both
    directions.
    """

    phase: str
    record_bytes: _Bytes
    two_way: bool


class LibraryPlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a plan file, which records how a real NCCL initialized a communicator."""

    format: Literal["emucoll.plan/1"]
    version: str
    """The release of NCCL."""
    digest: str
    """The SHA-256 of the library file."""
    based_on: str
    """The built-in plan that supplies the formation, the listening sockets and the barrier.

    One real rank cannot show these.
    """
    channels: _Count
    ranks_per_host: _Count
    host_record_bytes: _Bytes
    """The size of a record in the AllGather within a host. It is 0 if there is no such
    AllGather.
    """
    cpu_model: str
    sizes: Annotated[tuple[_Count, ...], msgspec.Meta(min_length=1)]
    """The numbers of ranks at which the CPU time was measured."""
    allgathers: tuple[RingAllGather, ...]
    timers: tuple[Timer, ...]

    @property
    def fingerprint(self) -> str:
        """A short hash that changes with every value, and not with comments or layout."""
        return hashlib.blake2b(msgspec.json.encode(self), digest_size=4).hexdigest()
