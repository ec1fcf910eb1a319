"""Summarizes the spans of many ranks as a heat map, in which each cell shows the phase that most of
its ranks were in, and selects the spans of single ranks.

A rank's phase is that of its innermost span. Each column samples the middle of its period, so a
span that lies between two such moments is in no cell. Everything is vectorized: 2 million spans
take seconds.
"""

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.spans import Recording

_Integers = npt.NDArray[np.int64]

NO_PHASE = 0
"""The value of a cell whose ranks are in no phase: not started, between two phases, or done."""


@dataclass(frozen=True)
class Heatmap:
    """A grid with a row for each group of ranks and a column for each period."""

    cells: npt.NDArray[np.int32]
    """The phase of each cell: `NO_PHASE`, or 1 plus an index into the spans' names."""
    time_edges_s: npt.NDArray[np.float64]
    """The limits of the columns: one more than there are columns."""
    rank_edges: npt.NDArray[np.int64]
    """The limits of the rows: one more than there are rows. A row has the ranks from one limit up
    to the next, which is excluded.
    """
    shares: npt.NDArray[np.float64]
    """The share of all ranks' time for each possible value of a cell. It includes phases that no
    cell shows.
    """


@dataclass(frozen=True)
class Lane:
    """The spans of one rank, outer ones before inner ones."""

    rank: int
    phase: npt.NDArray[np.uint16]
    begin: npt.NDArray[np.float64]
    end: npt.NDArray[np.float64]
    depth: npt.NDArray[np.int64]
    """The number of these spans that contain each span."""
    own_s: npt.NDArray[np.float64]
    """Seconds of each span that no span within it covers."""
    left_out: int
    """The number of spans that are missing, which are the shortest."""


def build_heatmap(spans: Recording, columns: int = 400, rows: int = 300) -> Heatmap | None:
    """Return a grid of rank groups by time, in which each cell has the phase that most of its ranks
    were in; None if there are no spans.
    """
    if not len(spans.rank):
        return None
    nranks = int(spans.rank.max()) + 1
    rows = min(rows, nranks)
    rank_edges = np.ceil(np.arange(rows + 1) * nranks / rows).astype(np.int64)
    from_s = min(0.0, float(spans.begin.min()))
    until_s = max(float(spans.end.max()), from_s + 1e-9)  # the period must not be empty
    # A span covers the columns whose middle lies within it.
    columns_per_s = columns / (until_s - from_s)
    first_column = np.ceil((spans.begin - from_s) * columns_per_s - 0.5).astype(np.int64)
    widths = np.ceil((spans.end - from_s) * columns_per_s - 0.5).astype(np.int64) - first_column
    # A rank's spans are in the order of their ends. In reverse, outer spans come first, and inner
    # ones are painted over them.
    visible = np.flatnonzero(widths > 0)[::-1]
    # Group the visible spans by the row of their rank, and keep their order within each row.
    span_rows = np.searchsorted(rank_edges, spans.rank[visible], side="right") - 1
    by_row = np.argsort(span_rows, kind="stable")
    spans_by_row = np.split(visible[by_row], np.searchsorted(span_rows[by_row], np.arange(1, rows)))

    value_count = len(spans.names) + 1  # the phases, and NO_PHASE
    cells = np.zeros((rows, columns), dtype=np.int32)
    totals = np.zeros(value_count)
    for row, indices in enumerate(spans_by_row):
        first_rank, end_rank = rank_edges[row : row + 2]
        # Paint the row's spans on a grid with a line for each rank. A span's value is its phase's
        # index + 1, since 0 is NO_PHASE.
        grid = np.full((end_rank - first_rank, columns), NO_PHASE, dtype=np.int64)
        lines = spans.rank[indices].astype(np.int64) - first_rank
        starts = lines * columns + first_column[indices]
        values = spans.phase[indices].astype(np.int64) + 1
        _fill_ranges(grid.ravel(), starts, widths[indices], values)
        # Each column gets bins of its own, so that one bincount makes all their histograms.
        bins = (grid + value_count * np.arange(columns)).ravel()
        counts = np.bincount(bins, minlength=value_count * columns).reshape(columns, value_count)
        cells[row] = counts.argmax(axis=1)
        totals += counts.sum(axis=0)
    time_edges_s = np.linspace(from_s, until_s, columns + 1)
    return Heatmap(cells, time_edges_s, rank_edges, shares=totals / (nranks * columns))


def _fill_ranges(
    array: _Integers, starts: _Integers, lengths: _Integers, values: _Integers
) -> None:
    """Set `array[start : start + length] = value` for all ranges, vectorized. Where ranges overlap,
    the later one wins.
    """
    # Lay the ranges end to end and number their elements. Shifting each range from its offset in
    # that row to its start gives the indices.
    offsets = np.cumsum(lengths) - lengths
    indices = np.repeat(starts - offsets, lengths) + np.arange(int(lengths.sum()))
    array[indices] = np.repeat(values, lengths)


def rank_totals_s(
    spans: Recording, excluded_phases: Collection[str] = ()
) -> tuple[list[int], npt.NDArray[np.float64]]:
    """Return, in ascending order, the ranks that have spans, and for each the seconds from the
    start of its first span to the end of its last. Spans of `excluded_phases` do not count.
    """
    excluded = [phase for phase, name in enumerate(spans.names) if name in excluded_phases]
    counted = ~np.isin(spans.phase, excluded)
    nranks = int(spans.rank.max(initial=-1)) + 1
    began, ended = np.full(nranks, np.inf), np.full(nranks, -np.inf)
    np.minimum.at(began, spans.rank[counted], spans.begin[counted])
    np.maximum.at(ended, spans.rank[counted], spans.end[counted])
    ranks = np.flatnonzero(np.isfinite(began))
    return ranks.tolist(), (ended - began)[ranks]


def build_lane(spans: Recording, rank: int, max_spans: int = 500) -> Lane:
    """Return the `max_spans` longest spans of `rank`, with their nesting depth and self time."""
    # Spans are recorded as they end, so in reverse order outer spans come before inner ones.
    indices = np.flatnonzero(spans.rank == rank)[::-1]
    lengths = spans.end[indices] - spans.begin[indices]
    longest = np.argsort(-lengths, kind="stable")[:max_spans]
    kept = indices[np.sort(longest)]
    begin, end = spans.begin[kept], spans.end[kept]
    # contains[i, j]: span i contains span j, which is possible only for i < j.
    contains = np.triu((begin[:, None] <= begin) & (end[:, None] >= end), k=1)
    depth = contains.sum(axis=0)
    self_s = end - begin
    for child in np.flatnonzero(depth):
        parent = np.flatnonzero(contains[:, child])[-1]  # the innermost span that contains it
        self_s[parent] -= end[child] - begin[child]
    left_out = len(indices) - len(kept)
    return Lane(rank, spans.phase[kept], begin, end, depth, self_s, left_out)
