"""Estimates the start skew from the time that each rank spent in its first bootstrap.

All ranks leave the bootstrap together, so one that spent less time there came later by the
difference. This needs no common clock. Ranks that came before rank 0 had made the unique id all
seem to have come with it, so the earliest arrivals count only as "at this time or before".
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from scipy.optimize import minimize
from scipy.special import log_ndtr

from emucoll.harness.diagnosis.nccl_logs.records import INIT_RESOLUTION_S
from emucoll.harness.formatting import format_seconds
from emucoll.harness.scaling.calibrate.logs.findings import Findings, describe_ranks
from emucoll.harness.scaling.calibrate.logs.job import LoggedInit
from emucoll.harness.spec.profiles.job_keys import SKEW, SKEW_FACTOR
from emucoll.harness.spec.skew import (
    LateRanks,
    NormalSkew,
    StartSkew,
    UniformSkew,
    format_skew,
    normal_score,
)
from emucoll.sim.rounds import Times

MIN_RANKS = 4
"""The fewest ranks to which a distribution is fitted."""
_MIN_SKEW_S = 4 * INIT_RESOLUTION_S
"""Smaller differences come from rounding, and from the order in which ranks leave the ring."""
_TOGETHER_SHARE = 0.01
"""Ranks came with the first one if they are within this share of the last one's delay."""
_STRAGGLER_SHARE = 0.2
"""If three quarters of the ranks came within this share of the last one's delay, the others are
stragglers, and no sample of a distribution.
"""
_Z_90 = 1.645
"""The standard errors on either side of a 90 % interval."""


class _Fit(NamedTuple):
    """A distribution, and how well it explains the arrivals."""

    skew: StartSkew
    log_likelihood: float
    relative_error: float
    """The standard error of its width."""


def bootstrap_seconds(init: LoggedInit) -> dict[int, float]:
    """Return each rank's time in the bootstrap, in microseconds' precision where it is logged."""
    coarse = {
        rank: parts["bootstrap"] for rank, parts in init.timers.items() if "bootstrap" in parts
    }
    lines = init.communicator.bootstrap_timings()
    return coarse | {rank: line.total for rank, line in lines.items() if line.total is not None}


def arrivals_s(init: LoggedInit) -> dict[int, float]:
    """Return how long after the first each rank came to the bootstrap; nothing if the differences
    are too small to tell from the bootstrap's own work.
    """
    seconds = bootstrap_seconds(init)
    longest_s, shortest_s = max(seconds.values(), default=0.0), min(seconds.values(), default=0.0)
    if longest_s - shortest_s <= max(_MIN_SKEW_S, shortest_s / 2):
        return {}
    return {rank: longest_s - own_s for rank, own_s in seconds.items()}


def count_held_back(init: LoggedInit) -> int:
    """Return how many ranks came with rank 0, and so may have waited for its unique id."""
    arrivals = arrivals_s(init)
    if not arrivals:
        return len(bootstrap_seconds(init))
    together_s = _TOGETHER_SHARE * max(arrivals.values())
    early = [rank for rank, at_s in arrivals.items() if at_s <= together_s]
    return len(early) if 0 in early else 0


def add_skew(findings: Findings, init: LoggedInit) -> None:
    """Add the skew with which the ranks came to `init`, their processes' first communicator."""
    seconds, arrivals = bootstrap_seconds(init), arrivals_s(init)
    ranks = describe_ranks(seconds, init.nranks)
    if len(seconds) < MIN_RANKS:
        findings.give_up(
            SKEW, f"This needs the times of at least {MIN_RANKS} ranks, but the logs have {ranks}."
        )
        return
    if not arrivals:
        spread = format_seconds(max(seconds.values()) - min(seconds.values()))
        findings.give_up(SKEW, f"No skew is visible. The bootstrap times differ by only {spread}.")
        return
    last_s = max(arrivals.values())
    how = f"the arrival times of {ranks}, which span {format_seconds(last_s)}"
    if np.quantile(list(arrivals.values()), 0.75, method="lower") < _STRAGGLER_SHARE * last_s:
        late_s = {
            rank: _rounded(at_s)
            for rank, at_s in sorted(arrivals.items())
            if at_s >= _STRAGGLER_SHARE * last_s
        }
        findings.add_text(
            SKEW, format_skew(LateRanks(late_s=late_s)), f"the stragglers among {how}"
        )
        why = "A few stragglers do not show how late the stragglers of a larger job would be."
        findings.give_up(SKEW_FACTOR, why)
        return
    fit = _fit_distribution(arrivals)
    findings.add_text(SKEW, format_skew(fit.skew), f"the distribution that best fits {how}")
    margin = math.exp(_Z_90 * fit.relative_error)
    findings.add(
        SKEW_FACTOR, 1.0, "factor", "90% interval of the fitted width", (1 / margin, margin)
    )


def _fit_distribution(arrivals: Mapping[int, float]) -> _Fit:
    """Return the likelier of a uniform and a normal distribution."""
    times = np.array(list(arrivals.values()))
    together_s = _TOGETHER_SHARE * float(times.max())
    later, early = times[times > together_s] - together_s, int((times <= together_s).sum())
    waited_for_id = arrivals.get(0, math.inf) <= together_s
    fits = _fit_uniform(later, early), _fit_normal(later, early, waited_for_id)
    return max(fits, key=lambda fit: fit.log_likelihood)


def _fit_uniform(later: Times, early: int) -> _Fit:
    """Fit to `early` ranks that came at 0 s or before, and others that came at `later`."""
    count, n = len(later), len(later) + early
    width_s = float(later.max()) * (n + 1) / count
    log_likelihood = early * math.log(early / (n + 1)) - count * math.log(width_s)
    error = math.sqrt((early + 1) / (n * count))
    return _Fit(UniformSkew(high_s=_rounded(width_s)), log_likelihood, error)


def _fit_normal(later: Times, early: int, waited_for_id: bool) -> _Fit:
    """Fit as `_fit_uniform` does. With `waited_for_id` the early ranks have started before 0 s."""
    unit_s = float(later.max())

    def cost(parameters: Times) -> float:
        mean, deviation = parameters[0] * unit_s, math.exp(parameters[1]) * unit_s
        densities = -0.5 * ((later - mean) / deviation) ** 2 - math.log(deviation * math.tau**0.5)
        return -float(densities.sum() + early * log_ndtr(-mean / deviation))

    best = minimize(cost, np.array([0.5, math.log(0.3)]), method="Nelder-Mead")
    mean_s, deviation_s = float(best.x[0]) * unit_s, math.exp(best.x[1]) * unit_s
    n = len(later) + early
    # The job began with its first rank, which the logs do not show if it had to wait.
    earliest_mean_s = deviation_s * normal_score(n, n) if waited_for_id else 0.0
    skew = NormalSkew(
        mean_s=_rounded(max(mean_s, earliest_mean_s)), deviation_s=_rounded(deviation_s)
    )
    return _Fit(skew, -float(best.fun), 1 / math.sqrt(2 * len(later)))


def _rounded(seconds: float) -> float:
    return float(f"{seconds:.3g}")
