"""Reads check files: `[[runs]]` have the options of `emucoll run`, and `[[gates]]` the conditions
that the results of these runs must meet.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.results.analysis.curves import ORDERS
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.codec import decode
from emucoll.harness.results.metrics import SCRIPT_METRICS, TIMERS, expand_metric_name, is_count
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.check.spec import (
    BASE_GROWTH,
    DEFAULT_REPEAT,
    KINDS,
    CheckSpec,
    Gate,
    GateKind,
    ProfileGates,
    Run,
)
from emucoll.harness.scaling.check.workloads import CHECKS
from emucoll.harness.spec.numbers import has_dotted_thousands, parse_number, parse_share
from emucoll.harness.spec.options.grids import RUNS_EXAMPLE, Table, expand_tables, parse_tables
from emucoll.harness.spec.options.remarks import remark
from emucoll.harness.spec.series import explain_real_switch, series_key
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.toml_files import count_as_text, read_toml
from emucoll.harness.spec.units import parse_size, parse_time
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workload import LIBRARY_METRIC_PREFIX
from emucoll.harness.spec.workloads import workload_type

_GATES_EXAMPLE = 'exact = ["messages", "bytes"], or law, projection or time'
"""What a gate's table may hold, as error messages show it."""
_FILE_KEYS = ("runs", "gates", "repeat", "profile")
"""The keys at the top level of a check file."""
_GATE_KEYS = (*KINDS, "of", "at-most", "per-rank", "above-base", "slack")
"""The keys of a gate's table."""
_DEFAULT_ABOVE_BASE: dict[GateKind, float] = {"exact": 0.0, "projection": 0.01, "time": 0.1}
"""How far a candidate may be above its base if the gate gives no bound, as a share of the base's
value.
"""


def read_check(path: str) -> CheckSpec:
    """Return the content of a check file. Raises UsageError, which names the file, the table and
    the key.
    """
    return parse_check(path, read_toml(path, error_prefix=path))


def parse_check(path: str, content: Mapping[str, Any]) -> CheckSpec:
    """Return the check with this content. Errors begin with `path`. Raises UsageError."""
    for key in content:
        if key not in _FILE_KEYS:
            raise UsageError(f"{path}: unknown key {quoted(key)}: {suggest_name(key, _FILE_KEYS)}")
    # This is the most repeats for a time gate, whose confidence interval needs at least 4.
    repeat = content.get("repeat", DEFAULT_REPEAT)
    if not isinstance(repeat, int) or isinstance(repeat, bool) or not 4 <= repeat <= 1000:
        raise UsageError(f"{path}: repeat is {repeat!r}: expected a whole number from 4 to 1000")
    runs = _parse_runs(path, content.get("runs"), is_check=True)
    gates = []
    for table in parse_tables(path, "gates", _GATES_EXAMPLE, content.get("gates")):
        try:
            gates.append(_parse_gate(table.content, runs))
        except UsageError as error:
            raise UsageError(
                f"{path}: {table.where}: {error}", error_code=error.error_code
            ) from None
    profile = _parse_profile(path, content.get("profile"), runs, gates)
    return CheckSpec(
        file=path, runs=tuple(runs), gates=tuple(gates), repeat=repeat, profile=profile
    )


def _parse_profile(
    path: str, given: object, runs: Sequence[Run], gates: Sequence[Gate]
) -> ProfileGates | None:
    """Return which gates apply to the profiles of the user's code. Raises UsageError."""
    if given is not None and not isinstance(given, bool):
        raise UsageError(f"{path}: profile is {given!r}: expected true or false")
    if given and not any(run.can_be_profiled for run in runs):
        raise UsageError(f"{path}: profile = true needs runs with your own program or algorithm")
    if given is not None:
        return "all" if given else None
    # A gate on the simulated time would pass any computation, which takes no time in its runs.
    gates_time = any(
        gate.kind == "projection" and gate.needs_base and gate.of in (None, run.name)
        for gate in gates
        for run in runs
        if run.rules.hides_computation
    )
    return "computation" if gates_time else None


def read_runs(path: str) -> list[Run]:
    """Return only the runs of a check file or of a sweep's file. Raises UsageError."""
    return _parse_runs(path, read_toml(path, error_prefix=path).get("runs"), is_check=False)


def _parse_runs(file: str, content: object, is_check: bool) -> list[Run]:
    """Return the runs that a file's `[[runs]]` tables describe. Raises UsageError."""
    tables = parse_tables(file, "runs", RUNS_EXAMPLE, content)
    # These two are no options of `emucoll run`, so they are taken out before the rest is parsed.
    names = [_pop_text(file, table, "name") for table in tables]
    builds = [_pop_text(file, table, "build") for table in tables]
    for table, build in zip(tables, builds, strict=True):
        if build is not None and (not build.strip() or "\0" in build):
            raise UsageError(f"{file}: {table.where}: build is {build!r}: expected a shell command")
        if build is not None and not CHECKS[workload_type(table.content)].is_built:
            raise UsageError(
                f"{file}: {table.where}: build needs library, which names the file that it writes"
            )
    expanded = expand_tables(file, tables, sweeps_parameters=not is_check)
    return [
        # A table with lists of values expands to one command for each combination.
        Run(words=command.words, spec=command.spec, name=name, build=build)
        for name, build, commands in zip(names, builds, expanded, strict=True)
        for command in commands
    ]


def _pop_text(file: str, table: Table, key: str) -> str | None:
    """Remove a key from a table, and return its text; None if it is absent. Raises UsageError."""
    text = table.content.pop(key, None)
    if text is not None and not isinstance(text, str):
        raise UsageError(f"{file}: {table.where}: {key} is {text!r}: expected a string")
    return text


def _parse_gate(table: Mapping[str, Any], runs: Sequence[Run]) -> Gate:
    """Return the gate that a `[[gates]]` table describes. `runs` are all runs of the file. Raises
    UsageError.
    """
    table = {key.replace("_", "-"): value for key, value in table.items()}
    for key in table:
        if key not in _GATE_KEYS:
            raise UsageError(f"unknown gate {quoted(key)}: {suggest_name(key, _GATE_KEYS)}")
    # The gate's kind is a key whose value lists the metrics, as in `exact = ["messages"]`.
    kinds = [kind for kind in KINDS if kind in table]
    if len(kinds) != 1:
        raise UsageError(f"expected exactly one of the keys {', '.join(KINDS)}")
    kind, per_rank = kinds[0], table.get("per-rank", False)
    run_name = table.get("of")  # None: the gate is for all runs
    run_names = sorted({run.name for run in runs if run.name is not None})
    if run_name is not None and run_name not in run_names:
        raise UsageError(
            f"no runs are named {run_name!r}: {suggest_name(str(run_name), run_names)}"
        )
    metrics = _parse_metrics(table[kind])
    if not isinstance(per_rank, bool):
        raise UsageError(f"per-rank is {per_rank!r}: expected true or false")
    gate = _with_bounds(Gate(kind=kind, metrics=metrics, of=run_name, per_rank=per_rank), table)
    own_runs = [run for run in runs if run_name in (None, run.name)]
    _check_gate_fits_runs(gate, own_runs)
    return replace(gate, slack=_parse_slack(gate, table.get("slack"), own_runs))


def _parse_slack(gate: Gate, given: object, runs: Sequence[Run]) -> float:
    """Return a gate's slack. By default, it is the error with which its runs measure seconds."""
    if given is not None:
        if gate.above_base is None:
            raise UsageError("slack applies only to a gate with above-base")
        if (slack := _parse_bound(gate.metrics[0], given, "slack")) < 0:
            raise UsageError(f"slack is {given!r}: expected 0 or more")
        return slack
    if gate.kind != "time" or gate.above_base is None:
        return 0.0
    workloads = (run.workload for run in runs)
    return min(
        workload.time_error_s
        for workload in workloads
        if any(map(workload.has_metric, gate.metrics))
    )


def _parse_metrics(given: object) -> tuple[str, ...]:
    """Return the full names of the given metrics. A name without a role, such as `messages`, stands
    for the metrics of all roles. Raises UsageError.
    """
    names = given if isinstance(given, list) else [given]
    metrics: list[str] = []
    for name in names:
        if not isinstance(name, str):
            raise UsageError(f"{name!r} is not a metric: expected a name")
        metrics += expand_metric_name(name)
    if not metrics:
        raise UsageError("expected the names of metrics")
    return tuple(dict.fromkeys(metrics))


def _with_bounds(gate: Gate, table: Mapping[str, Any]) -> Gate:
    """Return `gate` with the bounds `at-most` and `above-base` of its TOML table, or with its
    kind's default if the table has neither. Raises UsageError.
    """
    at_most, above_base = table.get("at-most"), table.get("above-base")
    if gate.kind == "law":
        # A law gate bounds the growth, so its `at-most` is a complexity class such as "n log n".
        grows = str(at_most).replace("^2", "²")
        if above_base is not None or grows not in (*ORDERS, BASE_GROWTH):
            raise UsageError(
                f"a law gate needs a complexity class in at-most: {suggest_name(grows, ORDERS)}"
            )
        return replace(gate, grows=grows)
    if at_most is None and above_base is None:
        return replace(gate, above_base=_DEFAULT_ABOVE_BASE[gate.kind])
    share = None if above_base is None else _parse_percentage(above_base)
    # The first metric decides whether the bound is a time, a size or a number.
    bound = None if at_most is None else _parse_bound(gate.metrics[0], at_most)
    return replace(gate, above_base=share, at_most=bound)


def _parse_bound(metric: str, given: object, key: str = "at-most") -> float:
    """Parse a gate's `at-most` as a time, a size or a plain number, as the metric's name implies.
    Raises UsageError.
    """
    if isinstance(given, bool) or not isinstance(given, str | int | float):
        raise UsageError(f"{key} is {given!r}: expected a value")
    if metric.endswith("_s") or metric.startswith(TIMERS):  # seconds
        return float(parse_time(str(given)))
    is_size = "bytes_per" in metric or metric.endswith("_bytes")
    text = count_as_text(given)
    if is_size:
        return float(parse_size(text))
    if has_dotted_thousands(text):  # not refused, since a bound per rank may well be 2.125
        remark(
            f"{key} {text} is read as {parse_number(text):g}, because a point separates decimals."
        )
    return parse_number(text)


def _parse_percentage(given: object) -> float:
    """Return the share that a percentage such as `1%` stands for. Raises UsageError."""
    text = str(given).strip()
    share = parse_share(text) if text.endswith("%") else None
    if share is None or not 0 <= share < 100:  # a share of 1 is 100 %, and more is allowed
        raise UsageError(f"above-base is {given!r}: expected a percentage, as in 5%")
    return share


def _check_gate_fits_runs(gate: Gate, runs: Sequence[Run]) -> None:
    """Raise UsageError if none of the gate's `runs` can yield the values that it needs."""
    workloads = [run.workload for run in runs]
    for name in gate.metrics:
        if any(workload.has_metric(name) for workload in workloads):
            continue
        if name.startswith(LIBRARY_METRIC_PREFIX):
            raise UsageError(f"{name} needs runs with a library")
        if name in SCRIPT_METRICS:
            raise UsageError(f"{name} needs runs with a script")
        metrics = workloads[0].metrics
        raise UsageError(
            f"{workloads[0].noun} has no {name}. Its counts are {join_words(metrics.counts)}, and "
            f"its time is {metrics.main}."
        )
    if gate.kind == "projection" and not any(run.is_simulated for run in runs):
        for workload in workloads:
            if workload.spec.world == "virtual":
                remedy = ", or leave out charge-cpu" if workload.spec.charge_cpu else ""
                raise UsageError(
                    f"the times of {workload.describe()} include measured CPU time and vary from "
                    f"run to run. Put them in a time gate{remedy}."
                )
        raise UsageError('a projection gate needs runs with world = "virtual" and a cluster')
    if gate.kind == "time" and all(run.is_simulated for run in runs):
        raise UsageError('a time gate needs runs that are measured. Leave out world = "virtual".')
    if gate.kind == "exact" and (noisy := [name for name in gate.metrics if not is_count(name)]):
        raise UsageError(f"{noisy[0]} is not a count. Put it in a time gate.")
    # A law gate fits the growth within a series: runs that differ only in their number of ranks.
    sizes_by_series = Counter(series_key(run.spec) for run in runs)
    if gate.kind == "law" and max(sizes_by_series.values()) < MIN_SIZES:
        switch = explain_real_switch(run.spec for run in runs) or ""
        raise UsageError(f"a law gate needs runs of {MIN_SIZES} sizes or more\n{switch}".rstrip())


def baseline_path(file: str) -> Path:
    """Return the path of a check file's baseline. For profiles/checks/premerge.toml it is
    profiles/baselines/premerge.json; for a file that is not in a folder named `checks`, it is in a
    folder `baselines` beside the file.
    """
    path = Path(file)
    folder = path.parent.parent if path.parent.name == "checks" else path.parent
    return folder / "baselines" / f"{path.stem}.json"


def load_baseline(spec: CheckSpec, path: Path) -> Baseline | None:
    """Return the baseline that is stored at this path. If there is none, return None if the check
    compares nothing, and raise UsageError otherwise.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        if not spec.needs_base:
            return None
        raise UsageError(
            f"there is nothing to compare with, because --base is missing and the baseline {path} "
            f"cannot be read ({error.strerror})\nName a git revision with --base REF, or save a "
            f"baseline with `emucoll check {spec.file} --update`."
        ) from None
    try:
        return decode(data, Baseline)
    except UsageError as error:
        raise UsageError(
            f"{path}: {error}\nSave a new baseline with `emucoll check {spec.file} --update`."
        ) from None
