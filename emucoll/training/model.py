"""Effective training time of a job that restarts from its last checkpoint, in closed forms.

Failures occur at a constant rate. After one the job is down until the failure is detected, and
during that time nothing else can fail. Then the job restarts and initializes, which a further
failure interrupts. Then it repeats what it had done since its last checkpoint. Writing a checkpoint
stops the work. In the terms of Aupy et al. (2013), D is the detection, R restart and
initialization, C the write, and T the period, write included. `interval_s` here is the work between
two writes, T - C.

`effective` is exact under these assumptions. The first-order forms assume that failures are rare:
they are 0.5 % off where (lost time of a failure) / (time between failures) is 0.1, and 18 % at
0.48.
"""

import math
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class TrainingJob:
    """The durations that determine a job's effective training time, in seconds."""

    mtbf_s: float
    """The mean time between failures. It may be infinite."""
    write_s: float = 0.0
    """How long the job stops to write a checkpoint."""
    detection_s: float = 0.0
    restart_s: float = 0.0
    init_s: float = 0.0

    @property
    def recovery_s(self) -> float:
        """Return the time for restart and initialization, which a further failure can interrupt."""
        return self.restart_s + self.init_s

    @property
    def down_s(self) -> float:
        """Return the time from a failure to the first step after it, without a further failure."""
        return self.detection_s + self.recovery_s


@dataclass(frozen=True, kw_only=True)
class Parts:
    """The use of a job's time, as shares that add up to 1."""

    productive: float
    """Work that is kept."""
    checkpoint: float
    """Writes of checkpoints that were completed."""
    rework: float
    """Work and writes that a failure made void."""
    detection: float
    restart: float
    init: float
    stall: float = 0.0
    """With isolation: the time in which all replicas wait while one is taken out."""
    degraded: float = 0.0
    """With isolation: the missing capacity of replicas that are out."""


# -- exact


def effective(job: TrainingJob, interval_s: float) -> float:
    """Return the exact share of time that is kept, for a job without end.

    This is (T - C) / ((mtbf + D) exp(R / mtbf) (exp(T / mtbf) - 1)), Aupy et al. 2013, or 0 where
    all time goes to writing.
    """
    return parts(job, interval_s).productive


def parts(job: TrainingJob, interval_s: float) -> Parts:
    """Return the share of `effective` along with the shares of all that is lost, as means over the
    time from one failure to the next.
    """
    mtbf, write = job.mtbf_s, job.write_s
    period = interval_s + write
    if math.isinf(mtbf):
        kept = 1.0 if math.isinf(interval_s) or not period else interval_s / period
        return _failure_free_parts(kept, 1.0 - kept)
    cycle = mtbf + job.detection_s
    reached = mtbf * math.exp(-job.recovery_s / mtbf)  # mean work until the next failure
    # This is the mean of min(time to failure, restart_s), since a failure cuts a restart short.
    restart = -mtbf * math.expm1(-job.restart_s / mtbf)
    init = mtbf - reached - restart
    if period == 0:  # work is kept at every moment, at no cost
        kept = written = reached
        written = 0.0
    else:
        # The mean number of completed periods. Period k completes with probability exp(-(R + k T) /
        # mtbf), and these probabilities form a geometric series.
        completed = reached / mtbf / _expm1(period / mtbf)
        # The interval may be infinite, and 0 * inf is NaN.
        kept = 0.0 if completed == 0 else completed * interval_s
        written = completed * write
    return Parts(
        productive=kept / cycle,
        checkpoint=written / cycle,
        rework=max(0.0, reached - kept - written) / cycle,
        detection=job.detection_s / cycle,
        restart=restart / cycle,
        init=max(0.0, init) / cycle,
    )


def best_interval_s(mtbf_s: float, write_s: float) -> float:
    """Return the work between two writes for which `effective` is highest. It is infinite without
    failures, and otherwise 0 if writing takes no time.

    With t = T / mtbf and c = C / mtbf this is where 1 - exp(-t) = t - c, whatever D and R are.
    """
    if math.isinf(mtbf_s):
        return math.inf
    if write_s == 0:
        return 0.0
    share = write_s / mtbf_s
    # The function is convex and this start lies above its root, so Newton's method only descends.
    period = share + 1.0
    while True:
        step = (period + math.expm1(-period) - share) / -math.expm1(-period)
        if step <= 1e-15 * period:
            break
        period -= step
    return max(0.0, period - share) * mtbf_s


# -- first order


def first_order(job: TrainingJob, interval_s: float) -> float:
    """Return the effective training time to first order: (1 - (u0 + interval / 2) / mtbf) / (1 +
    write / interval), where u0 is the time for which a failure stops the job (Kokolis et al., arXiv
    2410.21680v2).

    The result is below 0 where failures are so frequent that the formula does not apply.
    """
    if math.isinf(interval_s):
        return 1.0 if math.isinf(job.mtbf_s) else -math.inf
    lost = (job.down_s + interval_s / 2) / job.mtbf_s
    return (1.0 - lost) / (1.0 + _ratio(job.write_s, interval_s))


def young_interval_s(mtbf_s: float, write_s: float) -> float:
    """Return sqrt(2 mtbf C), the best interval to first order (Young 1974; Kokolis et al. use it,
    too).
    """
    return math.inf if math.isinf(mtbf_s) else math.sqrt(2 * mtbf_s * write_s)


def young_period_s(mtbf_s: float, write_s: float) -> float:
    """Return Young's interval plus the write, as Aupy et al. tabulate it."""
    return young_interval_s(mtbf_s, write_s) + write_s


def daly_period_s(job: TrainingJob) -> float:
    """Return the best period according to Daly (2004): sqrt(2 (mtbf + D + R) C) + C."""
    return math.sqrt(2 * (job.mtbf_s + job.down_s) * job.write_s) + job.write_s


def refined_period_s(job: TrainingJob) -> float | None:
    """Return the period called RFO by Aupy et al. 2013: sqrt(2 (mtbf - D - R) C). None if a
    recovery takes longer than the mean time between failures.
    """
    left = job.mtbf_s - job.down_s
    return math.sqrt(2 * left * job.write_s) if left > 0 else None


def _failure_free_parts(kept: float, written: float) -> Parts:
    """Return the parts of a job that never fails."""
    return Parts(
        productive=kept, checkpoint=written, rework=0.0, detection=0.0, restart=0.0, init=0.0
    )


def _ratio(write_s: float, interval_s: float) -> float:
    if write_s == 0:
        return 0.0
    return math.inf if interval_s == 0 else write_s / interval_s


def _expm1(x: float) -> float:
    try:
        return math.expm1(x)
    except OverflowError:
        return math.inf
