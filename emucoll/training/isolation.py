"""Effective training time where a failure takes out one of R replicas and the others continue.

In the published design the unit is a data-parallel replica (FT-HSDP, arXiv 2602.00277: 12 replicas
of 8,192 GPUs). When one fails, all replicas wait for `stall_s` until it is taken out. The others
then continue at (R - 1) / R of the job's speed until it is back. It takes its state from another
replica, so no work is repeated. Replicas fail independently, and several may be out at the same
time. A replica that fails while it recovers restarts its recovery, without stalling the others.

Two events stop the whole job and still need a checkpoint: a failure that is not confined to one
replica, and all replicas being out at the same time.
"""

import math
from dataclasses import dataclass, replace

from emucoll.training.model import (
    Parts,
    TrainingJob,
    best_interval_s,
    effective,
    first_order,
    parts,
    young_interval_s,
)

LONGEST_INTERVAL_S = 86_400.0
"""The longest interval between checkpoints, in seconds. A job that hardly ever needs its
checkpoints still writes one a day.
"""


@dataclass(frozen=True, kw_only=True)
class Isolation:
    """The way in which a job isolates failures: it takes one of `replicas` out at a time."""

    replicas: int
    stall_s: float = 0.0
    """Seconds for which all replicas wait when one fails."""
    confined_share: float = 1.0
    """The share of all failures that stay within one replica."""
    init_s: float | None = None
    """Seconds that a replica alone takes to initialize; None: as long as the job."""
    measured_out_s: float | None = None
    """The seconds for which a failure takes one replica's capacity away, stall included, if a job
    has measured them; None: as long as detection, restart and initialization take.
    """
    spares: int = 0
    """Further replicas that stand by. They add no capacity, but fail as often as the others."""

    def out_s(self, job: TrainingJob) -> float:
        """Return the seconds from a replica's failure until it is back, if it does not fail again
        meanwhile.
        """
        if self.measured_out_s is not None:
            return self.measured_out_s
        init_s = job.init_s if self.init_s is None else self.init_s
        return job.detection_s + job.restart_s + init_s

    def degraded_s(self, job: TrainingJob) -> float:
        """Return the part of `out_s` that follows the stall, in which the others work without the
        replica.
        """
        return max(0.0, self.out_s(job) - self.stall_s)

    def confined_mtbf_s(self, job: TrainingJob) -> float:
        """Return the mean seconds between two failures that are confined to a replica, of any
        replica.
        """
        rate = self.confined_share * (1 + self.spares / self.replicas)
        return job.mtbf_s / rate if rate else math.inf


@dataclass(frozen=True, kw_only=True)
class Split:
    """An isolated job, divided into two halves that are treated as independent."""

    whole: TrainingJob
    """The job as a whole, with only the failures that stop all replicas and go back to a
    checkpoint.
    """
    running: float
    """The share of its work that a job gets done if nothing stops it as a whole."""
    stalled: float
    """The share of time for which all replicas wait while one is taken out."""
    degraded: float
    """The share of capacity that is missing while replicas are out."""


def split(job: TrainingJob, isolation: Isolation) -> Split:
    """Divide a job into the job as a whole and its replicas.

    While the job is not stalled, a replica is up for R mtbf on average, then out for R mtbf (exp(x)
    - 1) with x = degraded_s / (R mtbf). So the job's time divides, up to a common factor, into 1
    (work), exp(x) - 1 (capacity that is out) and stall_s / mtbf. All replicas are out together as
    often as the last one that is up fails: (a / mtbf) (1 - a)^(R - 1), where a = exp(-x) is a
    replica's availability.
    """
    mtbf = isolation.confined_mtbf_s(job)
    if math.isinf(mtbf):
        return Split(whole=job, running=1.0, stalled=0.0, degraded=0.0)
    exponent = isolation.degraded_s(job) / (isolation.replicas * mtbf)
    available, stalled = math.exp(-exponent), isolation.stall_s / mtbf
    not_stalled = 1.0 / (1.0 + stalled * available)
    running = available * not_stalled
    all_out = not_stalled * available / mtbf
    all_out *= (-math.expm1(-exponent)) ** (isolation.replicas - 1)
    rate = (1.0 - isolation.confined_share) / job.mtbf_s + all_out
    whole = replace(job, mtbf_s=1.0 / rate if rate > 0 else math.inf)
    return Split(
        whole=whole,
        running=running,
        stalled=stalled * running,
        degraded=max(0.0, 1.0 - running - stalled * running),
    )


def isolated_effective(job: TrainingJob, isolation: Isolation, interval_s: float) -> float:
    """Return the share of time in which the job makes progress that it keeps. The result is exact
    for each of the two halves of `split`, which are assumed to be independent.
    """
    halves = split(job, isolation)
    return effective(halves.whole, interval_s) * halves.running


def isolated_parts(job: TrainingJob, isolation: Isolation, interval_s: float) -> Parts:
    """Return the share of `isolated_effective`, along with the shares of all that is lost."""
    halves = split(job, isolation)
    whole = parts(halves.whole, interval_s)
    return replace(
        whole,
        productive=whole.productive * halves.running,
        stall=whole.productive * halves.stalled,
        degraded=whole.productive * halves.degraded,
    )


def isolated_best_interval_s(job: TrainingJob, isolation: Isolation) -> float:
    """Return the best interval between checkpoints with regard to the failures that stop the whole
    job, at most a day.
    """
    best = best_interval_s(split(job, isolation).whole.mtbf_s, job.write_s)
    return min(best, LONGEST_INTERVAL_S)


def isolated_young_interval_s(job: TrainingJob, isolation: Isolation) -> float:
    """Return Young's interval with regard to the failures that are not confined to a replica, at
    most a day.
    """
    return min(
        young_interval_s(_unconfined_failures_job(job, isolation).mtbf_s, job.write_s),
        LONGEST_INTERVAL_S,
    )


def isolated_first_order(job: TrainingJob, isolation: Isolation, interval_s: float) -> float:
    """Return the effective training time to first order.

    This is FT-HSDP's (full + degraded (R - 1) / R) / M, less the time that failures of the whole
    job and writes take. M is the time from one failure to the next, and each failure is assumed to
    find all replicas up.
    """
    lost = isolation.stall_s + isolation.degraded_s(job) / isolation.replicas
    confined = lost / isolation.confined_mtbf_s(job)
    whole = _unconfined_failures_job(job, isolation)
    writes = first_order(replace(whole, mtbf_s=math.inf), interval_s)
    return first_order(whole, interval_s) - confined * writes


def _unconfined_failures_job(job: TrainingJob, isolation: Isolation) -> TrainingJob:
    """Return the job with only the failures that are not confined to a replica."""
    share = 1.0 - isolation.confined_share
    return replace(job, mtbf_s=job.mtbf_s / share if share > 0 else math.inf)
