"""Divides a ranking into its comparisons, and finds the choices that are right in every pairing."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.scaling.sweep.ranking import CONDITIONS
from emucoll.harness.scaling.sweep.schema import Standing
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_combinations
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import format_fields, series_key, series_names


class Comparison(NamedTuple):
    """Combinations that are alternatives to each other, the best first."""

    standings: list[Standing]
    specs: Mapping[str, Spec]
    """Their runs by name. It is empty if an earlier release has named them differently."""
    conditions: str
    """What sets it apart from the sweep's other comparisons, such as `record-bytes 64`."""

    def names(self) -> list[str]:
        """Return the combinations' names without the options that all of them share."""
        if not self.specs:
            return [standing.of for standing in self.standings]
        names = series_names(tuple(self.specs.values()))
        return [names[series_key(self.specs[standing.of])] for standing in self.standings]

    def short_names(self) -> list[str]:
        """Return these names also without a formation or an AllGather that all of them share."""
        names = self.names()
        for field in ("formation", "allgather"):
            values = {getattr(spec, field) for spec in self.specs.values()}
            if len(values) == 1 and len(names) > 1:
                names = [" ".join(w for w in name.split() if w not in values) for name in names]
        return names


class Winner(NamedTuple):
    """A formation or an AllGather that is clearly the fastest, whatever it is combined with."""

    field: str
    name: str
    leads: list[float]
    """In each pairing, how many times as long the next one takes. There is none if that fails."""


def split_comparisons(ranking: Sequence[Standing], sweep: SweepSpec) -> list[Comparison]:
    """Return the comparisons of a ranking, in its order."""
    combinations = list_combinations(sweep)
    differing = [
        field for field in CONDITIONS if len({getattr(run, field) for run in sweep.runs}) > 1
    ]
    comparisons = []
    for _, group in groupby(ranking, lambda standing: standing.comparison):
        standings = list(group)
        if any(standing.of not in combinations for standing in standings):
            comparisons.append(Comparison(standings, {}, ""))
            continue
        specs = {standing.of: combinations[standing.of] for standing in standings}
        conditions = format_fields(specs[standings[0].of], differing)
        comparisons.append(Comparison(standings, specs, " ".join(conditions)))
    return comparisons


def find_winners(comparison: Comparison) -> Iterator[Winner]:
    """Yield the formation, and the AllGather, that beats all others in each of several pairings."""
    if not comparison.specs or any(each.kind == "measured" for each in comparison.standings):
        return  # times on this machine name no winner for a cluster
    for field in ("formation", "allgather"):
        pairings: dict[Spec, list[Standing]] = {}
        for standing in comparison.standings:
            others = replace(series_key(comparison.specs[standing.of]), **{field: ""})
            pairings.setdefault(others, []).append(standing)
        choices = {getattr(spec, field) for spec in comparison.specs.values()}
        firsts = {getattr(comparison.specs[rows[0].of], field) for rows in pairings.values()}
        is_grid = all(len(rows) == len(choices) for rows in pairings.values())
        if len(choices) < 2 or len(pairings) < 2 or len(firsts) > 1 or not is_grid:
            continue
        if all(map(_has_clear_winner, pairings.values())):
            leads = [
                second.seconds / first.seconds
                for first, second, *_ in pairings.values()
                if first.seconds and second.seconds and second.failure is None
            ]
            yield Winner(field, firsts.pop(), leads)


def _has_clear_winner(pairing: Sequence[Standing]) -> bool:
    first, *others = pairing
    works = first.failure is None and first.seconds is not None
    return works and all(other.failure or other.of in first.faster_than for other in others)
