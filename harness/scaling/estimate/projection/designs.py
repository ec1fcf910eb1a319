"""Takes designs to their sizes, to the smaller ones that show their growth, and to other values of
their cluster.

Those values are simulated with at most MAX_SAMPLED_RANKS ranks. For a larger size, each phase is
taken to change by the same factor as there, since it consists of the same steps, serial servers and
loops at both sizes. The user's code never runs for them: its critical path gives the factors.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from emucoll.errors import EmucollError
from emucoll.harness.results.analysis.curves import CONSTANT
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.conclude import STAGES, Estimate
from emucoll.harness.scaling.estimate.fits import growth_at_end
from emucoll.harness.scaling.estimate.projection.first_parts import needs_trials, rest_of
from emucoll.harness.scaling.estimate.projection.path_factors import error_factors, stage_factors
from emucoll.harness.scaling.estimate.projection.phases import stage_of, times_of_run
from emucoll.harness.scaling.estimate.projection.simulators import Answer, Simulators
from emucoll.harness.scaling.estimate.projection.uncertainty import PhaseFactors, phase_factors
from emucoll.harness.spec.layouts import Grouping, scalable_layout
from emucoll.harness.spec.profiles.clusters import Cluster, Formed

MAX_SAMPLED_RANKS = 2048
GROWTH_SIZES = (512, 1024, 2048, 4096, 8192)
"""The sizes that are simulated in addition, to fit complexities, if they are below the largest
requested one.
"""
MIN_SIZES_TO_FIT = 5
"""The number of sizes that are simulated at least, to fit complexities."""


class Design(NamedTuple):
    """A job, and what is asked about it."""

    task: Callable[[int, Cluster], Task]
    """Returns its simulation for any size and cluster. Raises UsageError."""
    sizes: Sequence[int]
    cluster: Cluster
    groups: Grouping = ()
    samples: Sequence[Cluster] = ()
    """The clusters from which the intervals follow."""
    changes: Sequence[Cluster] = ()
    """Further clusters, which are only for the largest size."""
    needs_growth: bool = False


@dataclass
class Projection:
    """The answer about a design."""

    by_size: dict[int, Times] = field(default_factory=dict)
    """The times of the requested sizes, and of those that show the growth."""
    factors: dict[int, PhaseFactors] = field(default_factory=dict)
    """How the samples, and after them the changes, alter the phases of each requested size."""
    estimates: dict[int, Estimate] = field(default_factory=dict)
    """Those of the requested sizes that have needed trials."""

    def name_growth(self, by_size: Mapping[int, float]) -> str:
        """Return how a figure of its sizes grows, such as `n² + n`."""
        if not (self.estimates and len(by_size) > 1 and all(sorted(by_size.items())[-1])):
            return fit_growth(dict(by_size), noise=None, target=max(by_size)).formula
        # Trials are few and far apart, and their computation is measured.
        law = growth_at_end(by_size).law
        return "1" if law == CONSTANT else law


def project_designs(
    simulators: Simulators, designs: Sequence[Design], progress: Callable[[float], None]
) -> list[Projection]:
    """Return the projection of each design. `progress` gets the share that is done. Raises what
    `Simulators.answer_all` does.
    """
    # One batch has all that depends on no trial, so that the samples fill the other cores.
    batches = [_Batch(design) for design in designs]
    _run_together(simulators, batches, lambda share: progress(0.95 * share))
    for batch in batches:
        batch.add_rest_of_trials()
    _run_together(simulators, batches, lambda share: progress(0.95 + 0.05 * share))
    return [batch.projection() for batch in batches]


def _run_together(
    simulators: Simulators, batches: Sequence[_Batch], progress: Callable[[float], None]
) -> None:
    missing = [(batch, key) for batch in batches for key in batch.tasks if key not in batch.answers]
    missing.sort(key=lambda entry: -entry[1].n)
    answers = simulators.answer_all([batch.tasks[key] for batch, key in missing], progress)
    for (batch, key), answer in zip(missing, answers, strict=True):
        batch.answers[key] = answer


class _Key(NamedTuple):
    n: int
    variant: int = 0
    """The position among the design's cluster, its samples and its changes."""
    is_rest: bool = False
    """Whether this is only what follows the part that needs trials."""


class _Batch:
    """The tasks of one design, and their answers."""

    def __init__(self, design: Design) -> None:
        self._design = design
        self._clusters = [design.cluster, *design.samples, *design.changes]
        self.tasks = {_Key(n): design.task(n, design.cluster) for n in design.sizes}
        self.answers: dict[_Key, Answer] = {}
        self._growth_sizes = set[int]()
        modelled = [key.n for key, task in self.tasks.items() if not needs_trials(task)]
        if design.needs_growth and modelled:
            per_host = self.tasks[_Key(max(modelled))].spec.ranks_per_host
            self._growth_sizes = _sizes_for_growth(design, per_host)
            self.tasks |= {_Key(n): design.task(n, design.cluster) for n in self._growth_sizes}
        for n in modelled:
            self._add_variants(n, lambda task: task, is_rest=False)

    def _variant_keys(self, n: int, is_rest: bool) -> list[_Key]:
        design = self._design
        count = len(self._clusters) if n == max(design.sizes) else 1 + len(design.samples)
        size = sampling_size(n, design.groups)
        return [_Key(size, variant, is_rest) for variant in range(count) if count > 1]

    def _add_variants(self, n: int, adapt: Callable[[Task], Task], is_rest: bool) -> None:
        for key in self._variant_keys(n, is_rest):
            try:
                self.tasks[key] = adapt(self._design.task(key.n, self._clusters[key.variant]))
            except EmucollError:  # an algorithm need not work at that size
                if not self.tasks[_Key(n)].may_fail:
                    raise

    def add_rest_of_trials(self) -> None:
        """Add what follows the user's code: on the other clusters, and after the smaller trials."""
        design, largest = self._design, max(self._design.sizes)
        for n in design.sizes:
            times, estimate, part, first = self.answers[_Key(n)]
            if estimate is None or times.has_failed:
                continue
            assert part is not None and first is not None
            if part.spec != self.tasks[_Key(n)].spec:
                self._add_variants(n, _without_first_part(part, first), is_rest=True)
            # Groups fit only certain sizes, which the trials do not have.
            is_wanted = design.needs_growth and n == largest and not design.groups
            for run in estimate.ladder.finished(below=n) if is_wanted else ():
                task = design.task(run.n, design.cluster)
                self.tasks.setdefault(_Key(run.n), rest_of(task, part, times_of_run(run)))
                self._growth_sizes.add(run.n)

    def projection(self) -> Projection:
        projection = Projection()
        for n in sorted({*self._design.sizes, *self._growth_sizes}):
            projection.by_size[n] = self.answers[_Key(n)].times
        for n in self._design.sizes:
            times, estimate, _, first = self.answers[_Key(n)]
            if estimate is not None:
                projection.estimates[n] = estimate
            keys = self._variant_keys(n, is_rest=estimate is not None)
            varied = [self.answers[key].times for key in keys if key in self.answers]
            if not keys or times.has_failed or any(each.has_failed for each in varied):
                continue
            factors = phase_factors(varied[0], varied[1:]) if len(varied) == len(keys) else {}
            if estimate is not None and first is not None:
                factors |= self._factors_of_estimate(estimate, first, len(keys) - 1)
            if factors:
                projection.factors[n] = factors
        return projection

    def _factors_of_estimate(self, estimate: Estimate, times: Times, count: int) -> PhaseFactors:
        nominal, *variants = (cluster.costs() for cluster in self._clusters[: count + 1])
        samples, by_stage = len(self._design.samples), {}
        for stage in STAGES:
            by_stage[stage] = stage_factors(estimate, stage, nominal, variants)
            by_stage[stage][:samples] *= error_factors(estimate, stage, samples)
        factors = {phase: by_stage[stage_of(phase, times)] for phase in times.phases}
        # Ranks that have formed wait there for the last one.
        return {"bootstrap.barrier": by_stage["formation"]} | factors


def _without_first_part(part: Task, first: Times) -> Callable[[Task], Task]:
    """Return a function that lets the first part of a task take no time."""

    def adapt(task: Task) -> Task:
        n, formed = task.spec.nranks, None
        if first.formed is not None:
            formed = Formed((0.0,) * n, n if first.formed.store_connections else 0)
        return rest_of(task, part, Times(0.0, {}, {}, leads_s=[0.0] * n, formed=formed))

    return adapt


def sampling_size(n: int, groups: Grouping) -> int:
    """Return the number of ranks with which samples of the cluster's values are simulated for a
    projection to `n` ranks.
    """
    if not groups:
        return min(MAX_SAMPLED_RANKS, n)
    layout = scalable_layout(groups)
    if layout is None:  # groups from a file exist at one size only
        return n
    # A layout fits only multiples of `unit` ranks. Take as many as the limit allows, at least two.
    replicas = max(2, MAX_SAMPLED_RANKS // layout.min_nranks)
    return min(n, replicas * layout.min_nranks)


def _sizes_for_growth(design: Design, ranks_per_host: int | tuple[int, ...]) -> set[int]:
    """Return the requested sizes, and as many smaller ones as are needed to fit a complexity."""
    largest = max(design.sizes)
    if (layout := scalable_layout(design.groups)) is not None:
        # A layout fits only multiples of `unit` ranks, so halve the number of such replicas.
        replicas = (
            largest // layout.min_nranks // 2**halvings for halvings in range(MIN_SIZES_TO_FIT)
        )
        return {*design.sizes, *(count * layout.min_nranks for count in replicas if count > 1)}
    if design.groups:  # a file has groups of one size
        return set(design.sizes)
    # A rank alone on the last host slows a whole ring, so where --ranks-per-host is a
    # pattern of unequal hosts, the added sizes are multiples of its period.
    period = sum(ranks_per_host) if isinstance(ranks_per_host, tuple) else 1
    sizes = {*design.sizes, *(n - n % period for n in GROWTH_SIZES if period <= n < largest)}
    # If these are too few, add halves of the largest size.
    smaller = largest // 2
    while len(sizes) < MIN_SIZES_TO_FIT and smaller > 1:
        rounded_down = smaller - smaller % period
        sizes.add(rounded_down or smaller)  # a size below one period stays as it is
        smaller //= 2
    return sizes
