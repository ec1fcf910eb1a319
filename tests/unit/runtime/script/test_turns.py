"""The turns of absent ranks, in loops whose rounds take declared times."""

import numpy as np
import pytest

from emucoll.harness.runtime.script.messages import Frame, GroupKey
from emucoll.harness.runtime.script.recording import Event, RankRecording, Recording
from emucoll.harness.runtime.script.turns import find_turns

N, TURN_S, DELAY_S, WAIT_S = 256, 2.0, 0.012, 1e-4
WORLD = GroupKey(b"world", 0)
BARRIER = (Frame("train.py", 6, "<module>"),)

type Rounds = dict[int, float]


def added_s(rounds_of: dict[int, Rounds]) -> float:
    """Return what the absent ranks add to N barriers. In rounds not listed, a rank only waits."""
    recording = Recording(N, "2.13.0+cpu", members={WORLD: np.arange(N)})
    for rank, rounds in rounds_of.items():
        events = {
            index: Event("barrier", BARRIER, WORLD, "nccl", 0, busy_s=rounds.get(index, WAIT_S))
            for index in range(N)
        }
        recording.ranks[rank] = RankRecording("", events=events)
    return sum(turns.seconds for turns in find_turns(recording))


@pytest.mark.parametrize("real", [(0, 255), (0, 157, 255), (0, 8, 157, 255)], ids=str)
@pytest.mark.parametrize("delayed", [(), (40,), (40, 90), (40, 90, 200), (255,)], ids=str)
def test_stray_delays_of_the_first_rank_are_no_turns(
    real: tuple[int, ...], delayed: tuple[int, ...]
) -> None:
    rounds_of = {rank: {rank: TURN_S} for rank in real}
    rounds_of[0] |= dict.fromkeys(delayed, DELAY_S)
    assert added_s(rounds_of) == (N - len(real)) * TURN_S


def test_the_first_rank_has_later_turns_if_the_loop_is_repeated() -> None:
    rounds_of = {rank: {rank % 128: TURN_S, rank % 128 + 128: TURN_S} for rank in (0, 157, 255)}
    assert added_s(rounds_of) == (N - 6) * TURN_S


def test_turns_may_differ_in_length() -> None:
    assert added_s({0: {0: 2.0}, 157: {157: 1.0}, 255: {255: 4.0}}) == (N - 3) * 2.5


def test_a_stray_delay_is_not_the_turn_of_a_middle_rank() -> None:
    assert added_s({0: {0: TURN_S, 40: DELAY_S}, 157: {}, 255: {255: TURN_S}}) == 0


@pytest.mark.parametrize("real", [(0,), (0, 255), (0, 157, 255)], ids=str)
def test_ranks_that_work_in_the_same_rounds_take_no_turns(real: tuple[int, ...]) -> None:
    assert added_s({rank: {0: TURN_S, 255: TURN_S} for rank in real}) == 0
