"""Runs the simulator's kernels: as machine code if that is in the cache or worth the wait, and
otherwise in the interpreter.

A kernel is a loop as `emucoll.machine_code` takes it. Both ways run the same source with the same
arithmetic, so their results are equal to the last digit. Single elements of arrays are slow in the
interpreter, so it gets lists of numbers and of objects instead. A kernel therefore writes
`table[row][column]` and `record.field`, and does not assign whole records.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, make_dataclass
from functools import cache
from itertools import starmap
from operator import attrgetter
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll import compiling
from emucoll.sim.event_heap import EVENT, ListHeap

Array: TypeAlias = npt.NDArray[Any]
Records: TypeAlias = Any
"""A structured array, or the interpreter's list of objects with the same fields."""
Record: TypeAlias = Any
"""One element of `Records`. Setting one of its fields changes the array."""

COMPILE_S = 2.5
"""About how many seconds it takes to compile a kernel, on the machine on which the kernels'
`step_s` were measured. Only the ratio of the two matters.
"""
_expected_repeats = 1.0


def record_type(integers: str, seconds: str) -> np.dtype[Any]:
    """Return the type of records with these fields of 64-bit integers, and these of floats."""
    fields = [(name, "i8") for name in integers.split()]
    return np.dtype(fields + [(name, "f8") for name in seconds.split()])


def one_record(dtype: np.dtype[Any], **values: float) -> Array:
    """Return an array of one record, through which a kernel gets numbers. Other fields are 0."""
    record = np.zeros(1, dtype)
    for name, value in values.items():
        record[name] = value
    return record


@contextmanager
def expect_repeats(times: float) -> Iterator[None]:
    """Declare that this process will do about `times` times the work of the `with` block, so that
    it need not interpret a kernel for long before it finds that compiling pays.
    """
    global _expected_repeats
    before, _expected_repeats = _expected_repeats, times
    try:
        yield
    finally:
        _expected_repeats = before


@dataclass
class Kernel:
    """A loop of the simulator, and what it costs to interpret it."""

    function: Callable[..., int]
    step_s: float
    """The interpreter's seconds for each of the steps that callers count."""
    needs_arrays: bool = False
    """Whether the interpreter gets the arrays themselves, because it uses numpy on them."""
    _interpreted_s: float = 0.0

    def run(self, *arrays: Array, steps: float, number: int = 0) -> int:
        """Call the loop once. See `bind`."""
        return self.bind(*arrays, steps=steps)(number)

    def bind(self, *arrays: Array, steps: float) -> Callable[[int], int]:
        """Return the loop as a function of its integer. `steps` is the work of all calls of that
        function. Raises HarnessError if the loop cannot be compiled.
        """
        from emucoll import machine_code  # it needs llvmlite, which most commands do without

        needs_s = steps * self.step_s
        is_worth_compiling = self._interpreted_s + needs_s * _expected_repeats >= COMPILE_S
        is_wanted = is_worth_compiling or compiling.is_always_wanted()
        if is_wanted or machine_code.is_compiled(self.function, arrays):
            return machine_code.compile_once(self.function, arrays)(arrays)
        self._interpreted_s += needs_s
        if self.needs_arrays:
            return lambda number: self.function(*arrays, number)
        return _on_lists(self.function, arrays)


def read_only(array: Array) -> Array:
    """Return a contiguous view or copy of an array that neither a kernel nor its caller changes.
    The interpreter converts such an array only once.
    """
    view = np.ascontiguousarray(array).view()
    view.flags.writeable = False
    return view


def _on_lists(function: Callable[..., int], arrays: Sequence[Array]) -> Callable[[int], int]:
    """Return a function that calls `function` with lists in place of `arrays`, and then copies the
    lists back.
    """
    changing = [index for index, array in enumerate(arrays) if array.flags.writeable and array.size]
    lists = [None if index in changing else _to_lists(array) for index, array in enumerate(arrays)]

    def call(number: int) -> int:
        for index in changing:
            lists[index] = _to_lists(arrays[index])
        returned = function(*lists, number)
        for index in changing:
            _copy_back(lists[index], arrays[index])
        return returned

    return call


def _to_lists(array: Array) -> Any:
    """Return the interpreter's form of an array."""
    if array.dtype == EVENT:
        return ListHeap.of(array)
    if array.dtype.names is None:
        return array.tolist()
    record = _record_class(array.dtype.names)
    if array.ndim == 2:
        return [list(starmap(record, row)) for row in array.tolist()]
    return list(starmap(record, array.tolist()))


def _copy_back(values: Any, array: Array) -> None:
    if isinstance(values, ListHeap):
        values.store_in(array)
    elif array.dtype.names is None:
        array[:] = values
    else:
        array[:] = list(map(attrgetter(*array.dtype.names), values))


@cache
def _record_class(fields: tuple[str, ...]) -> type:
    return make_dataclass("Record", fields, slots=True, eq=False, repr=False)
