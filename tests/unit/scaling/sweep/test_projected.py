"""A sweep decides on what differs between its combinations. The test declares their times."""

import numpy as np
from msgspec.structs import replace

from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.sweep.projected import Projected, rank_projected
from emucoll.harness.scaling.sweep.schema import Standing

TARGET = 98_304
CLUSTERS = np.linspace(0.5, 2.0, 20)
"""How much slower each sample of the cluster is."""


def design(
    allgather_s: float, lookup_s: float = 4.5, formation: str = "tcpstore", **more: object
) -> Projected:
    stage_s = {"formation": 8.0, "lookup": lookup_s, "allgather": allgather_s}
    total_s = sum(stage_s.values())
    times = Times(total_s, {}, {}, formation_s=8.0, lookup_s=lookup_s, allgather_s=allgather_s)
    return Projected(
        times._replace(**more),
        formation=replace(ProjectSpec(n=(TARGET,)), formation=(formation,)),
        total_s=total_s * CLUSTERS,
        stages_s={stage: seconds * CLUSTERS for stage, seconds in stage_s.items()},
        error=0.05,
    )


def ranked(**designs: Projected) -> list[Standing]:
    by_runs = [Standing(of=name, comparison=0, nranks=16) for name in designs]
    return rank_projected(by_runs, designs, TARGET)


def test_a_shared_formation_and_lookup_do_not_hide_the_quicker_allgather() -> None:
    first, second = ranked(slow=design(0.007), quick=design(0.004))
    assert (first.of, first.faster_than, first.quicker_share) == ("quick", ["slow"], 1.0)
    assert first.is_best and not second.is_best


def test_allgathers_within_the_models_error_share_the_first_place() -> None:
    assert all(row.is_best for row in ranked(one=design(0.00410), other=design(0.004)))


def test_the_same_difference_after_another_formation_is_too_close_to_call() -> None:
    rows = ranked(one=design(0.007, formation="mine:Ring"), other=design(0.004))
    assert all(row.is_best for row in rows)


def test_the_error_of_an_extrapolated_lookup_does_not_decide_between_allgathers() -> None:
    fitted = design(0.007, lookup_s=4.47, extrapolated_from=(768, 1536))
    assert [row.of for row in ranked(fitted=fitted, run=design(0.004))] == ["run", "fitted"]


def test_an_allgather_that_needs_no_lookup_is_compared_with_that_of_the_others() -> None:
    first, _ = ranked(doubling=design(0.004), ring=design(2.0, lookup_s=0.0))
    assert (first.of, first.faster_than) == ("ring", ["doubling"])


def test_a_design_without_a_figure_comes_last_and_is_not_ruled_out() -> None:
    endless = Projected(Times(0.0, {}, {}, has_failed=True, unfinished="It did not finish."))
    first, last = ranked(endless=endless, other=design(0.004))
    assert first.is_best and (last.seconds, last.failure) == (None, None) and last.unfinished


def test_an_uncertain_leader_does_not_take_a_clear_loser_into_the_first_place() -> None:
    vague = design(0.0076)
    vague.stages_s["allgather"][:] *= np.geomspace(2, 0.5, len(CLUSTERS))
    rows = ranked(vague=vague, second=design(0.0085), third=design(0.011))
    assert [row.is_best for row in rows] == [True, True, False]
