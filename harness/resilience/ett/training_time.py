"""Calculates the effective training time for an EttSpec: by closed formulas at each size, with the
gain of each possible change, and by a Monte Carlo simulation for comparison.

Nothing is run or measured here, so every number is `projected`. Raises UsageError.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from emucoll.harness.resilience.ett.inputs import Inputs, make_inputs
from emucoll.harness.resilience.ett.job_profile import load_profile
from emucoll.harness.resilience.ett.schema import (
    ChangeGain,
    CheckpointPeriods,
    Curve,
    EttParts,
    EttPoint,
    EttResult,
    MonteCarloResult,
    WithoutIsolation,
)
from emucoll.harness.resilience.ett.spec import EttSpec, check
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.spec.profiles.inputs import Input
from emucoll.harness.spec.profiles.loader import Profile, Value
from emucoll.training.isolation import (
    Isolation,
    isolated_best_interval_s,
    isolated_effective,
    isolated_first_order,
    isolated_parts,
    isolated_young_interval_s,
)
from emucoll.training.model import (
    Job,
    Parts,
    best_interval_s,
    daly_period_s,
    effective,
    first_order,
    parts,
    refined_period_s,
    young_interval_s,
    young_period_s,
)
from emucoll.training.montecarlo import jobs_effective, play, play_isolated
from emucoll.training.rates import mtbf_s, nodes_of

SIMULATED_JOBS = 1_000
"""The number of simulated jobs from which `low` and `high` are determined."""
INPUT_DRAWS = 200
"""The number of input sets among which these jobs are divided, each drawn at random from the ranges
that the profile gives.
"""
LOW_QUANTILE, HIGH_QUANTILE = 0.05, 0.95
"""The quantiles of the simulated jobs that are reported as `low` and `high`."""
CURVE_POINTS = 80
"""The number of sizes at which a curve is calculated."""
SMALLEST_CURVE_SIZE = 1_024
"""The number of GPUs at which a curve begins, unless a smaller size was asked for."""
MAX_FIRST_ORDER_LOSS = 0.3
"""The share of the time between failures that a failure may cost before the first-order
approximation is off by 5 %.
"""

_NEGLIGIBLE_ETT = 1e-3
"""The effective training time below which a job is taken never to end. Savings are calculated as if
the time were at least this, since they would be infinite otherwise.
"""
_TIME_REDUCTIONS = (("half", 0.5), ("none", 0.0))
"""The reductions of a time whose gain is reported, as (name suffix, factor)."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """A job with or without isolation, and the checkpoint interval that was asked for."""

    job: Job
    isolation: Isolation | None
    interval_s: float | None
    """Seconds of work between two checkpoint writes; None to use the best interval."""
    shortest_interval_s: float = 0.0
    """The shortest interval that the storage keeps up with, in seconds."""

    def interval(self) -> float:
        """Return the seconds of work between two checkpoint writes."""
        if self.interval_s is not None:
            return self.interval_s
        if self.isolation is None:
            best = best_interval_s(self.job.mtbf_s, self.job.write_s)
        else:
            best = isolated_best_interval_s(self.job, self.isolation)
        return max(best, self.shortest_interval_s)

    def ett(self) -> float:
        """Return the effective training time by the exact formula."""
        if self.isolation is None:
            return effective(self.job, self.interval())
        return isolated_effective(self.job, self.isolation, self.interval())

    def parts(self) -> Parts:
        """Return the shares of the job's time by what the time is spent on."""
        if self.isolation is None:
            return parts(self.job, self.interval())
        return isolated_parts(self.job, self.isolation, self.interval())

    def first_order(self) -> float:
        """Return the effective training time by the first-order approximation. If no interval was
        asked for, use the interval that is best by this approximation.
        """
        interval = self.interval_s
        if self.isolation is None:
            if interval is None:
                interval = young_interval_s(self.job.mtbf_s, self.job.write_s)
            return first_order(self.job, max(interval, self.shortest_interval_s))
        if interval is None:
            interval = isolated_young_interval_s(self.job, self.isolation)
        return isolated_first_order(
            self.job, self.isolation, max(interval, self.shortest_interval_s)
        )


def init_s(plan: str, cluster: str, n: int, validation: tuple[str, ...]) -> float:
    """Return the seconds that `plan` takes to initialize `n` ranks on `cluster`, as `emucoll
    project` calculates them. Raises UsageError, and Undecided if no projection is possible.
    """
    # Imported here since it loads numba and scipy, which takes long.
    from emucoll.harness.scaling.project.projection import init_s as projected_s

    return projected_s(plan, cluster, n, validation)


@lru_cache(maxsize=4096)
def _cached_init_s(plan: str, cluster: str, n: int, validation: tuple[str, ...]) -> float:
    """Return `init_s` from a cache: a projection takes long, and every random draw of the other
    inputs asks for the same one.
    """
    return init_s(plan, cluster, n, validation)


def calculate(spec: EttSpec) -> EttResult:
    """Return the effective training time at every size. Raises UsageError."""
    check(spec)
    profile = None if spec.profile is None else load_profile(spec.profile)
    inputs = make_inputs(spec, profile)
    points = [
        _calculate_point(spec, inputs, profile, n, plan)
        for n in inputs.sizes
        for plan in spec.plan or (None,)
    ]
    return EttResult(
        kind="projected",
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=True,
        warnings=_warnings(spec, inputs, profile, points),
        profile=None if profile is None else profile.text,
        inputs=[*inputs.listed, *_init_inputs(spec, inputs)],
        causes=_failures_by_cause(profile),
        points=points,
    )


def _init_inputs(spec: EttSpec, inputs: Inputs) -> list[Input]:
    """Return the projected initialization times of the plans as inputs for the report."""
    return [
        Input(
            name=f"init, {plan}, {n} ranks",
            value=_cached_init_s(plan, spec.cluster, n, spec.validation),
            unit="s",
            origin="calculated",
            because=f"emucoll project --plan {plan} -np {n} --cluster {spec.cluster}",
        )
        for n in inputs.sizes
        for plan in spec.plan
        if spec.cluster is not None
    ]


def curves_of(spec: EttSpec) -> list[Curve]:
    """Return the curves for the picture: effective training time with and without isolation, up to
    twice the largest size. With plans, the curves have only the sizes that were asked for.

    Raises UsageError.
    """
    check(spec)
    inputs = make_inputs(spec, None if spec.profile is None else load_profile(spec.profile))
    replicas = inputs.replicas
    first = max(
        replicas, min(SMALLEST_CURVE_SIZE, *inputs.sizes) if inputs.sizes else SMALLEST_CURVE_SIZE
    )
    last = max(2 * max(inputs.sizes), first)
    grid = sorted(inputs.sizes)
    if not spec.plan:  # with plans, each size would need a slow projection
        grid = sorted({*map(int, np.geomspace(first, last, CURVE_POINTS)), *grid})
    curves = []
    for plan in spec.plan or (None,):
        prefix = "" if plan is None else f"{plan}, "
        for count, name in ((replicas, f"isolation, {replicas} replicas"), (None, "no isolation")):
            sizes = [n for n in grid if count is None or n >= count]
            cases = [case_of(spec, inputs, n, plan, count) for n in sizes]
            curves.append(
                Curve(
                    name=prefix + name,
                    n=sizes,
                    ett=[case.ett() for case in cases],
                    dashed=count is None,
                )
            )
    return curves


def case_of(spec: EttSpec, inputs: Inputs, n: int, plan: str | None, replicas: int | None) -> Case:
    """Return the job on `n` GPUs, isolated into `replicas` replicas unless that is None."""
    init, replica_init = inputs.init_s, None
    if plan is not None and spec.cluster is not None:
        init = _cached_init_s(plan, spec.cluster, n, spec.validation)
        if replicas is not None:
            replica_init = _cached_init_s(
                plan, spec.cluster, max(1, n // replicas), spec.validation
            )
    job = Job(
        mtbf_s=mtbf_s(nodes_of(n, inputs.gpus_per_node), inputs.per_1000_node_days),
        write_s=inputs.write_s,
        detection_s=inputs.detection_s,
        restart_s=inputs.restart_s,
        init_s=init,
    )
    isolation = None
    if replicas is not None:
        isolation = Isolation(
            replicas=replicas,
            stall_s=inputs.stall_s,
            confined_share=inputs.confined_share,
            init_s=replica_init,
            measured_out_s=inputs.out_s,
            spares=inputs.spares,
        )
    shortest = max(0.0, inputs.shortest_period_s - inputs.write_s)
    return Case(
        job=job, isolation=isolation, interval_s=inputs.interval_s, shortest_interval_s=shortest
    )


def _calculate_point(
    spec: EttSpec, inputs: Inputs, profile: Profile | None, n: int, plan: str | None
) -> EttPoint:
    """Return the results for `n` GPUs with this plan."""
    case = case_of(spec, inputs, n, plan, inputs.isolation)
    ett = case.ett()
    # Each size has a random generator of its own, so that its results do not depend on which
    # other sizes are calculated.
    draws = np.random.default_rng([spec.seed, n, 0 if plan is None else spec.plan.index(plan)])
    low, high = _job_bounds(spec, profile, case, n, plan, draws)
    job = case.job
    alone = None if case.isolation is None else replace(case, isolation=None)
    return EttPoint(
        n=n,
        plan=plan,
        isolation=inputs.isolation,
        ett=ett,
        # Where jobs are so short that most see no failure, even `low` can lie above the mean.
        low=min(low, ett),
        high=max(high, ett),
        first_order=case.first_order(),
        checkpoint_interval_s=_finite_or_none(case.interval()),
        parts=EttParts(**vars(case.parts())),
        nodes=nodes_of(n, inputs.gpus_per_node),
        mtbf_s=_finite_or_none(job.mtbf_s),
        checkpoint_write_s=job.write_s,
        init_s=job.init_s,
        job_length_s=inputs.job_length_s,
        failures=inputs.job_length_s / job.mtbf_s,
        intervals=_checkpoint_periods(job),
        without_isolation=None
        if alone is None
        else WithoutIsolation(
            ett=alone.ett(),
            first_order=alone.first_order(),
            checkpoint_interval_s=_finite_or_none(alone.interval()),
        ),
        worth=_gains_of_changes(spec, inputs, case, n, plan),
        monte_carlo=_run_monte_carlo(spec, case, profile, draws),
    )


def _job_bounds(
    spec: EttSpec,
    profile: Profile | None,
    case: Case,
    n: int,
    plan: str | None,
    draws: np.random.Generator,
) -> tuple[float, float]:
    """Return the bounds between which 90 % of jobs lie, given chance and the ranges in the profile.
    All jobs use the interval of `case`, since it has to be chosen before the true values are known.
    """
    values = [] if profile is None else profile.values.values()
    times = INPUT_DRAWS if any(value.low < value.high for value in values) else 1
    shares = []
    for _ in range(times):
        inputs = make_inputs(spec, profile, lambda value: _draw_from_range(value, draws))
        drawn = case_of(spec, inputs, n, plan, inputs.isolation)
        shares.append(
            jobs_effective(
                drawn.job,
                case.interval(),
                inputs.job_length_s,
                draws,
                jobs=SIMULATED_JOBS // times,
                isolation=drawn.isolation,
                counted=inputs.counted,
            )
        )
    low, high = np.quantile(np.concatenate(shares), [LOW_QUANTILE, HIGH_QUANTILE])
    return float(low), float(high)


def _draw_from_range(value: Value, draws: np.random.Generator) -> float:
    """Return a random number from the value's range, most likely one near the value itself."""
    if value.low == value.high:
        return value.value
    return float(draws.triangular(value.low, value.value, value.high))


def _failures_by_cause(profile: Profile | None) -> dict[str, int]:
    """Return the profile's numbers of failures by cause; empty if it has none."""
    value = None if profile is None else profile.values.get("failures.causes")
    return {} if value is None else dict(value.counts)


def _run_monte_carlo(
    spec: EttSpec, case: Case, profile: Profile | None, draws: np.random.Generator
) -> MonteCarloResult | None:
    """Return the result of the Monte Carlo run, or None if there are no failures to simulate."""
    if not spec.monte_carlo or math.isinf(case.job.mtbf_s):
        return None
    if case.isolation is None:
        played = play(case.job, case.interval(), spec.monte_carlo, draws)
    else:
        played = play_isolated(case.job, case.isolation, case.interval(), spec.monte_carlo, draws)
    causes = _failures_by_cause(profile)
    if causes:
        counts = np.array(list(causes.values()), dtype=float)
        drawn = draws.multinomial(played.failures, counts / counts.sum())
        causes = dict(zip(causes, map(int, drawn), strict=True))
    return MonteCarloResult(
        failures=played.failures, ett=played.effective, error=played.error, causes=causes
    )


def _checkpoint_periods(job: Job) -> CheckpointPeriods:
    """Return the best checkpoint periods by different authors' formulas."""
    if math.isinf(job.mtbf_s):
        return CheckpointPeriods()
    return CheckpointPeriods(
        young_s=young_period_s(job.mtbf_s, job.write_s),
        daly_s=daly_period_s(job),
        refined_s=refined_period_s(job),
        best_s=best_interval_s(job.mtbf_s, job.write_s) + job.write_s,
    )


def _gains_of_changes(
    spec: EttSpec, inputs: Inputs, case: Case, n: int, plan: str | None
) -> list[ChangeGain]:
    """Return what each possible change would gain, the most valuable first."""
    job, changes = case.job, []

    def add(change: str, text: str, changed: Case) -> None:
        ett, now = changed.ett(), case.ett()
        hours = n * inputs.job_length_s / 3600
        makes_progress = max(now, ett) > _NEGLIGIBLE_ETT
        saved = hours * (1.0 - now / max(ett, _NEGLIGIBLE_ETT)) if makes_progress else 0.0
        changes.append(ChangeGain(change=change, text=text, ett=ett, gpu_hours_saved=saved))

    for field, what in (
        ("init_s", "initialization"),
        ("write_s", "checkpoint write"),
        ("detection_s", "detection"),
        ("restart_s", "restart"),
    ):
        seconds = getattr(job, field)
        if seconds == 0:
            continue
        name = field.removesuffix("_s")
        for ending, factor in _TIME_REDUCTIONS:
            changed = replace(case, job=replace(job, **{field: seconds * factor}))
            if field == "init_s" and case.isolation is not None and case.isolation.init_s:
                alone = replace(case.isolation, init_s=case.isolation.init_s * factor)
                changed = replace(changed, isolation=alone)
            text = f"{what} {seconds:.3g} s -> {seconds * factor:.3g} s"
            add(f"{name}-{ending}", text, changed)
    if case.interval_s is not None:
        best = replace(case, interval_s=None)
        at = "none" if math.isinf(best.interval()) else f"{best.interval():.4g} s"
        text = f"checkpoint interval {case.interval_s:.4g} s -> {at}, the best"
        add("interval-best", text, best)
    if case.isolation is not None:
        stall = case.isolation.stall_s
        for ending, factor in _TIME_REDUCTIONS if stall else ():
            shorter = replace(case.isolation, stall_s=stall * factor)
            text = f"stall {stall:.3g} s -> {stall * factor:.3g} s"
            add(f"stall-{ending}", text, replace(case, isolation=shorter))
        text = f"no isolation: a failure stops all {case.isolation.replicas} replicas"
        add("no-isolation", text, replace(case, isolation=None))
    elif n >= inputs.replicas and math.isfinite(job.mtbf_s):
        isolated = case_of(spec, inputs, n, plan, inputs.replicas)
        text = (
            f"isolation to one replica of {inputs.replicas} (stall {inputs.stall_s:.3g} s, "
            f"{inputs.confined_share:.3g} of failures confined)"
        )
        add("isolation", text, isolated)
    return sorted(changes, key=lambda each: -each.gpu_hours_saved)


def _warnings(
    spec: EttSpec, inputs: Inputs, profile: Profile | None, points: list[EttPoint]
) -> list[RunWarning]:
    """Return the warnings about the inputs and about the results' precision."""
    warnings = list(inputs.warnings)
    if inputs.isolation is not None and any(
        (entry.name, entry.origin) == ("isolation.stall", "default") for entry in inputs.listed
    ):
        warnings.append(_no_stall_warning(spec, inputs, points[0]))
    if inputs.per_1000_node_days == 0:
        text = (
            "no failures: neither --failures-per-1000-node-days nor a profile gives a rate, so "
            "that nothing is lost but writes"
        )
        warnings.append(RunWarning(code="no-failures", text=text))
    far = [
        point.n for point in points if _share_lost_to_failure(point, inputs) > MAX_FIRST_ORDER_LOSS
    ]
    if far:
        text = (
            f"at {_sizes_text(far)} GPUs a failure costs more than {MAX_FIRST_ORDER_LOSS:.0%} of "
            "the time to the next one: first_order is off by more than 5 % there, ett is exact"
        )
        warnings.append(RunWarning(code="first-order", text=text))
    known = None if profile is None else profile.values.get("n")
    others = [point.n for point in points if known is not None and point.n != known.value]
    if others and known is not None:
        text = (
            f"at {_sizes_text(others)} GPUs: the profile is for {known.value:.0f}; the "
            "same failures per node and the same times are assumed"
        )
        if not spec.plan and spec.init_s is None:
            text += ", initialization too"
        warnings.append(RunWarning(code="other-size", text=text))
    if spec.plan and spec.cluster is not None:
        warnings += _projection_warnings(spec, spec.cluster, [point.n for point in points])
    off = [point.n for point in points if _is_monte_carlo_off(point)]
    if off:
        text = (
            f"at {_sizes_text(off)} GPUs the Monte Carlo run is more than 1 % off the closed "
            "form; simulate more failures (--monte-carlo), and report it if that does not help"
        )
        warnings.append(RunWarning(code="monte-carlo", text=text))
    return warnings


def _no_stall_warning(spec: EttSpec, inputs: Inputs, point: EttPoint) -> RunWarning:
    """Return the warning that isolation was calculated without a stall, since nothing gives one."""
    text = (
        "neither --stall nor a profile says how long the other replicas wait after a failure, so a "
        "stall of zero is assumed"
    )
    if inputs.detection_s:
        waiting = replace(inputs, stall_s=inputs.detection_s)
        ett = case_of(spec, waiting, point.n, point.plan, inputs.isolation).ett()
        text += (
            f". They usually wait at least until the failure is detected: with --stall "
            f"{inputs.detection_s:g}s, ett at {point.n} GPUs is {ett:.4f} and not {point.ett:.4f}"
        )
    return RunWarning(code="no-stall", text=text)


def _projection_warnings(spec: EttSpec, cluster: str, sizes: list[int]) -> list[RunWarning]:
    """Return the warnings that `emucoll project` gives for these plans."""
    from emucoll.harness.scaling.project.projection import warnings_of
    from emucoll.harness.scaling.project.spec import ProjectSpec

    n = tuple(dict.fromkeys(sizes))
    project_spec = ProjectSpec(plan=spec.plan, n=n, cluster=cluster, validation=spec.validation)
    return warnings_of(project_spec)


def _share_lost_to_failure(point: EttPoint, inputs: Inputs) -> float:
    """Return the share of the mean time between failures that a failure costs if it stops the whole
    job.
    """
    if point.mtbf_s is None:
        return 0.0
    interval = point.checkpoint_interval_s or 0.0
    if point.without_isolation is not None:
        interval = point.without_isolation.checkpoint_interval_s or 0.0
    down = inputs.detection_s + inputs.restart_s + point.init_s
    return (down + interval / 2) / point.mtbf_s


def _is_monte_carlo_off(point: EttPoint) -> bool:
    """Return whether the Monte Carlo run differs from the closed formula by more than 1 % and four
    standard errors. Fewer than 10,000 failures are too few to tell.
    """
    played = point.monte_carlo
    if played is None or played.failures < 10_000 or point.ett < _NEGLIGIBLE_ETT:
        return False
    return abs(played.ett - point.ett) > 0.01 * point.ett + 4 * played.error


def _sizes_text(sizes: list[int]) -> str:
    """Return the first five sizes as text, and the number of further ones."""
    shown = ", ".join(map(str, sizes[:5]))
    return shown if len(sizes) <= 5 else f"{shown} and {len(sizes) - 5} more"


def _finite_or_none(value: float) -> float | None:
    """Return None for an infinite value, which JSON cannot express."""
    return value if math.isfinite(value) else None
