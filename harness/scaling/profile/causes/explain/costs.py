"""Turns impacts and allocations into the costs of a profile."""

import linecache
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.results.analysis.curves import (
    LINEAR,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    ONE,
    as_guess,
    sum_of,
    term,
)
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.runtime.script.lines import is_users_own
from emucoll.harness.scaling.profile.causes.explain import explanations
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.computation import Computation
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.line_times import SURPRISING_SHARE, RunTimes
from emucoll.harness.scaling.profile.causes.measure.memory import Allocation
from emucoll.harness.scaling.profile.causes.measure.traced_run import CONNECT, LISTEN, Trace
from emucoll.harness.scaling.profile.causes.model.blame import Blame, Cause
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Impact
from emucoll.harness.scaling.profile.causes.model.loads import fit_reparsing
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.costs import (
    MIN_SUPERLINEAR_EXPONENT,
    JobCost,
    Place,
    Proof,
    Quantity,
)
from emucoll.harness.scaling.profile.job_stacks import REST
from emucoll.harness.scaling.profile.known_bottlenecks import Bottleneck
from emucoll.harness.scaling.profile.phases import ALL_PHASES, CONNECT_PEERS, FORM, LOOK_UP
from emucoll.harness.scaling.profile.program_lines import Line as CountedLine
from emucoll.harness.scaling.profile.program_lines import Traffic
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.schema import PathSegment, SeenStacks, StackTime
from emucoll.harness.scaling.profile.source_lines import excerpt
from emucoll.sim.causes.network import COMPUTE
from emucoll.sim.causes.trail import Cost, Line, Piece, Site

LARGE_BYTES = 2**30
"""The memory of a rank from which on it is the real problem of a line that also takes time."""
_BULK_BYTES = 4096
_CLEARLY_LONGER = 1.5
"""At the next size, a request that grows with the job doubles. Any other only gains digits."""
_ROUNDING_S = 1e-9
_BATCHES = ("multi_get", "multi_set")
_DONE_BY_EMUCOLL = (FORM, LOOK_UP, CONNECT_PEERS)
"""What emucoll does for the user's code, at the line that defines that code."""
_PATH_ACTIVITIES = {
    "store-cpu": "cpu",
    "store-bytes": "bytes",
    "backlog": "syn-retry",
    "computation": "cpu",
}
"""The names that a result's critical path has for the kinds of time, where they differ."""


class CostsOfLines:
    """Describes what the simulations of one profile have shown."""

    def __init__(
        self,
        experiments: Experiments,
        baseline: Baseline,
        computations: Sequence[Computation],
        breakdown: Breakdown,
        lines: Sequence[CountedLine],
    ) -> None:
        """`lines` have the counts of each line's traffic."""
        self._experiments, self._baseline, self._breakdown = experiments, baseline, breakdown
        self._target = experiments.spec.target
        self._is_explained = experiments.spec.explains or not breakdown.is_sampled
        self._computations = {computation.cost: computation for computation in computations}
        self._lines = {(line.call.location, line.call.operation): line for line in lines}

    def times(self) -> list[JobCost]:
        """Return the cost of each impact, in their order."""
        return list(map(self._time_cost, self._breakdown.impacts))

    def _is_superlinear(self, cause: Cause) -> bool:
        """Return whether a cause's traffic grows faster than the ranks."""
        line = self._traffic_at(cause.site)
        if line is None or cause.activity != "traffic" or cause.site in self._baseline.elastic:
            return False
        return any(count.is_superlinear for count in line.quantities.values())

    def _traffic_at(self, site: Site) -> CountedLine | None:
        return self._lines.get((location_of(site.line), site.operation))

    # -- time

    def _time(self, impact: Impact) -> Quantity:
        """Return a cause's time on the critical path by size."""
        site = impact.cause.site
        values = self._seconds_by_size(impact)
        # The run of the target leaves the computation of a large AllGather projected.
        is_sampled = self._breakdown.is_sampled and impact.time.low == impact.time.high
        is_traced = self._breakdown.at_target is not None
        if is_sampled or is_traced:
            values[self._target] = impact.seconds
        # A traced run only charges a computation's fitted time, so that still counts as projected.
        is_observed = is_sampled or (is_traced and not impact.is_computation)
        time = Quantity(
            resource="cpu" if impact.is_computation else "wait",
            values=values,
            growth=impact.growth,
            at_target=impact.time,
            is_projected=not is_observed,
            is_withheld=impact.saturates or (impact.is_unforeseen and not impact.time.is_supported),
            kind="measured" if impact.is_computation else "simulated",
            phase=self._phase_of(site),
            location=location_of(site.line),
        )
        # `decide` gives a `failure` to a growth that the samples contradict.
        is_refuted = impact.growth.failure is not None and is_sampled
        if time.has_figure and not is_refuted:
            return time
        reason = NOT_ENOUGH_SIZES if len(self._baseline.traces) < MIN_POINTS else NONE_FITS
        return replace(time, growth=replace(as_guess(time.growth, reason), exponent=None))

    def _time_cost(self, impact: Impact) -> JobCost:
        time = self._time(impact)
        # A small cause has no simulated saving, so rank it by its time, but not above the top one.
        top_weight_s = max(impact.weight for impact in self._breakdown.impacts)
        is_untested = impact.saves_s is None
        cost = JobCost(
            amount=time,
            place=self._place(*self._site_to_change(impact)),
            proof=Proof(
                saves_s=_saving_s(impact) if time.has_figure else None,
                confirmed=impact.is_confirmed,
                experiment=impact.experiment,
                hides=impact.hidden and location_of(impact.hidden.site.line),
                saves_with_hidden_s=impact.saves_with_hidden_s if time.has_figure else None,
            ),
            weight_s=min(impact.seconds, top_weight_s) if is_untested else impact.weight,
            is_always_listed=self._is_superlinear(impact.cause),
        )
        if not self._is_explained:
            # Nothing in the line itself would tell a reader why longer keys make it slower.
            is_long = self._is_mostly_reparsing(Cost("store-cpu", impact.cause.site), impact)
            return replace(cost, bottleneck=explanations.LONG_REQUEST) if is_long else cost
        if impact.is_unforeseen:
            return self._as_unforeseen(cost, impact)
        if impact.cause.activity == "traffic":
            return self._with_traffic(cost, impact)
        entity, bottleneck = self._explain(impact)
        return replace(cost, amount=replace(time, entity=entity or "rank"), bottleneck=bottleneck)

    def _as_unforeseen(self, cost: JobCost, impact: Impact) -> JobCost:
        """Describe a cost that only a large job has shown, and that no experiment has tested."""
        note = None
        if impact.at_least_s and not cost.amount.has_figure:
            note = f"It takes at least {format_duration(impact.at_least_s)} (simulated)."
        bottleneck = None
        if impact.is_lower_bound or impact.seconds > SURPRISING_SHARE * self._breakdown.total_s:
            line = impact.cause.site.line
            is_in_growing_loop = impact.is_computation and any(
                line in known.counts and known.counts[line].order > ONE
                for known in self._computations.values()
            )
            largest = self._baseline.largest.n
            bottleneck = explanations.explain_unforeseen(impact, largest, is_in_growing_loop)
        who = "rank" if impact.only_rank is None else f"rank {impact.only_rank}"
        return replace(
            cost,
            amount=replace(cost.amount, entity=who),
            bottleneck=bottleneck,
            note=note,
            is_lower_bound=impact.is_lower_bound,
            has_stalled_target=impact.has_stalled_target,
        )

    def _explain(self, impact: Impact) -> tuple[str | None, Bottleneck | None]:
        """Return the one rank that causes a wait or a computation, if any, and the explanation."""
        cost = impact.blame.main_cost
        match impact.cause.activity:
            case "computation":
                computation = self._computations.get(cost)
                is_alone = computation is not None and not impact.is_of_several_ranks
                who = self._name_rank(computation.only_ranks if computation and is_alone else {})
                return who, explanations.explain_computation(impact, computation, who, self._target)
            case "sleep":
                who = self._dominant_process(cost)
                is_pause = cost.site in self._experiments.pauses
                largest = self._baseline.largest
                sleepers = largest.loads[cost].peers if cost in largest.loads else largest.n
                is_repeated = largest.calls[cost.site] > 4 * sleepers
                return who, explanations.explain_sleep(impact, who, is_pause, is_repeated)
            case "backlog":
                return None, explanations.BACKLOG
            case _:
                return None, explanations.explain_serial(impact)

    def _dominant_process(self, cost: Cost) -> str | None:
        """Return the server or the rank that has at least a third of a cost's load."""
        if cost.kind == "latency":  # it keeps no process busy
            return None
        if cost.kind.startswith("store"):
            return "store"
        traces = list(self._baseline.traces.values())[-2:]
        loads = {trace.n: trace.loads[cost] for trace in traces if cost in trace.loads}
        if any(load.busiest >= n for n, load in loads.items()):  # servers come after the ranks
            return "root"
        is_spread_out = any(3 * load.most_s < load.total_s for load in loads.values())
        if is_spread_out:
            return None
        return self._name_rank({n: load.busiest for n, load in loads.items()})

    def _name_rank(self, ranks: Mapping[int, int]) -> str | None:
        """Return the rank at the target that corresponds to the given ranks of smaller sizes."""
        if self._target in ranks:
            return f"rank {ranks[self._target]}"
        same_rank = set(ranks.values())
        same_distance_from_end = {self._target - (n - rank) for n, rank in ranks.items()}
        same_fraction = {self._target * rank // n for n, rank in ranks.items()}
        for at_target in (same_rank, same_distance_from_end, same_fraction):
            if len(at_target) == 1:
                return f"rank {at_target.pop()}"
        return None

    def _with_traffic(self, job_cost: JobCost, impact: Impact) -> JobCost:
        """Explain the time of a line's traffic. If it keeps a server busy, the cost's amount
        becomes the count of requests, bytes or connections. Otherwise it stays the time.
        """
        site, main_cost = impact.cause.site, impact.blame.main_cost
        traffic = self._traffic_at(site)
        resource = _resource_of(site, main_cost, traffic)
        if traffic is None and self._has_growing_batches(site):
            resource = "bytes"
        if traffic is not None and any(traffic.counts[resource].values()):
            count = traffic.quantities[resource]
            is_superlinear = count.is_superlinear
        else:  # only a program counts its traffic
            count = None
            is_superlinear = impact.order.power > MIN_SUPERLINEAR_EXPONENT

        is_reparsing = self._is_mostly_reparsing(main_cost, impact)
        if is_reparsing and not is_superlinear:
            time = replace(job_cost.amount, entity="store")
            return replace(job_cost, amount=time, bottleneck=explanations.LONG_REQUEST)

        server = self._busy_server(main_cost, resource)
        is_polling = site in self._baseline.elastic
        if site == Site(self._experiments.entry, CONNECT):
            cause = explanations.STORE_CONNECTIONS
        else:
            cause = explanations.explain_traffic(
                impact, resource, is_superlinear, server, is_polling
            )
        if is_reparsing:  # the time then grows faster than the traffic
            cause = cause._replace(cause=f"{cause.cause} {explanations.LONG_REQUEST.cause}")
        time = replace(job_cost.amount, entity=self._dominant_process(main_cost) or "rank")
        if count is None or server is None or impact.blame.chain_site:
            return replace(job_cost, amount=time, bottleneck=cause)

        count = replace(count, entity=time.entity)
        # Polls depend on timing, so withhold their projected count, like that of an unknown time.
        if count.is_projected and (is_polling or not time.has_figure):
            count = replace(count, growth=time.growth, is_withheld=True)
        return replace(job_cost, amount=count, time=time, ranks=self._target, bottleneck=cause)

    def _has_growing_batches(self, site: Site) -> bool:
        """Return whether the store has seen a site's lists of keys get longer in a larger job."""
        lengths = []
        for trace in self._baseline.traces.values():
            if site in trace.batches and trace.batches[site].pass_s:
                lengths.append(trace.batches[site].reads_s / trace.batches[site].pass_s)
        return len(lengths) > 1 and lengths[-1] > _CLEARLY_LONGER * lengths[-2]

    def _is_mostly_reparsing(self, cost: Cost, impact: Impact) -> bool:
        reparsing = fit_reparsing(self._baseline, cost)
        return reparsing is not None and 2 * reparsing.at(self._target) > impact.seconds

    def _busy_server(self, cost: Cost, resource: Traffic) -> str | None:
        """Return the store, the root or the rank in whose queue a cost's traffic waits."""
        callers = self._baseline.largest.loads.get(Cost("latency", cost.site))
        has_several_callers = callers is not None and callers.total_s > 2 * callers.most_s
        moves_bytes = cost.kind == "store-bytes" or resource == "bytes"
        if not (has_several_callers or moves_bytes):
            return None  # the requests of a single caller wait only for their round trips
        process = self._dominant_process(cost)
        return f"the {process}" if process in ("store", "root") else process

    def _site_to_change(self, impact: Impact) -> tuple[Site, Sequence[Line]]:
        """Return the site to change, and its callers. The server sets the size of its backlog."""
        listening = [site for site in self._baseline.largest.calls if site.operation == LISTEN]
        if impact.cause.activity == "backlog" and len(listening) == 1:
            return listening[0], ()
        return impact.cause.site, impact.blame.callers

    def _place(self, site: Site, callers: Sequence[Line]) -> Place:
        if site.operation in (START_SKEW, DOWNTIME):  # no code of the job runs meanwhile
            return Place()
        line = site.line
        place = Place(
            location=location_of(line),
            caller=line.function,
            callers=[f"{location_of(caller)} in {caller.function}" for caller in callers],
            excerpt=excerpt(line.file, line.number),
        )
        # emucoll's own work is only booked at this line, so do not quote the line as its source.
        if site == Site(self._experiments.entry, CONNECT) or site.operation in _DONE_BY_EMUCOLL:
            return place
        own = [frame for frame in (*callers, line) if is_users_own(frame.file)]
        return place._replace(
            source_line=linecache.getline(line.file, line.number).strip() or None,
            user_location=location_of(own[-1]) if own else None,
        )

    def _seconds_by_size(self, impact: Impact) -> dict[int, float]:
        """Return a cause's time at the simulated sizes, whose paths have no computation."""
        blames = self._breakdown.blames
        if impact.is_computation and impact.is_refuted:
            return dict(impact.sampled_s)
        if not impact.is_computation:
            traced_s = {n: path.get(impact.cause, Blame()).seconds for n, path in blames.items()}
            return traced_s | dict(impact.sampled_s)
        computation = self._computations.get(impact.blame.main_cost)
        timed_sizes = computation.timed_sizes if computation else ()
        return {n: impact.growth.at(n) for n in sorted({*blames, *timed_sizes})}

    # -- memory

    def memory(self, allocation: Allocation, times: Sequence[JobCost]) -> JobCost:
        """Return the cost of a line's memory. `times` are the costs in time."""
        cluster = self._experiments.cluster
        who = self._name_rank(allocation.only_ranks)
        per_rank = Quantity.of(
            allocation.measured_bytes,
            allocation.size_bytes,
            self._target,
            resource="memory",
            entity=who or "rank",
            phase=ALL_PHASES,
            location=location_of(allocation.line),
        )
        rank_bytes = per_rank.at_target.value
        if allocation.only_ranks:
            cost, host_bytes = JobCost(amount=per_rank), rank_bytes
        else:
            ranks_per_host = self._experiments.spec.ranks_per_host or cluster.gpus_per_host
            cost, host_bytes = self._in_all_ranks(per_rank), rank_bytes * ranks_per_host
        place = self._place(Site(allocation.line, COMPUTE), allocation.callers)
        if not cost.amount.has_figure:
            bottleneck = explanations.explain_memory(None, cluster.host_memory_bytes, who)
            return replace(cost, note=None, place=place, bottleneck=bottleneck)
        # All costs are ranked by one weight, for which bytes are converted to seconds.
        proof, weight_s = Proof(), cost.in_seconds(cost.amount.at_target.value)
        for time in times:
            computes_here = (time.place.location, time.amount.resource) == (place.location, "cpu")
            if computes_here and rank_bytes > LARGE_BYTES:
                # The memory is the cause of that CPU time, so it comes first, with the same proof.
                proof, weight_s = time.proof, weight_s + (time.weight_s or 0.0)
        return replace(
            cost,
            place=place,
            proof=proof,
            bottleneck=explanations.explain_memory(host_bytes, cluster.host_memory_bytes, who),
            # Constant memory is no bottleneck of a large job, so it comes last.
            weight_s=weight_s if per_rank.growth.order > ONE else 0.0,
            is_prohibitive=host_bytes > cluster.host_memory_bytes,
            is_always_listed=True,
        )

    def _in_all_ranks(self, per_rank: Quantity) -> JobCost:
        """Return memory that every rank allocates as their sum, which is what a result gives."""
        rank_bytes, growth = per_rank.at_target.value, per_rank.growth
        total = replace(
            per_rank,
            values={n: n * value for n, value in per_rank.values.items()},
            growth=growth.times(term(1.0, LINEAR)),
            at_target=per_rank.at_target.scaled_to(rank_bytes * self._target),
            is_withheld=not per_rank.has_figure,
        )
        trend = "is constant" if growth.order == ONE else f"grows as {growth.law}"
        note = f"One rank needs {format_size(rank_bytes)}, which {trend}."
        return JobCost(amount=total, ranks=self._target, note=note)

    # -- figures

    def quantities(self) -> Iterator[Quantity]:
        """Yield each cause's time, and the lines that the busiest rank executes in a loop."""
        for impact in (*self._breakdown.impacts, *self._hidden_at_target()):
            time = self._time(impact)
            yield time
            loop = Site(impact.loop or impact.line, impact.cause.site.operation)
            computation = self._computations.get(Cost("computation", loop))
            if computation is not None and not (impact.is_unforeseen and self._is_explained):
                executed_lines = sum_of(computation.counts.values(), self._target)
                yield replace(
                    time,
                    resource="lines",
                    values={n: executed_lines.at(n) for n in time.values},
                    growth=executed_lines,
                    at_target=executed_lines.estimate(self._target),
                    is_projected=True,
                    is_withheld=not executed_lines.estimate(self._target).is_supported,
                )

    def _hidden_at_target(self) -> list[Impact]:
        """Return the causes that take much of a small job's time, and none at the target."""
        largest = self._baseline.largest
        nothing = as_guess(term(0.0))
        at_target = {impact.cause for impact in self._breakdown.impacts}
        return [
            Impact(cause, blame, nothing.estimate(self._target), nothing)
            for cause, blame in self._breakdown.blames[largest.n].items()
            if cause not in at_target and blame.seconds > MIN_FINDING_SHARE * largest.total_s
        ]

    def stacks(self) -> list[StackTime]:
        """Return the time at the target by call stack."""
        stacks = []
        for impact in self._breakdown.impacts:
            site, activity = impact.cause
            stacks_s = impact.blame.stacks_s
            leaf_labels = {
                "chain": f"{site.operation}, in a chain of ranks",
                "backlog": "full accept queue",
            }
            for callers, seconds in stacks_s.items():
                stack = StackTime(
                    frames=_frames(
                        (*callers, site.line), leaf_labels.get(activity, site.operation)
                    ),
                    activity="computation" if activity == "computation" else "waiting",
                    seconds=impact.seconds * seconds / sum(stacks_s.values()),
                )
                stacks.append(stack)
        return stacks

    def seen_stacks(self, runs: Sequence[RunTimes]) -> SeenStacks:
        """Return the stacks of one run, for a job whose time at the target has no figure. It is the
        largest that has finished, unless a line has shown only in one that was stopped.
        """
        finished = [run for run in runs if run.is_finished]
        stopped_at = {impact.line for impact in self._breakdown.impacts if impact.is_lower_bound}
        stopped = [
            run
            for run in runs
            if any(time.stack[-1] in stopped_at and time.least_s for time in run.lines.values())
        ]
        if run := max(stopped or finished, key=lambda run: run.n, default=None):
            stacks = [
                StackTime(
                    frames=_frames(time.stack, time.operation),
                    activity="computation" if key.is_computation else "waiting",
                    # A run that is stopped in its dry run has no virtual time yet.
                    seconds=time.seconds if run.total_s else time.rank_s,
                )
                for key, time in run.lines.items()
            ]
            # A large AllGather is computed without running the user's lines.
            rest_s = run.total_s - sum(stack.seconds for stack in stacks)
            stacks.append(StackTime(frames=[REST], activity="waiting", seconds=rest_s))
            stacks = [stack for stack in stacks if stack.seconds > _ROUNDING_S]
            return SeenStacks(n=run.n, is_lower_bound=not run.is_finished, stacks=stacks)
        n = self._baseline.largest.n
        stacks = [
            StackTime(
                frames=_frames((*callers, site.line), site.operation),
                activity="waiting",
                seconds=seconds,
            )
            for (site, _), blame in self._breakdown.blames[n].items()
            for callers, seconds in blame.stacks_s.items()
        ]
        return SeenStacks(n=n, is_lower_bound=False, stacks=stacks)

    def path_segments(self, trace: Trace) -> list[PathSegment]:
        """Return a trace's critical path, in segments of one process and phase."""

        def describe(piece: Piece) -> tuple[str, str, str]:
            process = piece.process
            phase = self._experiments.noun
            if piece.call is not None:
                phase = self._phase_of(piece.call.site)
                if process is None:
                    process = piece.call.rank
            who = f"rank {process or 0}"
            if piece.kind.startswith("store"):
                who = "store"
            elif process is not None and process >= trace.n:  # servers come after the ranks
                who = "root"
            return who, phase, _PATH_ACTIVITIES.get(piece.kind, piece.kind)

        segments = []
        from_s = 0.0
        for (who, phase, what), pieces in groupby(trace.path, key=describe):
            until_s = from_s + sum(piece.seconds for piece in pieces)
            segments.append(
                PathSegment(who=who, phase=phase, what=what, from_s=from_s, until_s=until_s)
            )
            from_s = until_s
        return segments

    def _phase_of(self, site: Site) -> str:
        if site.operation in (START_SKEW, DOWNTIME):
            return site.operation
        noun = self._experiments.noun
        return noun if site.operation == COMPUTE else f"{noun}.{site.operation}"


def _frames(lines: Sequence[Line], leaf: str) -> list[str]:
    return [*(f"{line.function} ({location_of(line)})" for line in lines), leaf]


def _saving_s(impact: Impact) -> float | None:
    if (saves_s := impact.saves_s) is None:
        return None
    # A removal reorders queues, and may save a little more than the line takes. That would only
    # puzzle, so report the line's own time then.
    return impact.seconds if 1 < saves_s / impact.seconds < 1.05 else saves_s


def _resource_of(site: Site, main_cost: Cost, line: CountedLine | None) -> Traffic:
    """Return the kind of traffic that explains a site's time."""
    if site.operation.startswith((CONNECT, "open", "accept")):
        return "connections"
    if main_cost.kind.endswith("bytes") or site.operation in _BATCHES or _moves_bulk(line):
        return "bytes"
    return "requests"


def _moves_bulk(line: CountedLine | None) -> bool:
    """Return whether a line's requests are long, or become longer in a larger job."""
    if line is None or not any(line.counts["requests"].values()):
        return False
    requests, sizes = line.counts["requests"], line.counts["bytes"]
    mean_bytes = [sizes[n] / requests[n] for n in sorted(requests) if requests[n]][-2:]
    return mean_bytes[-1] > _BULK_BYTES or mean_bytes[-1] > _CLEARLY_LONGER * mean_bytes[0]
