"""Turns impacts and allocations into the costs of a profile."""

import linecache
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.results.analysis.curves import (
    LINEAR,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    ONE,
    as_guess,
    term,
)
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.runtime.script.lines import is_users_own
from emucoll.harness.scaling.estimate.breakdown import Breakdown, Impact
from emucoll.harness.scaling.estimate.fits import fit_largest
from emucoll.harness.scaling.estimate.recording.calls import (
    COMPUTE,
    CONNECT,
    LISTEN,
    STEPS_OF_EMUCOLL,
    Site,
    UsersCode,
)
from emucoll.harness.scaling.estimate.recording.causes import CauseTime
from emucoll.harness.scaling.estimate.recording.source_lines import excerpt
from emucoll.harness.scaling.estimate.recording.users_lines import Line, location_of
from emucoll.harness.scaling.estimate.trial import (
    NOTABLE_S,
    Trial,
)
from emucoll.harness.scaling.profile.causes.explain import explanations
from emucoll.harness.scaling.profile.causes.measure.experiment import Removal
from emucoll.harness.scaling.profile.causes.measure.memory import Allocation
from emucoll.harness.scaling.profile.costs import (
    MIN_SUPERLINEAR_EXPONENT,
    JobCost,
    Place,
    Proof,
    Quantity,
)
from emucoll.harness.scaling.profile.phases import ALL_PHASES
from emucoll.harness.scaling.profile.program_lines import Line as CountedLine
from emucoll.harness.scaling.profile.program_lines import Traffic
from emucoll.harness.scaling.profile.schema import Experiment
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import Cluster

LARGE_BYTES = 2**30
"""The memory of a rank from which on it is the real problem of a line that also takes time."""
_BULK_BYTES = 4096
_CLEARLY_LONGER = 1.5
"""At the next size, a request that grows with the job doubles. Any other only gains digits."""
_BATCHES = ("multi_get", "multi_set")
_MIN_FIGURE_SHARE = 0.1
_MIN_HIDDEN_SHARE = 0.5
"""The share of a cause's time that another must take over to count as hidden by it."""


class CostsOfLines:
    """Describes what the runs of one profile have shown."""

    def __init__(
        self,
        spec: ProfileSpec,
        cluster: Cluster,
        code: UsersCode,
        runs: Sequence[Trial],
        breakdown: Breakdown,
        lines: Sequence[CountedLine],
    ) -> None:
        """`runs` have finished. `lines` have the counts of each line's traffic."""
        self._spec, self._cluster, self._code, self._target = spec, cluster, code, spec.target
        self._runs, self._breakdown = runs, breakdown
        self._lines = {(line.call.location, line.call.operation): line for line in lines}

    def times(self, removal: Removal | None) -> list[JobCost]:
        """Return the cost of each impact. `removal` has left out one of them."""
        return [self._time_cost(impact, removal) for impact in self._breakdown.impacts]

    def _is_superlinear(self, impact: Impact) -> bool:
        """Return whether a cause's traffic grows faster than the ranks."""
        line = self._traffic_at(impact.cause.site)
        if line is None or impact.cause.activity != "traffic" or impact.seen.is_polling:
            return False
        return any(count.is_superlinear for count in line.quantities.values())

    def _traffic_at(self, site: Site) -> CountedLine | None:
        return self._lines.get((location_of(site.line), site.operation))

    # -- time

    def _time(self, impact: Impact) -> Quantity:
        """Return a cause's time by size."""
        site, activity = impact.cause
        time = Quantity(
            resource="cpu" if activity == "computation" else "wait",
            values=dict(sorted(impact.seconds_by_size.items())) or {impact.n: impact.least_s},
            growth=impact.growth,
            at_target=impact.time,
            is_projected=self._target not in impact.seconds_by_size,
            is_withheld=not impact.time.is_supported,
            kind="measured" if activity == "computation" else "simulated",
            phase=self._code.phase_of(site.operation),
            location=location_of(site.line),
        )
        if time.has_figure:
            return time
        reason = NOT_ENOUGH_SIZES if len(self._runs) < MIN_POINTS else NONE_FITS
        return replace(time, growth=replace(as_guess(time.growth, reason), exponent=None))

    def _time_cost(self, impact: Impact, removal: Removal | None) -> JobCost:
        time, who = self._time(impact), self._name_only_rank(impact)
        cost = JobCost(
            amount=replace(time, entity=who or "rank"),
            place=self._place(*self._site_to_change(impact)),
            proof=self._proof(impact, removal) if time.has_figure else Proof(),
            weight_s=impact.time.value,
            is_lower_bound=impact.has_stopped_run,
            is_always_listed=self._is_superlinear(impact),
        )
        if impact.least_s and not time.has_figure:
            note = f"The job spends at least {format_duration(impact.least_s)} here ({time.kind})."
            cost = replace(cost, note=note)
        if impact.may_never_end:
            return replace(cost, bottleneck=explanations.explain_stop(impact))
        if impact.has_stopped_run:  # an overloaded server holds up everything else
            cost = replace(cost, weight_s=self._breakdown.total.value)
        match impact.cause.activity:
            case "traffic":
                return self._with_traffic(cost, impact, who)
            case "computation":
                is_serial = self._runs[-1].is_serial(impact.cause.site.line)
                bottleneck = explanations.explain_computation(impact, who, is_serial)
                return replace(cost, bottleneck=bottleneck)
            case "sleep":
                return replace(cost, bottleneck=explanations.explain_sleep(impact, who))
            case "backlog":
                return replace(cost, bottleneck=explanations.BACKLOG)

    def _proof(self, impact: Impact, removal: Removal | None) -> Proof:
        """Return the share of a line's time that a run without it has saved, if there was one."""
        if removal is None or removal.cause != impact.cause:
            return Proof()
        _, whole, without = removal
        before_s = {time.cause: time.seconds for time in whole.causes}
        saved_s, own_s = whole.reached_s - without.reached_s, before_s[impact.cause]
        experiment = Experiment(n=whole.n, with_s=whole.reached_s, without_s=without.reached_s)
        share_at_target = impact.time.value / self._breakdown.total.value
        if own_s / whole.reached_s < _MIN_HIDDEN_SHARE * share_at_target:
            return Proof(experiment=experiment)  # other costs lead there, which says nothing
        gained_s = {
            time.cause: time.seconds - before_s.get(time.cause, 0.0) for time in without.causes
        }
        hidden = max(gained_s, key=gained_s.__getitem__, default=impact.cause)
        is_hiding = gained_s.get(hidden, 0.0) > _MIN_HIDDEN_SHARE * own_s
        # A removal reorders queues, and may so save a little more than the line takes.
        share = min(1.0, max(0.0, saved_s / own_s))
        return Proof(
            saves_s=share * impact.time.value,
            confirmed=share > 0.5,
            experiment=experiment,
            hides=location_of(hidden.site.line) if is_hiding else None,
        )

    def _name_only_rank(self, impact: Impact) -> str | None:
        """Return the one rank that executes a line, if the others do not."""
        ranks: dict[int, int | None] = {}
        for run in self._runs[-2:]:
            if impact.cause.activity != "computation":
                if time := next((each for each in run.causes if each.cause == impact.cause), None):
                    ranks[run.n] = time.only_rank
            elif computed := run.computation_at(impact.cause.site.line):
                if computed.seconds > NOTABLE_S:
                    ranks[run.n] = computed.rank if computed.is_alone else None
                elif run is self._runs[-1]:
                    return None
        if ranks.get(self._runs[-1].n) is None:
            return None
        return self._name_rank({n: rank for n, rank in ranks.items() if rank is not None})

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

    def _with_traffic(self, job_cost: JobCost, impact: Impact, who: str | None) -> JobCost:
        """Explain the time of a line's traffic. If it keeps a server busy, the cost's amount
        becomes the count of requests, bytes or connections. Otherwise it stays the time.
        """
        site, seen = impact.cause.site, impact.seen
        traffic = self._traffic_at(site)
        resource = _resource_of(seen, traffic)
        if traffic is not None and any(traffic.counts[resource].values()):
            count = traffic.quantities[resource]
            is_superlinear = count.is_superlinear
        else:  # only a program counts its traffic
            count = None
            is_superlinear = impact.order.power > MIN_SUPERLINEAR_EXPONENT

        process = {"store": "store", "root": "root"}.get(seen.kind.partition("-")[0], who)
        time = replace(job_cost.amount, entity=process or "rank")
        is_reparsing = seen.kind == "store-reparsing"
        if is_reparsing and (seen.only_rank is not None or not is_superlinear):
            return replace(job_cost, amount=time, bottleneck=explanations.LONG_REQUEST)
        server = None  # the requests of a single caller wait only for their round trips
        if seen.kind != "latency":
            server = f"the {process}" if process in ("store", "root") else process
        if seen.kind == "cpu" and resource == "connections":
            server = server or "the rank that accepts them"
        if site == Site(self._code.entry, CONNECT):
            cause = explanations.STORE_CONNECTIONS
        else:
            cause = explanations.explain_traffic(impact, resource, is_superlinear, server)
        if is_reparsing:  # the time then grows faster than the traffic
            cause = cause._replace(cause=f"{cause.cause} {explanations.LONG_REQUEST.cause}")
        if count is None or server is None or impact.chain_site:
            return replace(job_cost, amount=time, bottleneck=cause)

        count = replace(count, entity=time.entity)
        if count.is_projected and not time.has_figure:
            count = replace(count, growth=time.growth, is_withheld=True)
        return replace(job_cost, amount=count, time=time, ranks=self._target, bottleneck=cause)

    def _site_to_change(self, impact: Impact) -> tuple[Site, Sequence[Line]]:
        """Return the site to change, and its callers. The server sets the size of its backlog."""
        listening = {call.site for call in self._runs[-1].made_calls if call.operation == LISTEN}
        if impact.cause.activity == "backlog" and len(listening) == 1:
            return listening.pop(), ()
        return impact.cause.site, impact.seen.callers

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
        if site == Site(self._code.entry, CONNECT) or site.operation in STEPS_OF_EMUCOLL:
            return place
        own = [frame for frame in (*callers, line) if is_users_own(frame.file)]
        return place._replace(
            source_line=linecache.getline(line.file, line.number).strip() or None,
            user_location=location_of(own[-1]) if own else None,
        )

    # -- memory

    def memory(self, allocation: Allocation, times: Sequence[JobCost]) -> JobCost:
        """Return the cost of a line's memory. `times` are the costs in time."""
        cluster = self._cluster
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
            ranks_per_host = self._spec.ranks_per_host or cluster.gpus_per_host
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
        """Yield each cause's time, also of those that only matter in a smaller job."""
        yield from map(self._time, self._breakdown.impacts)
        known, nothing = {impact.cause for impact in self._breakdown.impacts}, as_guess(term(0.0))
        hidden = {
            time.cause: time
            for run in self._runs
            for time in run.causes
            if time.cause not in known and time.cause.activity != "computation"
            if time.seconds > _MIN_FIGURE_SHARE * run.reached_s
        }
        for cause, time in hidden.items():
            seconds = {run.n: run.seconds_of(cause) for run in self._runs}
            yield self._time(Impact(time, self._runs[-1].n, seconds, nothing, nothing.estimate(1)))

    def executions(self, counts: Mapping[Line, Mapping[int, int]]) -> Iterator[Quantity]:
        """Yield how often a rank executes each line that computes. Unlike its time, that has no
        noise, so a check can tell more work from a slower machine.
        """
        for site, activity in (impact.cause for impact in self._breakdown.impacts):
            if activity == "computation" and (by_size := counts.get(site.line)):
                yield Quantity.of(
                    by_size,
                    fit_largest(by_size, self._target, is_measured=False),
                    self._target,
                    resource="lines",
                    phase=self._code.phase_of(site.operation),
                    location=location_of(site.line),
                )


def _resource_of(time: CauseTime, line: CountedLine | None) -> Traffic:
    """Return the kind of traffic that explains a site's time."""
    operation = time.cause.site.operation
    if operation.startswith((CONNECT, "open", "accept")):
        return "connections"
    is_long = time.kind.endswith(("bytes", "keys", "reparsing"))
    return "bytes" if is_long or operation in _BATCHES or _moves_bulk(line) else "requests"


def _moves_bulk(line: CountedLine | None) -> bool:
    """Return whether a line's requests are long, or become longer in a larger job."""
    if line is None or not any(line.counts["requests"].values()):
        return False
    requests, sizes = line.counts["requests"], line.counts["bytes"]
    mean_bytes = [sizes[n] / requests[n] for n in sorted(requests) if requests[n]][-2:]
    return mean_bytes[-1] > _BULK_BYTES or mean_bytes[-1] > _CLEARLY_LONGER * mean_bytes[0]
