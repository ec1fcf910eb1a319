"""Makes a profile: finds what will dominate at the target.

There are three kinds of evidence. Runs on this machine, over real sockets, show what is consumed
(CPU by phase and role, memory, connections, requests), and the fitted growth extrapolates that to
the target. Samples of such runs show in which functions the CPU goes. A simulation in virtual time
shows where the time goes on a cluster, along the critical path, at the same sizes and at the target
itself, so that nothing has to be extrapolated there. Where a user's code cannot run in virtual
time, the first two answer alone. A user's program or formation that can is profiled by `causes`.
"""

import contextlib
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median

import msgspec

from emucoll.errors import ErrorCode, HarnessError, UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import as_sentence, join_words
from emucoll.harness.results.analysis.growth import MIN_SIZES, Growth, fit_growth
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.program import ProgramResult
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunError, RunFailed, RunWarning
from emucoll.harness.results.storage import RUN_FOLDER
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.runtime.simulation.times import make_setting
from emucoll.harness.runtime.tcp.layout import lay_out_and_validate
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.critical_path import merge_short_segments
from emucoll.harness.scaling.profile.culprits import Culprits
from emucoll.harness.scaling.profile.findings import (
    Evidence,
    PhaseTimes,
    estimate_exponent,
    exponent_fields,
    fit_complexity,
    fit_measured_growth,
    ranked_findings,
)
from emucoll.harness.scaling.profile.hot_functions import self_times
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.library.bootstrap import profile_bootstrap
from emucoll.harness.scaling.profile.library.run import profile_library
from emucoll.harness.scaling.profile.measure import (
    OWN_CPU,
    Metric,
    RunsSummary,
    Series,
    TargetRegime,
    filter_to_target_regime,
    measure,
    own_cpu_series,
    record_largest_run,
    time_user_loops,
)
from emucoll.harness.scaling.profile.phases import SERVER_PHASE
from emucoll.harness.scaling.profile.program_findings import line_figures, program_findings
from emucoll.harness.scaling.profile.program_lines import Line, estimate_breakdown, follow_lines
from emucoll.harness.scaling.profile.ranking import fastest_growing
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.sampling import MIN_SAMPLED_S, sample
from emucoll.harness.scaling.profile.saving import keep_result
from emucoll.harness.scaling.profile.schema import (
    SOCKETS_ONLY,
    TARGET_NOT_SIMULATED,
    UNITS,
    Finding,
    GrowthFigure,
    ProfileResult,
)
from emucoll.harness.scaling.profile.script.run import profile_script
from emucoll.harness.scaling.profile.simulate import (
    SimulationFailed,
    TimeBreakdown,
    simulate_sizes,
)
from emucoll.harness.scaling.profile.source_lines import plan_locations, users_functions
from emucoll.harness.scaling.profile.spec import BUDGET_S, ProfileSpec, Progress, check_profile
from emucoll.harness.scaling.profile.wording import Wording
from emucoll.harness.scaling.project.assemble import list_inputs
from emucoll.harness.scaling.project.uncertainty import with_values
from emucoll.harness.spec.plan_file import content_of
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import find_program

_MAX_SPREAD = 10.0
"""The spread from which on no value at the target is given: the ratio between the predictions of
the complexities that fit or, where none fits, between the bounds.
"""
_MEASURING_SHARE, _SAMPLING_SHARE = 0.3, 0.65
"""The shares of the budget by which these stages must be over, so that the target is simulated."""
_START_S = 1.0
"""About how long the processes of a sampled run take to start and to end."""
_PROGRAM_WARNINGS = ("shared-cores", "uncounted-sockets", "shared-globals", "program-exited")
"""The warnings about a program's run that its profile repeats."""


def profile(
    spec: ProfileSpec,
    progress: Progress = lambda *_: None,
    result: ProfileResult | None = None,
) -> ProfileResult:
    """Make the profile that `spec` asks for.

    `progress` is called with each stage and the share that is done. The result is kept in
    `spec.out` and in `result`. Both also hold what was measured before a failure, and the reason of
    the failure. Raises UsageError, HarnessError, RunFailed.
    """
    result = ProfileResult(ok=False) if result is None else result
    result.spec, result.seed = spec, spec.seed
    make_profile = _profile_workers if spec.workload.uses_workers else profile_library
    if spec.real == "bootstrap" and not spec.workload.uses_workers:
        make_profile = profile_bootstrap
    if spec.workload.kind == "script":
        make_profile = profile_script
    make_profile(spec, progress, result)
    return result


def _profile_workers(spec: ProfileSpec, progress: Progress, result: ProfileResult) -> None:
    """Fill `result` with the profile of ranks that run in emucoll's workers."""
    check_profile(spec)
    for n in spec.n:  # reject a size that does not fit this machine before any is run
        lay_out_and_validate(resolve(spec.real_run_spec(n)))
    cluster = find_cluster(spec.cluster, spec.target)
    with lock_directory(spec.out), keep_result(result, spec.out):
        _profile(result, spec, cluster, progress)


def _profile(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> None:
    """Measure, sample and simulate, and fill `result` with the figures and the findings. Raises
    UsageError, HarnessError, RunFailed.
    """
    budget = Budget(spec.time_limit_s)
    result.environment = read_environment(LOOP)
    # The cluster gets the costs of the user's own loops, which no cluster profile has.
    values, user_loops = cluster.profile.values, time_user_loops(spec)
    result.cluster = cluster.profile.text
    result.inputs = [*list_inputs(values), *list_inputs(user_loops, "measured")]
    cluster = with_values(cluster, values | user_loops)
    if not _runs_users_code(spec):
        # What cannot be simulated should fail now, and not after minutes of real runs.
        smallest = msgspec.structs.replace(spec, n=(min(spec.n),), target=min(spec.n))
        simulate_sizes(smallest, cluster, locations={}, progress=lambda *_: None)

    if spec.follows_causes and spec.chooses_sizes:
        try:
            _profile_own_code(result, spec, cluster, progress)
            return
        except SimulationFailed as failure:
            if failure.is_interruption or result.simulated_sizes:
                raise
        # Runs over sockets show whether the program or only its simulation fails.
        deadline_s = min(spec.deadline_s, (spec.budget_s or BUDGET_S) / 2)
        spec = msgspec.structs.replace(spec, deadline_s=deadline_s)

    # Measure. If a run fails, the simulation can still give findings.
    series: Series = {}
    try:
        measuring = _stage_progress(progress, begin=0.0, end=0.5)
        runs = _measure(result, spec, series, measuring, budget.left_s(_MEASURING_SHARE))
    except RunFailed as failure:
        if failure.result.exit_code != INTERRUPTED:
            remaining_progress = _stage_progress(progress, begin=0.5, end=1.0)
            _add_simulated_findings(result, spec, cluster, series, remaining_progress)
        raise
    result.spec = spec = msgspec.structs.replace(spec, repeat=runs.passes)
    result.warnings = [*_run_warnings(runs), *_few_sizes_warnings(spec)]
    if spec.out is not None:
        progress(f"recording a run of {max(spec.n):,} ranks", 0.5)
        result.warnings += record_largest_run(spec, os.path.join(spec.out, RUN_FOLDER))

    # Sample the call stacks.
    sampled = _sample(result, spec, runs, _stage_progress(progress, begin=0.5, end=0.7), budget)
    function_figures = _function_figures(sampled, spec)
    result.figures += function_figures  # now, so that they are saved even if the simulation fails

    # Simulate, and derive the findings from all three kinds of evidence.
    simulating = _stage_progress(progress, begin=0.7, end=1.0)
    try:
        obstacle = _real_socket(runs.programs)
        if obstacle is None and spec.follows_causes:
            _profile_own_code(result, spec, cluster, simulating)
            return
        evidence = (
            None if obstacle else simulated_evidence(spec, cluster, simulating, budget.left_s(0.95))
        )
    except SimulationFailed as failure:
        # Sockets have run these sizes, so only the simulation is at fault. A larger size may have
        # met a real limit.
        if failure.is_interruption or not _runs_users_code(spec) or failure.n not in spec.n:
            raise
        evidence, obstacle = None, _describe_obstacle(failure)
    if evidence is None:
        evidence = _estimate_from_sockets(result, spec, cluster, runs, obstacle)
    usable = filter_to_target_regime(spec, series)
    evidence = replace(evidence, series=usable, sampled=sampled, hot_keys=runs.hot_keys)
    add_findings(result, evidence, cluster, runs.programs)
    result.figures += function_figures  # again, since `add_findings` has replaced the figures
    if result.verdict is not None:
        result.ok = True
    else:
        result.error = RunError(
            code=ErrorCode.NO_BOTTLENECK,
            what="the measurements do not show what dominates at the target",
            next="give -np more sizes, or raise --repeat",
        )


def _runs_users_code(spec: ProfileSpec) -> bool:
    return bool(users_functions(resolve(spec.real_run_spec(spec.n[0]))))


def _profile_own_code(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> None:
    """Fill `result` from simulations of the user's code. Raises HarnessError and SimulationFailed.
    After a failure beyond the first sizes, `result` has the findings from the smaller ones.
    """
    # Retries over sockets may be due to shared cores, but no finding rests on them.
    unused = ("shared-cores", "too-few-sizes")
    failure = follow_causes(result, spec, cluster, progress)
    result.warnings = [warning for warning in result.warnings if warning.code not in unused]
    if failure is not None:
        raise failure


def _real_socket(programs: Mapping[int, Sequence[ProgramResult]]) -> str | None:
    calls = (call for of_size in programs.values() for call in of_size[-1].calls)
    socket = next((call for call in calls if call.operation == "socket"), None)
    return None if socket is None else f"the program uses a real socket at {socket.location}"


def _describe_obstacle(failure: SimulationFailed) -> str:
    error = failure.result.error
    assert error is not None
    # Of a traceback, the last line has the exception.
    return ": ".join([error.what, *(error.evidence or "").splitlines()[-1:]])


def _estimate_from_sockets(
    result: ProfileResult,
    spec: ProfileSpec,
    cluster: Cluster,
    runs: RunsSummary,
    obstacle: str | None,
) -> Evidence:
    """Return evidence without a simulation, and give `result` a warning about that."""
    text = (
        f"This code cannot be simulated ({obstacle}). The answer is therefore extrapolated from "
        "the runs over sockets alone. It includes CPU time, memory and counts, but no sleeps and "
        "no waits for the network."
    )
    result.warnings = [RunWarning(code=SOCKETS_ONLY, text=text), *result.warnings]
    lines = _follow_lines(spec, cluster, runs.programs)
    estimates = {n: estimate_breakdown(lines, n) for n in (*spec.n, spec.target)}
    locations = plan_locations(resolve(spec.real_run_spec(spec.n[0])).plan)
    return replace(_evidence_of(spec, estimates, locations), is_sockets_only=True)


def _follow_lines(
    spec: ProfileSpec, cluster: Cluster, programs: Mapping[int, Sequence[ProgramResult]]
) -> list[Line]:
    """Return the lines of the program from its runs by size; none if a plan is profiled."""
    if not programs:
        return []
    costs = make_setting(cluster, sequential_hosts(min(spec.n), cluster.gpus_per_host)).costs
    calls = {n: runs[-1].calls for n, runs in programs.items()}
    return follow_lines(find_program(spec.label), calls, spec.target, costs)


def _measure(
    result: ProfileResult, spec: ProfileSpec, series: Series, progress: Progress, limit_s: float
) -> RunsSummary:
    """Run all sizes and add their values to `series`. `result` gets the figures even if a run
    fails.
    """
    try:
        return measure(spec, progress, series, limit_s)
    finally:
        result.figures = _measured_figures(filter_to_target_regime(spec, series), spec, findings=[])
        result.kind = "measured" if series else None


def _sample(
    result: ProfileResult, spec: ProfileSpec, runs: RunsSummary, progress: Progress, budget: Budget
) -> list[RoleSamples]:
    """Sample the call stacks at all sizes if `spec` asks for it, and save them in `spec.out`.
    Failures become warnings of `result`, since the findings are worth having without samples.
    """
    if not spec.sample:
        return []
    if spec.launch is not None:
        text = "Functions can only be sampled on one machine. To see them, leave out --launcher."
        result.warnings += [RunWarning(code="not-sampled", text=text)]
        return []
    expected_s = sum(max(MIN_SAMPLED_S, total_s) + _START_S for total_s in runs.totals_s.values())
    if expected_s > budget.left_s(_SAMPLING_SHARE):
        text = "There was no time to sample the functions. To see them, raise --budget."
        result.warnings += [RunWarning(code="not-sampled", text=text)]
        return []
    sampled, warnings = sample(spec, runs.totals_s, progress)
    result.warnings += warnings
    if spec.out is not None and sampled:
        try:
            save_samples(Samples(sampled=sampled), os.fspath(spec.out))
        except UsageError as error:
            result.warnings += [RunWarning(code="not-sampled", text=as_sentence(str(error)))]
    return sampled


def add_findings(
    result: ProfileResult,
    evidence: Evidence,
    cluster: Cluster,
    real_programs: Mapping[int, Sequence[ProgramResult]],
) -> None:
    """Fill `result` with the findings, and with the figures behind them."""
    spec, breakdowns = evidence.spec, evidence.breakdowns
    lines = _follow_lines(spec, cluster, real_programs)
    if real_programs:
        others = {
            metric: by_size for metric, by_size in evidence.series.items() if metric != OWN_CPU
        }
        evidence = replace(evidence, series=own_cpu_series(real_programs) | others)
    culprits = Culprits(spec, cluster, breakdowns, evidence.locations, evidence.sampled, lines)
    evidence = replace(evidence, find_culprit=culprits.locate)
    result.findings = (
        program_findings(evidence, lines) if real_programs else ranked_findings(evidence)
    )
    result.verdict = result.findings[0] if result.findings else None  # the worst one
    result.fastest_growing = fastest_growing(result.findings)
    result.figures = [
        *line_figures(lines, spec.target, "measured"),
        *_measured_figures(evidence.series, spec, result.findings),
    ]
    if not evidence.is_sockets_only:
        _add_simulation(result, evidence)
    Wording(result, spec).fill_in_texts()


def _add_simulation(result: ProfileResult, evidence: Evidence) -> None:
    """Add to `result` the simulation's times, its critical path, and the warnings about it."""
    spec, at_target = evidence.spec, evidence.at_target
    result.warnings = [*_projection_warnings(spec, evidence.is_simulated), *result.warnings]
    result.figures = [*_simulated_figures(evidence), *result.figures]
    result.critical_path = merge_short_segments(at_target.path)
    result.total_at_target_s, result.whole_at_target_s = at_target.total_s, evidence.whole_s


def _add_simulated_findings(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, series: Series, progress: Progress
) -> None:
    """Fill `result` from the simulation and from the `series` measured so far, after a real run has
    failed.

    If the simulation fails or is interrupted, too, `result` stays as it is, and the run's failure
    is reported.
    """

    def after_failure(stage: str, share: float) -> None:
        progress(f"after a failed run, {stage}", share)

    with contextlib.suppress(RunFailed, UsageError, HarnessError, KeyboardInterrupt):
        sizes = sorted({n for by_size in series.values() for n in by_size})
        measured = f"Only {', '.join(map(str, sizes))} ranks were" if sizes else "Nothing was"
        text = (
            f"The runs stopped after one of them failed. {measured} measured, and all other "
            "numbers are simulated."
        )
        if not spec.follows_causes:
            evidence = simulated_evidence(spec, cluster, after_failure)
            evidence = replace(evidence, series=filter_to_target_regime(spec, series))
            add_findings(result, evidence, cluster, real_programs={})
        else:
            follow_causes(result, spec, cluster, after_failure)
        result.warnings.append(RunWarning(code="run-failed", text=text))
        result.ok, result.kind = False, result.kind or "simulated"


def _stage_progress(progress: Progress, begin: float, end: float) -> Progress:
    """Return a progress function that maps a stage's progress (0 to 1) to the range from `begin` to
    `end` of the overall progress.
    """
    return lambda stage, share: progress(stage, begin + share * (end - begin))


def simulated_evidence(
    spec: ProfileSpec,
    cluster: Cluster,
    progress: Progress = lambda *_: None,
    limit_s: float = math.inf,
) -> Evidence:
    """Return the evidence that the simulation alone gives. Raises UsageError, HarnessError,
    RunFailed.
    """
    locations = plan_locations(resolve(spec.real_run_spec(spec.n[0])).plan)  # any size will do
    return _evidence_of(
        spec, simulate_sizes(spec, cluster, locations, progress, limit_s), locations
    )


def _evidence_of(
    spec: ProfileSpec, breakdowns: dict[int, TimeBreakdown], locations: dict[str, str]
) -> Evidence:
    times = _phase_times(spec, breakdowns)
    return Evidence(spec, series={}, phase_times=times, breakdowns=breakdowns, locations=locations)


def _phase_times(spec: ProfileSpec, breakdowns: dict[int, TimeBreakdown]) -> list[PhaseTimes]:
    """Return the time of each phase on the critical path by size. All AllGathers count as one
    phase.
    """
    # The plan is the same at every size.
    merged_names = gather_phase_names(resolve(spec.real_run_spec(spec.n[0])).plan)
    # A target that was too costly to simulate was skipped, and extrapolated instead.
    skipped = None if breakdowns[spec.target].is_simulated else spec.target
    by_phase: dict[tuple[str, str], PhaseTimes] = {}
    for n, breakdown in breakdowns.items():
        for part, seconds in breakdown.parts.items():
            phase = merged_names.get(part.phase, part.phase)
            zeros = dict.fromkeys(breakdowns, 0.0)
            empty = PhaseTimes(part.entity, phase, zeros, activities={}, extrapolated_size=skipped)
            times = by_phase.setdefault((part.entity, phase), empty)
            times.seconds[n] += seconds
            if n == spec.target:  # only there is the time divided, by activity and original phase
                times.activities[part.activity] = times.activities.get(part.activity, 0.0) + seconds
                times.phases[part.phase] = times.phases.get(part.phase, 0.0) + seconds
    return list(by_phase.values())


# -- figures


def _simulated_figures(evidence: Evidence) -> list[GrowthFigure]:
    """Return each phase's time on the simulated critical path as a figure."""
    is_simulated = evidence.is_simulated
    # A target that was only extrapolated is not a data point. It appears in `at_target` alone.
    sizes = sorted(n for n in evidence.breakdowns if is_simulated or n != evidence.spec.target)
    return [
        GrowthFigure(
            entity=times.entity,
            phase=times.phase,
            resource=times.resource,
            kind="simulated",
            unit="s",
            sizes=sizes,
            values=[times.seconds[n] for n in sizes],
            law=fit_complexity(times),
            **exponent_fields(estimate_exponent(times)),
            at_target=times.seconds[evidence.spec.target],
            simulated_at_target=is_simulated,
        )
        for times in evidence.phase_times
    ]


def _measured_figures(
    series: Series, spec: ProfileSpec, findings: Sequence[Finding]
) -> list[GrowthFigure]:
    """Return each measured metric as a figure: its medians by size, and their growth."""
    metrics_with_finding = {
        (finding.entity, finding.phase, finding.resource)
        for finding in findings
        if finding.kind == "measured"
    }
    figures = []
    for metric, by_size in series.items():
        medians = {n: median(by_size[n]) for n in sorted(by_size)}
        growth = fit_measured_growth(by_size)
        is_finding = metric in metrics_with_finding
        figures.append(_make_figure(metric, medians, growth, spec.target, is_finding))
    return figures


def _function_figures(sampled: Sequence[RoleSamples], spec: ProfileSpec) -> list[GrowthFigure]:
    """Return the self time of each hot function as a figure, from the samples."""
    figures, regime = [], TargetRegime(spec)
    for (role, function), self_time in self_times(sampled).items():
        # Use only the sizes at which the role as a whole behaves as it does at the target.
        usable_sizes = regime.usable_sizes(Metric(role, SERVER_PHASE, "cpu"))
        sizes = sorted(usable_sizes & self_time.seconds.keys())
        if not sizes:
            continue
        seconds = {n: self_time.seconds[n] for n in sizes}
        errors = [self_time.relative_error[n] for n in sizes]
        # Each size was sampled once, so its list of repeats has one value.
        growth = fit_growth(sizes, [[seconds[n]] for n in sizes], errors)
        figure = _make_figure(Metric(role, phase="", resource="cpu"), seconds, growth, spec.target)
        figures.append(msgspec.structs.replace(figure, function=function))
    return figures


def _make_figure(
    metric: Metric, values: dict[int, float], growth: Growth, target: int, is_finding: bool = False
) -> GrowthFigure:
    """Return the figure of a metric's measured `values` by size, extrapolated to `target` ranks.

    The extrapolation is left out if its range is too wide to be useful, except for a finding, whose
    range is always shown.
    """
    low = at_target = high = None
    if (extrapolated := growth.at(target)) is not None:
        # Several complexities may fit equally well. If none fits, the bounds show the spread.
        predictions = [fit.at(target) for fit in growth.fits]
        predictions = predictions or [extrapolated.low, extrapolated.high]
        is_too_wide = max(predictions) > _MAX_SPREAD * min(predictions)
        if is_finding or not is_too_wide:
            low, at_target, high = extrapolated
    return GrowthFigure(
        **metric._asdict(),
        kind="measured",
        unit=UNITS.get(metric.resource, ""),
        sizes=list(values),
        values=list(values.values()),
        law=growth.fits[0].law if growth.fits else growth.answer,  # the best fit, or why none
        laws=[fit.law for fit in growth.fits],
        **exponent_fields(growth.exponent),
        at_target=at_target,
        at_target_low=low,
        at_target_high=high,
    )


def _few_sizes_warnings(spec: ProfileSpec) -> list[RunWarning]:
    """Warn if there are too few sizes to fit growth: for all figures, or for those of a server that
    works differently below a threshold.
    """
    if len(spec.n) < MIN_SIZES:
        text = (
            "There are too few sizes to extrapolate the CPU time and the memory that were "
            f"measured. Give -np at least {MIN_SIZES} sizes."
        )
        return [RunWarning(code="too-few-sizes", text=text)]
    warnings = []
    for server, (usable, first_usable) in TargetRegime(spec).servers_lacking_sizes().items():
        unusable = ", ".join(map(str, sorted(set(spec.n) - usable)))
        text = (
            f"The measured CPU time of {server} was not extrapolated, because it works differently "
            f"at {unusable} ranks than at the target. That leaves too few sizes. Give -np at least "
            f"{MIN_SIZES} sizes from {first_usable} on, such as powers of two."
        )
        warnings.append(RunWarning(code="below-threshold", text=text))
    return warnings


def _run_warnings(runs: RunsSummary) -> list[RunWarning]:
    """Warn of sizes at which this machine's CPU was the limit, of steps of the plan that the real
    runs left out, and of what they have noticed in a program.
    """
    warnings = []
    if runs.saturated:
        text = (
            f"At {', '.join(map(str, runs.saturated))} ranks, the runs kept this machine's CPUs "
            "busy, so their wall times say nothing about a cluster. No finding depends on those "
            "times, and the CPU times and counts are not affected."
        )
        warnings.append(RunWarning(code="saturated", text=text))
    # A step that was left out is missing only from the measurements: the simulation runs them all.
    note = (
        "The measured runs stop early to save time, so they lack the barrier's CPU time and "
        "connections. The simulations include the barrier."
    )
    for warning in runs.warnings:
        if warning.code == "no-barrier":  # the AllGathers were cut too short for one
            text = f"{as_sentence(warning.text)} {note}"
            warnings.append(RunWarning(code=warning.code, text=text))
        elif warning.code in _PROGRAM_WARNINGS:
            warnings.append(warning)
    return warnings


def _projection_warnings(spec: ProfileSpec, is_simulated: bool) -> list[RunWarning]:
    """Return the warnings about what the seconds at the target are based on."""
    text = (
        f"The times at {spec.target:,} ranks are simulated for {spec.cluster}, whose costs are "
        "mostly assumptions. CPU times were measured on this machine. Where NCCL or PyTorch would "
        "run C++, emucoll ran its own Python code"
    )
    real = join_words(sorted(spec.real_servers))
    text += f", except for the real {real}." if real else "."
    warnings = [
        RunWarning(code="projected", text=text),
        *plan_warnings(spec.plan, content_of(spec.plan), spec.target),
    ]
    if not is_simulated:
        text = (
            f"Simulating {spec.target:,} ranks would take too much time or memory, so the figures "
            "for that size are extrapolated from smaller sizes."
        )
        warnings.append(RunWarning(code=TARGET_NOT_SIMULATED, text=text))
    return warnings
