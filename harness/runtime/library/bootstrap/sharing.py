"""Finds out in small runs which arrays of a library its ranks may share.

First, runs of several sizes show which allocations grow with the job. These are its tables. In a
rehearsal, each rank then has its own copy of each, and the copies are compared. Those that end up
equal are shared in a second rehearsal, which must behave exactly like the first.
"""

from collections import Counter
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.runtime.library.bootstrap.execute import Execution, Runner
from emucoll.harness.runtime.library.bootstrap.protocol import (
    MAX_TABLES,
    BootstrapJob,
    Copies,
    Ended,
    Mode,
    Table,
)
from emucoll.harness.runtime.library.bootstrap.ring import Shape, find_shape, find_wrong_neighbour

SURVEY_RANKS = (16, 32, 64)
"""Powers of two, which every AllGather can handle. The last is also the size of the rehearsals."""
_RANKS = SURVEY_RANKS[-1]
_FEW_ROOTS, _MORE_ROOTS = 2, 4
_REHEARSED_RECORD_BYTES, _MAX_REHEARSED_RECORD_BYTES = 24, 4096
_SMALL_BYTES = 128 << 20
"""A table whose copies take less than this together need not be shared."""
_Site: TypeAlias = tuple[int, int, int]
"""The caller, the depth and the occurrence of an allocation."""


class LibraryFailed(Exception):
    """A run has not finished, or has wrong records."""

    def __init__(self, execution: Execution) -> None:
        self.execution = execution


class Array(NamedTuple):
    """An allocation of each rank that grows with the ranks or with the roots."""

    site: _Site
    record_bytes: int
    bytes_per_root: int = 0
    other_bytes: int = 0
    mode: Mode = "private"
    has_records: bool = False
    """Whether each rank collects in it a record of every rank."""
    is_received: bool = False
    """Whether the records are received directly into it."""
    is_filled: bool = False
    """Whether most of it is written, so that a copy of it takes memory."""

    def size(self, nranks: int, roots: int) -> int:
        """Return its bytes in a job of this size."""
        return self.record_bytes * nranks + self.bytes_per_root * roots + self.other_bytes

    def table(self, nranks: int, roots: int) -> Table:
        """Return how the program treats it in a job of this size."""
        return Table(self.mode, *self.site, self.size(nranks, roots), self.record_bytes)


class Sharing(NamedTuple):
    """What the small runs have shown about a library."""

    arrays: tuple[Array, ...]
    """The first one stands for the records of `--record-bytes`."""
    messages: dict[int, int]
    """The ranks' messages in the bootstrap, by the size of the run."""
    messages_of_records: int
    """Their messages in one more AllGather, in the largest of these runs."""
    bytes_per_peer: float
    """What a rank sends in the bootstrap for each further rank of the job."""
    ring: Shape | None
    """The shape of its ring, or None if the ranks' first connections form none."""

    def arrays_for(self, nranks: int, roots: int, record_bytes: int) -> tuple[Array, ...]:
        """Return the arrays of a job with these options."""
        arrays = self.arrays[0]._replace(record_bytes=record_bytes), *self.arrays[1:]
        # A computed table is verified only on the ranks that have their own copy.
        return tuple(
            array._replace(mode="private")
            if array.mode == "computed" and nranks * array.size(nranks, roots) <= _SMALL_BYTES
            else array
            for array in arrays
        )


def make_job(arrays: tuple[Array, ...], nranks: int, roots: int) -> BootstrapJob:
    """Return the job in which these arrays are tables."""
    tables = tuple(array.table(nranks, roots) for array in arrays)
    return BootstrapJob(nranks, roots, tables, record_bytes=arrays[0].record_bytes)


def find_sharing(runner: Runner, roots: int, record_bytes: int) -> Sharing:
    """Return what a job with so many roots may share. Raises LibraryFailed."""
    few_roots = min(roots, _FEW_ROOTS)
    surveys = [_survey(runner, nranks, few_roots) for nranks in SURVEY_RANKS]
    with_more_roots = _survey(runner, _RANKS, _MORE_ROOTS) if roots > few_roots else None
    arrays = _growing_arrays(surveys, with_more_roots)
    private = _rehearse(runner, arrays, few_roots, record_bytes)
    arrays = (records_array(private.job.record_bytes), *arrays)
    arrays = tuple(map(_classify, arrays, private.job.tables, private.ended.tables, strict=True))

    shared = runner.execute(make_job(arrays, _RANKS, few_roots))
    if find_wrong_record(private, arrays) is not None:
        # With shared tables, a run stops at the first wrong record, and so names its origin.
        require_success(shared, arrays)
        require_success(private, arrays)
    if not _behaves_alike(private, shared):
        arrays = tuple(array._replace(mode="private") for array in arrays)
    messages = {survey.job.nranks: int(survey.ranks["messages"].sum()) for survey in surveys}
    # The other arrays are left to the ordinary allocator, which can free them.
    kept = (a for a in arrays[1:] if a.mode != "private" or a.has_records or a.is_filled)
    of_records = int(private.ranks["messages"].sum()) - messages[_RANKS]
    middle, large = (float(survey.ranks["bytes"].mean()) for survey in surveys[-2:])
    bytes_per_peer = (large - middle) / (SURVEY_RANKS[-1] - SURVEY_RANKS[-2])
    return Sharing((arrays[0], *kept), messages, of_records, bytes_per_peer, find_shape(surveys))


def find_wrong_record(execution: Execution, arrays: tuple[Array, ...]) -> Ended | None:
    """Return the first wrong record that the comparison at the end of a run has found."""
    compared = list(enumerate(zip(arrays, execution.ended.tables, strict=True)))
    # A mistake shows first where the records were received, and then in their copies.
    for index, (array, copies) in sorted(compared, key=lambda item: not item[1][0].is_received):
        if array.has_records and copies.wrong_rank >= 0:
            rank, slot = copies.wrong_rank, copies.wrong_slot
            return Ended(outcome="wrong-record", process=rank, table=index, slot=slot)
    return None


def require_success(
    execution: Execution, arrays: tuple[Array, ...], ring: Shape | None = None
) -> None:
    """Raise LibraryFailed unless all ranks have finished with the right records. If they have
    gathered none, they must have formed a ring of this shape.
    """
    if execution.has_finished and not execution.job.stops_at_ring:
        unlike = (
            Ended(outcome="not-shareable", table=index)
            for index, table in enumerate(execution.job.tables)
            if table.mode == "computed" and execution.ended.tables[index].unlike_copies
        )
        execution.ended = find_wrong_record(execution, arrays) or next(unlike, execution.ended)
    if ring is not None and _depends_on_ring(execution, arrays):
        execution.ended = find_wrong_neighbour(execution, ring) or execution.ended
    if not execution.has_finished:
        raise LibraryFailed(execution)


def _depends_on_ring(execution: Execution, arrays: tuple[Array, ...]) -> bool:
    """Return whether the ring decides the outcome of a run, or may explain its failure."""
    if execution.has_finished:
        # Right records are better evidence, and allow a library another shape in a large job.
        return execution.job.stops_at_ring or not any(array.has_records for array in arrays[1:])
    return execution.ended.outcome in ("hang", "wrong-record")


def records_array(record_bytes: int) -> Array:
    """Return the array of `--record-bytes`, which the program allocates itself."""
    return Array(site=(0, 0, 0), record_bytes=record_bytes, has_records=True)


def _survey(runner: Runner, nranks: int, roots: int) -> Execution:
    execution = runner.execute(make_job((records_array(0),), nranks, roots)._replace(surveys=True))
    require_success(execution, (records_array(0),))
    return execution


def _sizes_by_site(survey: Execution) -> dict[_Site, int]:
    earlier: Counter[tuple[int, int]] = Counter()
    sizes = {}
    for allocation in survey.allocations:
        place = allocation.caller, allocation.depth
        sizes[*place, earlier[place]] = allocation.size
        earlier[place] += 1
    return sizes


def _growing_arrays(surveys: list[Execution], more_roots: Execution | None) -> tuple[Array, ...]:
    """Return the allocations whose size is linear in the number of ranks, or of roots."""
    small, middle, large = map(_sizes_by_site, surveys)
    with_more_roots = large if more_roots is None else _sizes_by_site(more_roots)
    roots, arrays = surveys[0].job.roots, []
    for site, size in large.items():
        record_bytes = (size - middle.get(site, size)) // (_RANKS - SURVEY_RANKS[1])
        per_root = (with_more_roots.get(site, size) - size) // (_MORE_ROOTS - _FEW_ROOTS)
        array = Array(site, record_bytes, per_root, size - record_bytes * _RANKS - per_root * roots)
        is_linear = [small.get(site), middle.get(site), size] == [
            array.size(nranks, roots) for nranks in SURVEY_RANKS
        ]
        if is_linear and min(record_bytes, per_root) >= 0 and record_bytes + per_root:
            arrays.append(array)
    return tuple(arrays[: MAX_TABLES - 1])


def _rehearse(
    runner: Runner, arrays: tuple[Array, ...], roots: int, record_bytes: int
) -> Execution:
    """Run with private tables. If possible, the ranks also gather records that are known to us,
    because comparing copies cannot find a mistake that every rank makes in the same way.
    """
    sizes = [min(record_bytes, _MAX_REHEARSED_RECORD_BYTES)]
    if not record_bytes and runner.program.has_all_gather:
        sizes.insert(0, _REHEARSED_RECORD_BYTES)
    for size in sizes:
        execution = runner.execute(make_job((records_array(size), *arrays), _RANKS, roots))
        if execution.has_finished:
            return execution
        if execution.ended.outcome in ("wrong-record", "outside-table"):
            break
    raise LibraryFailed(execution)


def _classify(array: Array, table: Table, copies: Copies) -> Array:
    """Return the array with what the comparison of its private copies has shown."""
    if copies.holders < _RANKS:
        return array
    # Most records are in their place even if the library is wrong. In a scratch array, such as the
    # rotated one of Bruck's algorithm, hardly any are.
    has_records = array.has_records or (
        copies.equal_records > _RANKS**2 / 2 and copies.distinct_records > _RANKS / 2
    )
    is_received = has_records and copies.most_received_bytes > table.size / 2
    # Where a table is filled twice, a rank's second record would replace its first too early.
    is_reused = copies.most_received_bytes > 1.5 * table.size
    mode: Mode = "private"
    if is_received and not is_reused:
        mode = "gathered"
    elif copies.filled_records and not copies.unlike_copies and not is_reused:
        mode = "computed"
    is_filled = copies.filled_records > _RANKS / 2
    return array._replace(
        mode=mode, has_records=has_records, is_received=is_received, is_filled=is_filled
    )


def _behaves_alike(private: Execution, shared: Execution) -> bool:
    if not shared.has_finished:
        return False
    compared = zip(shared.job.tables, shared.ended.tables, strict=True)
    return all(
        np.array_equal(private.ranks[count], shared.ranks[count])
        for count in ("bytes", "connections")
    ) and not any(copies.unlike_copies for table, copies in compared if table.mode != "private")
