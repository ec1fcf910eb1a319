"""What failures cost a fault-tolerant job that was run or simulated, as inputs for the model of
isolation. Both `emucoll ft run`, for its table of choices, and `emucoll ett --recovery` use this
module, so that they report the same effective training time for a job.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from emucoll.training.isolation import Isolation


class FailureCost(NamedTuple):
    """What one loss of a replica cost, in seconds."""

    stall_s: float
    """The time in which the job made no progress."""
    degraded_s: float
    """The time in committed steps, multiplied by the share of the replicas that was missing."""
    out_s: float | None
    """The time until the replica's work counted again. None: it never did."""


@dataclass(frozen=True, kw_only=True)
class Recovery:
    """The mean cost of a job's failures."""

    isolation: Isolation
    restart_s: float
    """The seconds until a replica worked again. They stand in for a restart of the whole job where
    nothing better is known.
    """

    @classmethod
    def of(cls, failures: Sequence[FailureCost], replicas: int, spares: int) -> Recovery:
        """Return the means over at least one failure of a job with so many replicas and spares."""
        stall_s = fmean(failure.stall_s for failure in failures)
        # Capacity is what counts: a spare shortens this time, and evicted replicas lengthen it.
        out_s = stall_s + replicas * fmean(failure.degraded_s for failure in failures)
        returns_s = [failure.out_s for failure in failures if failure.out_s is not None]
        return cls(
            isolation=Isolation(
                replicas=replicas, spares=spares, stall_s=stall_s, measured_out_s=out_s
            ),
            restart_s=fmean(returns_s) if returns_s else out_s,
        )
