"""Check the model: calibrate this machine, run what the calibration has not seen, and compare the
runs with the model's predictions.

Calibrations and runs alternate, so that a temporary disturbance of the machine affects both.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from emucoll.harness.report.progress import Progress, Silent
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunFailed, RunResult, RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.tcp.loopback import run
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad
from emucoll.harness.scaling.calibrate.costs import RING, cost_ranges, costs_of
from emucoll.harness.scaling.calibrate.host_profile import find_host
from emucoll.harness.scaling.calibrate.measure import Calibrator, Sizes
from emucoll.harness.scaling.project.held_out_error import allgather_part, formation_part
from emucoll.harness.scaling.project.published import TIMING_LINE_PHASES, is_miss
from emucoll.harness.scaling.validate import predict as model
from emucoll.harness.scaling.validate.predict import CPU, STEP, WALL
from emucoll.harness.scaling.validate.published import compare_published, excess_over_trend_s
from emucoll.harness.scaling.validate.schema import (
    PublishedPhase,
    PublishedRow,
    RatioPoint,
    ValidatedPoint,
    ValidateResult,
)
from emucoll.harness.scaling.validate.spec import (
    EMULATION,
    LATENCY_BOUND,
    Regime,
    ValidateSpec,
    check,
    held_out_runs,
)
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

MAX_LATENCY_BOUND_LOAD = 0.5
"""The largest share of the cores' time that a latency-bound run may use. One that uses more is
bound by CPU.
"""
MAX_LOAD_OF_OTHERS = 0.1
"""The largest share of the cores' time that other processes may use."""
RATIO_BASE = "ring"
"""The AllGather with whose steps others are compared."""


@dataclass
class _Case:
    """One kind of run with its measurements."""

    regime: Regime
    gathers: bool
    """True if its AllGather is checked, False if its formation is."""
    spec: Spec
    measured: list[dict[str, float]] = field(default_factory=list)
    """The measured quantities of each repeat, in seconds."""
    busy: list[float] = field(default_factory=list)
    """The share of the cores' time that each repeat used."""


def validate(spec: ValidateSpec, progress: Progress, sizes: Sizes | None = None) -> ValidateResult:
    """Check the model as `spec` says. Raises UsageError, HarnessError, and RunFailed if a run
    fails.
    """
    check(spec)
    environment = read_environment(LOOP)
    if spec.published:
        comparison = compare_published(lambda what, share: progress.step(what, share, "", None))
        return ValidateResult(
            kind="projected",
            spec=spec,
            environment=environment,
            ok=True,
            warnings=[
                *_out_of_range_warnings(comparison.totals),
                *_cancellation_warnings(comparison.phases),
            ],
            published=comparison.totals,
            published_ratios=comparison.ratios,
            published_phases=comparison.phases,
        )
    host = None if spec.calibration is None else find_host(spec.calibration)
    cases = [_Case(*each) for each in held_out_runs(spec)]
    measuring = Calibrator(sizes or Sizes()) if host is None else None
    others = BackgroundLoad()
    calibrations: list[Mapping[str, float]] = []
    if host is not None:
        calibrations.append({name: each.value for name, each in host.measured.items()})
    for index in range(spec.repeat):
        size = None
        for number, case in enumerate(cases):
            done = (index + number / len(cases)) / spec.repeat
            told = f"repeat {index + 1} of {spec.repeat}: "
            if measuring is not None and size != (case.regime, case.spec.nranks):
                progress.step("validating", done, f"{told}calibration", None)
                calibrations += [costs_of(each) for each in measuring.measure_repeats(1, Silent())]
            size = case.regime, case.spec.nranks
            progress.step("validating", done, told + _describe_run(case.spec), None)
            _measure(case)
    points = [
        point
        for case in cases
        for point in _compare_with_model(case, calibrations, environment.cores)
    ]
    warnings = _warnings(points, others.share())
    differs = None if host is None else host.describe_difference(environment)
    if differs is not None:
        warnings.append(RunWarning(code="other-machine", text=differs))
    undecided = [each.text for each in warnings if each.code in ("busy", "not-latency-bound")]
    error = None
    if undecided:
        error = RunError(
            what="it could not be decided whether the model is right",
            evidence="; ".join(undecided),
            next="run it again when nothing else runs",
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


def _out_of_range_warnings(rows: Sequence[PublishedRow]) -> list[RunWarning]:
    """Warn of published totals that lie outside of the model's interval."""
    outside = [row for row in rows if not (row.inside or row.fitted)]
    if not outside:
        return []
    places = ", ".join(f"{row.system} at {row.n}" for row in outside)
    text = f"published totals outside of the projection's interval: {places}"
    for row in outside:
        excess_s = excess_over_trend_s(rows, row)
        if excess_s > 0:
            text += (
                f"; {row.system} at {row.n} lies {excess_s:.2g} s above the line between its "
                "neighbours, and since every part of a plan grows at least as fast as the ranks, "
                "so much of it or more has a cause that no plan has"
            )
    return [RunWarning(code="outside", text=text)]


def _cancellation_warnings(phases: Sequence[PublishedPhase]) -> list[RunWarning]:
    """Warn if the timing line's total agrees although its phases miss in opposite directions."""
    ratios = {row.phase: row.ratio for row in phases}
    lowest = min(TIMING_LINE_PHASES, key=ratios.__getitem__)
    highest = max(TIMING_LINE_PHASES, key=ratios.__getitem__)
    both_miss = is_miss(ratios[lowest]) and is_miss(ratios[highest])
    if is_miss(ratios["total"]) or not (both_miss and ratios[lowest] < 1 < ratios[highest]):
        return []
    text = (
        "the timing line's total agrees only because two phases err in opposite directions: the "
        f"model has {ratios[lowest]:.2g} times the real {lowest} and {ratios[highest]:.2g} times "
        f"the real {highest}"
    )
    return [RunWarning(code="errors-cancel", text=text)]


def _describe_run(spec: Spec) -> str:
    """Describe a run in the progress display."""
    late = f", messages {spec.hop_delay_s * 1e3:g} ms late" if spec.hop_delay_s else ""
    return f"{spec.label}, {spec.nranks} ranks{late}"


def _measure(case: _Case) -> None:
    """Run a case once and keep its measurements. Raises RunFailed."""
    result = run(case.spec, Silent())
    if not result.ok:
        raise RunFailed(result)
    assert result.environment is not None
    cores_s = (result.total_s or 0.0) * result.environment.cores
    work = result.work
    cpu_s = sum(each.cpu_s or 0.0 for each in (work.ranks, work.root, work.store) if each)
    case.busy.append(cpu_s / cores_s if cores_s else 0.0)
    if case.regime == LATENCY_BOUND:
        case.measured.append(model.latency_bound_times(result, case.gathers))
    else:
        case.measured.append(_emulation_times(result, case.gathers))


def _emulation_times(result: RunResult, gathers: bool) -> dict[str, float]:
    """Return the CPU time and the duration of the part of the run that is checked, in seconds."""
    cpu = {phase.name: phase.cpu_s or 0.0 for phase in result.phases}
    if gathers:
        gather = result.allgathers[-1]
        return {CPU: cpu[gather.phase or RING], WALL: gather.seconds or 0.0}
    assert result.formation is not None
    gathering_s = sum(cpu.get(name, 0.0) for name in model.NON_FORMATION_PHASES)
    ranks_s = cpu["bootstrap"] + cpu.get("loop", 0.0) - gathering_s
    servers = (result.work.root, result.work.store)
    servers_s = sum(each.cpu_s or 0.0 for each in servers if each is not None)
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
        middle = {name: each.value for name, each in cost_ranges(calibrations).items()}
        return model.predict_latency_bound(spec, middle, case.gathers)
    if case.gathers:
        said = [model.predict_allgather(spec, costs, cores) for costs in calibrations]
    else:
        counts = model.count_operations(spec)
        said = [model.predict_formation(spec, counts, costs, cores) for costs in calibrations]
    return {what: median(each[what] for each in said) for what in said[0]}


def _compare_with_model(
    case: _Case, calibrations: Sequence[Mapping[str, float]], cores: int
) -> list[ValidatedPoint]:
    """Compare the measurements of a case with the model's predictions."""
    spec, predicted, points = case.spec, _predict(case, calibrations, cores), []
    plan = resolve(spec).plan
    for phase in case.measured[0]:
        measured = [each[phase] for each in case.measured if phase in each]
        if phase not in predicted or len(measured) < len(case.measured):
            continue  # so short that only some runs report it
        middle = median(measured)
        points.append(
            ValidatedPoint(
                regime=case.regime,
                formation=None if case.gathers else formation_part(plan.formation),
                allgather=allgather_part(plan.gathers[-1].schedule) if case.gathers else None,
                n=spec.nranks,
                phase=phase,
                predicted_s=predicted[phase],
                measured_s=middle,
                spread=(max(measured) - min(measured)) / middle if middle else 0.0,
                error=(predicted[phase] - middle) / middle if middle else 0.0,
                repeats=len(measured),
                cores_busy=median(case.busy),
            )
        )
    return points


def _ratios(points: Sequence[ValidatedPoint]) -> list[RatioPoint]:
    """Compare the steps of the bidirectional rings, which follow NCCL's, with those of the plain
    ring.
    """
    steps = {(each.allgather, each.n): each for each in points if each.phase == STEP}
    found = []
    for (allgather, n), each in steps.items():
        base = steps.get((RATIO_BASE, n))
        if base is None or allgather is None or not allgather.startswith("ring-bidir"):
            continue
        predicted = each.predicted_s / base.predicted_s
        measured = each.measured_s / base.measured_s
        found.append(
            RatioPoint(
                n=n,
                allgather=allgather,
                base=RATIO_BASE,
                predicted=predicted,
                measured=measured,
                error=(predicted - measured) / measured,
            )
        )
    return found


def _warnings(points: Sequence[ValidatedPoint], others: float) -> list[RunWarning]:
    """Warn of conditions that limit what the result tells. `others` is the share of the cores' time
    that other processes used.
    """
    warnings = []
    if others > MAX_LOAD_OF_OTHERS:
        text = (
            f"other processes took {others:.0%} of the cores' time meanwhile: what was measured "
            "includes their effect; run it again when nothing else runs"
        )
        warnings.append(RunWarning(code="busy", text=text))
    busy = [
        f"{each.formation or each.allgather} at {each.n}"
        for each in points
        if each.regime == LATENCY_BOUND and (each.cores_busy or 0.0) > MAX_LATENCY_BOUND_LOAD
    ]
    if busy:
        text = (
            f"the cores were busy for more than half of the time: {', '.join(dict.fromkeys(busy))}"
        )
        warnings.append(RunWarning(code="not-latency-bound", text=text))
    if not any(each.regime == EMULATION and each.phase in (CPU, WALL) for each in points):
        return warnings
    text = (
        "seconds of the regime `emulation` are those of ranks that share these cores, and say "
        "nothing of a cluster's"
    )
    return [*warnings, RunWarning(code="emulation", text=text)]
