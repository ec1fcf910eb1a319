"""The figures that a process reports about itself to the live page."""

from enum import StrEnum
from typing import NamedTuple

import msgspec

VITALS_INTERVAL_S = 0.5
"""The seconds between two reports of a server's vitals."""
MAX_SLOWEST = 8
"""The number of slowest ranks that are shown."""
CPU, MEMORY = "CPU", "memory"
"""The names of a process's CPU seconds among its totals, and of its bytes among its levels."""


class Lateness(StrEnum):
    """Why a rank or replica may be holding up the others, the surest reason first. The live page
    lists only the members that have the surest reason found.
    """

    ABSENT = "absent"
    """It has not started, or has been lost."""
    BUSY = "busy"
    """It computes or sleeps, and does not wait for anybody."""
    WAITING = "waiting"
    """It waits for a server, or emucoll cannot see what it waits for."""


class SlowMember(NamedTuple):
    """One of the slowest ranks or replicas: its name, what it is doing, and for how long."""

    who: str
    what: str
    seconds: float
    lateness: Lateness


class Vitals(msgspec.Struct, frozen=True, kw_only=True, tag="vitals"):
    """The figures of one process at the time `at_s` of its own clock."""

    at_s: float
    totals: dict[str, float] = {}
    """Counts that only grow. They are shown as rates."""
    levels: dict[str, float] = {}
    """Values that are shown as they are."""
    slowest: list[SlowMember] = []
