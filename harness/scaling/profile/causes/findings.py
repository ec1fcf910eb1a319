"""Turns judgements and allocations into the findings and the figures of a result."""

import linecache
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from msgspec.structs import replace

from emucoll.harness.formatting import format_size
from emucoll.harness.results.analysis.exact_growth import NONE_FITS
from emucoll.harness.results.analysis.growth import CONSTANT
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.profile.causes import explanations
from emucoll.harness.scaling.profile.causes.baseline import Baseline
from emucoll.harness.scaling.profile.causes.blame import Blame, Suspect
from emucoll.harness.scaling.profile.causes.computation import Computation
from emucoll.harness.scaling.profile.causes.curves import Order
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.explanations import location_of
from emucoll.harness.scaling.profile.causes.loads import fit_reparsing
from emucoll.harness.scaling.profile.causes.memory import Allocation
from emucoll.harness.scaling.profile.causes.ranking import Judgement, Ranking
from emucoll.harness.scaling.profile.causes.traced_formation import CONNECT_PEERS, FORM, LOOK_UP
from emucoll.harness.scaling.profile.causes.traced_run import CONNECT, LISTEN, Trace
from emucoll.harness.scaling.profile.findings import (
    MIN_SUPERLINEAR_EXPONENT,
    exponent_fields,
    remedy_fields,
)
from emucoll.harness.scaling.profile.known_bottlenecks import Bottleneck
from emucoll.harness.scaling.profile.phases import ALL_PHASES
from emucoll.harness.scaling.profile.program_lines import Line as CountedLine
from emucoll.harness.scaling.profile.program_lines import Traffic
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure, PathSegment, StackTime
from emucoll.harness.scaling.profile.source_lines import excerpt
from emucoll.sim.causes.network import COMPUTE
from emucoll.sim.causes.trail import Cost, Line, Piece, Site

MAX_UNKNOWN_SHARE = 0.1
"""The share of the total that may rest on no fit for the total to be given."""
LARGE_BYTES = 2**30
"""The memory of a rank from which on it is the real problem of a line that also takes time."""
_BULK_BYTES = 4096
_BATCHES = ("multi_get", "multi_set")
_GIVEN = (FORM, LOOK_UP, CONNECT_PEERS)
"""What emucoll does for the user's code, at the line that defines that code."""
_PROOF_FIELDS = ("saves_s", "confirmed", "experiment")
_PATH_ACTIVITIES = {
    "store-cpu": "cpu",
    "store-bytes": "bytes",
    "backlog": "syn-retry",
    "computation": "cpu",
}
"""The names that a result's critical path has for the kinds of time, where they differ."""


class Findings:
    """Describes the ranking of one profile."""

    def __init__(
        self,
        experiments: Experiments,
        baseline: Baseline,
        computations: Sequence[Computation],
        ranking: Ranking,
        lines: Sequence[CountedLine],
    ) -> None:
        """`lines` have the counts of each line's traffic."""
        self._experiments, self._baseline, self._ranking = experiments, baseline, ranking
        self._target = experiments.spec.target
        self._computations = {each.cost: each for each in computations}
        self._lines = {(line.call.location, line.call.operation): line for line in lines}
        unknown_s = sum(each.seconds for each in ranking.judgements if not each.has_figure)
        is_known = unknown_s <= MAX_UNKNOWN_SHARE * ranking.total_s
        self.total_s = ranking.total_s if is_known else None

    def all(self, allocations: Sequence[Allocation]) -> list[Finding]:
        """Return the findings, the worst first. Memory that does not fit comes before any time."""
        min_s = MIN_FINDING_SHARE * self._ranking.total_s
        findings = [
            self._time_finding(judgement)
            for index, judgement in enumerate(self._ranking.judgements)
            if not index or judgement.seconds >= min_s or self._is_superlinear(judgement.suspect)
        ]
        limit_bytes = self._experiments.cluster.host_memory_bytes
        for allocation in reversed(allocations):
            memory = self._memory_finding(allocation)
            same_line = [each for each in findings if each.location == memory.location]
            rank_bytes = allocation.size_bytes.at(self._target)
            if allocation.size_bytes.is_supported and self._host_bytes(allocation) > limit_bytes:
                findings.insert(0, memory)
            elif same_line and same_line[0].resource == "cpu" and rank_bytes > LARGE_BYTES:
                # The line takes its time because it fills that memory.
                proof = {name: getattr(same_line[0], name) for name in _PROOF_FIELDS}
                findings.insert(findings.index(same_line[0]), replace(memory, **proof))
            else:
                findings.append(memory)
        return findings

    def _is_superlinear(self, suspect: Suspect) -> bool:
        """Return whether a suspect's traffic grows faster than the ranks."""
        line = self._counted(suspect.site)
        if line is None or suspect.activity != "traffic" or suspect.site in self._baseline.elastic:
            return False
        return any(_is_steep(line, resource) for resource in line.growth)

    def _counted(self, site: Site) -> CountedLine | None:
        return self._lines.get((location_of(site.line), site.operation))

    # -- time

    def _time_finding(self, judgement: Judgement) -> Finding:
        suspect, largest = judgement.suspect, self._baseline.largest
        seconds = judgement.seconds if judgement.has_figure else None
        at_largest_s = self._seconds_by_size(judgement).get(largest.n)
        is_comparable = largest.n < self._target and not judgement.saturates
        finding = Finding(
            entity="rank",
            phase=self._phase_of(suspect.site),
            resource="cpu" if suspect.activity == "computation" else "wait",
            kind="measured" if suspect.activity == "computation" else "simulated",
            **_growth_fields(judgement.order, judgement.has_figure),
            at_target=seconds,
            per_rank_at_target=seconds,
            in_total_at_target=seconds and seconds * self._target,
            share_at_target=seconds / self.total_s if seconds and self.total_s else None,
            largest_size=largest.n,
            at_largest_size=at_largest_s if at_largest_s and is_comparable else None,
            **self._place_fields(*self._place_of(judgement)),
            saves_s=_saving_s(judgement),
            confirmed=judgement.is_confirmed,
            experiment=judgement.experiment,
            hides=judgement.hidden and location_of(judgement.hidden.site.line),
            saves_with_hidden_s=judgement.saves_with_hidden_s if judgement.has_figure else None,
            text="",
        )
        if suspect.activity == "traffic":
            return self._with_traffic(finding, judgement)
        entity, bottleneck = self._explain(judgement)
        return replace(finding, entity=entity or "rank", **remedy_fields(bottleneck))

    def _explain(self, judgement: Judgement) -> tuple[str | None, Bottleneck | None]:
        """Return the one rank that causes a wait or a computation, if any, and the explanation."""
        cost = judgement.blame.main_cost
        match judgement.suspect.activity:
            case "computation":
                computation = self._computations.get(cost)
                who = self._name_rank(computation.only_ranks if computation else {})
                return who, explanations.explain_computation(
                    judgement, computation, who, self._target
                )
            case "sleep":
                who, is_pause = self._only_process(cost), cost.site in self._experiments.pauses
                largest = self._baseline.largest
                sleepers = largest.loads[cost].peers if cost in largest.loads else largest.n
                is_repeated = largest.calls[cost.site] > 4 * sleepers
                return who, explanations.explain_sleep(judgement, who, is_pause, is_repeated)
            case "backlog":
                return None, explanations.BACKLOG
            case _:
                return None, explanations.explain_serial(judgement)

    def _only_process(self, cost: Cost) -> str | None:
        """Return the server or the rank that has most of a cost's load."""
        if cost.kind.startswith("store"):
            return "store"
        traces = list(self._baseline.traces.values())[-2:]
        loads = {trace.n: trace.loads[cost] for trace in traces if cost in trace.loads}
        if any(load.busiest >= n for n, load in loads.items()):  # servers come after the ranks
            return "root"
        if any(3 * load.most_s < load.total_s for load in loads.values()):
            return None
        return self._name_rank({n: load.busiest for n, load in loads.items()})

    def _name_rank(self, ranks: Mapping[int, int]) -> str | None:
        """Return the rank at the target that corresponds to the given ranks of smaller sizes."""
        if self._target in ranks:
            return f"rank {ranks[self._target]}"
        for at_target in (
            set(ranks.values()),
            {self._target - (n - rank) for n, rank in ranks.items()},
            {self._target * rank // n for n, rank in ranks.items()},
        ):
            if len(at_target) == 1:
                return f"rank {at_target.pop()}"
        return None

    def _with_traffic(self, finding: Finding, judgement: Judgement) -> Finding:
        """Describe the time of a busy server by the exact count that keeps it busy."""
        site, cost = judgement.suspect.site, judgement.blame.main_cost
        line, polls = self._counted(site), site in self._baseline.elastic
        resource: Traffic = "requests"
        if site.operation.startswith((CONNECT, "open", "accept")):
            resource = "connections"
        elif cost.kind.endswith("bytes") or site.operation in _BATCHES or _moves_bulk(line):
            resource = "bytes"
        process = None if cost.kind == "latency" else self._only_process(cost)
        # The requests of a single caller wait for round trips, and not in a server's queue.
        callers = self._baseline.largest.loads.get(Cost("latency", site))
        has_clients = callers is not None and callers.total_s > 2 * callers.most_s
        server = f"the {process}" if process in ("store", "root") else process
        if not has_clients and (cost.kind != "store-bytes" and resource != "bytes"):
            server = None
        has_count = line is not None and any(line.counts[resource].values())
        is_steep = judgement.order.power > MIN_SUPERLINEAR_EXPONENT
        if line is not None and has_count:
            is_steep = _is_steep(line, resource)
        reparsing = fit_reparsing(self._baseline, cost)
        if not is_steep and reparsing and 2 * reparsing.at(self._target) > judgement.seconds:
            return replace(finding, entity="store", **remedy_fields(explanations.LONG_REQUEST))
        bottleneck = explanations.explain_traffic(judgement, resource, is_steep, server, polls)
        if site == Site(self._experiments.entry, CONNECT):
            bottleneck = explanations.STORE_CONNECTIONS
        finding = replace(finding, entity=process or "rank", **remedy_fields(bottleneck))
        if line is None or not has_count or server is None or judgement.blame.chain_site:
            return finding
        growth, counts = line.growth[resource], line.counts[resource]
        is_known = self._target in counts or (judgement.has_figure and not polls)
        count = growth.at_target if is_known else None
        growth_fields = {
            "law": growth.law,
            "laws": [growth.law],
            **exponent_fields(growth.exponent),
        }
        return replace(
            finding,
            resource=resource,
            **(growth_fields if is_known else {}),
            at_target=count,
            per_rank_at_target=count and count / self._target,
            in_total_at_target=count,
            time_at_target_s=finding.at_target,
            at_largest_size=None if self._target in counts else counts[max(counts)],
        )

    def _place_of(self, judgement: Judgement) -> tuple[Site, Sequence[Line]]:
        """Return the site to change, and its callers. The server sets the size of its backlog."""
        listening = [site for site in self._baseline.largest.calls if site.operation == LISTEN]
        if judgement.suspect.activity == "backlog" and len(listening) == 1:
            return listening[0], ()
        return judgement.suspect.site, judgement.blame.callers

    def _place_fields(self, site: Site, callers: Sequence[Line]) -> dict[str, Any]:
        if site.operation == START_SKEW:  # it passes before any code of the job runs
            return {}
        line = site.line
        is_given = site == Site(self._experiments.entry, CONNECT) or site.operation in _GIVEN
        source = linecache.getline(line.file, line.number).strip()
        return {
            "location": location_of(line),
            "caller": line.function,
            "source_line": None if is_given else source or None,
            "callers": [f"{location_of(caller)} in {caller.function}" for caller in callers],
            "excerpt": excerpt(line.file, line.number),
        }

    def _seconds_by_size(self, judgement: Judgement) -> dict[int, float]:
        """Return a suspect's time at the simulated sizes, whose paths have no computation."""
        blames = self._ranking.blames
        if judgement.suspect.activity != "computation":
            return {n: path.get(judgement.suspect, Blame()).seconds for n, path in blames.items()}
        if (computation := self._computations.get(judgement.blame.main_cost)) is None:
            return {}
        is_serial = judgement.blame.chain_site is not None
        return {n: computation.seconds.at(n) * (n if is_serial else 1) for n in blames}

    # -- memory

    def _host_bytes(self, allocation: Allocation) -> float:
        spec = self._experiments.spec
        ranks = spec.ranks_per_host or self._experiments.cluster.gpus_per_host
        return allocation.size_bytes.at(self._target) * (1 if allocation.only_ranks else ranks)

    def _memory_finding(self, allocation: Allocation) -> Finding:
        curve, who = allocation.size_bytes, self._name_rank(allocation.only_ranks)
        largest = max(allocation.measured_bytes)
        rank_bytes = curve.at(self._target) if curve.is_supported else None
        # A result gives the memory of all ranks together, and the growth of that.
        is_everywhere = not allocation.only_ranks
        total_bytes = rank_bytes and rank_bytes * (self._target if is_everywhere else 1)
        note = None
        if rank_bytes is not None and is_everywhere:
            growth = "is constant" if curve.order.law == CONSTANT else f"grows as {curve.order.law}"
            note = f"One rank needs {format_size(rank_bytes)}"
            note += "." if curve.order.law == NONE_FITS else f", which {growth}."
        host_bytes = rank_bytes and self._host_bytes(allocation)
        limit_bytes = self._experiments.cluster.host_memory_bytes
        return Finding(
            entity=who or "rank",
            phase=ALL_PHASES,
            resource="memory",
            kind="measured",
            **_growth_fields(curve.order.times(Order(is_everywhere)), curve.is_supported),
            at_target=total_bytes,
            per_rank_at_target=rank_bytes,
            in_total_at_target=total_bytes,
            largest_size=largest,
            at_largest_size=allocation.measured_bytes[largest] * (largest if is_everywhere else 1),
            growth_note=note,
            **self._place_fields(Site(allocation.line, COMPUTE), allocation.callers),
            **remedy_fields(explanations.explain_memory(host_bytes, limit_bytes, who)),
            text="",
        )

    # -- figures

    def figures(self) -> list[GrowthFigure]:
        """Return each suspect's time on the critical path by size."""
        figures = []
        for judgement in (*self._ranking.judgements, *self._hidden_at_target()):
            site, by_size = judgement.suspect.site, self._seconds_by_size(judgement)
            if self._ranking.at_target is not None:
                by_size[self._target] = judgement.seconds
            is_computation = judgement.suspect.activity == "computation"
            figure = GrowthFigure(
                entity="rank",
                phase=self._phase_of(site),
                resource="cpu" if is_computation else "wait",
                location=location_of(site.line),
                kind="measured" if is_computation else "simulated",
                unit="s",
                sizes=list(by_size),
                values=list(by_size.values()),
                **_growth_fields(judgement.order, judgement.has_figure),
                at_target=judgement.seconds if judgement.has_figure else None,
                simulated_at_target=self._ranking.at_target is not None,
            )
            figures += [figure] if by_size else []
            if is_computation and (counted := self._computations.get(judgement.blame.main_cost)):
                figures.append(self._lines_figure(counted, figure))
        return figures

    def _hidden_at_target(self) -> list[Judgement]:
        """Return the suspects that take much of a small job's time, and none at the target."""
        largest, judged = (
            self._baseline.largest,
            {each.suspect for each in self._ranking.judgements},
        )
        return [
            Judgement(suspect, blame, 0.0, Order(), is_supported=False)
            for suspect, blame in self._ranking.blames[largest.n].items()
            if suspect not in judged and blame.seconds > MIN_FINDING_SHARE * largest.total_s
        ]

    def _lines_figure(self, computation: Computation, time: GrowthFigure) -> GrowthFigure:
        """Return the lines that the busiest rank executes in a computation."""
        counts = computation.counts.values()
        is_supported = all(count.is_supported for count in counts)
        return replace(
            time,
            resource="lines",
            unit="",
            values=[sum(count.at(n) for count in counts) for n in time.sizes],
            **_growth_fields(max(count.order for count in counts), is_supported),
            at_target=sum(count.at(self._target) for count in counts) if is_supported else None,
        )

    def stacks(self) -> list[StackTime]:
        """Return the time at the target by call stack; nothing if the total is not known."""
        stacks = []
        for judgement in self._ranking.judgements if self.total_s else ():
            (site, activity), stacks_s = judgement.suspect, judgement.blame.stacks_s
            what = {
                "chain": f"{site.operation}, in a chain of ranks",
                "backlog": "full accept queue",
            }
            for callers, seconds in stacks_s.items():
                frames = [
                    f"{line.function} ({location_of(line)})" for line in (*callers, site.line)
                ]
                stack = StackTime(
                    frames=[*frames, what.get(activity, site.operation)],
                    activity="computation" if activity == "computation" else "waiting",
                    seconds=judgement.seconds * seconds / sum(stacks_s.values()),
                )
                stacks.append(stack)
        return stacks

    def path_segments(self, trace: Trace) -> list[PathSegment]:
        """Return a trace's critical path, in segments of one process and phase."""

        def describe(piece: Piece) -> tuple[str, str, str]:
            process = piece.call.rank if piece.process is None and piece.call else piece.process
            who = f"rank {process or 0}" if (process or 0) < trace.n else "root"
            who = "store" if piece.kind.startswith("store") else who
            phase = (
                self._experiments.noun if piece.call is None else self._phase_of(piece.call.site)
            )
            return who, phase, _PATH_ACTIVITIES.get(piece.kind, piece.kind)

        segments, from_s = [], 0.0
        for (who, phase, what), pieces in groupby(trace.path, key=describe):
            until_s = from_s + sum(piece.seconds for piece in pieces)
            segments.append(
                PathSegment(who=who, phase=phase, what=what, from_s=from_s, until_s=until_s)
            )
            from_s = until_s
        return segments

    def _phase_of(self, site: Site) -> str:
        if site.operation == START_SKEW:
            return START_SKEW
        return (
            self._experiments.noun
            if site.operation == COMPUTE
            else f"{self._experiments.noun}.{site.operation}"
        )


def _saving_s(judgement: Judgement) -> float | None:
    if not judgement.has_figure or (saves_s := judgement.saves_s) is None:
        return None
    # A removal reorders some queues. A saving just above the line's own time would only puzzle.
    return judgement.seconds if 1 < saves_s / judgement.seconds < 1.05 else saves_s


def _moves_bulk(line: CountedLine | None) -> bool:
    """Return whether a line's requests are long, or become longer in a larger job."""
    if line is None or not any(line.counts["requests"].values()):
        return False
    requests, sizes = line.counts["requests"], line.counts["bytes"]
    each = [sizes[n] / requests[n] for n in sorted(requests) if requests[n]][-2:]
    return each[-1] > _BULK_BYTES or each[-1] > 1.5 * each[0]


def _is_steep(line: CountedLine, resource: Traffic) -> bool:
    exponent = line.growth[resource].exponent
    return exponent is not None and exponent.value > MIN_SUPERLINEAR_EXPONENT


def _growth_fields(order: Order, is_supported: bool) -> dict[str, Any]:
    if not is_supported:
        return {"law": NONE_FITS, "laws": [], "exponent": None, "low": None, "high": None}
    power = float(order.power)
    return {"law": order.law, "laws": [order.law], "exponent": power, "low": power, "high": power}
