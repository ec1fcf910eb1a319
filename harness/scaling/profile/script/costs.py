"""Divides the time and the memory of a script's runs among its lines, and describes each line."""

import linecache
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median

import numpy as np

from emucoll.harness.formatting import format_size
from emucoll.harness.results.analysis.curves import LINEAR
from emucoll.harness.results.analysis.growth import ALLOCATED, CPU_TIME, fit_growth
from emucoll.harness.results.analysis.growth_models import Floats
from emucoll.harness.runtime.script.lines import describe_line, is_users_own, location_of
from emucoll.harness.runtime.script.messages import SAMPLE_INTERVAL_S, Frame, Stack
from emucoll.harness.scaling.estimate.recording.source_lines import excerpt
from emucoll.harness.scaling.profile.costs import (
    MIN_SUPERLINEAR_EXPONENT,
    Costs,
    JobCost,
    Place,
    Proof,
    Quantity,
    sum_times,
)
from emucoll.harness.scaling.profile.ranking import grows, may_grow, weight_s
from emucoll.harness.scaling.profile.schema import StackTime
from emucoll.harness.scaling.profile.script.blame import Scales, blame_lines, nameable_lines
from emucoll.harness.scaling.profile.script.evidence import (
    SIMULATED,
    TIMES,
    Amounts,
    Resource,
    ScriptRun,
)
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster

_QUANTA: dict[Resource, float] = {
    "cpu": SAMPLE_INTERVAL_S,
    "wait": 1e-6,
    "storage": 1e-6,
    "memory": 2**17,
    "gpu-memory": 2**12,
}
"""The smallest amounts that a run resolves."""
_MIN_QUANTA = 10
"""A line with fewer at the largest size is not told apart from the rest."""
_MEMORY_SIZES = 3
"""Only this many of the largest sizes count for memory, whose peak is elsewhere in small jobs."""
_MIN_STEEP_BYTES = 64 << 20
_MAX_LISTED, _MAX_FIGURES = 12, 24
_MIN_CONSTANT_S = 0.1
"""A line that does not grow is a finding only if it takes longer."""
_FURTHER_STEPS = 10
"""A real job does not stop after a few steps, so a cost that recurs is ranked with these too."""
_MIN_BAR_SHARE = 0.002
_NO_LINE = "garbage collection and other time outside the script's lines"


def line_costs(runs: Sequence[ScriptRun], spec: ProfileSpec) -> dict[JobCost, Amounts]:
    """Return the costs of all resources, the one that hurts most first. Each has the stacks of the
    rank that has taken the most in the last of the largest runs.
    """
    ordered = sorted(runs, key=lambda run: run.n)
    costs: dict[JobCost, Amounts] = {}
    for resource in _QUANTA:
        costs |= _Ledger(ordered, resource, spec).costs()
    return {cost: costs[cost] for cost in sorted(costs, key=weight_s, reverse=True)}


def script_costs(runs: Sequence[ScriptRun], spec: ProfileSpec) -> Costs:
    """Return all that the runs show about the target."""
    stacks = line_costs(runs, spec)
    whole, largest = sum_times(list(stacks)), max(runs, key=lambda run: run.n)
    lines = [cost for cost in stacks if not cost.is_remainder]
    remainders = [cost for cost in stacks if cost.is_remainder]
    growing = list(filter(grows, lines))[:_MAX_LISTED]
    # Memory that does not grow is that of the model, and no finding.
    costs = [
        replace(cost, is_always_listed=cost in growing)
        for cost in lines
        if may_grow(cost)
        or cost.step_s
        or (cost.seconds and cost.amount.at_target.value >= _MIN_CONSTANT_S)
    ]
    shown = [
        *lines[:_MAX_FIGURES],
        *(rest for rest in remainders if any(rest.amount.values.values())),
    ]
    total_s = whole.value if whole.is_supported else None
    advice = "Give a longer --budget." if spec.chooses_sizes else "Give -np more and larger sizes."
    return Costs(
        costs=[*costs, *remainders],
        quantities=[cost.amount for cost in shown],
        whole=whole,
        total_s=largest.result.total_s if largest.n == spec.target else total_s,
        stacks=_stacks_at_target(stacks, whole.value),
        is_only_about_growth=True,
        advice=advice if spec.max_np is None else "Raise --max-np, or give a longer --budget.",
    )


class _Ledger:
    """One resource's amounts, with a row for each stack and a column for each rank of a run."""

    def __init__(self, runs: Sequence[ScriptRun], resource: Resource, spec: ProfileSpec) -> None:
        self._runs, self._resource, self._spec = runs, resource, spec
        columns = [amounts for run in runs for amounts in run.spent[resource].values()]
        self._rows: dict[Stack, Floats] = defaultdict(lambda: np.zeros(len(columns)))
        for column, amounts in enumerate(columns):
            for stack, amount in amounts.items():
                if amount:
                    self._rows[stack][column] = amount
        self._starts = np.cumsum([0, *(len(run.spent[resource]) for run in runs)])
        self._min_amount = _MIN_QUANTA * _QUANTA[resource]
        # Small allocations reuse freed memory, or are charged to a later line. That makes a line's
        # memory look steeper than it is, so the total has to agree.
        may_be_steep = resource != "memory" or _is_steep_total(self._by_size(self._rows))
        self._fastest = None if may_be_steep or _gathers_steeply(runs) else LINEAR

    def costs(self) -> dict[JobCost, Amounts]:
        """Return a cost for each line that is large enough to measure, and one for the rest."""
        scales = Scales(self._measured, self._projected if self._resource == "cpu" else None)
        parts = blame_lines(self._rows, scales).items()
        large = {line: part for line, part in parts if self._measured(part) >= self._min_amount}
        rest = self._rows.keys() - {stack for part in large.values() for stack in part}
        return dict([*map(self._cost, large, large.values(), strict=True), self._cost(None, rest)])

    def _sum(self, stacks: Collection[Stack]) -> Floats:
        return sum((self._rows[stack] for stack in stacks), np.zeros(self._starts[-1]))

    def _measured(self, stacks: Collection[Stack]) -> float:
        return float(self._sum(stacks)[self._starts[-2] :].max())

    def _projected(self, stacks: Collection[Stack]) -> float:
        """Return the most that the stacks may take. A loop's own lines have few samples, and their
        likeliest growth is therefore often slower than that of the whole loop.
        """
        if self._measured(stacks) < self._min_amount:
            return 0.0
        return self._fit(stacks).at_target.high

    def _by_size(self, stacks: Collection[Stack]) -> dict[int, list[float]]:
        by_size: dict[int, list[float]] = {}
        largest = np.maximum.reduceat(self._sum(stacks), self._starts[:-1])
        for run, amount in zip(self._runs, largest, strict=True):
            by_size.setdefault(run.n, []).append(float(amount))
        return by_size

    def _fit(self, stacks: Collection[Stack], is_one_line: bool = True) -> Quantity:
        by_size, target = self._by_size(stacks), self._spec.target
        sizes = list(by_size) if self._resource in TIMES else list(by_size)[-_MEMORY_SIZES:]
        # Waits grow in steps as memory does, since a larger job crosses more levels of switches.
        noise = CPU_TIME if self._resource == "cpu" else ALLOCATED
        growth = fit_growth(
            {n: by_size[n] for n in sizes},
            noise._replace(quantum=_QUANTA[self._resource]),
            target,
            # More and more small lines join the rest, which would look like steep growth.
            fastest=self._fastest if is_one_line else LINEAR,
        )
        values = {n: median(each) for n, each in by_size.items()}
        kind = "simulated" if self._resource in SIMULATED else "measured"
        return Quantity.of(values, growth, target, resource=self._resource, kind=kind)

    def _cost(self, line: Frame | None, stacks: Collection[Stack]) -> tuple[JobCost, Amounts]:
        last = self._runs[-1].spent[self._resource]
        by_rank = dict(zip(last, self._sum(stacks)[self._starts[-2] :].tolist(), strict=True))
        first, *others = sorted(by_rank, key=lambda rank: -by_rank[rank])
        own = {stack: last[first][stack] for stack in stacks if last[first].get(stack)}
        amount = self._fit(stacks, is_one_line=line is not None)
        is_alone = others and by_rank[first] > 4 * by_rank[others[0]]
        amount = replace(amount, entity=f"rank {first}" if is_alone else "rank")
        step = self._runs[-1].per_step.get(self._resource, {}).get(first, {})
        step_share = sum(step.get(stack, 0.0) for stack in own) / (by_rank[first] or 1.0)
        step_s = min(1.0, step_share) * amount.at_target.value if amount.has_figure else 0.0
        if line is None:
            rest = replace(amount, phase="other lines")
            return JobCost(amount=rest, step_s=step_s, is_remainder=True), own
        amount = replace(amount, location=location_of(line))
        cost = JobCost(amount=amount, place=_place(line, own), step_s=step_s)
        if self._resource in TIMES and amount.has_figure:
            # Nothing is run without the line, so its own time is all that is known.
            note = _name_inner_line(line, own) if self._resource == "cpu" else None
            cost = replace(cost, proof=Proof(saves_s=amount.at_target.value), note=note)
            if step_s and grows(cost):
                cost = replace(cost, weight_s=weight_s(cost) + _FURTHER_STEPS * step_s)
        elif self._resource == "gpu-memory" and amount.has_figure:
            limit_bytes = find_cluster(self._spec.cluster, min(self._spec.n)).gpu_memory_bytes
            if amount.at_target.low > limit_bytes and grows(cost):
                needed, limit = format_size(amount.at_target.value), format_size(limit_bytes)
                note = f"A GPU needs {needed} for it, which does not fit into its {limit}."
                cost = replace(cost, note=note, is_prohibitive=True)
        elif self._resource == "memory" and amount.has_figure:
            cost = _compare_with_host(cost, self._spec)
        return cost, own


def _is_steep_total(by_size: Mapping[int, Sequence[float]]) -> bool:
    """Return whether a further rank costs clearly more memory at the largest size than before."""
    if len(by_size) < 3:
        return False
    sizes = list(by_size)[-3:]
    gains = np.diff([median(by_size[n]) for n in sizes])
    before, after = gains / np.diff(sizes)
    return bool(after > 1.6 * before and gains[-1] > _MIN_STEEP_BYTES)


def _gathers_steeply(runs: Sequence[ScriptRun]) -> bool:
    """Return whether the objects that a rank receives grow clearly faster than the job. Their size
    is exact, so it shows in small jobs that steep memory is no accident.
    """
    nbytes = {
        run.n: sum(call.bytes for call in script.collectives if call.op.endswith("gather_object"))
        for run in runs
        if (script := run.result.script)
    }
    if len(nbytes) < 2:
        return False
    smaller, larger = list(nbytes)[-2:]
    return bool(nbytes[larger] > nbytes[smaller] * (larger / smaller) ** MIN_SUPERLINEAR_EXPONENT)


def step_at_target(costs: Sequence[JobCost]) -> tuple[float, str | None]:
    """Return the time of one step at the target, and the user's line that takes the most of it."""
    by_line: dict[str | None, float] = defaultdict(float)
    for cost in costs:
        if cost.step_s:
            by_line[cost.place.user_location or cost.place.location] += cost.step_s
    return sum(by_line.values()), max(filter(None, by_line), key=by_line.__getitem__, default=None)


def _compare_with_host(cost: JobCost, spec: ProfileSpec) -> JobCost:
    """Say whether the ranks of one host have room for a line's memory."""
    cluster = find_cluster(spec.cluster, min(spec.n))
    host_bytes, limit_bytes = cost.amount.at_target.value, cluster.host_memory_bytes
    if cost.amount.entity == "rank":
        host_bytes *= spec.ranks_per_host or cluster.gpus_per_host
    outcome = "out of" if host_bytes <= limit_bytes else "which does not fit into"
    needed, limit = format_size(host_bytes), format_size(limit_bytes)
    note = f"One host needs {needed} for it, {outcome} its {limit}."
    return replace(cost, note=note, is_prohibitive=host_bytes > limit_bytes and grows(cost))


def _name_inner_line(line: Frame, stacks: Amounts) -> str | None:
    """Say where a loop spends most of its time, if that is in another function."""
    by_line: dict[tuple[str, str], float] = defaultdict(float)
    for stack, seconds in stacks.items():
        inner = describe_line(stack)
        by_line[inner["location"], inner["function"]] += seconds
    location, function = busiest = max(by_line, key=by_line.__getitem__)
    if function == line.function or 2 * by_line[busiest] < sum(by_line.values()):
        return None
    return f"Most of that time is spent at {location} in {function}."


def _place(line: Frame, stacks: Amounts) -> Place:
    callers = _users_callers(line, stacks)
    own = [*callers, line] if is_users_own(line.file) else callers
    return Place(
        location=location_of(line),
        caller=line.function,
        source_line=linecache.getline(line.file, line.line).strip() or None,
        callers=[f"{location_of(frame)} in {frame.function}" for frame in callers],
        user_location=location_of(own[-1]) if own else None,
        excerpt=excerpt(line.file, line.line),
    )


def _users_callers(line: Frame, stacks: Amounts) -> list[Frame]:
    """Return the user's lines on the costliest way to `line`, the outermost first."""
    totals: dict[tuple[Frame, ...], float] = defaultdict(float)
    for stack, amount in stacks.items():
        frames = nameable_lines(stack)
        functions = [(frame.file, frame.function) for frame in frames]
        # The line of a loop is not on the stacks of its body, but its function is.
        depth = functions.index((line.file, line.function))
        if line in frames:
            depth = frames.index(line)
        totals[tuple(frame for frame in frames[:depth] if is_users_own(frame.file))] += amount
    return list(max(totals, key=totals.__getitem__, default=()))


def _stacks_at_target(costs: Mapping[JobCost, Amounts], whole_s: float) -> list[StackTime]:
    """Scale the stacks of each line to its time at the target, without bars too narrow to see."""
    scaled: list[tuple[tuple[str, ...], bool, float]] = []
    widths_s: dict[tuple[str, ...], float] = defaultdict(float)
    for cost, stacks in costs.items():
        measured_s = sum(stacks.values())
        if cost.seconds and measured_s:
            for stack, seconds in stacks.items():
                names = [f"{frame.function} ({location_of(frame)})" for frame in reversed(stack)]
                path = tuple(names or [_NO_LINE])
                seconds *= cost.amount.at_target.value / measured_s
                scaled.append((path, cost.amount.resource in SIMULATED, seconds))
                for depth in range(len(path)):
                    widths_s[path[: depth + 1]] += seconds
    merged: dict[tuple[tuple[str, ...], bool], float] = defaultdict(float)
    for path, is_waiting, seconds in scaled:
        while len(path) > 1 and widths_s[path] < _MIN_BAR_SHARE * whole_s:
            path = path[:-1]
        merged[path, is_waiting] += seconds
    return [
        StackTime(
            frames=list(path), activity="waiting" if is_waiting else "computation", seconds=seconds
        )
        for (path, is_waiting), seconds in sorted(merged.items())
    ]
