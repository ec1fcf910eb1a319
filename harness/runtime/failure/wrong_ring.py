"""Explains a ring in which a rank is not connected to its neighbour, and finds such a rank from
the addresses that workers report. This module is pure.
"""

from collections.abc import Sequence
from functools import cache, partial

from emucoll.errors import AlgorithmError, ErrorCode
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.rpc.messages import RingEnd, RingReport, RingSide
from emucoll.wire.address import ADDRESS_BYTES, unpack_address

OTHER_SIDE: dict[RingSide, RingSide] = {"next": "prev", "prev": "next"}


def neighbour_of(rank: int, side: RingSide, nranks: int) -> int:
    """Return the rank that must be at the other end of a rank's `next` or `prev`."""
    return (rank + (1 if side == "next" else -1)) % nranks


def explain_wrong_ring(
    rank: int, side: RingSide, neighbour: int, found: int | str | None, line: str | None
) -> RunError:
    """Return the error for a rank whose connection should lead to `neighbour`. It leads to `found`,
    which is a rank or the name of something else, or None if the connection is closed. `line` is
    the line of the user's code that has opened it.
    """
    if found is None:
        finding = f"is closed, but should be connected to rank {neighbour}"
    elif found == neighbour:
        finding = f"leads to rank {neighbour}, but is not that rank's `{OTHER_SIDE[side]}`"
    else:
        name = f"rank {found}" if isinstance(found, int) else found
        finding = f"is connected to {name} instead of rank {neighbour}"
    return RunError(
        code=ErrorCode.WRONG_RING,
        what=f"the ring is wrong: the `{side}` of rank {rank} {finding}",
        evidence=None if line is None else f"That connection was opened at {line}.",
        cause="The formation must connect each rank's `next` to the `prev` of rank + 1 (mod n).",
        next=f"Look at {line or 'the Ring that the formation returns'}.",
        rank=rank,
        phase="bootstrap",
        peer=found,
    )


def as_exception(error: RunError, nranks: int) -> AlgorithmError:
    """Return an error of `explain_wrong_ring` as an exception that ends a larger command."""
    assert error.rank is not None and error.next is not None
    place = error.next.removeprefix("Look at ").removesuffix(".")
    peer = error.peer if isinstance(error.peer, int) else None
    what, evidence = f"with {nranks:,} ranks, {error.what}", error.evidence or ""
    return AlgorithmError(what, evidence, place, error.rank, peer, nranks, ErrorCode.WRONG_RING)


def find_wrong_end(reports: Sequence[RingReport], nranks: int) -> RunError | None:
    """Return the error for a connection that is certainly wrong, given all workers' reports in the
    order of their ranks.

    A neighbour that is external or has not formed reports no end, so the connection to it counts as
    wrong only if it is known to lead to another rank.
    """
    ends = [end for report in reports for end in report.unmatched_ends]
    listeners = cache(partial(_ranks_by_listener, reports, nranks))  # a right ring needs none
    by_rank = {(end.rank, end.side): end for end in ends}
    by_addresses = {(end.own, end.far): end for end in ends}
    hosts = {_host_of(end.own) for end in ends}
    # The rank that has opened a wrong connection has made the mistake, so those come first.
    for end in sorted(ends, key=lambda end: (end.line is None, end.rank)):
        neighbour = neighbour_of(end.rank, end.side, nranks)
        if not end.own:
            return explain_wrong_ring(end.rank, end.side, neighbour, None, end.line)
        expected = by_rank.get((neighbour, OTHER_SIDE[end.side]))
        if expected is not None and _may_be_one_connection(end, expected, hosts):
            continue
        far_end = by_addresses.get((end.far, end.own))
        owner = listeners().get(end.far) if far_end is None else far_end.rank
        if expected is None and owner in (None, neighbour):
            continue
        line = end.line if far_end is None else end.line or far_end.line
        found = end.far if owner is None else owner
        return explain_wrong_ring(end.rank, end.side, neighbour, found, line)
    return None


def _ranks_by_listener(reports: Sequence[RingReport], nranks: int) -> dict[str, int]:
    """Return the ranks that have formed, by the `HOST:PORT` of their ring's listener."""
    packed = b"".join(report.addresses for report in reports)
    bytes_per_rank, ranks = len(packed) // nranks, {}
    for rank in range(nranks):
        start = rank * bytes_per_rank
        if any(listener := packed[start : start + ADDRESS_BYTES]):
            address = unpack_address(listener)
            ranks[f"{address.host}:{address.port}"] = rank
    return ranks


def _may_be_one_connection(one: RingEnd, other: RingEnd, hosts: set[str]) -> bool:
    if one.far == other.own and other.far == one.own:
        return True
    # Behind a NAT, the end that has accepted sees an address that is none of the ranks'.
    return any(
        dialer.far == acceptor.own and _host_of(acceptor.far) not in hosts
        for dialer, acceptor in ((one, other), (other, one))
    )


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]
