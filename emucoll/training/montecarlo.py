"""Simulations of random failures, to check the closed forms, and to see how much jobs differ by
chance.

The only state that survives a failure is the last checkpoint. Failures can therefore be sampled
independently, and a million of them take a few passes over an array. Replicas that fail
independently and may be out together are simulated event by event, for many jobs side by side.
Random numbers come from the given generator alone: the same seed gives the same results.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from emucoll.training.isolation import Isolation, split
from emucoll.training.model import TrainingJob, effective

Floats = npt.NDArray[np.float64]

_BATCH = 1 << 18
"""The number of failures to sample at once: 2 MiB per array."""
_MAX_JOBS_AT_ONCE = 1_000
"""The most jobs with replicas that are simulated side by side."""
_MAX_EVENTS_PER_FAILURE = 40
"""The most events of a job to simulate for each requested failure: the failure itself, the
replica's return, and recoveries that fail.
"""
MAX_SIMULATED_FAILURES = 4_000
"""The most failures of one job that are simulated. The random deviation of a longer job is scaled
from these.
"""


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """The result of a simulation: the effective training time, and its standard error."""

    failures: int
    """The number of failures simulated."""
    effective: float
    error: float


def simulate(
    job: TrainingJob, interval_s: float, failures: int, rng: np.random.Generator
) -> Estimate:
    """Simulate `failures` failures of a job without end."""
    if math.isinf(job.mtbf_s):
        return Estimate(failures=0, effective=effective(job, interval_s), error=0.0)
    kept_sum = time_sum = kept_squares = time_squares = products = 0.0
    for begin in range(0, failures, _BATCH):
        until_failure = rng.exponential(job.mtbf_s, min(_BATCH, failures - begin))
        kept = _checkpointed_work_s(until_failure - job.recovery_s, interval_s, job.write_s)
        time = until_failure + job.detection_s
        kept_sum += float(kept.sum())
        time_sum += float(time.sum())
        kept_squares += float(kept @ kept)
        time_squares += float(time @ time)
        products += float(kept @ time)
    share = kept_sum / time_sum
    # The ratio's error to first order is that of kept - share * time.
    squares = kept_squares - 2 * share * products + share**2 * time_squares
    return Estimate(
        failures=failures, effective=share, error=math.sqrt(max(0.0, squares)) / time_sum
    )


def simulate_isolated(
    job: TrainingJob,
    isolation: Isolation,
    interval_s: float,
    failures: int,
    rng: np.random.Generator,
) -> Estimate:
    """Simulate a job with isolation: `failures` failures of replicas (see `simulate_replicas`),
    and as many of the whole job (see `simulate`).
    """
    whole = simulate(split(job, isolation).whole, interval_s, failures, rng)
    replicas = simulate_replicas(job, isolation, failures, rng)
    share = whole.effective * replicas.effective
    errors = (each.error / each.effective for each in (whole, replicas) if each.effective)
    return Estimate(
        failures=replicas.failures,
        effective=share,
        error=share * math.sqrt(sum(error**2 for error in errors)),
    )


def simulate_replicas(
    job: TrainingJob, isolation: Isolation, failures: int, rng: np.random.Generator
) -> Estimate:
    """Simulate replicas that fail, stall all others, recover and return, until `failures` failures
    have occurred or too many recoveries have failed. The result is the share of work that is done,
    in a job that nothing stops as a whole.
    """
    mtbf = isolation.confined_mtbf_s(job)
    if math.isinf(mtbf):
        return Estimate(failures=0, effective=1.0, error=0.0)
    mean_up_s, out_s = isolation.replicas * mtbf, isolation.degraded_s(job)
    jobs = min(_MAX_JOBS_AT_ONCE, max(1, failures // 1_000))
    steps_per_job = max(1, failures // jobs)
    row = np.arange(jobs)
    up = np.ones((jobs, isolation.replicas), dtype=bool)
    recovers = np.ones((jobs, isolation.replicas), dtype=bool)
    due = rng.exponential(mean_up_s, up.shape)
    now, work, stalls = np.zeros(jobs), np.zeros(jobs), np.zeros(jobs)
    # The number of events is limited: where hardly any recovery succeeds, replicas are hardly ever
    # up, so there would never be enough failures.
    for _ in range(steps_per_job * _MAX_EVENTS_PER_FAILURE):
        if stalls.min() >= steps_per_job:
            break
        which = due.argmin(axis=1)
        then = due[row, which]
        work += (then - now) * up.mean(axis=1)
        now = then
        fails = up[row, which]
        returns = ~fails & recovers[row, which]
        stalls += fails
        until_failure = rng.exponential(mean_up_s, jobs)
        up[row, which] = returns
        # A recovery's outcome is decided when it begins: it succeeds if no failure comes first.
        recovers[row, which] = returns | (until_failure >= out_s)
        wait = np.where(returns, until_failure, np.minimum(until_failure, out_s))
        due[row, which] = now + wait
    # Stalls can be added afterwards: as in `split`, no replica fails or recovers during a stall.
    time = now + stalls * isolation.stall_s
    share = float(work.sum() / time.sum())
    squares = float(((work - share * time) ** 2).sum())
    return Estimate(
        failures=int(stalls.sum()), effective=share, error=math.sqrt(squares) / float(time.sum())
    )


def jobs_effective(
    job: TrainingJob,
    interval_s: float,
    job_s: float,
    rng: np.random.Generator,
    *,
    jobs: int = 1_000,
    isolation: Isolation | None = None,
    counted: float | None = None,
) -> Floats:
    """Return the effective training time of each of `jobs` jobs that last `job_s`, without the time
    of their first start.

    The values vary by chance. If `counted` is given, the failure rate was estimated from that many
    failures, and the values also vary with the uncertainty of that estimate. For a job with more
    than `MAX_SIMULATED_FAILURES` failures only those are simulated, and the deviation from the
    exact form is scaled with 1 / sqrt(time).
    """
    whole, running = job, 1.0
    if isolation is not None:
        halves = split(job, isolation)
        whole, running = halves.whole, halves.running
    # These factors have mean 1 and deviation 1 / sqrt(counted), the relative error of such a count.
    rates = np.ones(jobs) if not counted else rng.gamma(counted, 1.0 / counted, jobs)
    shares = _simulate_jobs(whole, interval_s, job_s, rates, rng)
    if isolation is None or running == 1.0:
        return shares
    lost_s = isolation.stall_s + isolation.degraded_s(job) / isolation.replicas
    confined = isolation.confined_mtbf_s(job)
    # (1 - running) is the mean loss, with overlaps and repeated recoveries.
    expected = rates * job_s * (1.0 - running) / lost_s if lost_s else rates * job_s / confined
    # The cap is needed because numpy rejects a Poisson mean near the limit of a 64-bit integer.
    lost = rng.poisson(np.minimum(expected, 1e15)) * lost_s / job_s
    return np.asarray(shares * np.clip(1.0 - lost, 0.0, 1.0))


def _simulate_jobs(
    job: TrainingJob, interval_s: float, job_s: float, rates: Floats, rng: np.random.Generator
) -> Floats:
    """Return the effective training time of one job for each factor in `rates`, by which its
    failures are more frequent than those of `job`.
    """
    if math.isinf(job.mtbf_s):
        return np.full(len(rates), effective(job, interval_s))
    longest_s = MAX_SIMULATED_FAILURES * (job.mtbf_s + job.detection_s)
    simulated_s = min(job_s, longest_s)
    shares = np.empty(len(rates))
    # Sample more failures than expected, so that `_simulate_rows` usually needs only one pass.
    columns = int(simulated_s / (job.mtbf_s + job.detection_s) * 1.1) + 16
    rows = max(1, _BATCH // columns)
    for begin in range(0, len(rates), rows):
        mtbf = job.mtbf_s / rates[begin : begin + rows]
        shares[begin : begin + rows] = _simulate_rows(
            job, interval_s, simulated_s, mtbf, columns, rng
        )
    if simulated_s == job_s:
        return shares
    exact = np.array(
        [effective(replace(job, mtbf_s=job.mtbf_s / rate), interval_s) for rate in rates]
    )
    scaled = exact + (shares - exact) * math.sqrt(simulated_s / job_s)
    return np.asarray(np.clip(scaled, 0.0, 1.0))


def _simulate_rows(
    job: TrainingJob,
    interval_s: float,
    job_s: float,
    mtbf_s: Floats,
    columns: int,
    rng: np.random.Generator,
) -> Floats:
    """Simulate one job per row and one failure per column, each row up to the end of its job."""
    kept = np.zeros(len(mtbf_s))
    begins = np.zeros((len(mtbf_s), 1))
    recovery = np.zeros(columns)
    recovery[1:] = job.recovery_s  # a job begins with work, not with a recovery
    while float(begins.min()) < job_s:
        until_failure = rng.exponential(1.0, (len(mtbf_s), columns)) * mtbf_s[:, None]
        ends = begins + np.cumsum(until_failure + job.detection_s, axis=1)
        starts = np.concatenate((begins, ends[:, :-1]), axis=1)
        whole = _checkpointed_work_s(until_failure - recovery, interval_s, job.write_s)
        left = np.minimum(job_s - starts, until_failure) - recovery
        last = _checkpointed_work_s(left, interval_s, job.write_s, to_the_end=True)
        # A job that ends before its next failure keeps the work since its last write.
        fails = starts + until_failure < job_s
        kept += np.where(fails, whole, np.where(starts < job_s, last, 0.0)).sum(axis=1)
        begins, recovery = ends[:, -1:], np.full(columns, job.recovery_s)
    return kept / job_s


def _checkpointed_work_s(
    worked_s: Floats, interval_s: float, write_s: float, *, to_the_end: bool = False
) -> Floats:
    """Return how much work is kept of periods that ran without interruption, writes included. Work
    is kept in whole intervals whose write was completed; with `to_the_end` the unfinished last
    interval counts, too.
    """
    worked_s = np.maximum(worked_s, 0.0)
    period = interval_s + write_s
    if period == 0:
        return worked_s
    if math.isinf(period):
        return worked_s if to_the_end else np.zeros_like(worked_s)
    completed = np.floor(worked_s / period)
    kept = completed * interval_s
    if to_the_end:
        kept += np.minimum(worked_s - completed * period, interval_s)
    return np.asarray(kept)
