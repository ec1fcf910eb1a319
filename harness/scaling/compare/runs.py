"""Compares runs with other runs, metric by metric: whether the candidate needs more than the base,
and whether that may be chance.

Runs are matched by what they run and by their number of ranks. If each side runs only one thing,
the two are compared even if they differ, for example an old and a new formation.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Literal

import msgspec
import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.results.environment import Environment, environment_differences
from emucoll.harness.results.forward_compatibility import NOT_KNOWN
from emucoll.harness.results.metrics import Kind, Metric, metrics_of
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.scaling.compare.operands import Pair, Runs
from emucoll.harness.scaling.compare.schema import CompareResult, Operand, Row
from emucoll.harness.scaling.compare.significance import MIN_PAIRS, MIN_RUNS, difference
from emucoll.harness.spec.series import series_key, series_names

_VERDICT_ORDER = {"worse": 0, "better": 1, "noise": 2, "same": 3}
"""The order of rows by verdict."""
SEED = 1
"""The seed of the random samples that confidence intervals are calculated from."""

_Metrics = Mapping[str, list[Metric]]
"""The values of one configuration by metric, with one entry for each repeat."""


def compare_runs(pair: Pair, force: bool) -> CompareResult:
    """Return the differences between two sides, the worst first. With `force`, times are compared
    even if the sides were measured on different machines. Raises UsageError if a side has no run
    that ended well.
    """
    own = sides = [_metrics_by_configuration(each) for each in (pair.base, pair.candidate)]
    if all(len({what for what, _ in side}) == 1 for side in sides):
        configurations = {what: None for side in sides for what, _ in side}
        name = " → ".join(configurations)
        sides = [{(name, n): metrics for (_, n), metrics in side.items()} for side in sides]
    base, candidate = sides
    common = [key for key in base if key in candidate]
    machines = [_environment(each) for each in (pair.base, pair.candidate)]
    machine_differences = environment_differences(*machines)
    kinds: set[Kind] = {"exact", "memory"}
    if force or not machine_differences:
        kinds |= {"cpu", "time"}
    rows = [
        row for key in common for row in _rows(key, base[key], candidate[key], kinds, pair.in_pairs)
    ]
    rows.sort(
        key=lambda row: (_VERDICT_ORDER[row.verdict or "same"], -abs(np.log(row.ratio or 1.0)))
    )
    last = pair.candidate.points[-1]
    return CompareResult(
        kind=last.kind,
        spec=last.spec,
        environment=machines[1],
        seed=last.seed,
        ok=bool(common),
        error=None if common else _no_common_runs_error(own),
        warnings=[
            *_warnings(pair, machine_differences, force, base, candidate),
            *_measured_apart_warning(pair, rows),
        ],
        operands=[
            _operand("base", pair.base, pair.in_pairs),
            _operand("candidate", pair.candidate, pair.in_pairs),
        ],
        rows=rows,
        saturated=any(bool(each.saturated) for each in pair.candidate.points),
    )


def _metrics_by_configuration(runs: Runs) -> dict[tuple[str, int], _Metrics]:
    """Return the metrics of all runs that ended well, by what was run and by number of ranks.
    Raises UsageError if there are none.
    """
    well = [(each.spec, each) for each in runs.points if each.ok and each.spec is not None]
    if not well:
        raise UsageError(f"{runs.name!r} has no run that ended well: there is nothing to compare")
    names = series_names(tuple(spec for spec, _ in well))
    found: dict[tuple[str, int], dict[str, list[Metric]]] = {}
    for spec, result in well:
        metrics = found.setdefault((names[series_key(spec)], spec.nranks), {})
        for name, metric in metrics_of(result).items():
            metrics.setdefault(name, []).append(metric)
    return dict(found)


def _rows(
    key: tuple[str, int],
    base: _Metrics,
    candidate: _Metrics,
    kinds: set[Kind],
    in_pairs: bool,
) -> list[Row]:
    """Return the rows for one configuration. `kinds` are the kinds of metrics that may be
    compared.
    """
    what, n = key
    draws = np.random.default_rng(SEED)
    rows = []
    for name in [*base, *(name for name in candidate if name not in base)]:
        of_base, of_candidate = base.get(name), candidate.get(name)
        metric = (of_base or of_candidate or [])[0]
        if metric.kind not in kinds:
            continue
        row = Row(metric=name, of=what, nranks=n, unit=metric.unit)
        if of_base is None or of_candidate is None:
            side = "candidate" if of_base is None else "base"
            rows.append(_one_sided_row(row, side, of_base or of_candidate or []))
            continue
        before, after = ([each.value for each in of] for of in (of_base, of_candidate))
        found = difference(before, after, metric.kind, draws, in_pairs)
        rows.append(msgspec.structs.replace(row, **asdict(found)))
    return rows


def _one_sided_row(row: Row, side: str, values: Sequence[Metric]) -> Row:
    """Return the row for a metric that only one side has."""
    value = float(np.median([each.value for each in values]))
    note = f"the {side} alone has it"
    return msgspec.structs.replace(row, **{side: value}, note=note, verdict="noise")


def _environment(runs: Runs) -> Environment | None:
    """Return the machine on which the runs were made, if it is known."""
    return next((each.environment for each in runs.points if each.environment is not None), None)


def _warnings(
    pair: Pair,
    machine_differences: Sequence[str],
    force: bool,
    *sides: Mapping[tuple[str, int], _Metrics],
) -> list[RunWarning]:
    """Return the warnings about the two sides. `machine_differences` says how their machines
    differ, and `sides` are their metrics by configuration.
    """
    warnings = []
    if machine_differences:
        what = "they are compared all the same" if force else "left out; --force compares them"
        text = f"seconds are of two machines ({', '.join(machine_differences)}): {what}"
        warnings.append(RunWarning(code="other-machine", text=text))
    needed = MIN_PAIRS if pair.in_pairs else MIN_RUNS
    noisy = (
        len(values)
        for side in sides
        for metrics in side.values()
        for values in metrics.values()
        if values[0].kind != "exact"
    )
    if (fewest := min(noisy, default=needed)) < needed:
        text = (
            f"some were run {fewest} times: what has noise needs {needed} runs of each for a "
            f"verdict; --repeat {needed + 2}"
        )
        warnings.append(RunWarning(code="few-runs", text=text))
    of_newer = (
        warning
        for side in (pair.base, pair.candidate)
        for each in side.points
        for warning in each.warnings
        if warning.code == NOT_KNOWN
    )
    warnings += dict.fromkeys(of_newer)
    if any(each.saturated for side in (pair.base, pair.candidate) for each in side.points):
        text = (
            "some runs were saturated: their seconds are the sum of all ranks' work; CPU seconds "
            "and counts do not suffer"
        )
        warnings.append(RunWarning(code="saturated", text=text))
    return warnings


def _measured_apart_warning(pair: Pair, rows: Sequence[Row]) -> list[RunWarning]:
    """Return a warning if measured values differ that were not measured at the same time."""
    noisy = [row for row in rows if row.low is not None]
    differing = sum(row.verdict in ("worse", "better") for row in noisy)
    if pair.in_pairs or not differing:
        return []
    text = (
        f"{differing} of {len(noisy)} measured metrics differ, and the two were not measured at "
        "the same time: some differ by chance, or because the machine has changed its speed; two "
        "revisions with --runs run side by side"
    )
    return [RunWarning(code="apart", text=text)]


def _no_common_runs_error(sides: Sequence[Mapping[tuple[str, int], _Metrics]]) -> RunError:
    """Return the error for two sides that have no configuration in common."""
    configurations = [
        "; ".join(f"{what} of {n} ranks" for what, n in list(side)[:4]) for side in sides
    ]
    return RunError(
        what="the two have no run in common",
        evidence=f"base: {configurations[0]}; candidate: {configurations[1]}",
        next="run the same sizes of the same plan, or formation and AllGather",
    )


def _operand(role: Literal["base", "candidate"], runs: Runs, is_revision: bool) -> Operand:
    """Return the description of one side."""
    configurations = {each.spec.label for each in runs.points if each.spec is not None}
    count = len(runs.points)
    text = f"{count} run{'s' if count > 1 else ''}: {', '.join(sorted(configurations))}"
    return Operand(
        role=role,
        kind="revision" if is_revision else "sweep" if runs.is_sweep else "run",
        names=[runs.name],
        text=text,
    )
