"""Measures the bootstrap of all ranks (`--real bootstrap`).

The ranks form their ring at each size, which shows the root's functions and everyone's sleeps. The
AllGathers of NCCL need n² messages, so they run only at smaller sizes, where their counts and
simulated times are just as exact.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.report.model import Block, Statement, Table
from emucoll.harness.results.analysis.curves import ONE, Order
from emucoll.harness.results.analysis.growth import CPU_TIME
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunFailed
from emucoll.harness.runtime.library.bootstrap import resources
from emucoll.harness.runtime.library.bootstrap.execute import Execution, Runner
from emucoll.harness.runtime.library.bootstrap.protocol import NANOS_PER_S
from emucoll.harness.runtime.library.bootstrap.result import failed_result, finished_result
from emucoll.harness.runtime.library.bootstrap.run import prepare
from emucoll.harness.runtime.library.bootstrap.sharing import (
    LibraryFailed,
    Sharing,
    find_sharing,
    make_job,
    require_success,
)
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.costs import Costs, JobCost, Place, Quantity
from emucoll.harness.scaling.profile.library.spec import (
    check_library_profile,
    gpus_per_host,
    run_spec,
)
from emucoll.harness.scaling.profile.library.tables import figure_row
from emucoll.harness.scaling.profile.profiler import Profiler
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.scaling.profile.verdict import describe_sizes
from emucoll.harness.spec.run import NO_ALLGATHER, Spec

_ALLGATHER_SIZES = (128, 256, 512, 1024, 2048)
COMPUTATION, SLEEP, SOCKETS, DESCRIPTORS = "computation", "sleep", "sockets", "descriptors"
ALLGATHERS, CHAIN, MESSAGES, CONNECTIONS = "allgathers", "chain", "messages", "connections"
REQUESTS = "requests"
"""The phases of the figures and findings."""
_NAMES = {
    ("root", COMPUTATION): "the root's CPU time",
    ("root", SLEEP): "the root's sleep",
    ("root", SOCKETS): "the root's time in socket calls",
    ("root", DESCRIPTORS): "the root's peak of open descriptors",
    ("store", SOCKETS): "the time for which the store is busy",
    ("store", REQUESTS): "the requests to the store",
    ("store", DESCRIPTORS): "the store's peak of open connections",
    ("rank", SLEEP): "the longest sleep of a rank",
    ("rank", ALLGATHERS): "the time of the AllGathers",
    ("rank", CHAIN): "the longest chain of dependent messages",
    ("rank", MESSAGES): "the messages of the busiest rank",
    ("rank", CONNECTIONS): "the connections of the busiest rank",
}
_SAMPLE_S = 250e-6
_MIN_SAMPLES = 20
"""The samples at the largest size from which a function of the root is fitted by itself."""
_MIN_SHARE_OF_LARGEST = 0.01
_N_LOG_N = Order(1, 1)


class _Part(NamedTuple):
    """A time or a count that is fitted."""

    entity: str
    phase: str
    resource: str
    function: str | None = None


_Values = dict[_Part, dict[int, list[float]]]
"""The values of each part, by size and by repeat."""
_OTHER_CPU = _Part("root", COMPUTATION, "cpu")


class BootstrapProfiler(Profiler):
    """Forms the ring of all ranks of `spec.library` at each size."""

    def prepare(self, progress: Progress) -> None:
        """Also link the library."""
        check_library_profile(self.spec)
        largest = run_spec(self.spec, max(self.spec.n))
        self._runner = prepare(largest, lambda doing: progress(doing, 0.0))

    def uneven_runs(self) -> list[Spec]:
        """Return a ring of 125 hosts, and one in which every other host is partly filled."""
        gpus = gpus_per_host(self.spec)
        whole = run_spec(self.spec, 125 * gpus)
        hosts = (gpus, max(1, gpus // 2))
        return [whole, replace(whole, nranks=5 * sum(hosts), ranks_per_host=hosts)]

    def measure(self, progress: Progress) -> Costs:
        """The times overlap, so the costs have no whole of which they could be shares."""
        result, spec, runner = self.result, self.spec, self._runner
        result.environment = read_environment("virtual")
        try:
            sharing = find_sharing(runner, spec.roots or 1, spec.record_bytes or 0)
            rings = _form_rings(spec, runner, sharing, progress)
            values = _formation_values(runner, rings)
            if spec.allgather != NO_ALLGATHER:
                values |= _allgather_values(spec, runner, sharing, progress)
        except LibraryFailed as failure:
            failed = failed_result(runner, failure.execution, ())
            assert failed.error is not None
            what = f"at {failure.execution.job.nranks:,} ranks: {failed.error.what}"
            failed.error = replace(failed.error, what=what)
            raise RunFailed(failed) from None
        largest, _ = finished_result(runner, rings[max(rings)][-1], sharing.arrays, sharing.ring)
        result.spec = replace(spec, repeat=len(rings[max(rings)]))
        result.kind, result.library, result.warnings = (
            "simulated",
            largest.library,
            largest.warnings,
        )
        quantities = [_fit(part, by_size, spec.target) for part, by_size in values.items()]
        return Costs(costs=list(_costs(quantities)), quantities=quantities)

    def name(self, finding: Finding | GrowthFigure) -> str:
        """Return what a finding or a figure is about."""
        place = "" if finding.function is None else f" in {finding.function}"
        if finding.phase == COMPUTATION and finding.function is None:
            place = " in functions with few samples"
        return _NAMES[finding.entity, finding.phase] + place

    def describe_runs(self) -> list[Statement]:
        """Return what ran, and how to form the ring at the target."""
        result, spec = self.result, self.spec
        if result.library is None:  # a run has failed
            return []
        release = f"{result.library.name} {result.library.version}"
        ran = f"All ranks of {release} formed the ring at {describe_sizes(spec)}."
        if any(figure.phase == ALLGATHERS for figure in result.figures):
            smallest, *_, largest = _ALLGATHER_SIZES
            ran += f" The AllGathers ran with {smallest:,} to {largest:,} ranks."
        note = "These times overlap, so they do not add up. They leave out the ranks' computation"
        has_store = any(figure.entity == "store" for figure in result.figures)
        note += "." if has_store else ", which a profile without --real bootstrap measures."
        library = f"--library {shlex.quote(spec.label)} --real bootstrap --allgather none"
        return [
            Statement("ran", ran),
            Statement("note", note),
            Statement("next", "To form the ring at the target itself, run:"),
            Statement("", f"emucoll run -np {spec.target} {library}", is_command=True),
        ]

    def tables(self) -> Sequence[Block]:
        """Return the growth of the times, the largest at the target first, and of the counts."""
        head = ("growth", "exponent", "largest run", f"at {self.spec.target:,}", "range")
        by_size = sorted(self.result.figures, key=lambda figure: -(figure.at_target or 0.0))
        return [
            Table(
                (title, *head),
                [(self.name(each), *figure_row(each)[1:]) for each in by_size if each.unit == unit],
                text_columns=3,
                is_data=True,
            )
            for title, unit in (("time", "s"), ("count", ""))
        ]


def _execute(runner: Runner, sharing: Sharing, nranks: int, *, is_ring: bool) -> Execution:
    roots = min(runner.spec.roots or 1, nranks)
    arrays = sharing.arrays_for(nranks, roots, 0 if is_ring else runner.spec.record_bytes or 0)
    resources.require_memory(() if is_ring else arrays, nranks, roots, runner.max_rss_bytes)
    job = make_job(arrays, nranks, roots)
    execution = runner.execute(
        job._replace(stops_at_ring=is_ring, samples=is_ring, is_preliminary=False)
    )
    require_success(execution, arrays, sharing.ring)
    return execution


def _form_rings(
    spec: ProfileSpec, runner: Runner, sharing: Sharing, progress: Progress
) -> dict[int, list[Execution]]:
    rings: dict[int, list[Execution]] = {n: [] for n in sorted(spec.n)}
    budget = Budget(spec.time_limit_s)
    # Each round has all sizes, so that a busy minute of the machine does not look like growth.
    for done in range(spec.repeat):
        if done and budget.used_s / done > budget.left_s(0.8):
            break
        for n, executions in rings.items():
            progress(f"round {done + 1} of {spec.repeat}: {n:,} ranks", 0.8 * done / spec.repeat)
            executions.append(_execute(runner, sharing, n, is_ring=True))
    return rings


def _amounts(runner: Runner, execution: Execution, activity: str) -> Counter[str]:
    """Return an activity's amount by the innermost function of the library."""
    amounts: Counter[str] = Counter()
    for place in execution.ended.places:
        if place.activity == activity:
            function = next(iter(runner.program.library_functions(place.frames)), "?")
            earlier = amounts[function]
            is_longest = activity == "rank sleeps"
            amounts[function] = max(earlier, place.amount) if is_longest else earlier + place.amount
    return amounts


def _formation_parts(
    runner: Runner, run: Execution, hot: list[str]
) -> Iterator[tuple[_Part, float]]:
    """Yield the values of one run. Those of several roots are their means."""
    roots = run.roots
    cpu_s, samples = roots["cpu"].mean() / NANOS_PER_S, _amounts(runner, run, "root computes")
    shares = {function: samples[function] / max(1, samples.total()) for function in hot}
    for function, share in shares.items():
        yield _OTHER_CPU._replace(function=function), cpu_s * share
    yield _OTHER_CPU, cpu_s * max(0.0, 1 - sum(shares.values()))
    for entity, count in (("root", len(roots)), ("rank", 1)):
        for function, nanos in _amounts(runner, run, f"{entity} sleeps").items():
            yield _Part(entity, SLEEP, "wait", function), nanos / count / NANOS_PER_S
    yield _Part("root", SOCKETS, "wait"), roots["in_socket_calls"].mean() / NANOS_PER_S
    yield _Part("root", DESCRIPTORS, "connections"), roots["peak_descriptors"].max()
    yield _Part("store", SOCKETS, "wait"), run.store["in_socket_calls"] / NANOS_PER_S
    yield _Part("store", REQUESTS, "requests"), run.store["requests"]
    yield _Part("store", DESCRIPTORS, "connections"), run.store["peak_descriptors"]


def _formation_values(runner: Runner, rings: dict[int, list[Execution]]) -> _Values:
    largest = (_amounts(runner, run, "root computes") for run in rings[max(rings)])
    samples: Counter[str] = sum(largest, Counter())
    hot = [name for name, count in samples.items() if count >= _MIN_SAMPLES and name != "?"]
    values: _Values = defaultdict(lambda: {n: [0.0] * len(runs) for n, runs in rings.items()})
    for n, runs in rings.items():
        for repeat, run in enumerate(runs):
            for part, value in _formation_parts(runner, run, hot):
                if part.entity in ("rank", *run.servers):
                    values[part][n][repeat] = float(value)
    return dict(values)


def _allgather_values(
    spec: ProfileSpec, runner: Runner, sharing: Sharing, progress: Progress
) -> _Values:
    values: _Values = defaultdict(dict)
    for n in _ALLGATHER_SIZES:
        progress(f"the AllGathers of {n:,} ranks", 0.9)
        ranks = _execute(runner, sharing, n, is_ring=False).ranks
        # Before the last rank has formed the ring, the AllGathers only wait for it.
        seconds = (ranks["finished_at"].max() - ranks["formed_at"].max()) / NANOS_PER_S
        for phase, resource, value in (
            (ALLGATHERS, "wait", seconds),
            (CHAIN, "requests", ranks["chain"].max()),
            (MESSAGES, "requests", ranks["messages"].max()),
            (CONNECTIONS, "connections", ranks["connections"].max()),
        ):
            values[_Part("rank", phase, resource)][n] = [float(value)]
    return dict(values)


def _fit(part: _Part, by_size: dict[int, list[float]], target: int) -> Quantity:
    if part.resource == "cpu":
        return Quantity.fit(by_size, CPU_TIME._replace(quantum=_SAMPLE_S), target, **part._asdict())
    return Quantity.fit(by_size, None, target, kind="simulated", **part._asdict())


def _costs(quantities: Sequence[Quantity]) -> Iterator[JobCost]:
    """Yield the times, and descriptors that a server keeps open. A time that grows faster than
    the ranks comes first, since a linear one, such as NCCL's stagger, is usually there by design.
    """
    by_phase = {quantity.phase: quantity for quantity in quantities}
    largest_s = max(each.at_target.low for each in quantities if each.unit == "s")
    least_s = _MIN_SHARE_OF_LARGEST * largest_s
    for amount in quantities:
        place = Place(location=amount.function)
        if amount.phase == DESCRIPTORS and amount.growth.order > ONE:
            yield JobCost(amount=amount, is_always_listed=True, weight_s=0.0)
        elif amount.unit == "s" and amount.at_target.value >= least_s:
            note = None
            if amount.phase == ALLGATHERS:
                chain, messages = by_phase[CHAIN], by_phase[MESSAGES]
                note = (
                    f"At the target, the busiest rank sends about {messages.at_target.value:,.0f} "
                    f"messages (growth: {messages.growth.law}), and the longest chain has "
                    f"{chain.at_target.value:,.0f} ({chain.growth.law})."
                )
            is_too_fast = _outgrows_the_ranks(amount) and amount.at_target.low >= least_s
            yield JobCost(amount=amount, place=place, note=note, is_prohibitive=is_too_fast)


def _outgrows_the_ranks(amount: Quantity) -> bool:
    """When data outgrows a cache, a linear law with a jump can fit a quadratic time as well. So the
    best law is enough if the exponent confirms it.
    """
    orders = amount.growth.orders
    return min(orders[:1] if amount.is_superlinear else orders, default=ONE) > _N_LOG_N
