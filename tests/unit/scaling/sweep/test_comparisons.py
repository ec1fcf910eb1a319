"""A sweep names the formation or the AllGather that is better in every pairing."""

from collections.abc import Mapping

import pytest

from emucoll import api
from emucoll.harness.scaling.sweep.comparisons import find_winners, split_comparisons
from emucoll.harness.scaling.sweep.ranking import rank
from emucoll.harness.scaling.sweep.schema import Standing
from emucoll.harness.scaling.sweep.spec import SweepSpec

NAMES = "tcpstore ring", "tcpstore bruck", "nccl-root ring", "nccl-root bruck"


def winners(times_s: Mapping[str, float | str | None]) -> dict[str, list[float]]:
    """A text stands for a failure, and None for a simulation that has not finished."""
    runs = api.specs(np=4, formation="tcpstore,nccl-root", allgather="ring,bruck")
    standings = [
        Standing(of=name, comparison=0, kind="projected", nranks=64, failure=time)
        if isinstance(time, str)
        else Standing(of=name, comparison=0, kind="projected", nranks=64, seconds=time)
        for name, time in times_s.items()
    ]
    ranking = rank(
        standings, lambda first, other: (other.seconds or 0) < 1.2 * (first.seconds or 0)
    )
    (comparison,) = split_comparisons(ranking, SweepSpec(runs=tuple(runs), out="unused"))
    return {winner.name: sorted(winner.leads) for winner in find_winners(comparison)}


@pytest.mark.parametrize(
    ("times_s", "expected"),
    [
        ((1.0, 1.1, 2.0, 2.2), {"tcpstore": [2.0, 2.0]}),
        ((1.0, 2.0, 3.0, 8.0), {"tcpstore": [3.0, 4.0], "ring": [2.0, 8 / 3]}),
        ((1.0, 4.0, 4.0, 2.0), {}),
        ((1.0, 1.0, 2.0, 1.1), {}),
        ((1.0, 1.0, 2.0, "it fails"), {"tcpstore": [2.0]}),
        ((1.0, 1.0, 2.0, None), {}),
        ((1.0, "it fails", 2.0, "it fails"), {"ring": []}),
    ],
)
def test_a_winner_beats_all_others_in_each_pairing(
    times_s: tuple[float | str | None, ...], expected: dict[str, list[float]]
) -> None:
    assert winners(dict(zip(NAMES, times_s, strict=True))) == expected
