"""The specification of `emucoll ft torchft`, and a check whether its sizes fit this machine.
Nothing is started here.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.formatting import format_size
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.spec import check_range, describe_size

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
    """The options of `emucoll ft torchft`. `managers` is None if all managers are real."""

    torchft: str
    """The path to torchft, which is a wheel, an extension module or an installation directory."""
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
    # The limit on the digits keeps absurdly long numbers from `int`.
    if not (text.isascii() and text.isdecimal() and len(text) < 9):
        raise UsageError(f"{text!r}: expected none, all, or the number of real managers")
    return int(text)


def all_sizes(spec: CoordinationSpec) -> list[Size]:
    """Return every combination of replicas and ranks. A size comes before all that are larger in
    both. `spec.managers` is how many replicas have a real manager; None means all.
    """
    return [
        Size(replicas, ranks, replicas if spec.managers is None else min(spec.managers, replicas))
        for replicas in sorted(spec.replicas)
        for ranks in sorted(spec.ranks_per_replica)
    ]


def check(spec: CoordinationSpec) -> None:
    """Raise UsageError for sizes that no machine could measure."""
    for replicas in spec.replicas:
        check_range("--replicas", replicas, low=1, high=MAX_REPLICAS)
    for ranks in spec.ranks_per_replica:
        check_range("--ranks-per-replica", ranks, low=1, high=MAX_RANKS)
    check_range("--rounds", spec.rounds, low=1, high=MAX_ROUNDS)
    if not 0 < spec.deadline_s <= MAX_DEADLINE_S:
        raise UsageError(f"--deadline is {spec.deadline_s:g} s: expected more than 0 s, at most 1d")
    if (ranks := max(spec.replicas) * max(spec.ranks_per_replica)) > MAX_RANKS:
        raise UsageError(f"the largest size has {ranks} ranks: expected at most {MAX_RANKS}")


def check_resources(spec: CoordinationSpec, resources: MachineResources, has_handles: bool) -> None:
    """Raise UsageError for the first size that does not fit this machine. A resource that is
    unknown (None) is not checked. `has_handles` is whether views hold a handle of every rank.
    """
    for size in all_sizes(spec):
        if resources.descriptors is not None:
            _check_descriptors(size, resources.descriptors)
        if resources.memory_bytes is not None:
            _check_memory(size, resources.memory_bytes, has_handles)


def _check_descriptors(size: Size, limit: int) -> None:
    """Raise UsageError if a server would need more than `limit` open files."""
    max_connections = max(0, limit - RESERVED_DESCRIPTORS)
    description = describe_size(size.replicas, size.ranks)
    if size.managers and size.ranks > max_connections:  # only real managers have ranks
        raise UsageError(
            f"{description} need too many open files. A manager has a connection for each of its "
            f"ranks, and a process may open {limit} files on this machine. --ranks-per-replica can "
            f"be {max_connections} at most, unless you use --managers none"
        )
    if size.replicas > max_connections:
        raise UsageError(
            f"{description} need too many open files. The lighthouse has a connection for each "
            f"replica, and a process may open {limit} files on this machine. --replicas can be "
            f"{max_connections} at most"
        )


def _check_memory(size: Size, free_bytes: int, has_handles: bool) -> None:
    """Raise UsageError if this size needs more than the free memory, and suggest one that fits."""

    def fits(replicas: int, managers: int) -> bool:
        return memory_bytes(Size(replicas, size.ranks, managers), has_handles) <= free_bytes

    if fits(size.replicas, size.managers):
        return
    # Real managers take the most memory, so try fewer of them first, and only then fewer replicas.
    if managers := largest_fitting(lambda count: fits(size.replicas, count), failing=size.managers):
        suggestion = f"--managers {managers}"
    else:
        replicas = largest_fitting(lambda count: fits(count, managers=0), failing=size.replicas)
        suggestion = f"--managers none --replicas {replicas}"
    raise UsageError(
        f"{describe_size(size.replicas, size.ranks)}, {size.managers} of them with real managers, "
        f"need about {format_size(memory_bytes(size, has_handles))} of memory, but only "
        f"{format_size(free_bytes)} is free. {suggestion} would fit"
    )


def memory_bytes(size: Size, has_handles: bool) -> int:
    """Return the approximate peak memory of all processes of one size, in bytes."""
    # A real manager is a process, and its emulated ranks are another one.
    per_real = 2 * PROCESS_BYTES + size.ranks * CONNECTION_BYTES
    # An emulated manager holds a connection, the description of its own replica, and copies of the
    # view while it receives that. Views beyond the largest reply are refused.
    member_bytes = view_bytes(replicas=1, ranks=size.ranks, has_handles=has_handles)
    reply_bytes = min(size.replicas * member_bytes, LARGEST_REPLY_BYTES)
    per_emulated = CONNECTION_BYTES + member_bytes + _VIEW_COPIES * reply_bytes
    shared = 3 * PROCESS_BYTES  # the lighthouse, the heartbeats and the emulated managers
    return size.managers * per_real + (size.replicas - size.managers) * per_emulated + shared


def largest_fitting(fits: Callable[[int], bool], failing: int) -> int:
    """Return the largest number below `failing` for which `fits` returns True, assuming that it
    does for all smaller ones; 0 if there is none.
    """
    # Bisect for the first number that does not fit. The range begins at 1, so that number's index
    # is one less than the number: the largest that fits.
    return bisect_left(range(1, failing), True, key=lambda number: not fits(number))
