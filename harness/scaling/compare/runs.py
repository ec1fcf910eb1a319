"""Compares runs with other runs, metric by metric: whether the candidate needs more than the base,
and whether that may be chance.

Runs are matched by what they run and by their number of ranks. If each side runs only one thing,
the two are compared even if they differ, for example an old and a new formation.
"""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Literal

import numpy as np
from msgspec import structs
from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.report.common import describe_build
from emucoll.harness.results.changed_plans import changed_plan_warnings
from emucoll.harness.results.environment import (
    Environment,
    differing_variables,
    environment_differences,
)
from emucoll.harness.results.forward_compatibility import NOT_KNOWN
from emucoll.harness.results.metrics import Metric, extract_metrics
from emucoll.harness.results.program_lines import (
    QUANTITY_BY_COUNT,
    LineChange,
    changed_lines,
    depends_on_timing,
)
from emucoll.harness.results.schema import MetricKind, RunError, RunResult, RunWarning
from emucoll.harness.results.script_lines import traffic_by_line
from emucoll.harness.scaling.compare.operands import Pair, Runs
from emucoll.harness.scaling.compare.schema import CompareResult, LineRow, Operand, Row
from emucoll.harness.scaling.compare.significance import MIN_PAIRS, MIN_RUNS, compare_samples
from emucoll.harness.spec.series import series_key, series_names

_VERDICT_ORDER = {"worse": 0, "better": 1, "noise": 2, "same": 3}
"""The order of rows by verdict."""
SEED = 1
"""The seed of the random samples that confidence intervals are calculated from."""

_Side = Mapping[tuple[str, int], Sequence[RunResult]]
"""The repeats of one side by configuration: the label of what was run, and the number of ranks."""


def compare_runs(pair: Pair, force: bool) -> CompareResult:
    """Return the differences between two sides, the worst first. With `force`, times are compared
    even if the sides were measured on different machines. Raises UsageError if a side has no run
    that ended well.
    """
    # Each side maps (label of what was run, number of ranks) to those runs.
    original_sides = [_runs_by_configuration(runs) for runs in _with_common_library(pair)]
    sides = original_sides
    if all(len({label for label, _ in side}) == 1 for side in sides):
        # Each side runs only one thing, so compare the two under a common label.
        name = " → ".join(dict.fromkeys(label for side in sides for label, _ in side))
        sides = [{(name, nranks): runs for (_, nranks), runs in side.items()} for side in sides]
    base, candidate = sides
    common = [key for key in base if key in candidate]
    candidate_machine = _environment(pair.candidate)
    machine_differences = environment_differences(_environment(pair.base), candidate_machine)
    # Counts and memory can be compared across machines, but seconds cannot.
    kinds: set[MetricKind] = {"exact", "memory"}
    if force or not machine_differences:
        kinds |= {"cpu", "time"}
    rows: list[Row] = []
    for key in common:
        rows += _compare_configuration(key, base[key], candidate[key], kinds, pair.in_pairs)
    # Within a verdict, the ratio that is furthest from 1 comes first.
    rows.sort(
        key=lambda row: (_VERDICT_ORDER[row.verdict or "same"], -abs(np.log(row.ratio or 1.0)))
    )
    # The result has room for only one spec and seed: it gets those of the candidate's last run.
    last_run = pair.candidate.points[-1]
    return CompareResult(
        kind=last_run.kind,
        spec=last_run.spec,
        environment=candidate_machine,
        seed=last_run.seed,
        ok=bool(common),
        error=None if common else _no_common_runs_error(original_sides),
        warnings=[
            *pair.warnings,
            *_library_warnings(pair),
            *_comparability_warnings(pair, machine_differences, force, base, candidate),
            *_measured_apart_warning(pair, rows),
        ],
        operands=[
            # Only git revisions are run in pairs.
            _operand("base", pair.base, is_revision=pair.in_pairs),
            _operand("candidate", pair.candidate, is_revision=pair.in_pairs),
        ],
        rows=rows,
        lines=[
            LineRow(**structs.asdict(change), of=label, nranks=nranks)
            for label, nranks in dict(sorted(common)).items()  # the largest size of each label
            for change in changed_traffic(base[label, nranks][-1], candidate[label, nranks][-1])
        ],
        saturated=any(bool(run.saturated) for run in pair.candidate.points),
    )


def _with_common_library(pair: Pair) -> list[Runs]:
    """Return base and candidate. If each has run a single real library, both libraries get the same
    name, so that their runs are matched whatever the files are called.
    """
    sides = [pair.base, pair.candidate]
    paths = [{run.spec.library for run in side.points if run.spec} - {None} for side in sides]
    if any(len(own) != 1 for own in paths):
        return sides
    name = " → ".join(dict.fromkeys(os.path.basename(path or "") for (path,) in paths))
    names = {path: name for (path,) in paths}

    def renamed(run: RunResult) -> RunResult:
        if run.spec is None:
            return run
        return replace(run, spec=replace(run.spec, library=names.get(run.spec.library)))

    return [Runs(side.name, [*map(renamed, side.points)], side.is_sweep) for side in sides]


def _library_warnings(pair: Pair) -> Iterator[RunWarning]:
    """Yield warnings if the sides' real libraries ran under different conditions."""
    sides = pair.base.points, pair.candidate.points
    base, candidate = (next(filter(None, (run.library for run in side)), None) for side in sides)
    if base is None or candidate is None:
        return
    if names := differing_variables(base.variables, candidate.variables):
        text = f"The base and the candidate ran with different values of {', '.join(names)}."
        yield RunWarning(code="other-variables", text=text)
    base_modes, candidate_modes = ({run.spec.real for run in side if run.spec} for side in sides)
    if base_modes.isdisjoint(candidate_modes):
        text = (
            "All ranks are real on one side, but only one rank is real on the other. Their timers "
            "and their sums over ranks are therefore not comparable. Use the same --real for both."
        )
        yield RunWarning(code="other-real", text=text)


def _runs_by_configuration(runs: Runs) -> _Side:
    """Return all runs that ended well, by what was run and by number of ranks.
    Raises UsageError if there are none.
    """
    succeeded = [(run.spec, run) for run in runs.points if run.ok and run.spec is not None]
    if not succeeded:
        raise UsageError(f"{runs.name!r} has no successful run, so there is nothing to compare")
    # Runs that differ only in their number of ranks are a series, and share a name.
    names = series_names(tuple(spec for spec, _ in succeeded))
    side: dict[tuple[str, int], list[RunResult]] = {}
    for spec, result in succeeded:
        side.setdefault((names[series_key(spec)], spec.nranks), []).append(result)
    return side


def _collect_metrics(runs: Sequence[RunResult]) -> dict[str, list[Metric]]:
    """Return the values of one configuration by metric, with one entry for each repeat."""
    metrics: dict[str, list[Metric]] = {}
    for result in runs:
        for name, metric in extract_metrics(result).items():
            metrics.setdefault(name, []).append(metric)
    return metrics


def changed_traffic(base: RunResult, candidate: RunResult) -> list[LineChange]:
    """Return the source lines whose traffic differs between two programs or two scripts."""
    (of_base, before), (quantities, after) = traffic_by_line(base), traffic_by_line(candidate)
    if of_base != quantities:
        return []
    return [change for quantity in quantities for change in changed_lines(quantity, before, after)]


def _compare_configuration(
    key: tuple[str, int],
    base_runs: Sequence[RunResult],
    candidate_runs: Sequence[RunResult],
    kinds: set[MetricKind],
    in_pairs: bool,
) -> Iterator[Row]:
    """Yield a row for each metric of one configuration whose kind is in `kinds`. `in_pairs` means
    that the repeats of both sides ran at the same time.
    """
    label, nranks = key
    base, candidate = _collect_metrics(base_runs), _collect_metrics(candidate_runs)
    counts_vary = any(map(depends_on_timing, (*base_runs, *candidate_runs)))
    rng = np.random.default_rng(SEED)
    # `repeats` are the candidate's, or the base's for a metric that only the base has.
    for name, repeats in {**base, **candidate}.items():
        first = base.get(name, repeats)[0]  # all repeats have the same kind and unit
        kind = "time" if counts_vary and name in QUANTITY_BY_COUNT else first.kind
        if kind not in kinds:
            continue
        row = Row(metric=name, of=label, nranks=nranks, unit=first.unit)
        values = [metric.value for metric in repeats]
        if name in base and name in candidate:
            base_values = [metric.value for metric in base[name]]
            difference = compare_samples(base_values, values, kind, rng, in_pairs)
            yield replace(row, **asdict(difference))
        else:
            side = "base" if name in base else "candidate"
            median = {side: float(np.median(values))}  # for the row's field of that side
            yield replace(row, **median, note=f"only in the {side}", verdict="noise")


def _environment(runs: Runs) -> Environment | None:
    """Return the machine on which the runs were made, if it is known."""
    return next((run.environment for run in runs.points if run.environment is not None), None)


def _comparability_warnings(
    pair: Pair, machine_differences: Sequence[str], force: bool, *sides: _Side
) -> list[RunWarning]:
    """Return warnings about what weakens a comparison of runs: different machines, too few repeats,
    results of a newer emucoll, and runs that the machine's CPU limited.

    `machine_differences` describes how the machines differ, and `force` compares their times all
    the same. `sides` are the runs of base and candidate by configuration.
    """
    warnings = []
    if machine_differences:
        effect = (
            "Their times are compared anyway, because of --force."
            if force
            else "Their times are not compared. Add --force to compare them anyway."
        )
        text = (
            f"The results come from different machines ({', '.join(machine_differences)}). {effect}"
        )
        warnings.append(RunWarning(code="other-machine", text=text))
    min_repeats = MIN_PAIRS if pair.in_pairs else MIN_RUNS
    repeat_counts = (
        len(values)
        for side in sides
        for repeats in side.values()
        for values in _collect_metrics(repeats).values()
        if values[0].kind != "exact"  # counts need no repeats
    )
    if (fewest := min(repeat_counts, default=min_repeats)) < min_repeats:
        text = (
            f"Some configurations have only {pluralize(fewest, 'run')}, but a verdict on a noisy "
            f"metric needs {min_repeats} on each side. Use --repeat {min_repeats + 2}."
        )
        warnings.append(RunWarning(code="few-runs", text=text))
    runs = (*pair.base.points, *pair.candidate.points)
    # Pass on, once each, the warnings about results that a newer emucoll has written.
    run_warnings = (warning for run in runs for warning in run.warnings)
    warnings += dict.fromkeys(warning for warning in run_warnings if warning.code == NOT_KNOWN)
    warnings += changed_plan_warnings(runs)
    if len({run.spec.skips_engine for run in runs if run.spec is not None}) > 1:
        text = (
            "Some runs were too short to wait for the compiler, and ran in Python. Their times and "
            "their memory differ from those of the others. Repeat them with --driver compiled."
        )
        warnings.append(RunWarning(code="not-compiled", text=text))
    if any(map(depends_on_timing, runs)):
        text = (
            "A program polled or lost races, so its counts depend on timing, and are judged like "
            "times. To get repeatable counts, use --world virtual without --charge-cpu."
        )
        warnings.append(RunWarning(code="timing-dependent", text=text))
    if any(run.saturated for run in runs):
        text = (
            "Some runs were limited by this machine's CPU, so their times reflect the total work "
            "of all ranks. CPU times and counts are not affected."
        )
        warnings.append(RunWarning(code="saturated", text=text))
    return warnings


def _measured_apart_warning(pair: Pair, rows: Sequence[Row]) -> list[RunWarning]:
    """Return a warning (in a list, or none) if measured metrics differ although the two sides did
    not run at the same time, so that the machine may have caused the difference.
    """
    noisy = [row for row in rows if row.odds is not None]  # counts need no test, and have none
    differing = sum(row.verdict in ("worse", "better") for row in noisy)
    if pair.in_pairs or not differing:
        return []
    text = (
        f"{differing} of {len(noisy)} measured metrics differ, but the two sides were not "
        "measured at the same time. Some differences may be due to chance, or to a change in the "
        "machine's speed. To run both sides at the same time, compare two revisions with --runs."
    )
    return [RunWarning(code="apart", text=text)]


def _no_common_runs_error(sides: Sequence[_Side]) -> RunError:
    """Return the error for two sides that have no configuration in common. It lists the first four
    configurations of each.
    """
    base, candidate = [
        "; ".join(f"{label} with {nranks} ranks" for label, nranks in list(side)[:4])
        for side in sides
    ]
    return RunError(
        code=ErrorCode.NOTHING_TO_COMPARE,
        what="the base and the candidate have no run in common",
        evidence=f"The base ran {base}. The candidate ran {candidate}.",
        next=(
            "Run both sides with the same number of ranks. If a side has several workloads, such "
            "as the plans of a sweep, the other side must run at least one of them."
        ),
    )


def _operand(role: Literal["base", "candidate"], runs: Runs, is_revision: bool) -> Operand:
    """Describe one side of a comparison for the result: its name, and how many runs of what it
    has.
    """
    labels = {
        " ".join((run.spec.label, *map(shlex.quote, run.spec.script_args)))
        + ("" if run.library is None else f" ({describe_build(run.library)})")
        for run in runs.points
        if run.spec is not None
    }
    text = f"{pluralize(len(runs.points), 'run')} of {', '.join(sorted(labels))}"
    return Operand(
        role=role,
        kind="revision" if is_revision else "sweep" if runs.is_sweep else "run",
        names=[runs.name],
        text=text,
    )
