"""Computes a collective's result from the real contributions and the model of the absent ones."""

import copy
import functools
from collections.abc import Iterator

import numpy as np

from emucoll.harness.runtime.script.fit.objects import Listed, Templates
from emucoll.harness.runtime.script.fit.tensors import Array, Copies
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.messages import Reply

_IDEMPOTENT = {"min": np.minimum, "max": np.maximum, "band": np.bitwise_and, "bor": np.bitwise_or}
_OF_TWO = {**_IDEMPOTENT, "bxor": np.bitwise_xor, "product": np.multiply}
"""Combines two partial results. Those of any other reduction are added."""


class Tensors:
    """The flat tensors that the members of a group have contributed."""

    def __init__(self, reply: Reply, members: Integers, own: Array, columns: slice | None) -> None:
        """`own` is what absent ranks are guessed to contribute if the reply has no model. The known
        contributions have already been cut to `columns`.
        """
        assert not isinstance(reply.model, Listed | Templates)
        self._members, self._columns = members, columns or slice(None)
        self._known = {rank: np.asarray(row) for rank, row in reply.known.items()}
        self._model = reply.model or Copies(own[None, :])
        self._is_absent = ~np.isin(members, list(self._known))

    def concatenated(self) -> Array:
        """Return the contributions one after the other."""
        if not self._is_absent.any():
            return np.concatenate([self._known[rank] for rank in self._members.tolist()])
        rows = self._model.predict(self._members, self._columns)
        for position in np.flatnonzero(~self._is_absent):
            rows[position] = np.resize(self._known[int(self._members[position])], rows.shape[1])
        return rows.ravel()

    def _distinct(self) -> Iterator[tuple[Array, Integers]]:
        for rank in self._members[~self._is_absent].tolist():
            yield self._known[rank][None, :], np.ones(1, dtype=np.int64)
        if self._is_absent.any():
            yield from self._model.distinct(self._members[self._is_absent], self._columns)

    def reduced(self, operation: str) -> Array:
        """Return the sum, or another reduction, of the contributions."""
        with np.errstate(all="ignore"):  # overflows are as silent as on a GPU
            # One at a time: each may be as long as a model's gradients, and what is allocated here
            # shows in the rank's peak memory.
            partials = (_reduce(operation, rows, counts) for rows, counts in self._distinct())
            result: Array = functools.reduce(_OF_TWO.get(operation, np.add), partials)
        if operation != "avg":
            return result
        count = len(self._members)
        return result / count if result.dtype.kind == "f" else result // count

    def of_real_ranks(self) -> Tensors:
        """Return the contributions of a group that has only the real members, of which there must
        be one.
        """
        real = copy.copy(self)
        real._members = self._members[~self._is_absent]
        real._is_absent = np.zeros(len(real._members), dtype=bool)
        return real

    def are_alike(self) -> Array:
        """Return for each element whether all real ranks have contributed the same value."""
        is_equal: Array = self.of_real_ranks().reduced("min") == self.of_real_ranks().reduced("max")
        return is_equal


def _reduce(operation: str, rows: Array, counts: Integers) -> Array:
    """Reduce rows of which each stands for `counts` equal ones."""
    result: Array
    if operation in _IDEMPOTENT:
        result = _IDEMPOTENT[operation].reduce(rows, axis=0)
    elif operation == "bxor":
        result = np.bitwise_xor.reduce(rows * (counts[:, None] % 2).astype(rows.dtype), axis=0)
    else:
        wide = rows.astype(np.float64 if rows.dtype.kind == "f" else np.int64)
        result = (wide ** counts[:, None]).prod(axis=0) if operation == "product" else counts @ wide
    return result


class Objects:
    """The pickles that the members of a group have contributed."""

    def __init__(self, reply: Reply, members: Integers, own: bytes) -> None:
        self._members, self._own = members, own
        self._known = {rank: bytes(blob) for rank, blob in reply.known.items()}
        self._model = reply.model if isinstance(reply.model, Listed | Templates) else None

    def sizes(self) -> Integers:
        """Return the length of each member's pickle."""
        members, model = self._members, self._model
        sizes = model.sizes(members) if model else np.full(len(members), len(self._own))
        for rank, blob in self._known.items():
            sizes[members == rank] = len(blob)
        return sizes

    def __iter__(self) -> Iterator[bytes]:
        members = self._members
        predicted = self._model.pickles(members) if self._model else [self._own] * len(members)
        return map(self._known.get, members.tolist(), predicted, strict=False)
