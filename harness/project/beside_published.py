"""Compare published total times with the model's, after one number was fitted at the smallest size.

The costs of components are in the cluster file and in `init-times.toml`, and were fixed before any
comparison. The time by which the smallest published total exceeds the model is taken to be
constant: it stands for GPU work, which no plan contains. For the interval, every uncertain value is
drawn from its range, and the constant is fitted again for each draw.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.project.engine import (
    MAX_DRAWN_RANKS,
    exclusive_times,
    quantile,
    sample_clusters,
    setting_of,
    spec_of,
)
from emucoll.harness.project.published import (
    SIZES,
    SYSTEMS,
    published_values,
    topology_at_largest,
    topology_s,
)
from emucoll.harness.project.simulate import Simulators, Task, Times
from emucoll.harness.project.spec import ProjectSpec
from emucoll.harness.project.validation import PublishedRatio, PublishedRow
from emucoll.harness.values.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.values.file import Value

CLUSTER = "h100-roce-98k"
"""The modelled cluster of the comparison."""
FITTED_CONSTANT_NAME = "fixed"
"""The name of the fitted number in the result."""
DRAWS = 60
"""The number of draws of the uncertain values."""
LOW_QUANTILE, HIGH_QUANTILE = 0.05, 0.95
"""The quantiles of the draws that limit the interval."""
WITH_TOPOLOGY_WORK = ("nccl",)
"""Systems whose topology work grows faster than the number of ranks. That of NCCLX does not, since
it was repaired.
"""

Totals: TypeAlias = Mapping[int, float]
"""Seconds, by number of ranks."""


class FittedTotals(NamedTuple):
    """The modelled totals of one system, including a constant that makes the smallest one equal to
    the published one.
    """

    centre: Totals
    """The totals with every value at its most likely."""
    drawn: list[Totals]
    """The totals with the values of each draw."""
    constant_s: float
    """The constant that was added to `centre`."""


def compare_published(
    progress: Callable[[str, float], None],
) -> tuple[list[PublishedRow], list[PublishedRatio]]:
    """Return every system's total at each size beside the published one, and the ratio between the
    two systems. `progress` is told what is done and which share of the whole, from 0 to 1.
    """
    values, fitted = published_values(), {}
    with Simulators() as simulators:
        for number, system in enumerate(SYSTEMS):

            def tell(what: str, share: float, done: int = number) -> None:
                progress(what, (done + share) / len(SYSTEMS))

            centre, drawn = _simulate_totals(system, values, simulators, tell)
            fitted[system] = fit(centre, drawn, values[f"{system}.{SIZES[0]}"].value)
    rows = [row for system, totals in fitted.items() for row in rows_of(system, values, totals)]
    return rows, ratios_of(fitted, values)


def fit(centre: Totals, drawn: Sequence[Totals], smallest_s: float) -> FittedTotals:
    """Add a constant to the totals of the centre, and another to those of each draw, so that each
    is `smallest_s` at the smallest size. Constants are never negative.
    """

    def constant_s(totals: Totals) -> float:
        return max(0.0, smallest_s - totals[SIZES[0]])

    def with_constant(totals: Totals) -> Totals:
        return {n: total_s + constant_s(totals) for n, total_s in totals.items()}

    return FittedTotals(
        with_constant(centre), [with_constant(totals) for totals in drawn], constant_s(centre)
    )


def rows_of(system: str, values: Mapping[str, Value], fitted: FittedTotals) -> list[PublishedRow]:
    """Return a system's published totals, each beside the model's."""
    rows = []
    for n in SIZES:
        published_s, projected_s = values[f"{system}.{n}"].value, fitted.centre[n]
        low_s, high_s = _interval([totals[n] for totals in fitted.drawn])
        rows.append(
            PublishedRow(
                system=system,
                plan=SYSTEMS[system],
                n=n,
                published_s=published_s,
                projected_s=projected_s,
                low_s=low_s,
                high_s=high_s,
                residual=projected_s / published_s - 1,
                inside=low_s <= published_s <= high_s,
                knob=FITTED_CONSTANT_NAME,
                knob_value_s=fitted.constant_s,
                fitted=n == SIZES[0],
            )
        )
    return rows


def ratios_of(
    fitted: Mapping[str, FittedTotals], values: Mapping[str, Value]
) -> list[PublishedRatio]:
    """Return the time of the first system divided by that of the second, at each size but the
    fitted one. Both used the same draws, so the ratio is more certain than either time.
    """
    base, system = SYSTEMS
    ratios = []
    for n in SIZES[1:]:
        drawn = zip(fitted[base].drawn, fitted[system].drawn, strict=True)
        low, high = _interval([slower[n] / faster[n] for slower, faster in drawn])
        ratios.append(
            PublishedRatio(
                system=system,
                base=base,
                n=n,
                published=values[f"{base}.{n}"].value / values[f"{system}.{n}"].value,
                projected=fitted[base].centre[n] / fitted[system].centre[n],
                low=low,
                high=high,
            )
        )
    return ratios


def _interval(values: Sequence[float]) -> tuple[float, float]:
    """Return the quantiles LOW_QUANTILE and HIGH_QUANTILE."""
    low, high = np.quantile(values, (LOW_QUANTILE, HIGH_QUANTILE))
    return float(low), float(high)


def excess_over_trend_s(rows: Sequence[PublishedRow], row: PublishedRow) -> float:
    """Return by how many seconds a published total exceeds the straight line between the system's
    next smaller and next larger size; 0.0 if one of these is missing.
    """
    of_system = sorted((each for each in rows if each.system == row.system), key=lambda one: one.n)
    at = of_system.index(row)
    if not 0 < at < len(of_system) - 1:
        return 0.0
    before, after = of_system[at - 1], of_system[at + 1]
    share = (row.n - before.n) / (after.n - before.n)
    on_the_line_s = before.published_s + share * (after.published_s - before.published_s)
    return row.published_s - on_the_line_s


def _simulate_totals(
    system: str,
    values: Mapping[str, Value],
    simulators: Simulators,
    progress: Callable[[str, float], None],
) -> tuple[Totals, list[Totals]]:
    """Return a system's totals from the cluster's own values and from those of each draw. Draws are
    simulated with MAX_DRAWN_RANKS ranks and scaled to the other sizes, as in `emucoll project`.
    """
    plan = SYSTEMS[system]
    spec = ProjectSpec(plan=(plan,), n=SIZES, cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, max(SIZES))
    largest_first = sorted(SIZES, reverse=True)
    times = simulators.simulate_all(
        [_task(plan, n, spec, cluster) for n in largest_first],
        lambda count: progress(f"{plan}, its sizes", count / len(SIZES) / 2),
    )
    at_size = dict(zip(largest_first, times, strict=True))
    clusters = [cluster, *sample_clusters(cluster, DRAWS, spec.seed)]
    times = simulators.simulate_all(
        [_task(plan, MAX_DRAWN_RANKS, spec, each) for each in clusters],
        lambda count: progress(f"{plan}, its draws", 0.5 + count / len(clusters) / 2),
    )
    draws = random.Random(f"published {spec.seed}")
    uncertain = topology_at_largest(values)
    found: list[Totals] = []
    for drawn in times:
        more_s = dict.fromkeys(SIZES, 0.0)
        if system in WITH_TOPOLOGY_WORK:
            at_most_s = quantile(uncertain, draws.random()).value if found else uncertain.value
            more_s = {n: topology_s(values, at_most_s, n) for n in SIZES}
        found.append({n: scaled_total_s(at_size[n], times[0], drawn) + more_s[n] for n in SIZES})
    return found[0], found[1:]


def scaled_total_s(large: Times, base: Times, changed: Times) -> float:
    """Return the total of `large`, after scaling each of its parts by the factor by which that part
    differs between `base` and `changed`.
    """
    of_base, of_changed, here = (
        exclusive_times(base),
        exclusive_times(changed),
        exclusive_times(large),
    )
    whole = sum(
        seconds * (of_changed.get(name, 0.0) / of_base[name] if of_base.get(name) else 1.0)
        for name, seconds in here.items()
    )
    return whole * large.total_s / sum(here.values())


def _task(plan: str, n: int, spec: ProjectSpec, cluster: Cluster) -> Task:
    """Return the simulation of `plan` with `n` ranks, which fill one host after another."""
    hosts = sequential_hosts(n, cluster.gpus_per_host)
    return Task(spec_of(plan, n, spec, cluster), setting_of(cluster, hosts))
