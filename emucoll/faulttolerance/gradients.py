"""Gradients and states of ranks: whole numbers that every rank can calculate.

A gradient follows from the job's seed, the replica, the rank's position in it and the step, so
every rank can check every sum. Sums are modulo 2^64, and so do not depend on their order. A state
follows from all sums before, in their order, so a step that was lost or done twice shows in it.
"""

from functools import lru_cache
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Numbers: TypeAlias = npt.NDArray[np.uint64]

DIGEST_BYTES = 8
_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_FACTORS = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
_GOLDEN_64 = np.uint64(_GOLDEN)
_FACTORS_64 = np.uint64(_FACTORS[0]), np.uint64(_FACTORS[1])
_SHIFTS_64 = np.uint64(30), np.uint64(27), np.uint64(31)


def _splitmix64_array(numbers: Numbers) -> Numbers:
    """Return the numbers scrambled by splitmix64 (Steele, Lea and Flood): each bit of a result
    depends on all bits of its number.
    """
    mixed = numbers ^ (numbers >> _SHIFTS_64[0])
    mixed *= _FACTORS_64[0]
    mixed ^= mixed >> _SHIFTS_64[1]
    mixed *= _FACTORS_64[1]
    mixed ^= mixed >> _SHIFTS_64[2]
    return mixed


def _splitmix64(number: int) -> int:
    """Scramble a single number like `_splitmix64_array`, ten times as fast as with a numpy array of
    one element.
    """
    number = (number ^ number >> 30) * _FACTORS[0] & _MASK
    number = (number ^ number >> 27) * _FACTORS[1] & _MASK
    return number ^ number >> 31


@lru_cache(maxsize=64)
def _element_keys(replicas: tuple[int, ...], elements: int) -> Numbers:
    """Return a number for each element of the gradient of each replica. These are the same in all
    steps.
    """
    of_replica = _splitmix64_array(
        (np.array(replicas, dtype=np.uint64) + np.uint64(1)) * _GOLDEN_64
    )
    return np.add.outer(of_replica, np.arange(elements, dtype=np.uint64))


def gradients(
    seed: int, replicas: tuple[int, ...], position: int, step: int, elements: int
) -> Numbers:
    """Return the gradients of the ranks at one position of these replicas, shape (replicas,
    elements).
    """
    start = (seed * 0x632BE59BD9B4E019 + position * 0xD1342543DE82EF95 + step) & _MASK
    return _splitmix64_array(_element_keys(replicas, elements) + np.uint64(_splitmix64(start)))


def initial_state(elements: int) -> Numbers:
    """Return the state with which every rank begins."""
    return np.zeros(elements, dtype=np.uint64)


def apply_gradients(state: Numbers, total: Numbers) -> Numbers:
    """Return the state after a step whose gradients have the sum `total`."""
    return state * _GOLDEN_64 + total


def digest(state: Numbers) -> bytes:
    """Return 8 bytes that identify a state. Two different states have the same digest with a
    probability of 1 in 2^64.
    """
    return int(_splitmix64_array(state + _salt(len(state))).sum()).to_bytes(DIGEST_BYTES, "little")


@lru_cache(maxsize=4)
def _salt(elements: int) -> Numbers:
    """Return a number for each element of a state, so that the digest depends on where a number
    is.
    """
    return _splitmix64_array(np.arange(1, elements + 1, dtype=np.uint64))
