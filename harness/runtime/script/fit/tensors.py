"""Models of the flat tensors that absent ranks contribute."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.runtime.script.fit.population import Population
from emucoll.harness.runtime.script.fit.search import Evidence, Search, common_scale
from emucoll.harness.runtime.script.fit.terms import Formula, Integers

Array: TypeAlias = npt.NDArray[Any]
_MAX_ABSOLUTE_COLUMNS = 256
"""In a longer tensor, elements that differ only by a constant share one formula."""
_MAX_NONZEROS, _MAX_PREDICTED_ELEMENTS, _BLOCK_ELEMENTS = 16, 1 << 29, 1 << 22
_ALL = slice(None)


@dataclass(frozen=True)
class Copies:
    """The absent ranks contribute these rows in turn."""

    rows: Array

    def predict(self, ranks: Integers, columns: slice = _ALL) -> Array:
        """Return a row for each rank."""
        return self.rows[:, columns][ranks % len(self.rows)]

    def distinct(self, ranks: Integers, columns: slice) -> Iterator[tuple[Array, Integers]]:
        """Yield rows with the number of ranks that contribute each, which is enough to reduce."""
        counts = np.bincount(ranks % len(self.rows), minlength=len(self.rows))
        yield self.rows[:, columns][counts > 0], counts[counts > 0]


@dataclass(frozen=True)
class Dense:
    """Each element is `(offset + formula(rank)) / scale`."""

    formulas: list[Formula]
    formula_of: Integers
    offsets: Integers
    scale: int
    dtype: np.dtype[Any]

    def predict(self, ranks: Integers, columns: slice = _ALL) -> Array:
        """Return a row for each rank."""
        values = np.array([formula(ranks) for formula in self.formulas]).T
        rows = values[:, self.formula_of[columns]] + self.offsets[columns]
        return (rows if self.scale == 1 else rows / self.scale).astype(self.dtype)

    def distinct(self, ranks: Integers, columns: slice) -> Iterator[tuple[Array, Integers]]:
        """Yield the rows in blocks that fit into memory."""
        step = max(1, _BLOCK_ELEMENTS // len(self.offsets))
        for start in range(0, len(ranks), step):
            block = ranks[start : start + step]
            yield self.predict(block, columns), np.ones(len(block), dtype=np.int64)


@dataclass(frozen=True)
class Sparse:
    """Each rank fills in a few elements, as in `counts[rank] = 1` before an AllReduce."""

    indices: list[Formula]
    values: Dense
    length: int

    def entries(self, ranks: Integers) -> tuple[Integers, Array]:
        """Return the indices and the values of each rank's elements."""
        indices = np.array([formula(ranks) for formula in self.indices]).T
        return indices % self.length, self.values.predict(ranks)

    def predict(self, ranks: Integers, columns: slice = _ALL) -> Array:
        """Return a row for each rank."""
        start, stop, _ = columns.indices(self.length)
        indices, values = self.entries(ranks)
        rows = np.zeros((len(ranks), stop - start), dtype=values.dtype)
        row, entry = np.nonzero((start <= indices) & (indices < stop))
        rows[row, indices[row, entry] - start] = values[row, entry]
        return rows

    def distinct(self, ranks: Integers, columns: slice) -> Iterator[tuple[Array, Integers]]:
        """Yield as few rows as possible that hold each element with the same values as all rows."""
        indices, values = (array.ravel() for array in self.entries(ranks))
        order = np.argsort(indices, kind="stable")
        indices, values = indices[order], values[order]
        depths = np.arange(len(indices)) - np.searchsorted(indices, indices)
        rows = np.zeros((depths.max() + 2, self.length), dtype=values.dtype)
        rows[depths, indices] = values
        counts = np.ones(len(rows), dtype=np.int64)
        counts[-1] = len(ranks) - len(rows) + 1  # the last row has only zeros
        yield rows[counts > 0][:, columns], counts[counts > 0]


TensorModel: TypeAlias = Copies | Dense | Sparse


def fit_tensors(
    samples: Mapping[int, Array], population: Population
) -> tuple[TensorModel, Evidence]:
    """Return the model for tensors of one type and length, which are given by rank."""
    evidence, rows = Evidence(), np.array(list(samples.values()))
    is_constant = ((rows == rows[0]) | (rows != rows)).all(axis=0)
    totals = rows[0, is_constant][:_MAX_NONZEROS].tolist() if rows.dtype.kind in "iu" else []
    search = Search(population, list(samples), evidence, totals)
    model: TensorModel | None = Copies(rows[:1])
    if not is_constant.all():
        model = _fit_sparse(rows, search) or _fit_dense(rows, search, len(population.ranks))
    if model is None:
        # More ranks would not help, since these are measurements, weights or gradients.
        return copies_of(samples), Evidence(is_irregular=True)
    search.finish()
    return model, evidence


def copies_of(samples: Mapping[int, Array]) -> Copies:
    """Return the guess that absent ranks contribute what the real ones apart from rank 0 did."""
    others = [row for rank, row in samples.items() if rank]
    return Copies(np.array(others or list(samples.values())))


def _fit_dense(rows: Array, search: Search, population_size: int) -> Dense | None:
    scale = common_scale(rows) if rows.dtype.kind == "f" else 1
    if scale is None or rows.shape[1] * population_size > _MAX_PREDICTED_ELEMENTS:
        return None
    if rows.dtype.kind == "f":
        integers = np.rint(rows.astype(np.float64) * scale).astype(np.int64)
    else:
        integers = rows.astype(np.int64)
    offsets = integers[0] * (rows.shape[1] > _MAX_ABSOLUTE_COLUMNS)
    columns, formula_of = np.unique(integers - offsets, axis=1, return_inverse=True)
    if columns.shape[1] > _MAX_ABSOLUTE_COLUMNS:
        return None
    formulas = [search.integers(column.tolist()) for column in columns.T]
    return Dense(formulas, formula_of.ravel(), offsets, scale, rows.dtype)


def _fit_sparse(rows: Array, search: Search) -> Sparse | None:
    """Rank 0 may lack its elements, because what it has to report is often 0."""
    counts = np.count_nonzero(rows, axis=1)
    count, length = int(counts.max()), rows.shape[1]
    if count > _MAX_NONZEROS or 2 * count > length or (counts[1:] != count).any():
        return None
    indices = np.sort(np.argsort(rows == 0, axis=1, kind="stable")[:, :count], axis=1)
    if (
        (indices[1:] == indices[-1]).all()
        and counts[0] == count
        and (indices[0] == indices[-1]).all()
    ):
        return None  # the same elements on all ranks
    values = _fit_dense(np.take_along_axis(rows, indices, axis=1), search, 1)
    if values is None:
        return None
    return Sparse([search.integers(column.tolist()) for column in indices.T], values, length)
