"""Makes a profile: finds what will dominate at the target.

There are three kinds of evidence. Runs on this machine, over real sockets, show what is consumed
(CPU by phase and role, memory, connections, requests), and a growth law extrapolates that to the
target. Samples of such runs show in which functions the CPU goes. A simulation in virtual time
shows where the time goes on a cluster, along the critical path, at the same sizes and at the target
itself, so that no law is needed there.
"""

import contextlib
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from statistics import median
from time import process_time
from typing import Any, TypeAlias

import msgspec
import psutil

from emucoll.errors import HarnessError, TooManyEvents, UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.results.analysis.exact_growth import exponent_between, predict_growth_factor
from emucoll.harness.results.analysis.growth import MIN_SIZES, Growth, fit_growth
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import RunError, RunFailed, RunWarning, error_from_exception
from emucoll.harness.results.storage import RESULT_FILE, RUN_FOLDER, prepare_directory, save_file
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.processes.usage import peak_rss_bytes
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.runtime.tcp.layout import lay_out_or_refuse
from emucoll.harness.scaling.profile.critical_path import merge_short_stretches
from emucoll.harness.scaling.profile.findings import (
    Evidence,
    PhaseTimes,
    estimate_exponent,
    exponent_fields,
    fastest_growing,
    growth_of,
    law_over_sizes,
    ranked_findings,
)
from emucoll.harness.scaling.profile.hot_functions import self_times
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.loop_cost import time_user_loops
from emucoll.harness.scaling.profile.measure import (
    Metric,
    RunsSummary,
    Series,
    TargetRegime,
    filter_to_target_regime,
    measure,
    record_largest_run,
)
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.sampling import sample
from emucoll.harness.scaling.profile.schema import UNITS, Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.simulate import SERVING, Blame, simulate_blame
from emucoll.harness.scaling.profile.source_lines import plan_locations
from emucoll.harness.scaling.profile.spec import ProfileSpec, check_profile
from emucoll.harness.scaling.project.projection import inputs_of, with_values
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.resolved import resolve

MIN_CPU_S = 3.0
"""The CPU seconds that a simulation has to take before its growth is used to predict the next
one's.
"""
MIN_GROWTH_BYTES = 256e6
"""The bytes by which the process has to grow before its growth is used to predict more."""
MAX_MEMORY_SHARE = 0.5
"""The most of the free memory that a simulation may be expected to need, as a share."""
_MAX_SPREAD = 10.0
"""The spread from which on no value at the target is given: the ratio between the values of the
laws that fit or, where none fits, between the bounds.
"""
Progress: TypeAlias = Callable[[str, float], None]
"""A function that is called with what is being done, and with the share of all work that is
done.
"""
MAX_SIMULATION_S = 300.0
"""The CPU seconds that simulating a size may be expected to take. A target that would take more is
extrapolated. NCCL's plans take at most half of this.
"""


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
    check_profile(spec)
    for n in spec.n:
        lay_out_or_refuse(resolve(spec.real_run_spec(n)))
    cluster = find_cluster(spec.cluster, spec.target)
    with lock_directory(spec.out):
        _profile_and_save(result, spec, cluster, progress)
    return result


def _profile_and_save(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> None:
    """Make the profile, and write it to `spec.out` whatever happens."""
    if spec.out is not None:
        for directory in (spec.out, os.path.join(spec.out, RUN_FOLDER)):
            prepare_directory(directory)
    try:
        _profile(result, spec, cluster, progress)
    except KeyboardInterrupt:
        result.error = RunError(
            what="interrupted", next="what had been measured until then is here"
        )
        raise
    except RunFailed as error:
        result.error = error.result.error
        raise
    except (UsageError, HarnessError) as error:
        result.error = error_from_exception(error)
        raise
    finally:
        if spec.out is not None:
            _save_result(result, spec.out)


def _save_result(result: ProfileResult, directory: str) -> None:
    """Write the result to `directory`, and remove the folder for a recorded run if it is empty."""
    with contextlib.suppress(OSError):
        os.rmdir(os.path.join(directory, RUN_FOLDER))  # empty where no run was recorded
    try_save(result, lambda: save_file(to_json(result), os.path.join(directory, RESULT_FILE)))


def _profile(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> None:
    """Fill `result` with all evidence and the findings. Raises what `profile` raises."""
    result.environment = read_environment(LOOP)
    known, own = cluster.profile.values, time_user_loops(spec)
    result.cluster = cluster.profile.text
    result.inputs = [*inputs_of(known), *inputs_of(own, "measured")]
    cluster = with_values(cluster, known | own)
    fewest = min(spec.n)  # refuses what cannot be simulated before minutes of runs
    _simulate_sizes(
        msgspec.structs.replace(spec, n=(fewest,), target=fewest), cluster, {}, lambda *_: None
    )
    taken: Series = {}
    try:
        measured = _measure(result, spec, taken, _stage_progress(progress, 0.0, 0.5))
    except RunFailed as failed:
        if failed.result.exit_code != INTERRUPTED:
            _add_simulated_findings(
                result, spec, cluster, taken, _stage_progress(progress, 0.5, 1.0)
            )
        raise
    series = filter_to_target_regime(spec, taken)
    result.warnings = [
        *_saturation_warnings(measured.saturated),
        *_omission_warnings(measured.left_out),
        *_few_sizes_warnings(spec),
    ]
    if spec.out is not None:
        progress(f"every span: {max(spec.n)} ranks", 0.5)
        result.warnings += record_largest_run(spec, os.path.join(spec.out, RUN_FOLDER))
    sampled: list[RoleSamples] = []
    if spec.sample and spec.launch is not None:
        text = "functions are sampled on one machine only: leave --launcher out to see them"
        result.warnings += [RunWarning(code="not-sampled", text=text)]
    elif spec.sample:
        sampled, unseen = sample(spec, measured.totals_s, _stage_progress(progress, 0.5, 0.7))
        result.warnings += unseen
    functions = _function_figures(sampled, spec)
    result.figures += functions
    if spec.out is not None and sampled:
        try:
            save_samples(Samples(sampled=sampled), os.fspath(spec.out))
        except UsageError as error:  # the findings are still worth having
            result.warnings += [RunWarning(code="not-sampled", text=str(error))]
    evidence = replace(
        simulated_evidence(spec, cluster, _stage_progress(progress, 0.7, 1.0)),
        series=series,
        sampled=sampled,
        hot_keys=measured.hot_keys,
    )
    _add_findings(result, evidence)
    result.figures += functions
    if result.verdict is not None:
        result.ok = True
    else:
        result.error = RunError(
            what="nothing can be said of what dominates at the target",
            next="more sizes, or more repeats",
        )


def _measure(
    result: ProfileResult, spec: ProfileSpec, taken: Series, progress: Progress
) -> RunsSummary:
    """Run all sizes. `result` gets the figures also where a run fails."""
    try:
        return measure(spec, progress, taken)
    finally:
        result.figures = _measured_figures(filter_to_target_regime(spec, taken), spec, [])
        result.kind = "measured" if taken else None


def _add_findings(result: ProfileResult, evidence: Evidence) -> None:
    """Fill `result` with the findings, and with the figures behind them."""
    spec, there = evidence.spec, evidence.at_target
    result.findings = ranked_findings(evidence)
    result.verdict = next(iter(result.findings), None)
    result.fastest_growing = fastest_growing(result.findings)
    result.warnings = [*_warnings(spec, evidence.is_simulated), *result.warnings]
    result.figures = [
        *_simulated_figures(evidence),
        *_measured_figures(evidence.series, spec, result.findings),
    ]
    result.critical_path = merge_short_stretches(there.chain, there.total_s)
    result.total_at_target_s, result.whole_at_target_s = there.total_s, evidence.whole_s


def _add_simulated_findings(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, taken: Series, progress: Progress
) -> None:
    """Fill `result` from the simulation alone, after a run has failed.

    Where the simulation fails or is interrupted, too, `result` stays as it is: the run's failure is
    reported.
    """
    with contextlib.suppress(RunFailed, UsageError, HarnessError, KeyboardInterrupt):
        evidence = simulated_evidence(
            spec, cluster, lambda what, share: progress(f"after a failed run, {what}", share)
        )
        text = (
            "a run failed, and none came after it: what was measured is of "
            f"{_format_sizes(taken) or 'no'} ranks, and all else is of virtual time"
        )
        result.warnings = [RunWarning(code="run-failed", text=text)]
        _add_findings(result, replace(evidence, series=filter_to_target_regime(spec, taken)))
        result.kind = result.kind or "simulated"


def _format_sizes(taken: Series) -> str:
    """Return the measured sizes as text."""
    return ", ".join(str(n) for n in sorted({n for by_size in taken.values() for n in by_size}))


def _stage_progress(progress: Progress, begin: float, end: float) -> Progress:
    """Return a progress function that maps a stage's progress (0 to 1) to the range from `begin` to
    `end` of the overall progress.
    """
    return lambda what, share: progress(what, begin + share * (end - begin))


def simulated_evidence(
    spec: ProfileSpec, cluster: Cluster, progress: Progress = lambda *_: None
) -> Evidence:
    """Return the evidence that the simulation alone gives. Raises UsageError, HarnessError,
    RunFailed.
    """
    places = plan_locations(resolve(spec.real_run_spec(spec.n[0])).plan)
    blames = _simulate_sizes(spec, cluster, places, progress)
    return Evidence(spec, {}, _phase_times(spec, blames), blames, places)


def _simulate_sizes(
    spec: ProfileSpec,
    cluster: Cluster,
    places: dict[str, str],
    progress: Progress,
) -> dict[int, Blame]:
    """Simulate all sizes and the target.

    The target is extrapolated from the other sizes where simulating it would take too much CPU or
    memory. `places` is filled with the line of code where each phase begins.
    """
    sizes = spec.simulated_sizes
    blames: dict[int, Blame] = {}
    took_s: list[float] = []
    grew: list[float] = []
    free, before = psutil.virtual_memory().available, peak_rss_bytes()
    for n in sizes:
        played = sizes[: len(took_s)]
        is_too_long = _predict_simulation_cost(played, took_s, n, MIN_CPU_S) > MAX_SIMULATION_S
        is_too_large = (
            _predict_simulation_cost(played, grew, n, MIN_GROWTH_BYTES) > free * MAX_MEMORY_SHARE
        )
        if n > max(spec.n) and (is_too_long or is_too_large):
            blames[spec.target] = extrapolated_blame(blames, spec.target)
            break
        what, share = f"virtual time: {n} ranks", sum(blames) / sum(sizes)
        progress(what, share)
        began = process_time()
        try:
            blames[n] = simulate_blame(
                spec,
                n,
                cluster,
                places if not blames else None,
                partial(_report_events, progress, what, share),
            )
        except TooManyEvents as error:
            if n <= max(spec.n):
                raise HarnessError(
                    f"{n} ranks are too many to be played in virtual time ({error}): name smaller "
                    "sizes with -np"
                ) from error
            blames[spec.target] = extrapolated_blame(blames, spec.target)
            break
        took_s.append(process_time() - began)
        grew.append(float(peak_rss_bytes() - before))
    return blames


def _report_events(progress: Progress, what: str, share: float, events: int) -> None:
    """Report how many events were simulated."""
    progress(f"{what}, {events:,} events", share)


def _predict_simulation_cost(
    sizes: Sequence[int], took: Sequence[float], n: int, least: float
) -> float:
    """Return what simulating `n` ranks takes, predicted from the two largest sizes so far.

    Returns 0 where the largest took less than `least`, which is too little to predict from.
    """
    if len(sizes) < 2 or took[-1] < least or took[-2] <= 0:
        return 0.0
    fewer, last = sizes[-2:]
    slope = max(1.0, exponent_between(fewer, took[-2], last, took[-1]))
    return float(took[-1] * (n / last) ** slope)


def extrapolated_blame(blames: dict[int, Blame], n: int) -> Blame:
    """Return where the time would go at `n` ranks if each phase went on growing as before.

    Within a phase, the time is divided among activities as at the largest size, because that
    depends at each size on which rank happens to come last.
    """
    phases: dict[tuple[str, str], dict[int, float]] = {}
    servers: dict[str, dict[int, float]] = {}
    for size, each in blames.items():
        for part, took_s in each.parts.items():
            seconds = phases.setdefault(part[:2], dict.fromkeys(blames, 0.0))
            seconds[size] += took_s
        for role, served_s in each.served_s.items():
            servers.setdefault(role, {})[size] = served_s
    largest = blames[max(blames)]
    times = {key: predict_growth_factor(seconds, n) for key, seconds in phases.items()}
    parts = {part: took_s * times[part[:2]] for part, took_s in largest.parts.items()}
    served = {
        role: s * predict_growth_factor(servers[role], n) for role, s in largest.served_s.items()
    }
    return Blame(sum(parts.values()), parts, [], largest.alone, served)


def _phase_times(spec: ProfileSpec, blames: dict[int, Blame]) -> list[PhaseTimes]:
    """Return the time of each phase on the critical path by size. All AllGathers count as one
    phase.
    """
    names = gather_phase_names(resolve(spec.real_run_spec(spec.n[0])).plan)
    skipped_size = None if blames[spec.target].is_simulated else spec.target
    found: dict[tuple[str, str], PhaseTimes] = {}
    for n, each in blames.items():
        for part, seconds in each.parts.items():
            phase = names.get(part.phase, part.phase)
            key = part.entity, phase
            nothing = dict.fromkeys(blames, 0.0)
            timed = found.setdefault(key, PhaseTimes(*key, nothing, {}, skipped_size=skipped_size))
            timed.seconds[n] += seconds
            if n == spec.target:
                timed.activities[part.what] = timed.activities.get(part.what, 0.0) + seconds
                timed.phases[part.phase] = timed.phases.get(part.phase, 0.0) + seconds
    return list(found.values())


# -- figures


def _simulated_figures(evidence: Evidence) -> list[GrowthFigure]:
    """Return the simulated seconds of each phase as figures."""
    is_simulated = evidence.is_simulated
    sizes = sorted(n for n in evidence.blames if is_simulated or n != evidence.spec.target)
    return [
        GrowthFigure(
            entity=each.entity,
            phase=each.phase,
            resource=each.resource,
            kind="simulated",
            unit="s",
            sizes=sizes,
            values=[each.seconds[n] for n in sizes],
            law=law_over_sizes(each),
            **exponent_fields(estimate_exponent(each)),
            at_target=each.seconds[evidence.spec.target],
            simulated_at_target=is_simulated,
        )
        for each in evidence.timed
    ]


def _measured_figures(
    series: Series, spec: ProfileSpec, findings: Sequence[Finding]
) -> list[GrowthFigure]:
    """Return the measured values as figures, with the laws by which they grow."""
    in_findings = {
        (each.entity, each.phase, each.resource) for each in findings if each.kind == "measured"
    }
    found = []
    for metric, by_size in series.items():
        grown = growth_of(by_size)
        found.append(
            GrowthFigure(
                entity=metric.entity,
                phase=metric.phase,
                resource=metric.resource,
                kind="measured",
                unit=UNITS.get(metric.resource, ""),
                sizes=sorted(by_size),
                values=[median(by_size[n]) for n in sorted(by_size)],
                law=grown.fits[0].law if grown.fits else grown.answer,
                laws=[fit.law for fit in grown.fits],
                **exponent_fields(grown.exponent),
                **_target_fields(grown, spec.target, metric in in_findings),
            )
        )
    return found


def _target_fields(grown: Growth, target: int, is_finding: bool = False) -> dict[str, Any]:
    """Return the fields of a figure that are about the target.

    There are none where the laws leave too wide a range, except for a finding, whose range is
    always shown.
    """
    there = grown.at(target)
    if there is None:
        return {}
    said = [fit.at(target) for fit in grown.fits] or [there.low, there.high]
    if max(said) > _MAX_SPREAD * min(said) and not is_finding:
        return {}
    return {
        "at_target": there.value,
        "at_target_low": there.low,
        "at_target_high": there.high,
    }


def _function_figures(sampled: Sequence[RoleSamples], spec: ProfileSpec) -> list[GrowthFigure]:
    """Return the own CPU of functions as figures, from samples."""
    found, sides = [], TargetRegime(spec)
    for (role, function), own in self_times(sampled).items():
        there = sides.usable_sizes(Metric(role, SERVING, "cpu"))
        sizes = sorted(there & own.seconds.keys())
        if not sizes:
            continue
        values = [own.seconds[n] for n in sizes]
        samples = [[value] for value in values]
        grown = fit_growth(sizes, samples, [own.relative_error[n] for n in sizes])
        found.append(
            GrowthFigure(
                entity=role,
                phase="",
                resource="cpu",
                function=function,
                kind="measured",
                unit="s",
                sizes=sizes,
                values=values,
                law=grown.fits[0].law if grown.fits else grown.answer,
                laws=[fit.law for fit in grown.fits],
                **exponent_fields(grown.exponent),
                **_target_fields(grown, spec.target),
            )
        )
    return found


def _omission_warnings(left_out: Sequence[RunWarning]) -> list[RunWarning]:
    """Add a note to each warning about a skipped part of the plan: only the measured figures lack
    that part, since the simulation runs the whole plan.
    """
    text = "; so its CPU and connections are in nothing that was measured, but in virtual time"
    return [RunWarning(code=each.code, text=each.text + text) for each in left_out]


def _few_sizes_warnings(spec: ProfileSpec) -> list[RunWarning]:
    """Return a warning where there are too few sizes for a law: for all figures, or for those of a
    server that works differently below a threshold.
    """
    if len(spec.n) < MIN_SIZES:
        text = (
            f"{len(spec.n)} sizes cannot tell n from n²: what was measured is not carried to "
            f"{spec.target}, and all that is said of it is of virtual time; name {MIN_SIZES} "
            "sizes or more"
        )
        return [RunWarning(code="too-few-sizes", text=text)]
    warnings = []
    for whose, (kept, first) in TargetRegime(spec).servers_lacking_sizes().items():
        other = ", ".join(map(str, sorted(set(spec.n) - kept)))
        text = (
            f"the CPU of {whose} is not carried to {spec.target}: at {other} ranks it does "
            f"something else than there, and {len(kept)} sizes are too few; name {MIN_SIZES} "
            f"from {first} on, powers of two for instance"
        )
        warnings.append(RunWarning(code="below-threshold", text=text))
    return warnings


def _saturation_warnings(sizes: Sequence[int]) -> list[RunWarning]:
    """Return a warning about the sizes at which this machine's CPU was the limit."""
    if not sizes:
        return []
    text = (
        f"at {', '.join(map(str, sizes))} ranks this machine's own CPU was the limit of the runs: "
        "how long they took says nothing of a cluster, and nothing here rests on it; CPU seconds "
        "and counts do not suffer"
    )
    return [RunWarning(code="saturated", text=text)]


def _warnings(spec: ProfileSpec, is_simulated: bool) -> list[RunWarning]:
    """Return the warnings about what the seconds at the target are based on."""
    text = (
        f"seconds at {spec.target} are those of {spec.cluster} in virtual time, whose costs are "
        "mostly assumptions; CPU was measured here, of Python's code where libnccl or torch would "
        "run C++"
    )
    if spec.real_servers:
        text += f", but for the real {' and '.join(sorted(spec.real_servers))}"
    warnings = [RunWarning(code="projected", text=text), *plan_warnings(spec.plan)]
    if not is_simulated:
        text = (
            f"{spec.target} ranks were not played in virtual time: their code computes for too "
            "long, or keeps too much; what it says of them is carried on from smaller sizes"
        )
        warnings.append(RunWarning(code="target-not-played", text=text))
    return warnings
