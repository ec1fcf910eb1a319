"""The specification of `emucoll ft torchft`, and a check whether its sizes fit this machine.
Nothing is started here.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.formatting import format_size, pluralize
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes

MAX_REPLICAS, MAX_RANKS, MAX_ROUNDS = 20_000, 2**20, 1000
"""The largest accepted numbers of replicas, ranks and rounds."""
MAX_DEADLINE_S = 86_400.0
"""The longest accepted deadline, in seconds."""

RESERVED_DESCRIPTORS = 100
"""The number of files that a process opens beside the connections of its ranks."""
PROCESS_BYTES = 60 << 20
"""Memory of one process, a manager or the one that emulates its ranks, before there are
connections.
"""
CONNECTION_BYTES = 48 << 10
"""Memory of a connection, both ends together."""
_VIEW_COPIES = 2
"""The number of copies of a view that an emulated manager holds while it receives the view."""


class CoordinationSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes to measure. Times are in seconds."""

    torchft: str
    """The path to torchft: a wheel, its extension module, or the folder in which it is
    installed.
    """
    replicas: tuple[int, ...]
    ranks_per_replica: tuple[int, ...]
    managers: int | None = 1
    """The number of replicas with a real manager and emulated ranks. The managers of the others are
    emulated. None: all managers are real.
    """
    rounds: int = 5
    """The number of rounds at each size, not counting the first one, which is a warm-up."""
    deadline_s: float = 120.0
    """The time limit for each size. No round begins that is expected to exceed it."""


class Size(NamedTuple):
    """One combination of replicas and ranks."""

    replicas: int
    ranks: int
    """The number of ranks in each replica."""
    managers: int
    """The number of replicas with a real manager."""


class MachineResources(NamedTuple):
    """The resources of a machine. None: unknown."""

    descriptors: int | None
    """The number of files that one process may open."""
    memory_bytes: int | None
    """The memory that is free."""


def parse_managers(text: str) -> int | None:
    """Parse the number of real managers: `none`, `all` (returned as None) or a number. Raises
    UsageError.
    """
    if text == "all":
        return None
    if text == "none":
        return 0
    if not (text.isascii() and text.isdecimal() and len(text) < 9):
        raise UsageError(f"{text!r}: expected none, all, or how many real managers there are")
    return int(text)


def sizes_of(spec: CoordinationSpec) -> list[Size]:
    """Return every combination of replicas and ranks. A size comes before all that are larger in
    both.
    """
    return [
        Size(replicas, ranks, replicas if spec.managers is None else min(spec.managers, replicas))
        for replicas in sorted(spec.replicas)
        for ranks in sorted(spec.ranks_per_replica)
    ]


def check(spec: CoordinationSpec) -> None:
    """Raise UsageError for sizes that no machine could measure."""
    for name, values, most in (
        ("--replicas", spec.replicas, MAX_REPLICAS),
        ("--ranks-per-replica", spec.ranks_per_replica, MAX_RANKS),
        ("--rounds", (spec.rounds,), MAX_ROUNDS),
    ):
        for value in values:
            if not 1 <= value <= most:
                raise UsageError(f"{name} is {value}: expected 1 to {most}")
    if not 0 < spec.deadline_s <= MAX_DEADLINE_S:
        raise UsageError(f"--deadline is {spec.deadline_s:g} s: expected more than 0 s, at most 1d")
    if (ranks := max(spec.replicas) * max(spec.ranks_per_replica)) > MAX_RANKS:
        raise UsageError(f"these are {ranks} ranks: expected {MAX_RANKS} at most")


def check_resources(spec: CoordinationSpec, room: MachineResources, has_handles: bool) -> None:
    """Raise UsageError for the first size that does not fit this machine."""
    for size in sizes_of(spec):
        for refusal in _explain_shortages(size, room, has_handles):
            raise UsageError(refusal)


def _explain_shortages(size: Size, room: MachineResources, has_handles: bool) -> Iterator[str]:
    """Yield for each resource that does not suffice an explanation with what would fit."""
    here = f"{pluralize(size.replicas, 'replica')} of {pluralize(size.ranks, 'rank')}"
    if room.descriptors is not None:
        most = room.descriptors - RESERVED_DESCRIPTORS
        if size.managers and size.ranks > most:
            yield (
                f"{here}: a manager holds a connection for each of its ranks, and a process may "
                f"open {room.descriptors} files here: --ranks-per-replica can be {max(most, 0)} at "
                "most, or more with --managers none"
            )
        if size.replicas > most:
            yield (
                f"{here}: the lighthouse holds a connection for each replica, and a process may "
                f"open {room.descriptors} files here: --replicas can be {max(most, 0)} at most"
            )
    if room.memory_bytes is not None:
        have = room.memory_bytes

        def fits(replicas: int, managers: int) -> bool:
            return memory_bytes(Size(replicas, size.ranks, managers), has_handles) <= have

        if not fits(size.replicas, size.managers):
            need = format_size(memory_bytes(size, has_handles))
            if managers := largest_fitting(lambda each: fits(size.replicas, each), size.managers):
                would = f"--managers {managers}"
            else:
                replicas = largest_fitting(lambda each: fits(each, 0), size.replicas)
                would = f"--managers none --replicas {replicas}"
            yield (
                f"{here}, {size.managers} of them with real managers, take about {need} of memory, "
                f"and {format_size(have)} are free: {would} would fit"
            )


def memory_bytes(size: Size, has_handles: bool) -> int:
    """Return the approximate peak memory of all processes of one size, in bytes."""
    real = size.managers * (2 * PROCESS_BYTES + size.ranks * CONNECTION_BYTES)
    member = view_bytes(1, size.ranks, has_handles)
    view = min(size.replicas * member, LARGEST_REPLY_BYTES)
    emulated = (size.replicas - size.managers) * (CONNECTION_BYTES + member + _VIEW_COPIES * view)
    return real + emulated + 3 * PROCESS_BYTES


def largest_fitting(fits: Callable[[int], bool], failing: int) -> int:
    """Return the largest number below `failing` for which `fits` returns True, assuming that it
    does for all smaller ones; 0 if there is none.
    """
    low, high = 0, failing
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if fits(middle) else (low, middle)
    return low
