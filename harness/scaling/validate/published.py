"""Compare published initialization times with the model's, and state what each comparison is worth.

The six totals of NCCL and NCCLX, and the ratios between them, are reconstructed, so they do not
validate the model:

- The time by which a system's smallest total exceeds the model is fitted as a constant. It stands
  for GPU work, which no plan contains.
- The plan that stands for NCCL was chosen with the totals known.
- NCCLX's plan and the store's cost of a read were added after the model had missed its totals.

The phases of the one real timing line of 98,304 ranks come from the same cluster file, without a
constant. They are compared one by one, since a total can agree when its parts do not. Only its
bootstrap is predicted, because the inputs of the other phases changed while the line was known.

Work that grows with the square of the ranks is counted once, in the plans' own loops. For the
interval, every uncertain value is sampled from its range, and the constant is fitted again for each
sample.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.scaling.estimate.projection.designs import MAX_SAMPLED_RANKS
from emucoll.harness.scaling.estimate.projection.simulators import Simulators, simulate
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    exclusive_times,
    quantile_interval,
    sample_clusters,
)
from emucoll.harness.scaling.project.published import (
    PLAN_BY_SYSTEM,
    PREDICTED_BOOTSTRAP,
    PUBLISHED_SIZES,
    RECONSTRUCTED_AFTER_BOOTSTRAP,
    RECONSTRUCTED_FROM,
    TIMING_LINE_PHASES,
    TIMING_LINE_PLAN,
    TIMING_LINE_RANKS,
    published_values,
)
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_task
from emucoll.harness.scaling.validate_schema import PublishedPhase, PublishedRatio, PublishedRow
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.profiles.loader import Value

CLUSTER = "h100-roce-98k"
"""The modelled cluster of the comparison."""
FITTED_CONSTANT_NAME = "fixed"
"""The name of the fitted number in the result."""
SAMPLES = 60
"""The number of samples of the uncertain values."""
OTHER_PHASES = "other"
"""The name of what remains of the timing line's total without the phases that are compared."""

Totals: TypeAlias = Mapping[int, float]
"""Seconds, by number of ranks."""


class FittedTotals(NamedTuple):
    """The modelled totals of one system, including a constant that makes the smallest one equal to
    the published one.
    """

    nominal: Totals
    """The totals with every value at its most likely."""
    sampled: list[Totals]
    """The totals with the values of each sample."""
    constant_s: float
    """The constant that was added to `nominal`."""


class Comparison(NamedTuple):
    """All published figures, each beside the model's."""

    totals: list[PublishedRow]
    ratios: list[PublishedRatio]
    phases: list[PublishedPhase]


def compare_published(progress: Callable[[str, float], None]) -> Comparison:
    """Compare the model with what others have published: the total times of NCCL and NCCLX, the
    ratio between the two, and the phases in one real job's "Init timings" log line.

    `progress` receives what is being done and the finished share of the whole, from 0 to 1.
    """
    values, fitted = published_values(), {}
    with Simulators() as simulators:
        for index, system in enumerate(PLAN_BY_SYSTEM):

            def system_progress(stage: str, share: float, systems_done: int = index) -> None:
                progress(stage, (systems_done + share) / len(PLAN_BY_SYSTEM))

            nominal, sampled = _simulate_totals(system, simulators, system_progress)
            # The model has no GPU work. A constant for it is fitted at the smallest size.
            smallest_s = values[f"{system}.{PUBLISHED_SIZES[0]}"].value
            fitted[system] = fit_constant(nominal, sampled, smallest_s)
    rows = [
        row for system, totals in fitted.items() for row in compare_totals(system, values, totals)
    ]
    progress(f"simulating {TIMING_LINE_PLAN}", 1.0)
    spec = ProjectSpec(plan=(TIMING_LINE_PLAN,), n=(TIMING_LINE_RANKS,), cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, TIMING_LINE_RANKS)
    times = simulate(make_task(TIMING_LINE_PLAN, TIMING_LINE_RANKS, spec, cluster))
    return Comparison(rows, compare_ratios(fitted, values), compare_phases(times, values))


def fit_constant(nominal: Totals, sampled: Sequence[Totals], smallest_s: float) -> FittedTotals:
    """Add a constant to the `nominal` totals, and another to those of each sample, so that each
    equals the published time `smallest_s` at the smallest size. Constants are never negative.
    """

    def constant_s(totals: Totals) -> float:
        return max(0.0, smallest_s - totals[PUBLISHED_SIZES[0]])

    def with_constant(totals: Totals) -> Totals:
        return {n: total_s + constant_s(totals) for n, total_s in totals.items()}

    return FittedTotals(
        with_constant(nominal), [with_constant(totals) for totals in sampled], constant_s(nominal)
    )


def compare_totals(
    system: str, values: Mapping[str, Value], fitted: FittedTotals
) -> list[PublishedRow]:
    """Return a system's published totals, each beside the model's."""
    based_on = (
        f"A constant of {fitted.constant_s:.2g} s for GPU work is fitted to the total at "
        f"{PUBLISHED_SIZES[0]:,} ranks. {RECONSTRUCTED_FROM[system]}"
    )
    rows = []
    for n in PUBLISHED_SIZES:
        published_s, projected_s = values[f"{system}.{n}"].value, fitted.nominal[n]
        low_s, high_s = quantile_interval([totals[n] for totals in fitted.sampled])
        rows.append(
            PublishedRow(
                system=system,
                plan=PLAN_BY_SYSTEM[system],
                n=n,
                published_s=published_s,
                projected_s=projected_s,
                low_s=low_s,
                high_s=high_s,
                residual=projected_s / published_s - 1,
                inside=low_s <= published_s <= high_s,
                knob=FITTED_CONSTANT_NAME,
                knob_value_s=fitted.constant_s,
                fitted=n == PUBLISHED_SIZES[0],
                basis="reconstructed",
                based_on=based_on,
            )
        )
    return rows


def compare_ratios(
    fitted: Mapping[str, FittedTotals], values: Mapping[str, Value]
) -> list[PublishedRatio]:
    """Return the time of the first system divided by that of the second, at each size but the
    fitted one. Both used the same samples, so the ratio is more certain than either time.
    """
    base, system = PLAN_BY_SYSTEM  # NCCL and NCCLX
    ratios = []
    for n in PUBLISHED_SIZES[1:]:  # at the smallest size the model was fitted to both totals
        sampled = zip(fitted[base].sampled, fitted[system].sampled, strict=True)
        low, high = quantile_interval([slower[n] / faster[n] for slower, faster in sampled])
        ratios.append(
            PublishedRatio(
                system=system,
                base=base,
                n=n,
                published=values[f"{base}.{n}"].value / values[f"{system}.{n}"].value,
                projected=fitted[base].nominal[n] / fitted[system].nominal[n],
                low=low,
                high=high,
                basis="reconstructed",
                based_on="It follows from two reconstructed totals.",
            )
        )
    return ratios


def compare_phases(times: Times, values: Mapping[str, Value]) -> list[PublishedPhase]:
    """Return the total and the phases of NCCL's published "Init timings" line, each beside the
    simulated one in `times`.
    """
    total = values["timing_line.total"]
    published = {phase: values[f"timing_line.{phase}"].value for phase in TIMING_LINE_PHASES}
    projected = {phase: times.phases[phase] for phase in TIMING_LINE_PHASES}
    # Add two rows on both sides: what the named phases leave of the total, and the total.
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
            basis="predicted" if phase == "bootstrap" else "reconstructed",
            based_on=PREDICTED_BOOTSTRAP if phase == "bootstrap" else RECONSTRUCTED_AFTER_BOOTSTRAP,
        )
        for phase in published
    ]


def excess_over_trend_s(rows: Sequence[PublishedRow], row: PublishedRow) -> float:
    """Return by how many seconds a published total exceeds the straight line between the system's
    next smaller and next larger size; 0.0 if one of these is missing.
    """
    published_s = {other.n: other.published_s for other in rows if other.system == row.system}
    smaller = max((n for n in published_s if n < row.n), default=None)
    larger = min((n for n in published_s if n > row.n), default=None)
    if smaller is None or larger is None:
        return 0.0
    share = (row.n - smaller) / (larger - smaller)
    on_the_line_s = published_s[smaller] + share * (published_s[larger] - published_s[smaller])
    return row.published_s - on_the_line_s


def _simulate_totals(
    system: str, simulators: Simulators, progress: Callable[[str, float], None]
) -> tuple[Totals, Sequence[Totals]]:
    """Return a system's totals by size with the cluster's nominal values, and with those of each
    sample. Samples are simulated with MAX_SAMPLED_RANKS ranks and scaled to the other sizes, as in
    `emucoll project`.
    """
    plan = PLAN_BY_SYSTEM[system]
    spec = ProjectSpec(plan=(plan,), n=PUBLISHED_SIZES, cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, max(PUBLISHED_SIZES))
    # The published sizes with the nominal values are the first half of the progress.
    largest_first = sorted(PUBLISHED_SIZES, reverse=True)
    times = simulators.simulate_all(
        [make_task(plan, n, spec, cluster) for n in largest_first],
        lambda share: progress(f"simulating {plan}", share / 2),
    )
    at_size = dict(zip(largest_first, times, strict=True))
    # The second half is a small size, with the nominal values first and then with each sample.
    clusters = [cluster, *sample_clusters(cluster, SAMPLES, spec.seed)]
    small_runs = simulators.simulate_all(
        [make_task(plan, MAX_SAMPLED_RANKS, spec, variant) for variant in clusters],
        lambda share: progress(f"sampling {plan}", 0.5 + share / 2),
    )
    nominal, *sampled = (
        {n: scaled_total_s(at_size[n], base=small_runs[0], changed=run) for n in PUBLISHED_SIZES}
        for run in small_runs
    )
    return nominal, sampled


def scaled_total_s(large: Times, base: Times, changed: Times) -> float:
    """Return the total of the run `large`, after scaling each of its phases by the factor by which
    that phase differs between the smaller runs `base` and `changed`.
    """
    large_s, base_s, changed_s = map(exclusive_times, (large, base, changed))
    scaled_mean_s = sum(
        seconds * (changed_s.get(phase, 0.0) / base_s[phase] if base_s.get(phase) else 1.0)
        for phase, seconds in large_s.items()
    )
    # The phases add up to the mean over the ranks, but the total is the time of the last rank.
    return scaled_mean_s * large.total_s / sum(large_s.values())
