"""Summarize the spans of many ranks as a picture of few cells, each showing the phase in which most
of its ranks were; and select the spans of single ranks.

A rank's phase is that of its innermost span. Each column of the picture shows the middle of its
time, so a span that lies between two such moments is in no cell. Everything is arithmetic on
arrays: 2 million spans take seconds.
"""

from collections.abc import Collection
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

import numpy as np
import numpy.typing as npt

NO_PHASE = 0
"""The value of a cell whose ranks are in no phase: not started, between two phases, or done."""


class Spans(Protocol):
    """The spans of all ranks, as in `emucoll.harness.results.recording`. Those of each rank are in
    the order of their ends.
    """

    @property
    def names(self) -> list[str]: ...  # noqa: D102
    @property
    def rank(self) -> npt.NDArray[np.int32]: ...  # noqa: D102
    @property
    def phase(self) -> npt.NDArray[np.uint16]: ...  # noqa: D102
    @property
    def begin(self) -> npt.NDArray[np.float64]: ...  # noqa: D102
    @property
    def end(self) -> npt.NDArray[np.float64]: ...  # noqa: D102


@dataclass(frozen=True)
class Heatmap:
    """A picture with a row for each group of ranks and a column for each period."""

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


def build_heatmap(all_spans: Spans, columns: int = 400, rows: int = 300) -> Heatmap | None:
    """Return the picture of all spans; None if there are none."""
    if not len(all_spans.rank):
        return None
    nranks = int(all_spans.rank.max()) + 1
    from_s = min(0.0, float(all_spans.begin.min()))
    until_s = max(float(all_spans.end.max()), from_s + 1e-9)
    per_s = columns / (until_s - from_s)
    first = np.ceil((all_spans.begin - from_s) * per_s - 0.5).astype(np.int64)
    last = np.ceil((all_spans.end - from_s) * per_s - 0.5).astype(np.int64)
    # A rank's spans are in the order of their ends. In reverse, outer spans come first, and inner
    # ones are painted over them.
    seen = np.flatnonzero(last > first)[::-1]
    rank_edges = -(-np.arange(min(rows, nranks) + 1, dtype=np.int64) * nranks // min(rows, nranks))
    row = np.searchsorted(rank_edges, all_spans.rank[seen], side="right") - 1
    by_row = np.argsort(row, kind="stable")
    seen, bounds = seen[by_row], np.searchsorted(row[by_row], np.arange(len(rank_edges)))
    values = len(all_spans.names) + 1
    cells = np.zeros((len(rank_edges) - 1, columns), dtype=np.int32)
    shares = np.zeros(values)
    for at, (low, high) in enumerate(pairwise(rank_edges)):
        spans = seen[bounds[at] : bounds[at + 1]]
        grid = _phase_grid(
            all_spans, spans, first[spans], last[spans], int(low), int(high), columns
        )
        counts = np.bincount(
            (grid + values * np.arange(columns)).ravel(), minlength=values * columns
        )
        by_column = counts.reshape(columns, values)
        cells[at] = by_column.argmax(axis=1)
        shares += by_column.sum(axis=0)
    edges_s = np.linspace(from_s, until_s, columns + 1)
    return Heatmap(cells, edges_s, rank_edges, shares / (nranks * columns))


def _phase_grid(
    all_spans: Spans,
    spans: npt.NDArray[np.int64],
    first: npt.NDArray[np.int64],
    last: npt.NDArray[np.int64],
    low: int,
    high: int,
    columns: int,
) -> npt.NDArray[np.int64]:
    """Return 1 plus the innermost phase for each of the ranks from `low` up to `high`, and for each
    column. 0: no phase.
    """
    grid = np.zeros((high - low, columns), dtype=np.int64)
    lengths = last - first
    starts = (all_spans.rank[spans].astype(np.int64) - low) * columns + first
    before = np.cumsum(lengths) - lengths
    # The cells of all spans one after another. Where two are the same, numpy keeps the last.
    at = np.repeat(starts - before, lengths) + np.arange(int(lengths.sum()))
    grid.ravel()[at] = np.repeat(all_spans.phase[spans].astype(np.int64) + 1, lengths)
    return grid


def rank_totals_s(
    all_spans: Spans, before: Collection[str] = ()
) -> tuple[list[int], npt.NDArray[np.float64]]:
    """Return, in ascending order, the ranks that have spans, and for each the seconds from the
    begin of its first span to the end of its last.

    Phases in `before`, which precede a rank's own time, do not count.
    """
    own = ~np.isin(
        all_spans.phase, [at for at, name in enumerate(all_spans.names) if name in before]
    )
    nranks = int(all_spans.rank.max(initial=-1)) + 1
    began, ended = np.full(nranks, np.inf), np.full(nranks, -np.inf)
    np.minimum.at(began, all_spans.rank[own], all_spans.begin[own])
    np.maximum.at(ended, all_spans.rank[own], all_spans.end[own])
    there = np.flatnonzero(np.isfinite(began))
    return there.tolist(), (ended - began)[there]


def lane(all_spans: Spans, rank: int, most: int = 500) -> Lane:
    """Return the spans of `rank`, at most the `most` longest."""
    spans = np.flatnonzero(all_spans.rank == rank)[::-1]
    lengths = all_spans.end[spans] - all_spans.begin[spans]
    kept = np.sort(np.argsort(-lengths, kind="stable")[:most])
    spans = spans[kept]
    begin, end = all_spans.begin[spans], all_spans.end[spans]
    around = (begin[:, None] <= begin) & (end[:, None] >= end)
    around = np.triu(around, k=1)  # only spans before it in the order can contain it
    depth = around.sum(axis=0)
    own_s = end - begin
    for at in np.flatnonzero(depth):
        own_s[np.flatnonzero(around[:, at])[-1]] -= end[at] - begin[at]
    left_out = len(lengths) - len(kept)
    return Lane(rank, all_spans.phase[spans], begin, end, depth, own_s, left_out)
