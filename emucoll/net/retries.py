"""The pauses between NCCL's tries to connect, by version of NCCL.

This module only defines how long to wait: it must not know who connects to whom, nor any clock.
"""

import errno
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import repeat
from typing import TypeAlias

Backoff: TypeAlias = dict[int, Iterator[float]]
"""For each errno, the seconds to wait before each further try. An error is fatal if its errno is
missing here or has no pauses left. Each connection needs a new Backoff, since trying uses it up.
"""

RETRIED = (errno.EINTR, errno.EAGAIN, errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ECONNREFUSED)
"""The errors after which NCCL 2.24 and later try again."""
RETRY_COUNT, RETRY_SLEEP_S = 34, 0.1
"""The defaults of NCCL_SOCKET_RETRY_CNT and NCCL_SOCKET_RETRY_SLEEP_MSEC, both new in 2.24."""


def alike(pauses: Iterable[float]) -> Backoff:
    """Return a Backoff in which all errors of `RETRIED` share one sequence of pauses."""
    return dict.fromkeys(RETRIED, iter(pauses))


@cache
def _growing_pauses_s(retries: int, sleep_s: float) -> tuple[float, ...]:
    return tuple(sleep_s * k for k in range(1, retries + 1))


def nccl_backoff(retries: int = RETRY_COUNT, sleep_s: float = RETRY_SLEEP_S) -> Backoff:
    """Return the pauses of NCCL 2.24 and later: by default k x 100 ms before the k-th of 34 further
    tries, 59.5 s in all.
    """
    return alike(_growing_pauses_s(retries, sleep_s))


def nccl_backoff_2_23() -> Backoff:
    """Return the pauses of NCCL 2.23 and before: 1 ms before each further try. The 20,000th refusal
    or the third timeout is fatal, and so is any other error at once.
    """
    return {errno.ECONNREFUSED: repeat(0.001, 19_999), errno.ETIMEDOUT: repeat(0.001, 2)}


def pause_s(backoff: Backoff, code: int) -> float | None:
    """Return the seconds to wait before the next try after the error `code`, an errno; None if the
    error is fatal.
    """
    pauses = backoff.get(code)
    return None if pauses is None else next(pauses, None)
