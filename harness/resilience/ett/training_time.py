"""Calculates the effective training time for an EttSpec: by closed formulas at each size, with the
gain of each possible change, and by a Monte Carlo simulation for comparison.

Nothing is run or measured here, so every number is `projected`. Raises UsageError.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from emucoll.harness.formatting import join_words
from emucoll.harness.resilience.ett.inputs import Inputs, make_inputs
from emucoll.harness.resilience.ett.job_profile import load_profile
from emucoll.harness.resilience.ett.schema import (
    GOAL_ETT,
    ChangeGain,
    CheckpointPeriods,
    Curve,
    EttParts,
    EttPoint,
    EttResult,
    GoalTimes,
    MonteCarloResult,
    WithoutIsolation,
)
from emucoll.harness.resilience.ett.spec import EttSpec, check, with_defaults
from emucoll.harness.resilience.ett.start_up import (
    describe_source,
    failure_warnings,
    job_spec,
    projected_s,
    replica_spec,
)
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.spec.profiles.inputs import Input
from emucoll.harness.spec.profiles.loader import Profile, Value
from emucoll.training import model
from emucoll.training.isolation import (
    Isolation,
    isolated_best_interval_s,
    isolated_effective,
    isolated_first_order,
    isolated_parts,
    isolated_young_interval_s,
)
from emucoll.training.montecarlo import jobs_effective, simulate, simulate_isolated
from emucoll.training.rates import DAY_S, mtbf_s, nodes_of

SIMULATED_JOBS = 1_000
"""The number of simulated jobs from which `low` and `high` are determined."""
INPUT_SAMPLES = 200
"""The number of input sets among which these jobs are divided, each sampled from the ranges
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

_MIN_FAILURES_TO_COMPARE = 10_000
"""The fewest simulated failures for which the Monte Carlo run is compared with the formula."""
_MAX_SIZES_NAMED = 5
_LONGEST_RESTART_S, _BREAK_EVEN_PRECISION_S = 2 * DAY_S, 0.01
_NEGLIGIBLE_ETT = 1e-3
"""The effective training time below which a job is taken never to end. Savings are calculated as if
the time were at least this, since they would be infinite otherwise.
"""
_REDUCIBLE_TIMES = {
    "init_s": "the initialization time",
    "write_s": "the checkpoint write time",
    "detection_s": "the detection time",
    "restart_s": "the restart time",
}
"""The fields of a job for which the gain of a shorter time is reported, with their labels."""
_TIME_REDUCTIONS = (("half", 0.5), ("none", 0.0))
"""The reductions of a time whose gain is reported, as (name suffix, factor)."""
_RECOVERY_FACTORS = (1.0, 0.5, 0.25, 0.1)
"""The shares of a job's recovery time for which the stall that reaches the goal is reported. They
end at a tenth, which is about what NCCLX left of NCCL's initialization time (24 s of 265 s).
"""


@dataclass(frozen=True)
class Case:
    """A job of one size and plan, with or without isolation, and its checkpoint interval."""

    n: int
    """The number of GPUs."""
    plan: str | None
    job: model.TrainingJob
    isolation: Isolation | None
    interval_s: float | None
    """Seconds of work between two checkpoint writes; None to use the best interval."""
    shortest_interval_s: float
    """The shortest interval that the storage keeps up with, in seconds."""

    def chosen_interval_s(self) -> float:
        """Return the seconds of work between two checkpoint writes: the interval that was asked
        for, or else the best one that the storage keeps up with.
        """
        if self.interval_s is not None:
            return self.interval_s
        if self.isolation is None:
            best = model.best_interval_s(self.job.mtbf_s, self.job.write_s)
        else:
            best = isolated_best_interval_s(self.job, self.isolation)
        return max(best, self.shortest_interval_s)

    def ett(self) -> float:
        """Return the effective training time by the exact formula."""
        if self.isolation is None:
            return model.effective(self.job, self.chosen_interval_s())
        return isolated_effective(self.job, self.isolation, self.chosen_interval_s())

    def parts(self) -> model.Parts:
        """Return the shares of the job's time by what the time is spent on."""
        if self.isolation is None:
            return model.parts(self.job, self.chosen_interval_s())
        return isolated_parts(self.job, self.isolation, self.chosen_interval_s())

    def first_order(self) -> float:
        """Return the effective training time by the first-order approximation. If no checkpoint
        interval was asked for, use Young's, which is the best by this approximation. No interval is
        shorter than the storage keeps up with.
        """
        interval = self.interval_s
        if self.isolation is None:
            if interval is None:
                interval = model.young_interval_s(self.job.mtbf_s, self.job.write_s)
            return model.first_order(self.job, max(interval, self.shortest_interval_s))
        if interval is None:
            interval = isolated_young_interval_s(self.job, self.isolation)
        return isolated_first_order(
            self.job, self.isolation, max(interval, self.shortest_interval_s)
        )


def _load_inputs(spec: EttSpec) -> tuple[Inputs, Profile | None]:
    """Check the spec, and return the model's inputs and the profile. Raises UsageError."""
    check(spec)
    profile = None if spec.profile is None else load_profile(spec.profile)
    return make_inputs(spec, profile), profile


def calculate_ett(spec: EttSpec) -> EttResult:
    """Return the effective training time at every size. Raises UsageError."""
    spec = with_defaults(spec)
    inputs, profile = _load_inputs(spec)
    points = [
        _calculate_point(inputs, profile, build_case(inputs, n, plan, replicas=inputs.isolation))
        for n in inputs.sizes
        for plan in inputs.plans
    ]
    # The initialization times that were projected from plans are reported as inputs, too.
    init_times = [
        Input(
            name=f"init, {point.plan}, {point.n} ranks",
            value=point.init_s,
            unit="s",
            origin="calculated",
            because=describe_source(spec, point.plan, point.n),
        )
        for point in points
        if point.plan is not None
    ]
    return EttResult(
        kind="projected",
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=True,
        warnings=_collect_warnings(inputs, points),
        profile=None if profile is None else profile.text,
        inputs=[*inputs.recorded, *init_times],
        assumed=[key for key, value in inputs.profile_values.items() if value.source is None],
        causes=_failures_by_cause(inputs),
        points=points,
    )


def calculate_curves(spec: EttSpec) -> list[Curve]:
    """Return the curves for the chart: effective training time with and without isolation, up to
    twice the largest size. With plans, the curves have only the sizes that were asked for.

    Raises UsageError.
    """
    inputs, _ = _load_inputs(spec)
    sizes = sorted(inputs.sizes)
    if not spec.plan:  # with plans, each further size would need a slow projection
        # Each replica needs at least one GPU.
        smallest = max(inputs.replicas, min(SMALLEST_CURVE_SIZE, *sizes))
        largest = max(2 * max(sizes), smallest)
        sizes = sorted({*map(int, np.geomspace(smallest, largest, CURVE_POINTS)), *sizes})
    # A layout has more replicas at a larger size.
    isolated_name = "isolation" if inputs.layout else f"isolation, {inputs.replicas} replicas"
    curves = []
    for plan in inputs.plans:
        prefix = "" if plan is None else f"{plan}, "
        possible = [n for n in sizes if inputs.can_isolate(n)]
        etts = [build_case(inputs, n, plan, inputs.replicas_at(n)).ett() for n in possible]
        curves.append(Curve(name=prefix + isolated_name, n=possible, ett=etts))
        etts = [build_case(inputs, n, plan, replicas=None).ett() for n in sizes]
        curves.append(Curve(name=f"{prefix}no isolation", n=sizes, ett=etts, dashed=True))
    return curves


def build_case(inputs: Inputs, n: int, plan: str | None, replicas: int | None) -> Case:
    """Return the job on `n` GPUs, isolated into `replicas` replicas unless that is None. With a
    plan, the initialization times are projected.
    """
    spec = inputs.spec
    job_init_s, replica_init_s = inputs.init_s, None
    if plan is not None:
        whole_job = job_spec(spec, (plan,), (n,))
        job_init_s = projected_s(whole_job)
        if replicas is not None:
            # After an isolated failure, only the ranks of one replica initialize again.
            replica_init_s = projected_s(replica_spec(whole_job, replicas))
    job = model.TrainingJob(
        mtbf_s=mtbf_s(nodes_of(n, inputs.gpus_per_node), inputs.per_1000_node_days),
        write_s=inputs.write_s,
        detection_s=inputs.detection_s,
        restart_s=inputs.restart_s,
        init_s=job_init_s,
    )
    isolation = None
    if replicas is not None:
        isolation = Isolation(
            replicas=replicas,
            stall_s=inputs.stall_s,
            confined_share=inputs.confined_share,
            init_s=replica_init_s,
            measured_out_s=inputs.out_s,
            spares=inputs.spares,
        )
    # A checkpoint period is the write and the interval of work that follows it.
    shortest_interval_s = max(0.0, inputs.shortest_period_s - inputs.write_s)
    return Case(n, plan, job, isolation, inputs.interval_s, shortest_interval_s)


def _calculate_point(inputs: Inputs, profile: Profile | None, case: Case) -> EttPoint:
    """Return all results for one size and plan: the effective training time (ett) with its spread
    and cross-checks, where the time goes, and what changes to the job would gain.
    """
    spec, job, ett = inputs.spec, case.job, case.ett()
    # Each size has a random generator of its own, so that its results do not depend on which
    # other sizes are calculated.
    rng = np.random.default_rng([spec.seed, case.n, inputs.plans.index(case.plan)])
    low, high = _ett_quantiles(inputs, profile, case, rng)
    without_isolation = None
    if case.isolation is not None:
        whole_job = replace(case, isolation=None)
        without_isolation = WithoutIsolation(
            ett=whole_job.ett(),
            first_order=whole_job.first_order(),
            checkpoint_interval_s=_finite_or_none(whole_job.chosen_interval_s()),
        )
    isolated = _with_isolation(inputs, case)
    worth_with_isolation = []
    if isolated is not None and case.isolation is None:
        worth_with_isolation = _gains_of_changes(inputs, isolated)
    return EttPoint(
        n=case.n,
        plan=case.plan,
        isolation=inputs.isolation,
        replicas=inputs.replicas_at(case.n),
        ett=ett,
        # The range must contain the mean, `ett`. Where jobs are so short that most see no failure,
        # even the 5 % quantile can lie above it.
        low=min(low, ett),
        high=max(high, ett),
        first_order=case.first_order(),
        checkpoint_interval_s=_finite_or_none(case.chosen_interval_s()),
        parts=EttParts(**vars(case.parts())),
        nodes=nodes_of(case.n, inputs.gpus_per_node),
        mtbf_s=_finite_or_none(job.mtbf_s),
        checkpoint_write_s=job.write_s,
        init_s=job.init_s,
        job_length_s=inputs.job_length_s,
        failures=inputs.job_length_s / job.mtbf_s,
        intervals=_checkpoint_periods(job),
        without_isolation=without_isolation,
        worth=_gains_of_changes(inputs, case),
        worth_with_isolation=worth_with_isolation,
        goal=[] if isolated is None else _times_for_goal(isolated),
        monte_carlo=_run_monte_carlo(inputs, case, rng),
        break_even_restart_s=None if isolated is None else _break_even_restart_s(isolated),
    )


def _with_isolation(inputs: Inputs, case: Case) -> Case | None:
    """Return the job with isolation, or None if it has no failures or no replicas."""
    if math.isinf(case.job.mtbf_s) or not (case.isolation or inputs.can_isolate(case.n)):
        return None
    return build_case(inputs, case.n, case.plan, inputs.replicas_at(case.n))


def _times_for_goal(isolated: Case) -> list[GoalTimes]:
    """Return the stall that reaches the goal for ever shorter recoveries. See `EttPoint.goal`."""
    assert isolated.isolation is not None, "only a job with isolation has a stall"
    if isolated.ett() >= GOAL_ETT:
        return []
    times = []
    for factor in _RECOVERY_FACTORS:
        faster = isolated
        for field in ("detection_s", "restart_s", "init_s"):
            faster = _shorten(faster, field, factor)
        recovery_s = faster.job.detection_s + faster.job.restart_s + faster.job.init_s
        stall_s = _longest_stall_s(faster)
        times.append(GoalTimes(recovery_s=recovery_s, stall_s=stall_s))
        if stall_s == isolated.isolation.stall_s or recovery_s == 0:
            break  # a shorter recovery would give the same answer
    return times


def _longest_stall_s(isolated: Case) -> float | None:
    """Return the longest stall that reaches the goal. See `GoalTimes.stall_s`."""
    isolation = isolated.isolation
    assert isolation is not None, "only a job with isolation has a stall"

    def misses_goal(stall_s: float) -> bool:
        return replace(isolated, isolation=replace(isolation, stall_s=stall_s)).ett() < GOAL_ETT

    if not misses_goal(isolation.stall_s):
        return isolation.stall_s
    if misses_goal(0.0):
        return None
    first_miss_s = bisect_left(range(math.ceil(isolation.stall_s)), True, key=misses_goal)
    return first_miss_s - 1.0


def _break_even_restart_s(isolated: Case) -> float | None:
    """Return the restart time from which isolation gains, by bisection. See `EttPoint`."""

    def gains(restart_s: float) -> bool:
        changed = replace(isolated, job=replace(isolated.job, restart_s=restart_s))
        return changed.ett() >= replace(changed, isolation=None).ett()

    if gains(0.0):
        return 0.0
    # With ever longer restarts both jobs stand still, so look for the first time that gains.
    too_short_s, enough_s = 0.0, 1.0
    while not gains(enough_s):
        too_short_s, enough_s = enough_s, 2 * enough_s
        if enough_s > _LONGEST_RESTART_S:
            return None
    while enough_s - too_short_s > _BREAK_EVEN_PRECISION_S:
        middle_s = (too_short_s + enough_s) / 2
        too_short_s, enough_s = (too_short_s, middle_s) if gains(middle_s) else (middle_s, enough_s)
    return enough_s


def _ett_quantiles(
    inputs: Inputs, profile: Profile | None, case: Case, rng: np.random.Generator
) -> tuple[float, float]:
    """Simulate many jobs, and return the bounds between which the effective training time of 90 %
    of them lies. Jobs differ by chance, and by inputs sampled from the ranges in the profile.

    All jobs use the checkpoint interval of `case`, since it has to be chosen before the true values
    are known.
    """
    has_ranges = any(value.low < value.high for value in inputs.profile_values.values())
    samples = INPUT_SAMPLES if has_ranges else 1
    etts = []
    for _ in range(samples):
        sampled_inputs = make_inputs(inputs.spec, profile, pick=partial(_sample_from_range, rng))
        sampled = build_case(sampled_inputs, case.n, case.plan, replicas=sampled_inputs.isolation)
        etts.append(
            jobs_effective(
                sampled.job,
                case.chosen_interval_s(),
                sampled_inputs.job_length_s,
                rng,
                jobs=SIMULATED_JOBS // samples,
                isolation=sampled.isolation,
                # A rate that was estimated from few failures is uncertain itself.
                counted=sampled_inputs.observed_failures,
            )
        )
    low, high = np.quantile(np.concatenate(etts), [LOW_QUANTILE, HIGH_QUANTILE])
    return float(low), float(high)


def _sample_from_range(rng: np.random.Generator, value: Value) -> float:
    """Return a random number from the value's range, most likely one near the value itself."""
    if value.low == value.high:
        return value.value
    return float(rng.triangular(value.low, value.value, value.high))


def _failures_by_cause(inputs: Inputs) -> dict[str, int]:
    """Return the profile's numbers of failures by cause; empty if it has none."""
    causes = inputs.profile_values.get("failures.causes")
    return {} if causes is None else dict(causes.counts)


def _run_monte_carlo(
    inputs: Inputs, case: Case, rng: np.random.Generator
) -> MonteCarloResult | None:
    """Simulate random failures as a check of the closed formula, and return the effective training
    time with its standard error. Return None if there are no failures to simulate.
    """
    failures = inputs.spec.monte_carlo  # the number that --monte-carlo asks for
    if not failures or math.isinf(case.job.mtbf_s):
        return None
    if case.isolation is None:
        simulated = simulate(case.job, case.chosen_interval_s(), failures, rng)
    else:
        simulated = simulate_isolated(
            case.job, case.isolation, case.chosen_interval_s(), failures, rng
        )
    # The simulation knows no causes. Share its failures among them in the profile's proportions.
    if causes := _failures_by_cause(inputs):
        weights = np.array(list(causes.values()), dtype=float)
        counts = rng.multinomial(simulated.failures, weights / weights.sum())
        causes = dict(zip(causes, map(int, counts), strict=True))
    return MonteCarloResult(
        failures=simulated.failures, ett=simulated.effective, error=simulated.error, causes=causes
    )


def _checkpoint_periods(job: model.TrainingJob) -> CheckpointPeriods:
    """Return the best checkpoint periods (work and write together) by different authors' formulas.
    A job that never fails has none.
    """
    if math.isinf(job.mtbf_s):
        return CheckpointPeriods()
    return CheckpointPeriods(
        young_s=model.young_period_s(job.mtbf_s, job.write_s),
        daly_s=model.daly_period_s(job),
        refined_s=model.refined_period_s(job),
        best_s=model.best_interval_s(job.mtbf_s, job.write_s) + job.write_s,
    )


def _gains_of_changes(inputs: Inputs, case: Case) -> list[ChangeGain]:
    """Return what each possible change to the job would gain, the most valuable first."""
    current_ett = case.ett()
    gpu_hours = case.n * inputs.job_length_s / 3600
    gains = []
    for name, text, changed in _possible_changes(inputs, case):
        ett, saved = changed.ett(), 0.0
        # The same work takes `current_ett / ett` times as long with the change. A job that hardly
        # progresses would take for ever: nothing is saved if both do, and `ett` has a floor.
        if max(current_ett, ett) > _NEGLIGIBLE_ETT:
            saved = gpu_hours * (1.0 - current_ett / max(ett, _NEGLIGIBLE_ETT))
        gains.append(ChangeGain(change=name, text=text, ett=ett, gpu_hours_saved=saved))
    return sorted(gains, key=lambda gain: -gain.gpu_hours_saved)


def _possible_changes(inputs: Inputs, case: Case) -> Iterator[tuple[str, str, Case]]:
    """Yield each single change to the job: its name, its description, and the changed case."""
    job, isolation = case.job, case.isolation
    # Halve or remove each of the job's fixed times: initialization, write, detection, restart.
    for field, label in _REDUCIBLE_TIMES.items():
        if (seconds := getattr(job, field)) == 0:
            continue
        for suffix, factor in _TIME_REDUCTIONS:
            text = _describe_reduction(label, seconds, factor)
            yield f"{field.removesuffix('_s')}-{suffix}", text, _shorten(case, field, factor)
    # Replace a fixed checkpoint interval by the best one, for which None stands.
    if case.interval_s is not None:
        best = replace(case, interval_s=None)
        best_s = best.chosen_interval_s()
        text = f"Checkpoint every {best_s:.4g} s instead of every {case.interval_s:.4g} s."
        if math.isinf(best_s):
            text = "Write no checkpoints."
        yield "interval-best", text, best
    # Halve or remove the time for which all replicas wait after one has failed.
    if isolation is not None and isolation.stall_s:
        for suffix, factor in _TIME_REDUCTIONS:
            shorter = replace(isolation, stall_s=isolation.stall_s * factor)
            text = _describe_reduction("the other replicas' stall", isolation.stall_s, factor)
            yield f"stall-{suffix}", text, replace(case, isolation=shorter)
    # Turn isolation off, or turn it on if the job can fail and has a GPU for each replica.
    if isolation is not None:
        text = f"Drop fault tolerance, so that a failure stops all {isolation.replicas} replicas."
        yield "no-isolation", text, replace(case, isolation=None)
    elif inputs.can_isolate(case.n) and math.isfinite(job.mtbf_s):
        replicas = inputs.replicas_at(case.n)
        text = (
            f"Use fault tolerance, so that {100 * inputs.confined_share:.3g}% of failures stop "
            f"1 of {replicas} replicas."
        )
        yield "isolation", text, build_case(inputs, case.n, case.plan, replicas)


def _shorten(case: Case, field: str, factor: float) -> Case:
    """Return the case with one of its job's times multiplied by `factor`."""
    job = replace(case.job, **{field: getattr(case.job, field) * factor})
    isolation = case.isolation
    # A single replica that restarts has an initialization time of its own. Shorten it too.
    if field == "init_s" and isolation is not None and isolation.init_s:
        isolation = replace(isolation, init_s=isolation.init_s * factor)
    return replace(case, job=job, isolation=isolation)


def _describe_reduction(label: str, seconds: float, factor: float) -> str:
    return f"Cut {label} from {seconds:.3g} s to {seconds * factor:.3g} s."


def _collect_warnings(inputs: Inputs, points: list[EttPoint]) -> list[RunWarning]:
    """Return the warnings about the inputs and about the results' precision."""
    spec, warnings = inputs.spec, list(inputs.warnings)
    defaulted = {entry.name for entry in inputs.recorded if entry.origin == "default"}
    if inputs.isolation is not None and "isolation.stall" in defaulted:
        warnings.append(_no_stall_warning(inputs, example=points[0]))
    if inputs.per_1000_node_days == 0:
        text = (
            "Neither --failures-per-1000-node-days nor a profile gives a failure rate. The job "
            "therefore never fails, and only checkpoint writes cost time."
        )
        warnings.append(RunWarning(code="no-failures", text=text))
    if sizes := [point.n for point in points if _is_first_order_off(point, inputs)]:
        text = (
            f"At {_format_sizes(sizes)} GPUs, the time lost to one failure exceeds "
            f"{MAX_FIRST_ORDER_LOSS:.0%} of the mean time between failures. The first-order "
            "approximation is then off by more than 5%, but the effective training time (ett) is "
            "still exact."
        )
        warnings.append(RunWarning(code="first-order", text=text))
    profile_size = inputs.profile_values.get("n")
    if profile_size and (sizes := [point.n for point in points if point.n != profile_size.value]):
        text = (
            f"The profile describes a job of {profile_size.value:,.0f} GPUs. At "
            f"{_format_sizes(sizes)} GPUs, emucoll assumes the same failure rate per node and the "
            "same times."
        )
        # Without --plan or --init, the initialization time is the profile's as well.
        if not spec.plan and spec.init_s is None:
            text += " This includes the initialization time."
        warnings.append(RunWarning(code="other-size", text=text))
    if spec.plan:
        warnings += _projection_warnings(spec, [point.n for point in points])
    if sizes := [point.n for point in points if _is_monte_carlo_off(point)]:
        text = (
            f"At {_format_sizes(sizes)} GPUs, the Monte Carlo simulation differs from the exact "
            "formula by more than 1%. Simulate more failures with --monte-carlo, and report a bug "
            "if that does not help."
        )
        warnings.append(RunWarning(code="monte-carlo", text=text))
    return warnings


def _no_stall_warning(inputs: Inputs, example: EttPoint) -> RunWarning:
    """Return the warning that isolation was calculated without a stall, since nothing gives one. If
    a detection time is known, it shows for `example` what a stall of that length would cost.
    """
    text = (
        "Neither --stall nor a profile says how long the other replicas wait after a failure, so "
        "emucoll assumes that they do not wait."
    )
    if inputs.detection_s:
        with_stall = replace(inputs, stall_s=inputs.detection_s)
        ett = build_case(with_stall, example.n, example.plan, replicas=inputs.isolation).ett()
        text += (
            " They usually wait at least until the failure is detected. With --stall "
            f"{inputs.detection_s:g}s, effective training time at {example.n:,} GPUs is {ett:.4f} "
            f"instead of {example.ett:.4f}."
        )
    return RunWarning(code="no-stall", text=text)


def _projection_warnings(spec: EttSpec, sizes: list[int]) -> list[RunWarning]:
    """Return the warnings that `emucoll project` gives for these plans."""
    # Imported here since it loads scipy and the simulation, which takes long.
    from emucoll.harness.scaling.project.projection import projection_warnings

    distinct = tuple(dict.fromkeys(sizes))
    jobs = [job_spec(spec, (plan,), (n,)) for plan in spec.plan for n in distinct]
    failures = [warning for job in jobs for warning in failure_warnings(job)]
    return failures + projection_warnings(job_spec(spec, spec.plan, distinct))


def _is_first_order_off(point: EttPoint, inputs: Inputs) -> bool:
    """Return whether a failure that stops the whole job costs too large a share of the mean time
    between failures for the first-order approximation to hold.
    """
    if point.mtbf_s is None:
        return False
    # For a job with isolation, take the interval of its counterpart without.
    interval_s = (point.without_isolation or point).checkpoint_interval_s or 0.0
    downtime_s = inputs.detection_s + inputs.restart_s + point.init_s
    # On average, a failure also undoes half an interval of work.
    return (downtime_s + interval_s / 2) / point.mtbf_s > MAX_FIRST_ORDER_LOSS


def _is_monte_carlo_off(point: EttPoint) -> bool:
    """Return whether the Monte Carlo run differs from the closed formula by more than 1 % and four
    standard errors.
    """
    run = point.monte_carlo
    # Too few failures, or a job that hardly progresses, allow no comparison.
    if run is None or run.failures < _MIN_FAILURES_TO_COMPARE or point.ett < _NEGLIGIBLE_ETT:
        return False
    return abs(run.ett - point.ett) > 0.01 * point.ett + 4 * run.error


def _format_sizes(sizes: list[int]) -> str:
    """Return the first few sizes and the number of further ones, to be followed by `GPUs`."""
    named = [f"{size:,}" for size in sizes[:_MAX_SIZES_NAMED]]
    if omitted := len(sizes[_MAX_SIZES_NAMED:]):
        named.append(f"{omitted:,} other numbers of")
    return join_words(named)


def _finite_or_none(value: float) -> float | None:
    """Return None for an infinite value, which JSON cannot express."""
    return value if math.isfinite(value) else None
