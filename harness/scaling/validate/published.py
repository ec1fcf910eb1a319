"""Compare published initialization times with the model's, and say what each comparison is worth.

The six totals of NCCL and NCCLX, and the ratios between them, are reconstructed, so they do not
validate the model:

- The time by which a system's smallest total exceeds the model is fitted as a constant. It stands
  for GPU work, which no plan contains.
- The plan that stands for NCCL was chosen with the totals known, and the cost of its ring check is
  derived from a time that was published for the largest size.
- NCCLX's plan and the store's cost of a read were added after the model had missed its totals.

The phases of the one real timing line of 98,304 ranks are predicted, from the same cluster file and
without a constant. They are compared one by one, since a total can agree when its parts do not.

Work that grows with the square of the ranks is counted once, in the plans' own loops. For the
interval, every uncertain value is drawn from its range, and the constant is fitted again for each
draw.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.scaling.project.projection import (
    MAX_DRAWN_RANKS,
    exclusive_times,
    sample_clusters,
    setting_of,
    spec_of,
)
from emucoll.harness.scaling.project.published import (
    RECONSTRUCTED_FROM,
    SIZES,
    SYSTEMS,
    TIMING_LINE_PHASES,
    TIMING_LINE_PLAN,
    TIMING_LINE_PREDICTED_FROM,
    TIMING_LINE_RANKS,
    published_values,
)
from emucoll.harness.scaling.project.simulate import Simulators, Task, Times, simulate
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.validate.schema import PublishedPhase, PublishedRatio, PublishedRow
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.profiles.loader import Value

CLUSTER = "h100-roce-98k"
"""The modelled cluster of the comparison."""
FITTED_CONSTANT_NAME = "fixed"
"""The name of the fitted number in the result."""
DRAWS = 60
"""The number of draws of the uncertain values."""
LOW_QUANTILE, HIGH_QUANTILE = 0.05, 0.95
"""The quantiles of the draws that limit the interval."""
OTHER_PHASES = "other"
"""The name of what remains of the timing line's total without the phases that are compared."""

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


class Comparison(NamedTuple):
    """All published figures, each beside the model's."""

    totals: list[PublishedRow]
    ratios: list[PublishedRatio]
    phases: list[PublishedPhase]


def compare_published(progress: Callable[[str, float], None]) -> Comparison:
    """Compare every system's totals, the ratio between the two systems and the timing line with the
    model. `progress` receives what is being done and the finished share of the whole, from 0 to 1.
    """
    values, fitted = published_values(), {}
    with Simulators() as simulators:
        for number, system in enumerate(SYSTEMS):

            def tell(what: str, share: float, done: int = number) -> None:
                progress(what, (done + share) / len(SYSTEMS))

            centre, drawn = _simulate_totals(system, simulators, tell)
            fitted[system] = fit(centre, drawn, values[f"{system}.{SIZES[0]}"].value)
    rows = [row for system, totals in fitted.items() for row in rows_of(system, values, totals)]
    progress(f"{TIMING_LINE_PLAN}, the timing line", 1.0)
    spec = ProjectSpec(plan=(TIMING_LINE_PLAN,), n=(TIMING_LINE_RANKS,), cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, TIMING_LINE_RANKS)
    times = simulate(_task(TIMING_LINE_PLAN, TIMING_LINE_RANKS, spec, cluster))
    return Comparison(rows, ratios_of(fitted, values), phases_of(times, values))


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
    based_on = (
        f"A constant of {fitted.constant_s:.2g} s for GPU work is fitted to the total at "
        f"{SIZES[0]:,} ranks. {RECONSTRUCTED_FROM[system]}"
    )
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
                basis="reconstructed",
                based_on=based_on,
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
                basis="reconstructed",
                based_on="It is the ratio of two reconstructed totals.",
            )
        )
    return ratios


def phases_of(times: Times, values: Mapping[str, Value]) -> list[PublishedPhase]:
    """Return the total and the phases of the published timing line, each beside that in `times`."""
    total = values["timing_line.total"]
    published = {phase: values[f"timing_line.{phase}"].value for phase in TIMING_LINE_PHASES}
    projected = {phase: times.phases[phase] for phase in TIMING_LINE_PHASES}
    for seconds, total_s in ((published, total.value), (projected, times.total_s)):
        seconds[OTHER_PHASES] = total_s - sum(seconds.values())
        seconds["total"] = total_s
    return [
        PublishedPhase(
            source=total.why,
            plan=TIMING_LINE_PLAN,
            n=TIMING_LINE_RANKS,
            phase=phase,
            published_s=published[phase],
            projected_s=projected[phase],
            ratio=projected[phase] / published[phase],
            basis="predicted",
            based_on=TIMING_LINE_PREDICTED_FROM,
        )
        for phase in published
    ]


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
    system: str, simulators: Simulators, progress: Callable[[str, float], None]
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
    found: list[Totals] = [
        {n: scaled_total_s(at_size[n], times[0], drawn) for n in SIZES} for drawn in times
    ]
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
