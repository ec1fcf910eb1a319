"""What gates need to know of scripts: which counts vary by chance, and which line is to blame."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace as replace_fields
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.formatting import format_size, printable, short_seconds
from emucoll.harness.results.program_lines import LineChange, Quantity, changed_lines
from emucoll.harness.results.script_lines import (
    SCRIPT_QUANTITY_BY_COUNT,
    SCRIPT_QUANTITY_BY_METRIC,
    LineCost,
)
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values
from emucoll.harness.scaling.check.decide.programs import Site, allowed_growth, varying_sites
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

_MIN_SHARE_OF_RISE = 0.1
"""A line that explains less of a measured rise may only have been sampled more often."""


class ScriptLines(NamedTuple):
    """A script's lines at one size, with one list for each time that it was run."""

    base: list[list[LineCost]]
    candidate: list[list[LineCost]]


class SteadyLines(NamedTuple):
    """A count without the lines whose share of it differs between repeats."""

    series: MetricSeries
    lines: Mapping[int, ScriptLines]
    """The lines that are still counted, by number of ranks."""
    left_out: list[str]


def remove_varying_lines(series: MetricSeries, lines: Mapping[int, ScriptLines]) -> SteadyLines:
    """Return a series without the lines that poll, or whose data have a random size."""
    if (quantity := SCRIPT_QUANTITY_BY_COUNT.get(series.metric)) is None:
        return SteadyLines(series, lines, [])
    varying: set[Site] = set()
    for sides in lines.values():
        base, candidate = ([_count_by_site(quantity, run) for run in runs] for runs in sides)
        varying |= varying_sites(base, candidate)
    if not varying:
        return SteadyLines(series, lines, [])
    steady = _keep(series, lines, quantity, lambda line: _site(line) not in varying)
    left_out = {
        f"{line.operation} at {line.location}": None
        for sides in lines.values()
        for run in sides.candidate
        for line in run
        if _site(line) in varying
    }
    return SteadyLines(*steady, list(left_out))


def keep_spread_calls(series: MetricSeries, lines: Mapping[int, ScriptLines]) -> SteadyLines | None:
    """Return only the calls on paths that a few ranks use in the base, and that all ranks read in
    the candidate, if there are any. Changes of such paths have a gate of their own.
    """
    bases, candidates = lines[max(lines)]
    if not bases:
        return None
    of_all = {line.path for line in bases[-1] if line.is_path_of_all}
    of_few = {line.path for line in bases[-1] if line.path} - of_all
    read = (line for line in candidates[-1] if line.is_path_of_all and not line.same_path_changes)
    if not (paths := of_few & {line.path for line in read}):
        return None
    steady = _keep(
        series, lines, SCRIPT_QUANTITY_BY_COUNT[series.metric], lambda line: line.path in paths
    )
    return SteadyLines(*steady, [])


def _keep(
    series: MetricSeries,
    lines: Mapping[int, ScriptLines],
    quantity: Quantity,
    is_kept: Callable[[LineCost], bool],
) -> tuple[MetricSeries, dict[int, ScriptLines]]:
    kept = {
        nranks: ScriptLines(*([[*filter(is_kept, run)] for run in runs] for runs in sides))
        for nranks, sides in lines.items()
    }
    sizes = {
        nranks: Values(*([sum(map(quantity.of, run)) for run in runs] for runs in sides))
        for nranks, sides in kept.items()
    }
    return replace_fields(series, sizes=sizes), kept


def _site(line: LineCost) -> Site:
    return line.operation, line.function


def _count_by_site(quantity: Quantity, run: Sequence[LineCost]) -> Counter[Site]:
    counts = Counter[Site]()
    scale = 1e6 if quantity.unit == "s" else 1  # a single request takes microseconds
    for line in run:
        counts[_site(line)] += round(scale * quantity.of(line))
    return counts


def blame_script_line(
    gate: Gate, result: GateResult, lines: Mapping[int, ScriptLines]
) -> GateResult:
    """Return the result of a failed gate with the line that has added most to its metric."""
    quantity = SCRIPT_QUANTITY_BY_METRIC.get(result.metric)
    if quantity is None or result.nranks is None:
        return result
    bases, candidates = lines[result.nranks]
    before, after = bases[-1] if bases else [], candidates[-1]
    allowed, sizes = 1.0, ("", "")
    if gate.grows is not None:
        smaller, largest = sorted(lines)[-2:]
        before, allowed = lines[smaller].candidate[-1], allowed_growth(result, smaller, largest)
        sizes = f" at {smaller:,} ranks", f" at {largest:,}"
    changes = changed_lines(quantity, before, after, allowed)
    rise = next((change for change in changes if change.candidate > change.base), None)
    if rise is None:
        return result
    if quantity.unit and result.base is not None and result.candidate is not None:
        share = (rise.candidate - rise.base) / (result.candidate - result.base or 1.0)
        if share < _MIN_SHARE_OF_RISE:
            return result
    line = max((line for line in after if line.location == rise.location), key=quantity.of)
    place = rise.location
    if line.user_location not in (None, place):
        place += f" (from {line.user_location})"
    place += f": {rise.code}" if rise.code else "."
    if gate.grows is None and not bases:
        text = f"The largest share comes from {place}"
    else:
        text = f"{_describe_rise(rise, result.metric, *sizes)} The largest rise is at {place}"
    if result.metric == "total_s" and line.simulated_s:
        text = f"This time is simulated, and most of the cluster's costs are assumptions. {text}"
    note = printable(text if result.note is None else f"{result.note} {text}")
    return replace(result, note=note, location=rise.location, user_location=line.user_location)


def _format(value: float, unit: str) -> str:
    if unit == "s":
        return short_seconds(value)
    return format_size(value) if unit == "B" else f"{value:,.0f}"


def _describe_rise(rise: LineChange, metric: str, base_at: str, candidate_at: str) -> str:
    base, candidate = (_format(value, rise.unit) for value in (rise.base, rise.candidate))
    if rise.quantity == "overflows":
        return f"In {rise.function}, the result of {rise.operation} is too large for its type."
    if rise.operation == "lock":
        return (
            f"In {rise.function}, the wait for a lock at which ranks take turns went from "
            f"{base}{base_at} to {candidate}{candidate_at}."
        )
    is_plain = metric.startswith("job.") or rise.operation in (
        "allocation",
        "computation",
        "new_group",
        "subprocess",
    )
    what = rise.quantity if is_plain else f"{rise.quantity} of {rise.operation}"
    return f"In {rise.function}, the {what} went from {base}{base_at} to {candidate}{candidate_at}."
