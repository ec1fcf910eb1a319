"""Measures what runs on this machine take: CPU, memory, connections and messages, by role and
size.
"""

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.schema import (
    HotKey,
    RunFailed,
    RunResult,
    RunWarning,
    error_from_exception,
)
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.run import run
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.simulate import SERVING
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.net.base import Address
from emucoll.plans.steps import Plan
from emucoll.rank import Job
from emucoll.wire.nccl import UniqueId

Resource: TypeAlias = Literal["cpu", "memory", "connections", "messages", "bytes", "requests"]
ALL_PHASES = "all"
"""The phase of figures that are not divided by phase."""
_HARNESS_PHASES = ("bootstrap.barrier", "admission", "start-skew", "loop")
"""The phases of the harness itself, which no real job has."""


class Metric(NamedTuple):
    """A measured figure. CPU is in seconds of one rank or server; everything else is the sum over
    all ranks, or of the servers of a role.
    """

    entity: str
    phase: str
    resource: Resource


Series: TypeAlias = dict[Metric, dict[int, list[float]]]
"""The measured values by metric and size, one for each repeat."""


class RunsSummary(NamedTuple):
    """The results of the measuring runs other than their series of metrics."""

    totals_s: dict[int, float]
    """The duration of the last run of each size, in seconds."""
    saturated: list[int]
    """The sizes at which the cores, or a server of emucoll's own, were busy nearly all the time."""
    hot_keys: list[HotKey]
    """The keys that the store was asked for most at the largest size, the hottest first."""
    left_out: list[RunWarning]
    """Warnings about steps of the plan that the runs at the largest size left out."""


def measure(
    spec: ProfileSpec, progress: Callable[[str, float], None], series: Series
) -> RunsSummary:
    """Run all sizes once, then again, `spec.repeat` times.

    Each run's values are added to `series` at once, so that they are there even where a later run
    fails. Raises RunFailed.
    """
    totals_s: dict[int, float] = {}
    saturated: set[int] = set()
    hot_keys: list[HotKey] = []
    left_out: list[RunWarning] = []
    total, done = spec.repeat * sum(spec.n), 0
    for repeat in range(spec.repeat):
        for n in spec.n:
            progress(f"repeat {repeat + 1} of {spec.repeat}: {n} ranks", done / total)
            of_run = spec.real_run_spec(n)
            result = run(of_run, Silent())
            if not result.ok:
                if result.error is not None and result.exit_code != INTERRUPTED:
                    what = f"of {n} ranks: {result.error.what}"
                    result.error = msgspec.structs.replace(result.error, what=what)
                raise RunFailed(result)
            for metric, value in values_of(of_run, result).items():
                series.setdefault(metric, {}).setdefault(n, []).append(value)
            totals_s[n] = result.total_s or 0.0
            if result.saturated:
                saturated.add(n)
            if n == max(spec.n):
                hot_keys = result.hot_keys
                left_out = [each for each in result.warnings if each.code == "no-barrier"]
            done += n
    return RunsSummary(totals_s, sorted(saturated), hot_keys, left_out)


class TargetRegime:
    """Tells which sizes are on the target's side of all known thresholds.

    A growth law must not lead across a threshold: below some number of ranks, for example, no rank
    staggers, or there is only one root.
    """

    def __init__(self, spec: ProfileSpec) -> None:
        """Find out for each size, and for the target, on which side of each threshold it is."""
        self._spec = spec
        self._regimes = {n: _regime(spec, n) for n in (*spec.n, spec.target)}

    def usable_sizes(self, metric: Metric) -> set[int]:
        """Return the sizes from which the metric can be extrapolated to the target."""
        return {n for n in self._spec.n if self._is_target_regime(metric, self._regimes[n])}

    def _is_target_regime(self, metric: Metric, regime: Mapping[str, object]) -> bool:
        """Return whether `regime` is on the target's side of all thresholds that affect the
        metric.
        """
        there = self._regimes[self._spec.target]
        return all(
            regime[name] == there[name]
            for name, (entity, phase, resource) in _THRESHOLDS.items()
            if entity == metric.entity
            and metric.phase.startswith(phase)
            and resource in (None, metric.resource)
        )

    def servers_lacking_sizes(self) -> dict[str, tuple[set[int], int]]:
        """Return the servers whose CPU has too few sizes on the target's side for a law.

        Each comes with these sizes, and with the least power of two from which on sizes are on that
        side. Empty where fewer than MIN_SIZES sizes were asked for at all, which has a warning
        of its own.
        """
        plan = resolve(self._spec.real_run_spec(self._spec.target)).plan
        asked = {} if plan.front is None else {"the store": Metric("store", SERVING, "cpu")}
        asked |= {"a root": Metric("root", SERVING, "cpu")} if "root" in plan.servers else {}
        if len(self._spec.n) < MIN_SIZES:
            return {}
        return {
            whose: (kept, self._first_usable_size(metric))
            for whose, metric in asked.items()
            if len(kept := self.usable_sizes(metric)) < MIN_SIZES
        }

    def _first_usable_size(self, metric: Metric) -> int:
        """Return the smallest power of two such that it and all larger ones up to the target are on
        the target's side of the metric's thresholds.
        """
        first = self._spec.target
        for exponent in reversed(range(1, first.bit_length())):
            if not self._is_target_regime(metric, _regime(self._spec, 1 << exponent)):
                break
            first = 1 << exponent
        return first


def filter_to_target_regime(spec: ProfileSpec, series: Series) -> Series:
    """Return the series without the sizes that are on another side of a threshold than the
    target.
    """
    sides = TargetRegime(spec)
    found: Series = {}
    for metric, by_size in series.items():
        kept = {n: values for n, values in by_size.items() if n in sides.usable_sizes(metric)}
        if kept:
            found[metric] = kept
    return found


_THRESHOLDS: dict[str, tuple[str, str, Resource | None]] = {
    "staggers": ("rank", "bootstrap.delay", None),
    "asked for ids": ("store", "", None),
    "asks for ids": ("rank", "pytorch", None),
    "roots are": ("root", SERVING, "cpu"),
}
"""The figures that each threshold affects: an entity, the beginning of its phases' names, and a
resource (None for all).
"""
MIN_FULLNESS = 0.9
"""The share of the most ranks that a root may have from which on it counts as full: its work is
then nearly that of a full one.
"""
_STORE_READS_BYTES = 4096
"""The most bytes that PyTorch's own store reads at once; emucoll's reads all that is there."""


def _regime(spec: ProfileSpec, n: int) -> dict[str, object]:
    """Return by threshold on which side of it `n` ranks are. Equal values are the same side."""
    resolved = resolve(spec.real_run_spec(n))
    of_run, formation, nroots = resolved.spec, resolved.plan.formation, resolved.nroots
    owned = -(-n // max(1, nroots))
    last_s = formation.stagger_s(
        owned - 1, owned, of_run.uid_stagger_threshold, of_run.uid_stagger_rate
    )
    ids = nroots > 1, spec.store == "torch" and _is_read_in_pieces(resolved.plan, n, nroots)
    return {
        "staggers": last_s > 0,
        "asked for ids": ids,
        "asks for ids": ids,
        "roots are": _root_fullness(0 if spec.roots else formation.ranks_per_root, nroots, owned),
    }


def _root_fullness(ranks_per_root: int, nroots: int, owned: int) -> str:
    """Return whether the roots are full.

    A root that has `ranks_per_root` ranks gets no more: the next ranks get a new root. So a root's
    work grows only until there are several.
    """
    if not ranks_per_root or owned >= MIN_FULLNESS * ranks_per_root:
        return "full"
    return "one" if nroots == 1 else "not full"


def _is_read_in_pieces(plan: Plan, n: int, nroots: int) -> bool:
    """Return whether PyTorch's store needs several reads for a single request."""
    if plan.front is None or nroots < 2:
        return False
    ids = (UniqueId(0, Address("127.0.0.1", 1)),) * nroots
    asked = plan.front.requests(Job(nranks=n, magic=0, comm="", roots=ids))
    longest = max((each.request_bytes for each in asked.requests), default=0) if asked else None
    return longest is None or longest > _STORE_READS_BYTES


def record_largest_run(spec: ProfileSpec, directory: str) -> list[RunWarning]:
    """Run the largest size once more and keep every span in `directory`. Returns a warning where
    that failed. Raises RunFailed where it is interrupted.
    """
    try:
        result = run(
            msgspec.structs.replace(spec.real_run_spec(max(spec.n)), out=directory), Silent()
        )
        if result.exit_code == INTERRUPTED:
            raise RunFailed(result)
        error = result.error
    except UsageError as refused:
        error = error_from_exception(refused)
    if error is None:
        return []
    text = f"the report does not show what each rank did when: the run for it failed: {error.what}"
    return [RunWarning(code="not-recorded", text=text)]


def values_of(spec: Spec, result: RunResult) -> dict[Metric, float]:
    """Return what one run took.

    Where only some steps of an AllGather were run, its CPU, messages and bytes are scaled to all
    steps.
    """
    resolved = resolve(spec)
    n, plan = spec.nranks, resolved.plan
    names = gather_phase_names(plan)
    steps = {
        gather.phase: gather.schedule.rounds(n) / max(1, gather.rounds(n, spec.steps))
        for gather in plan.gathers
    }
    values: dict[Metric, float] = {}
    inner: dict[str | None, float] = {}
    for phase in result.phases:
        inner[phase.within] = inner.get(phase.within, 0.0) + (phase.cpu_s or 0.0)
    local = {each.phase for each in plan.locals}
    for phase in result.phases:
        if phase.name in _HARNESS_PHASES:
            continue
        if phase.name in local and phase.kind == "charged" and phase.mean_s is not None:
            values[Metric("rank", phase.name, "cpu")] = phase.mean_s  # it was timed on one rank
        elif phase.cpu_s is not None:
            own_s = phase.cpu_s - inner.get(phase.name, 0.0)
            metric = Metric("rank", names.get(phase.name, phase.name), "cpu")
            whole_s = own_s / n * steps.get(phase.name, 1.0)
            values[metric] = values.get(metric, 0.0) + whole_s
    ranks = result.work.ranks
    if ranks is not None:
        if ranks.peak_rss_bytes is not None and ranks.idle_rss_bytes is not None:
            # Idle memory has the compiler in it, which is loaded where ranks run their own loops.
            grown = ranks.peak_rss_bytes - ranks.idle_rss_bytes
            values[Metric("rank", ALL_PHASES, "memory")] = float(grown)
        values |= _counts("rank", ranks)
        for resource, more in _skipped_traffic(spec, plan).items():
            values[Metric("rank", ALL_PHASES, resource)] += more
    for entity, work in (("root", result.work.root), ("store", result.work.store)):
        if work is not None:
            values |= _counts(entity, work)
            if work.cpu_s is not None:  # all roots are in one process
                servers = resolved.nroots if entity == "root" else 1
                values[Metric(entity, SERVING, "cpu")] = work.cpu_s / servers
            if work.peak_rss_bytes is not None:
                values[Metric(entity, ALL_PHASES, "memory")] = float(work.peak_rss_bytes)
    return values


def _skipped_traffic(spec: Spec, plan: Plan) -> dict[Resource, int]:
    """Return the messages and bytes that all ranks would have sent in the steps that were left
    out.
    """
    n, missing = spec.nranks, {"messages": 0, "bytes": 0}
    for gather in plan.gathers:
        whole, sent = (
            gather.schedule.traffic(n, rounds, gather.record_bytes)
            for rounds in (gather.schedule.rounds(n), gather.rounds(n, spec.steps))
        )
        missing["messages"] += n * (whole.messages - sent.messages)
        missing["bytes"] += n * (whole.sent_bytes - sent.sent_bytes)
    return {"messages": missing["messages"], "bytes": missing["bytes"]}


def _counts(entity: str, work: Work) -> dict[Metric, float]:
    """Return the counts of one role's work that are known."""
    counts: dict[Resource, int | None] = {
        "messages": work.messages,
        "bytes": work.bytes,
        "connections": work.connections,
        "requests": work.requests,
    }
    return {
        Metric(entity, ALL_PHASES, resource): float(count)
        for resource, count in counts.items()
        if count is not None
    }
