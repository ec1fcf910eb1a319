"""Finds how other values of a cluster change an estimate, without running the user's code again.

The critical path says what each of its seconds is spent on. That changes by the same factor as the
cluster's price for it. This misses another path that would take over. This module is pure.
"""

import math
import random
from collections.abc import Sequence
from statistics import NormalDist

import numpy as np

from emucoll.harness.scaling.estimate.conclude import Estimate, PathTime, Stage
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    HIGH_QUANTILE,
    Array,
    stratified_sample,
)
from emucoll.harness.scaling.estimate.recording.calls import CONNECT, EXCHANGE, FORM, LOOK_UP
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.sim.cost import Costs

_ACCEPTS_PER_READ = {CONNECT: 1.0, "open": 1.0, "accept": 1.0, FORM: 1 / 3, LOOK_UP: 1 / 2}
"""A built-in formation greets the store, writes and reads. A lookup only writes and reads."""


def stage_factors(
    estimate: Estimate, stage: Stage, nominal: Costs, variants: Sequence[Costs]
) -> Array:
    """Return the factor by which each variant changes the time of a stage."""
    varied_s, nominal_s = np.zeros(len(variants)), 0.0
    run = estimate.ladder.finished()[-1]
    for time in _with_bytes_apart(estimate, stage):
        prices = np.array([_price(time, costs, run) for costs in (nominal, *variants)])
        varied_s += time.seconds * (prices[1:] / prices[0] if prices[0] else 1.0)
        nominal_s += time.seconds
    return varied_s / nominal_s if nominal_s else np.ones(len(variants))


def error_factors(estimate: Estimate, stage: Stage, count: int) -> Array:
    """Return samples of the factor by which a stage's fits and measurements may be wrong. They are
    independent of those of any other design.
    """
    low, value, high, _ = estimate.time_of(stage)
    if low <= 0 or low == high:
        return np.ones(count)
    run = estimate.ladder.question.run
    generator = random.Random(f"{run.seed} {run.label} {stage}")
    normal, factors = NormalDist(), []
    for probability in stratified_sample(count, generator):
        reach = normal.inv_cdf(probability) / normal.inv_cdf(HIGH_QUANTILE)
        factors.append(math.pow((high if reach > 0 else low) / value, abs(reach)))
    return np.array(factors)


def _with_bytes_apart(estimate: Estimate, stage: Stage) -> list[PathTime]:
    """The path of a target that has finished has the latency and the bytes of a message as one."""
    times, alone = list(estimate.path(stage)), estimate.ladder.finished()[-1].allgather_alone
    if not (estimate.ladder.has_finished_target and alone):
        return times
    seconds = sum(time.seconds for time in times if time.operation == EXCHANGE)
    factor = seconds / sum(time.seconds for time in alone)
    exchanges = (
        PathTime(stage, EXCHANGE, part.kind, factor * part.seconds)
        for time in alone
        for part in time.parts
    )
    return [*(time for time in times if time.operation != EXCHANGE), *exchanges]


def _keeps_connections(run: Trial) -> bool:
    """Return whether the ranks are still connected to the store when they have formed."""
    formed = None if run.times is None else run.times.formed
    return formed is not None and formed.store_connections == run.n


def _price(time: PathTime, costs: Costs, run: Trial) -> float:
    """Return the seconds of one unit of the work that a part of the path consists of."""
    shares = (share for name, share in _ACCEPTS_PER_READ.items() if time.operation.startswith(name))
    accept_s = costs.accept_s * next(shares, 0.0)
    if time.operation == LOOK_UP and _keeps_connections(run):
        accept_s = 0.0
    match time.kind:
        case "store-cpu":
            return accept_s + (costs.store_read_s or costs.recv_s) + costs.send_s
        case "store-keys" | "store-reparsing":
            return costs.batch.parse_s + costs.batch.lookup_s
        case "root-cpu" | "backlog":  # the root answers each check-in over a new connection
            return costs.accept_s + costs.recv_s + costs.connect_s + costs.send_s
        case "cpu":
            return accept_s + costs.recv_s + costs.send_s
        case "bytes" if time.operation == EXCHANGE:
            return max(costs.byte_s, run.link_load * costs.link_byte_s)
        case "bytes" | "store-bytes":
            return costs.byte_s
        case "latency":
            return costs.send_s + costs.latency_s + costs.recv_s
        case "sleep" | "computation":
            return 1.0
