"""The limits at which a simulated job fails instead of slowing down, and their defaults in the real
programs.

This module has numbers and rules only, no clock and no event.
"""

import errno
from dataclasses import dataclass
from itertools import count, repeat

from emucoll.formation.base import Formation
from emucoll.formation.nccl import NcclRoot
from emucoll.net.retries import (
    RETRY_COUNT,
    RETRY_SLEEP_S,
    Backoff,
    nccl_backoff,
    nccl_backoff_2_23,
)

DEFAULT_NOFILE = 1024
"""The soft RLIMIT_NOFILE of Linux (INR_OPEN_CUR) and of systemd (DefaultLimitNOFILE). Neither
Python nor PyTorch raises it.
"""
_STORE_CALLS = ("store", "_store", "create_store", "init", "unique_ids", "get_key", "store_barrier")
"""The last words of the phases in which a rank waits for one call of its store."""


def is_store_call(phase: str) -> bool:
    """Return whether the store's timeout limits a rank's stay in this phase."""
    is_built_in = phase.startswith(("pytorch.", "bootstrap.", "groups."))
    return is_built_in and phase.rpartition(".")[2] in _STORE_CALLS


@dataclass(frozen=True, kw_only=True)
class Limits:
    """The limits that a simulation enforces. None stands for no limit."""

    nofile: int | None = None
    """The most connections and listeners of one process."""
    store_timeout_s: float | None = None
    """The longest that a rank waits for one call of its store. With None, a plan of NCCLX still
    has its own timeout.
    """
    connect_retries: int = RETRY_COUNT
    """NCCL_SOCKET_RETRY_CNT."""
    connect_retry_sleep_s: float = RETRY_SLEEP_S
    """NCCL_SOCKET_RETRY_SLEEP_MSEC, in seconds."""
    never_gives_up: bool = False
    """Whether a rank keeps trying to connect to a root with a full queue after its retries are used
    up, so that a projection can report how long that would take.
    """
    replaces_retries_of_2_23: bool = False
    """Whether the cluster has a later release of NCCL, for which the plan of 2.23 only stands."""

    def has_fixed_retries(self, formation: Formation) -> bool:
        """Return whether this is a release of NCCL before 2.24, whose retries have no setting."""
        if not (isinstance(formation, NcclRoot) and formation.tries is nccl_backoff_2_23):
            return False
        is_older_than_2_23 = formation.check_in.collects
        return is_older_than_2_23 or not self.replaces_retries_of_2_23

    def backoff(self, formation: Formation) -> Backoff:
        """Return the pauses between the tries of one connection of NCCL's bootstrap."""
        sleep_s = self.connect_retry_sleep_s
        is_fixed = self.has_fixed_retries(formation)
        pauses = nccl_backoff_2_23() if is_fixed else nccl_backoff(self.connect_retries, sleep_s)
        if self.never_gives_up:
            pauses[errno.ETIMEDOUT] = repeat(0.001) if is_fixed else (sleep_s * k for k in count(1))
        return pauses
