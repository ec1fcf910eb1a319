"""Runs, samples and simulates the ranks of a plan, a formation or a program."""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from emucoll.errors import ErrorCode, HarnessError, UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.report.model import Statement
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.file_names import RUN_FOLDER
from emucoll.harness.results.program import ProgramResult
from emucoll.harness.results.schema import RunFailed, RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.runtime.tcp.layout import lay_out_and_validate
from emucoll.harness.scaling.estimate.projection.uncertainty import with_values
from emucoll.harness.scaling.estimate.recording.segments import merge_short_segments
from emucoll.harness.scaling.estimate.recording.source_lines import plan_locations, users_functions
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import uneven_sizes
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.costs import Costs, Quantity
from emucoll.harness.scaling.profile.emulated.culprits import Culprits, warn_of_untimed_lines
from emucoll.harness.scaling.profile.emulated.phase_costs import (
    CPU_OF_RUNS,
    Evidence,
    PhaseTimes,
    fit_series,
    phase_costs,
)
from emucoll.harness.scaling.profile.emulated.program_costs import program_costs
from emucoll.harness.scaling.profile.emulated.remedies import try_remedies
from emucoll.harness.scaling.profile.hot_functions import MIN_SAMPLES, self_times
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.measure import (
    OWN_CPU,
    Metric,
    RunsSummary,
    Series,
    TargetRegime,
    filter_to_target_regime,
    hides_stagger,
    measure,
    own_cpu_series,
    record_largest_run,
    time_user_loops,
)
from emucoll.harness.scaling.profile.phases import SERVER_PHASE
from emucoll.harness.scaling.profile.profiler import Profiler
from emucoll.harness.scaling.profile.program_lines import (
    Line,
    busiest_counts,
    estimate_breakdown,
    follow_lines,
)
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.sampling import MIN_SAMPLED_S, sample
from emucoll.harness.scaling.profile.schema import SOCKETS_ONLY, TARGET_NOT_SIMULATED, ProfileResult
from emucoll.harness.scaling.profile.simulate import (
    SimulationFailed,
    TimeBreakdown,
    simulate_sizes,
)
from emucoll.harness.scaling.profile.spec import (
    BUDGET_S,
    ProfileSpec,
    Progress,
    check_profile,
    is_release,
)
from emucoll.harness.scaling.profile.verdict import (
    describe_groups,
    describe_sizes,
    describe_timed_jobs,
    describe_total,
)
from emucoll.harness.scaling.profile.wording import has_warning
from emucoll.harness.scaling.project.assemble import list_inputs
from emucoll.harness.spec.options.run import DEFAULTS
from emucoll.harness.spec.plan_file import content_of
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.loading import find_program

_MEASURING_SHARE, _SAMPLING_SHARE = 0.3, 0.65
"""The shares of the budget by which these stages must be over, so that the target is simulated."""
_START_S = 1.0
"""About how long the processes of a sampled run take to start and to end."""
_NO_REMEDIES = "no-remedies"
_PROGRAM_WARNINGS = ("shared-cores", "uncounted-sockets", "program-exited")
"""The warnings about a program's run that its profile repeats."""


class EmulatedProfiler(Profiler):
    """Measures a plan, or a formation with an AllGather."""

    limits = (
        "The work of the GPU is not modelled. The built-in plans also leave out NCCL's topology "
        "search and its connections to peers, so their phases topo and connections are incomplete. "
        "Projected values are extrapolated from the sizes that were run. Simulated times depend on "
        "the values in the cluster file."
    )

    def prepare(self, progress: Progress) -> None:
        """Also reject a size that does not fit this machine, before any is run."""
        check_profile(self.spec)
        if not self.spec.is_only_simulated:
            for n in self.spec.n:
                lay_out_and_validate(resolve(self.spec.real_run_spec(n)))

    def measure(self, progress: Progress) -> Costs:
        """Run, sample and simulate."""
        cluster = find_cluster(self.spec.cluster, self.spec.target)
        costs = _find_costs(self.result, self.spec, cluster, progress)
        # `project` has no faults, and does not know the cost of the user's code or of real servers.
        is_plain = not (self.spec.inject or self.spec.real_servers or costs.failure)
        has_time = not has_warning(self.result, _NO_REMEDIES)
        if is_plain and has_time and _is_builtin(self.spec) and self.result.critical_path:
            progress("trying remedies", 0.99)
            with suppress(UsageError, HarnessError):  # the verdict then says that it tried none
                self.result.advice = try_remedies(self.spec)
        return costs

    def uneven_runs(self) -> list[Spec]:
        """Leave out the process groups, which fit no such size."""
        spec = self.spec.without_groups()
        if has_warning(self.result, SOCKETS_ONLY):
            return []
        sizes = uneven_sizes(spec.ranks_per_host or find_cluster(spec.cluster, 2).gpus_per_host)
        return [spec.virtual_run_spec(n) for n in sizes if n <= max(spec.n)]

    def _target_options(self) -> list[str]:
        options = ["--world", "virtual", "--cluster", self.spec.cluster]
        if self.spec.groups is not None:
            options += ["--groups", str(self.spec.groups)]
        # A profile's simulations have no deadline, and its total may be three times too low.
        needed_s = 3 * (self.result.total_at_target_s or 0.0)
        if needed_s > DEFAULTS.deadline_s:
            options += ["--deadline", f"{math.ceil(needed_s / 3600)}h"]
        return [*options, "--charge-cpu"] if self.spec.workload.supports("charge_cpu") else options

    def describe_runs(self) -> list[Statement]:
        """Also say what the process groups take, and what was simulated."""
        result, spec = self.result, self.spec
        has_run = result.error is None or result.error.code == ErrorCode.NO_BOTTLENECK
        verb = "ran" if has_run else "tried to run"
        where = "on this machine" if spec.launch is None else "on several hosts"
        ran = f"emucoll {verb} {spec.label} {where} at {describe_sizes(spec)}."
        if sizes := result.simulated_sizes:
            simulated = f"{pluralize(len(sizes), 'size')} from {sizes[0]:,} to {sizes[-1]:,} ranks"
            ran += f" It simulated {simulated}."
            if spec.chooses_sizes:
                ran = f"emucoll simulated {spec.label} at {simulated}."
            ran = " ".join([ran, *describe_timed_jobs(result)])
        return [*describe_groups(result), describe_total(result, spec), Statement("ran", ran)]


class ProgramProfiler(EmulatedProfiler):
    """Measures a user's program."""

    limits = (
        "The profile misses what does not show at the sizes that were run or simulated. "
        "Computation is timed on this machine."
    )


def _find_costs(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> Costs:
    budget = Budget(spec.time_limit_s)
    result.environment = read_environment(LOOP)
    # The cluster gets the costs of the user's own loops, which no cluster profile has.
    values, user_loops = cluster.profile.values, time_user_loops(spec)
    result.cluster = cluster.profile.text
    result.inputs = [*list_inputs(values), *list_inputs(user_loops, "measured")]
    cluster = with_values(cluster, values | user_loops)
    if spec.is_only_simulated:
        return _simulate_only(result, spec, cluster, progress, budget)
    if not _runs_users_code(spec):
        # What cannot be simulated should fail now, and not after minutes of real runs.
        smallest = msgspec.structs.replace(spec, n=(min(spec.n),), target=min(spec.n))
        simulate_sizes(smallest, cluster, locations={}, progress=lambda *_: None)

    if spec.follows_causes and spec.chooses_sizes:
        simulated = _try_simulation(lambda: follow_causes(result, spec, cluster, progress))
        if isinstance(simulated, Costs):
            return simulated
        # Runs over sockets show whether the program or only its simulation fails.
        deadline_s = min(spec.deadline_s, (spec.budget_s or BUDGET_S) / 2)
        spec = msgspec.structs.replace(spec, deadline_s=deadline_s)

    series: Series = {}
    measuring = _stage_progress(progress, begin=0.0, end=0.5)
    runs = _measure(result, spec, series, measuring, budget.left_s(_MEASURING_SHARE))
    if isinstance(runs, RunFailed):  # the simulation can still give findings
        remaining_progress = _stage_progress(progress, begin=0.5, end=1.0)
        return _simulate_after(runs, result, spec, cluster, series, remaining_progress)
    result.spec = spec = msgspec.structs.replace(spec, repeat=runs.passes)
    if not spec.is_of_release:  # none of a release's times rests on these runs
        result.warnings = [*_run_warnings(runs), *_few_sizes_warnings(spec)]
    if spec.out is not None:
        progress(f"recording a run of {max(spec.n):,} ranks", 0.5)
        result.warnings += record_largest_run(spec, os.path.join(spec.out, RUN_FOLDER))

    sampled = _sample(result, spec, runs, _stage_progress(progress, begin=0.5, end=0.7), budget)
    functions = _function_times(sampled, spec)
    result.figures += [time.figure() for time in functions]  # in case the simulation fails
    usable = filter_to_target_regime(spec, series)

    simulating = _stage_progress(progress, begin=0.7, end=1.0)
    found = _simulate_or_estimate(result, spec, cluster, runs, simulating, budget)
    if isinstance(found, Evidence):
        evidence = replace(found, series=usable, sampled=sampled, hot_keys=runs.hot_keys)
        costs = collect_costs(result, evidence, cluster, runs.programs)
        result.warnings += warn_of_untimed_lines(spec, sampled)
    else:
        # Retries over sockets may be due to shared cores, but no finding rests on them.
        unused = ("shared-cores", "too-few-sizes")
        result.warnings = [warning for warning in result.warnings if warning.code not in unused]
        costs = replace(found, quantities=[*found.quantities, *_background(usable, spec)])
    return replace(costs, quantities=[*costs.quantities, *functions])


def _simulate_only(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress, budget: Budget
) -> Costs:
    """Return the costs that the simulation alone shows, and say what is left out."""
    evidence = simulated_evidence(spec, cluster, progress, budget.left_s())
    result.kind = "simulated"
    result.simulated_sizes = [n for n, each in evidence.breakdowns.items() if each.is_simulated]
    text = "Memory and connections were not measured. To run small jobs over sockets, give -np."
    result.warnings = [RunWarning(code="not-measured", text=text)]
    # The remedies simulate the target once more as it is, and then with their changes side by side.
    if evidence.at_target.is_simulated and 2 * evidence.at_target.cost_s > budget.left_s():
        text = "There was no time to simulate the remedies. To see what they save, raise --budget."
        result.warnings.append(RunWarning(code=_NO_REMEDIES, text=text))
    return collect_costs(result, evidence, cluster, real_programs={})


def _simulate_or_estimate(
    result: ProfileResult,
    spec: ProfileSpec,
    cluster: Cluster,
    runs: RunsSummary,
    progress: Progress,
    budget: Budget,
) -> Costs | Evidence:
    """Return the costs of the user's lines, or else the evidence about the job's phases."""
    if (socket_use := _real_socket(runs.programs)) is not None:
        return _estimate_from_sockets(result, spec, cluster, runs, socket_use)
    if spec.follows_causes:
        found = _try_simulation(lambda: follow_causes(result, spec, cluster, progress))
    else:
        # A built-in workload takes seconds, and its answer must not depend on other load.
        is_quick = _is_builtin(spec) and spec.groups is None and spec.budget_s is None
        limit_s = math.inf if is_quick else budget.left_s(0.95)
        found = _try_simulation(lambda: simulated_evidence(spec, cluster, progress, limit_s))
    if not isinstance(found, SimulationFailed):
        return found
    # If sockets have run the size that failed, only its simulation is at fault.
    if _runs_users_code(spec) and found.n in spec.n:
        exception = (found.error.evidence or "").splitlines()[-1:]  # the end of a traceback
        obstacle = ": ".join([found.error.what, *exception])
        return _estimate_from_sockets(result, spec, cluster, runs, obstacle)
    raise found


def _try_simulation(
    simulate: Callable[[], Costs | Evidence],
) -> Costs | Evidence | SimulationFailed:
    """Return a failure as an outcome. Only trying shows whether code can run in virtual time."""
    try:
        return simulate()
    except SimulationFailed as failure:
        if failure.is_interruption:
            raise
        return failure


def _runs_users_code(spec: ProfileSpec) -> bool:
    return bool(users_functions(resolve(spec.real_run_spec(spec.n[0]))))


def _is_builtin(spec: ProfileSpec) -> bool:
    has_known_steps = spec.workload.supports("formation") or is_release(spec.plan)
    return has_known_steps and not _runs_users_code(spec)


def _real_socket(programs: Mapping[int, Sequence[ProgramResult]]) -> str | None:
    calls = (call for of_size in programs.values() for call in of_size[-1].calls)
    socket = next((call for call in calls if call.operation == "socket"), None)
    return None if socket is None else f"the program uses a real socket at {socket.location}"


def _estimate_from_sockets(
    result: ProfileResult,
    spec: ProfileSpec,
    cluster: Cluster,
    runs: RunsSummary,
    obstacle: str,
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
    times = _phase_times(spec, estimates)
    return Evidence(spec, {}, times, estimates, locations, is_sockets_only=True)


def _follow_lines(
    spec: ProfileSpec, cluster: Cluster, programs: Mapping[int, Sequence[ProgramResult]]
) -> list[Line]:
    """Return the lines of the program from its runs by size; none if a plan is profiled."""
    if not programs:
        return []
    costs = make_setting(cluster, sequential_hosts(min(spec.n), cluster.gpus_per_host)).costs
    calls = {n: runs[-1].calls for n, runs in programs.items()}
    return follow_lines(find_program(spec.label), calls, spec.target, costs, "measured")


def _measure(
    result: ProfileResult, spec: ProfileSpec, series: Series, progress: Progress, limit_s: float
) -> RunsSummary | RunFailed:
    """Run all sizes and add their values to `series`. `result` gets the figures even if a run
    fails.
    """
    try:
        return measure(spec, progress, series, limit_s)
    except RunFailed as failure:
        if failure.result.exit_code == INTERRUPTED:
            raise
        return failure
    finally:
        measured = _background(filter_to_target_regime(spec, series), spec)
        result.figures = [each.figure() for each in measured]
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


def collect_costs(
    result: ProfileResult,
    evidence: Evidence,
    cluster: Cluster,
    real_programs: Mapping[int, Sequence[ProgramResult]],
) -> Costs:
    """Return the costs that the evidence shows. `result` gets the simulation's critical path, and
    the warnings about it.
    """
    spec, series = evidence.spec, evidence.series
    lines = _follow_lines(spec, cluster, real_programs)
    if real_programs:
        others = {metric: by_size for metric, by_size in series.items() if metric != OWN_CPU}
        series = own_cpu_series(real_programs) | others
    culprits = Culprits(
        spec, cluster, evidence.breakdowns, evidence.locations, evidence.sampled, lines
    )
    evidence = replace(
        evidence, series=series, find_culprit=culprits.locate, host_bytes=cluster.host_memory_bytes
    )
    costs = program_costs(evidence, lines) if real_programs else list(phase_costs(evidence))
    quantities = busiest_counts(lines)
    for quantity in evidence.measured.values():
        is_cost = any(cost.amount is quantity for cost in costs)
        quantities.append(quantity if is_cost else _without_vague_figure(quantity))
    if evidence.is_sockets_only:
        reason = "The code cannot run in virtual time."
        result.target_run = SizeRun(n=spec.target, outcome="not-tried", reason=reason)
        return Costs(costs=costs, quantities=quantities, whole=evidence.whole, lacks_waits=True)
    result.target_run = SizeRun(n=spec.target, outcome="finished")
    if not evidence.at_target.is_simulated:
        reason = "That would take too much time or memory."
        if spec.excludes_target:
            reason = "--max-np is lower."
        result.target_run = SizeRun(n=spec.target, outcome="not-tried", reason=reason)
    result.warnings = [
        *_projection_warnings(spec, evidence.at_target.is_simulated),
        *result.warnings,
    ]
    result.critical_path = merge_short_segments(evidence.at_target.path)
    found = Costs(
        costs=costs,
        quantities=[*evidence.simulated, *quantities],
        whole=evidence.whole,
        total_s=evidence.at_target.total_s if evidence.whole.is_supported else None,
    )
    return found if evidence.at_target.is_simulated else _as_projection(found, evidence)


def _as_projection(costs: Costs, evidence: Evidence) -> Costs:
    """Add what it means that the target was not simulated."""
    spec = evidence.spec
    if spec.excludes_target or spec.budget_s is not None or spec.is_only_simulated:
        option = "--max-np" if spec.excludes_target else "--budget"
        costs = replace(costs, advice=f"Raise {option}, so that larger sizes are simulated.")
    largest = max(n for n, breakdown in evidence.breakdowns.items() if breakdown.is_simulated)
    if not hides_stagger(spec, largest):
        return costs
    missed = (
        "At the target, ranks sleep before they check in with the root. Jobs of up to "
        f"{largest:,} ranks do not, so no projection has that time."
    )
    unknown = evidence.whole._replace(is_supported=False)
    return replace(costs, missed_cost=missed, whole=unknown, total_s=None)


def _simulate_after(
    failure: RunFailed,
    result: ProfileResult,
    spec: ProfileSpec,
    cluster: Cluster,
    series: Series,
    progress: Progress,
) -> Costs:
    """Return the costs that the simulation and the `series` measured so far show, after a real run
    has failed. Raises that failure if the simulation fails or is interrupted, too.
    """

    def after_failure(stage: str, share: float) -> None:
        progress(f"after a failed run, {stage}", share)

    usable = filter_to_target_regime(spec, series)
    try:
        if spec.follows_causes:
            costs = follow_causes(result, spec, cluster, after_failure)
            costs.quantities = [*costs.quantities, *_background(usable, spec)]
        else:
            evidence = replace(simulated_evidence(spec, cluster, after_failure), series=usable)
            costs = collect_costs(result, evidence, cluster, real_programs={})
    except RunFailed, UsageError, HarnessError, KeyboardInterrupt:
        raise failure from None
    sizes = sorted({n for by_size in series.values() for n in by_size})
    measured = f"Only {', '.join(map(str, sizes))} ranks were" if sizes else "Nothing was"
    text = (
        f"The runs stopped after one of them failed. {measured} measured, and all other numbers "
        "are simulated."
    )
    result.warnings.append(RunWarning(code="run-failed", text=text))
    result.kind = result.kind or "simulated"
    return replace(costs, failure=failure)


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
    breakdowns = simulate_sizes(spec, cluster, locations, progress, limit_s)
    return Evidence(spec, {}, _phase_times(spec, breakdowns), breakdowns, locations)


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


def _background(series: Series, spec: ProfileSpec) -> list[Quantity]:
    """Return the measured figures, where no cost rests on them."""
    return list(map(_without_vague_figure, fit_series(series, spec.target).values()))


def _without_vague_figure(quantity: Quantity) -> Quantity:
    """Most figures of a run are tiny and noisy, and their guesses would swamp the charts."""
    return replace(quantity, is_withheld=not quantity.at_target.is_supported)


def _function_times(sampled: Sequence[RoleSamples], spec: ProfileSpec) -> list[Quantity]:
    """Return the time that each hot function takes by itself, from the samples."""
    times, regime = [], TargetRegime(spec)
    for (role, function), self_time in self_times(sampled).items():
        # Use only the sizes at which the role as a whole behaves as it does at the target.
        usable_sizes = regime.usable_sizes(Metric(role, SERVER_PHASE, "cpu"))
        by_size = {n: [seconds] for n, seconds in self_time.seconds.items() if n in usable_sizes}
        noise = CPU_OF_RUNS._replace(quantum=self_time.sample_s)
        labels = {"entity": role, "resource": "cpu", "function": function}
        time = _without_vague_figure(Quantity.fit(by_size, noise, spec.target, **labels))
        # Any exponent fits a few zeros that are followed by a few samples.
        seen = [n for n in by_size if self_time.seconds[n] >= MIN_SAMPLES * self_time.sample_s[n]]
        times.append(time if len(seen) >= MIN_POINTS else replace(time, is_withheld=True))
    return times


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
        "mostly assumptions."
    )
    if not spec.is_only_simulated:
        real = join_words(sorted(spec.real_servers))
        text += (
            " CPU times were measured on this machine. Where NCCL or PyTorch would run C++, "
            "emucoll ran its own Python code"
        )
        text += f", except for the real {real}." if real else "."
    warnings = [
        RunWarning(code="projected", text=text),
        *plan_warnings(spec.plan, content_of(spec.plan), spec.target),
    ]
    if not is_simulated:
        why = "exceed --max-np" if spec.excludes_target else "take too much time or memory"
        text = (
            f"Simulating {spec.target:,} ranks would {why}, so the figures for that size are "
            "extrapolated from smaller sizes."
        )
        warnings.append(RunWarning(code=TARGET_NOT_SIMULATED, text=text))
    return warnings
