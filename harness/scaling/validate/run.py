"""Check the model: calibrate this machine, run what the calibration has not seen, and compare the
runs with the model's predictions.

Calibrations and runs alternate, so that a temporary disturbance of the machine affects both.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import join_words
from emucoll.harness.report.progress import Progress, Silent
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunFailed, RunResult, RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.tcp.loopback import run
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad
from emucoll.harness.scaling.calibrate.costs import RING, cost_ranges, derive_costs
from emucoll.harness.scaling.calibrate.host_profile import find_host
from emucoll.harness.scaling.calibrate.measure import Calibrator, Sizes
from emucoll.harness.scaling.project.held_out_error import allgather_part, formation_part
from emucoll.harness.scaling.project.published import TIMING_LINE_PHASES, is_miss
from emucoll.harness.scaling.validate import predict
from emucoll.harness.scaling.validate.predict import CPU, STEP, WALL
from emucoll.harness.scaling.validate.published import compare_published, excess_over_trend_s
from emucoll.harness.scaling.validate.scoreboard import score_all, summarize
from emucoll.harness.scaling.validate.spec import check, held_out_runs
from emucoll.harness.scaling.validate_schema import (
    EMULATION,
    LATENCY_BOUND,
    PublishedPhase,
    PublishedRow,
    RatioPoint,
    Regime,
    ValidatedPoint,
    ValidateResult,
    ValidateSpec,
)
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

MAX_LATENCY_BOUND_LOAD = 0.5
"""The largest share of the cores' time that a latency-bound run may use. One that uses more is
bound by CPU.
"""
MAX_LOAD_OF_OTHERS = 0.1
"""The largest share of the cores' time that other processes may use."""
PLAIN_RING = "ring"
"""The AllGather with whose steps others are compared."""


@dataclass
class _Case:
    """One kind of run with its measurements."""

    regime: Regime
    checks_allgather: bool
    """True if its AllGather is checked, False if its formation is."""
    spec: Spec
    measured: list[dict[str, float]] = field(default_factory=list)
    """The measured quantities of each repeat, in seconds."""
    busy_shares: list[float] = field(default_factory=list)
    """The share of the cores' time that each repeat used."""


def validate(spec: ValidateSpec, progress: Progress, sizes: Sizes | None = None) -> ValidateResult:
    """Compare the model with runs on this machine, or with published times if `spec` asks for
    that. `sizes` are those of the calibration. Raises UsageError, HarnessError, and RunFailed if a
    run fails.
    """
    check(spec)
    environment = read_environment(LOOP)
    if spec.published:
        totals, ratios, phases = compare_published(
            lambda stage, share: progress.step(stage, share, detail="", time_left_s=None)
        )
        jobs = score_all(
            totals, phases, lambda job: progress.step(job, 1.0, detail="", time_left_s=None)
        )
        return ValidateResult(
            kind="projected",
            spec=spec,
            environment=environment,
            ok=True,
            warnings=[*_out_of_range_warnings(totals), *_cancellation_warnings(phases)],
            published=totals,
            published_ratios=ratios,
            published_phases=phases,
            scoreboard=jobs,
            scoreboard_summary=summarize(jobs),
        )
    # The costs come from a stored calibration, or else from new ones between the runs.
    stored = None if spec.calibration is None else find_host(spec.calibration)
    cases = [_Case(*held_out) for held_out in held_out_runs(spec)]
    calibrator = Calibrator(sizes or Sizes()) if stored is None else None
    background = BackgroundLoad()
    calibrations = _run_cases(cases, spec.repeat, calibrator, progress)
    if stored is not None:
        calibrations = [{name: cost.value for name, cost in stored.measured.items()}]
    cores = environment.cores
    points = [point for case in cases for point in _compare_with_model(case, calibrations, cores)]
    warnings = _warnings(points, background.share())
    if stored is not None and (difference := stored.describe_difference(environment)) is not None:
        warnings.append(RunWarning(code="other-machine", text=difference))
    # Runs on a machine that was too busy can neither confirm nor refute the model.
    undecided_reasons = [
        warning.text for warning in warnings if warning.code in ("busy", "not-latency-bound")
    ]
    error = None
    if undecided_reasons:
        error = RunError(
            code=ErrorCode.TOO_NOISY,
            what="the machine was too busy to tell how accurate the model is",
            evidence=" ".join(undecided_reasons),
            next="validate again when nothing else is running",
        )
    return ValidateResult(
        kind="measured",
        spec=spec,
        environment=environment,
        seed=cases[0].spec.seed if cases else None,
        ok=error is None,
        warnings=warnings,
        error=error,
        calibration=spec.calibration,
        points=points,
        ratios=_ratios(points),
        decided=error is None,
    )


def _run_cases(
    cases: Sequence[_Case], repeats: int, calibrator: Calibrator | None, progress: Progress
) -> list[Mapping[str, float]]:
    """Run and measure all cases, `repeats` times over. With a `calibrator`, calibrate the machine
    before each new regime and size, and return the costs of every calibration.
    """
    calibrations: list[Mapping[str, float]] = []
    for repeat in range(repeats):
        label, previous = f"repeat {repeat + 1} of {repeats}", None
        for index, case in enumerate(cases):
            done = (repeat + index / len(cases)) / repeats
            if calibrator is not None and previous != (case.regime, case.spec.nranks):
                progress.step("validating", done, f"{label}: calibration", time_left_s=None)
                measurements = calibrator.measure_repeats(count=1, progress=Silent())
                calibrations += map(derive_costs, measurements)
            previous = case.regime, case.spec.nranks
            detail = f"{label}: {_describe_run(case.spec)}"
            progress.step("validating", done, detail, time_left_s=None)
            _measure(case)
    return calibrations


def _out_of_range_warnings(rows: Sequence[PublishedRow]) -> list[RunWarning]:
    """Warn of published totals that lie outside of the model's interval."""
    # The size at which the model was fitted to the published total is no test of it.
    outside = [row for row in rows if not row.inside and not row.fitted]
    if not outside:
        return []
    places = join_words([f"{row.system} at {row.n:,} ranks" for row in outside])
    text = f"The published total lies outside the projection's interval for {places}."
    for row in outside:
        excess_s = excess_over_trend_s(rows, row)
        if excess_s > 0:
            text += (
                f" The total of {row.system} at {row.n:,} ranks lies {excess_s:.2g} s above the "
                "straight line between the next smaller and the next larger size. No plan can "
                "explain this excess, because every part of a plan grows at least linearly."
            )
    return [RunWarning(code="outside", text=text)]


def _cancellation_warnings(phases: Sequence[PublishedPhase]) -> list[RunWarning]:
    """Warn if the model agrees with the total of NCCL's published "Init timings" line only because
    it is far too low in one phase and far too high in another.
    """
    ratios = {row.phase: row.ratio for row in phases}  # projected divided by published
    lowest = min(TIMING_LINE_PHASES, key=ratios.__getitem__)
    highest = max(TIMING_LINE_PHASES, key=ratios.__getitem__)
    both_miss = is_miss(ratios[lowest]) and is_miss(ratios[highest])
    miss_in_opposite_directions = both_miss and ratios[lowest] < 1 < ratios[highest]
    if is_miss(ratios["total"]) or not miss_in_opposite_directions:
        return []
    text = (
        "The total of the `Init timings` line matches only because two errors cancel out. The "
        f"model projects {ratios[lowest]:.2g} times the real {lowest} and {ratios[highest]:.2g} "
        f"times the real {highest}."
    )
    return [RunWarning(code="errors-cancel", text=text)]


def _describe_run(spec: Spec) -> str:
    """Describe a run in the progress display."""
    late = f", messages delayed by {spec.hop_delay_s * 1e3:g} ms" if spec.hop_delay_s else ""
    return f"{spec.label}, {spec.nranks} ranks{late}"


def _measure(case: _Case) -> None:
    """Run a case once, and append its times and its use of the cores to it. Raises RunFailed."""
    result = run(case.spec, Silent())
    if not result.ok:
        raise RunFailed(result)
    assert result.environment is not None
    available_cpu_s = (result.total_s or 0.0) * result.environment.cores
    work = result.work
    cpu_s = sum(role.cpu_s or 0.0 for role in (work.ranks, work.root, work.store) if role)
    case.busy_shares.append(cpu_s / available_cpu_s if available_cpu_s else 0.0)
    if case.regime == LATENCY_BOUND:
        case.measured.append(predict.latency_bound_times(result, case.checks_allgather))
    else:
        case.measured.append(_emulation_times(result, case.checks_allgather))


def _emulation_times(result: RunResult, checks_allgather: bool) -> dict[str, float]:
    """Return the CPU seconds and the duration of a run's last AllGather if `checks_allgather`, and
    otherwise of its ring formation (bootstrap), servers included.
    """
    phase_cpu_s = {phase.name: phase.cpu_s or 0.0 for phase in result.phases}
    if checks_allgather:
        gather = result.allgathers[-1]
        return {CPU: phase_cpu_s[gather.phase or RING], WALL: gather.seconds or 0.0}
    assert result.formation is not None
    # The phase "bootstrap" also contains the barrier and the AllGathers that follow the formation.
    # "loop" is the CPU of the event loop, which belongs to no phase.
    gathering_s = sum(phase_cpu_s.get(name, 0.0) for name in predict.NON_FORMATION_PHASES)
    ranks_s = phase_cpu_s["bootstrap"] + phase_cpu_s.get("loop", 0.0) - gathering_s
    servers = (result.work.root, result.work.store)
    servers_s = sum(server.cpu_s or 0.0 for server in servers if server is not None)
    return {CPU: ranks_s + servers_s, WALL: result.formation.seconds or 0.0}


def _predict(
    case: _Case, calibrations: Sequence[Mapping[str, float]], cores: int
) -> dict[str, float]:
    """Return the model's prediction of each quantity that the case measures.

    Where there are several calibrations, each makes a prediction of its own, and the median counts.
    Their costs are not mixed, because some are calculated from others of the same calibration. Only
    latency-bound runs use the medians of the costs.
    """
    spec = case.spec
    if case.regime == LATENCY_BOUND:
        median_costs = {name: cost.value for name, cost in cost_ranges(calibrations).items()}
        return predict.predict_latency_bound(spec, median_costs, case.checks_allgather)
    if case.checks_allgather:
        predictions = [predict.predict_allgather(spec, costs, cores) for costs in calibrations]
    else:
        counts = predict.count_operations(spec)
        predictions = [
            predict.predict_formation(spec, counts, costs, cores) for costs in calibrations
        ]
    return {name: median(prediction[name] for prediction in predictions) for name in predictions[0]}


def _compare_with_model(
    case: _Case, calibrations: Sequence[Mapping[str, float]], cores: int
) -> list[ValidatedPoint]:
    """Compare the measurements of a case with the model's predictions."""
    plan, predicted = resolve(case.spec).plan, _predict(case, calibrations, cores)
    points = []
    for phase in case.measured[0]:
        measured = [repeat[phase] for repeat in case.measured if phase in repeat]
        # Very short phases are not reported, so one near that limit may be missing from the
        # prediction or from some of the repeats.
        if phase not in predicted or len(measured) < len(case.measured):
            continue
        median_s = median(measured)
        points.append(
            ValidatedPoint(
                regime=case.regime,
                formation=None if case.checks_allgather else formation_part(plan.formation),
                allgather=allgather_part(plan.gathers[-1].schedule)
                if case.checks_allgather
                else None,
                n=case.spec.nranks,
                phase=phase,
                predicted_s=predicted[phase],
                measured_s=median_s,
                spread=(max(measured) - min(measured)) / median_s if median_s else 0.0,
                error=(predicted[phase] - median_s) / median_s if median_s else 0.0,
                repeats=len(measured),
                cores_busy=median(case.busy_shares),
            )
        )
    return points


def _ratios(points: Sequence[ValidatedPoint]) -> list[RatioPoint]:
    """Return the time of a step of each bidirectional ring divided by that of the plain ring at the
    same size, both as predicted and as measured.
    """
    steps = {(point.allgather, point.n): point for point in points if point.phase == STEP}
    ratios = []
    for (allgather, n), point in steps.items():
        base = steps.get((PLAIN_RING, n))
        if base is None or allgather is None or not allgather.startswith("ring-bidir"):
            continue
        predicted = point.predicted_s / base.predicted_s
        measured = point.measured_s / base.measured_s
        ratios.append(
            RatioPoint(
                n=n,
                allgather=allgather,
                base=PLAIN_RING,
                predicted=predicted,
                measured=measured,
                error=(predicted - measured) / measured,
            )
        )
    return ratios


def _warnings(points: Sequence[ValidatedPoint], background_load: float) -> list[RunWarning]:
    """Warn of conditions that make the measured `points` unreliable or limit their meaning.
    `background_load` is the share of the cores' time that other processes used.
    """
    warnings = []
    if background_load > MAX_LOAD_OF_OTHERS:
        text = (
            f"Other processes used {background_load:.0%} of the cores' time, which distorts the "
            "measured times. Validate again when nothing else is running."
        )
        warnings.append(RunWarning(code="busy", text=text))
    # A run that is meant to wait for its messages must leave the cores mostly idle.
    cpu_bound = [
        f"{point.formation or point.allgather} at {point.n} ranks"
        for point in points
        if point.regime == LATENCY_BOUND and (point.cores_busy or 0.0) > MAX_LATENCY_BOUND_LOAD
    ]
    if cpu_bound:
        runs = join_words(list(dict.fromkeys(cpu_bound)))
        text = (
            f"The runs of {runs} were not latency-bound, because they kept the cores busy for more "
            "than half of the time."
        )
        warnings.append(RunWarning(code="not-latency-bound", text=text))
    if any(point.regime == EMULATION and point.phase in (CPU, WALL) for point in points):
        text = (
            "In the regime `emulation`, all ranks share this machine's cores. These times say "
            "nothing about a cluster."
        )
        warnings.append(RunWarning(code="emulation", text=text))
    return warnings
