"""Which rank stands for a line's computation, and which computations wait for each other."""

import pytest

from emucoll.collectives.script import Script
from emucoll.harness.scaling.estimate.child.longest_chain import (
    Computed,
    longest_chain,
)
from emucoll.harness.scaling.estimate.child.samplers import find_busiest_ranks
from emucoll.harness.scaling.estimate.needs import predict_rank_s
from emucoll.harness.scaling.estimate.next_trial import _ranks_to_time
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import BusiestRank, Trial

HELPER, FIRST_CALL, SECOND_CALL = (Line("mine.py", number, "main") for number in (3, 10, 20))


def test_the_calls_of_a_helper_add_up_under_its_main_caller() -> None:
    computed_s = {(FIRST_CALL, HELPER): {7: 1.0, 9: 1.0}, (SECOND_CALL, HELPER): {7: 3.0}}
    found = find_busiest_ranks(computed_s, lambda stack: stack, 100)
    assert found == [BusiestRank((SECOND_CALL, HELPER), 7, 4.0, False, 5.0, 2)]


@pytest.mark.parametrize(
    ("by_rank", "rank", "is_alone"),
    [({7: 2.0, 99: 1.8}, 99, False), ({7: 2.0, 99: 1.0}, 7, False), ({7: 2.0, 0: 0.1}, 7, True)],
)
def test_a_rank_that_every_job_has_is_preferred_if_it_is_nearly_as_busy(
    by_rank: dict[int, float], rank: int, is_alone: bool
) -> None:
    [found] = find_busiest_ranks({(HELPER,): by_rank}, lambda stack: stack, 100)
    assert (found.rank, found.seconds, found.is_alone) == (rank, 2.0, is_alone)


def test_a_line_without_time_has_no_busiest_rank() -> None:
    assert find_busiest_ranks({(HELPER,): {0: 0.0}}, lambda stack: stack, 100) == []


@pytest.mark.parametrize(("rank", "in_larger_job"), [(0, 0), (3, 3), (50, 500), (98, 998)])
def test_a_lone_rank_keeps_its_place_in_a_larger_job(rank: int, in_larger_job: int) -> None:
    computed = BusiestRank((HELPER,), rank, 0.05, is_alone=True)
    assert _ranks_to_time([(computed, 100)], 1000, min_s=0.1) == [in_larger_job]


@pytest.mark.parametrize(("bystander_s", "ranks"), [(2.5, [0, 1]), (3.5, [2])])
def test_computations_add_up_only_along_messages(bystander_s: float, ranks: list[int]) -> None:
    """Rank 0 computes and then sends to rank 1. What it computes afterwards delays nobody."""
    script = Script(3)
    script.extend([0, 1, 0, 1, 0], [], [0, ~0])
    computations = [
        Computed(position=0, rank=0, stack=(HELPER,), seconds=1.0),
        Computed(position=0, rank=2, stack=(HELPER,), seconds=bystander_s),
        Computed(position=1, rank=0, stack=(HELPER,), seconds=1.0),
        Computed(position=2, rank=1, stack=(HELPER,), seconds=2.0),
    ]
    assert [computed.rank for computed in longest_chain(script, computations)] == ranks
    assert longest_chain(script, []) == []


def test_a_line_that_was_timed_only_briefly_in_each_rank_is_predicted_to_be_brief() -> None:
    brief = BusiestRank((HELPER,), 0, 0.004, is_alone=False, all_ranks_s=2.0, ranks=500)
    timing = Trial(n=512, ending="stopped", kind="timing", busiest_ranks=[brief])
    assert predict_rank_s([timing], HELPER, 8192) == 0.0
