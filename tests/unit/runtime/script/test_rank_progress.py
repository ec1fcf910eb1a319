"""What the progress of a script says about its ranks."""

from collections import defaultdict
from unittest.mock import Mock

from emucoll.harness.runtime.script.lines import name_own_and_innermost
from emucoll.harness.runtime.script.messages import Frame, Reply, Sleep, StoreRequest, Trust
from emucoll.harness.runtime.script.rank_progress import describe_ranks
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.roster import Roster
from emucoll.harness.spec.run import Spec


def start(*ranks: int) -> Roster:
    spec = Spec(nranks=64, script="train.py", ranks_per_host=8, deadline_s=600.0)
    server = Mock(ranks=defaultdict(Mock))
    roster = Roster(spec, server, Recording(64, "2.13.0"), 1 << 30, lambda _rank: None)
    for rank in ranks:
        roster.start(rank, "a test")
    return roster


def get_at(line: int) -> StoreRequest:
    stack = (Frame("train.py", line, "main"),)
    return StoreRequest(stack=stack, trust=Trust.EXACT, store="", op="get", keys=(), timeout_s=1)


def test_running_ranks_come_first_and_waiting_ones_are_grouped() -> None:
    roster = start(0, 1, 2, 3, 4, 63)
    for rank in range(5):
        roster.receive(rank, get_at(12))
    assert describe_ranks(roster, defaultdict(str, {63: "train.py:9"})) == (
        "rank 63 running at train.py:9; "
        "ranks 0, 1, 2 and 2 more waiting for the store at train.py:12; 0 collectives so far"
    )


def test_each_rank_is_shown_at_its_own_place() -> None:
    roster = start(0, 1, 2, 3, 4)
    roster.receive(0, get_at(3))
    roster.reply(0, Reply(0))
    sleep = Sleep(
        stack=get_at(5).stack, trust=Trust.EXACT, seconds=1, is_polling=False, has_helpers=False
    )
    roster.receive(2, sleep)
    roster.receive(3, get_at(7))
    roster.recording.ranks[4].finished = Mock()
    assert describe_ranks(roster, defaultdict(str)) == (
        "rank 0 running after train.py:3; rank 1 starting; rank 2 sleeping at train.py:5; "
        "1 rank elsewhere; 1 rank finished; 0 collectives so far"
    )


def test_a_long_call_into_a_package_shows_both_lines() -> None:
    own, package = Frame("train.py", 7, "main"), Frame("/venv/site-packages/fsdp.py", 20, "shard")
    generated = Frame("<string>", 1, "__hash__")
    assert name_own_and_innermost((generated, package, own)) == "train.py:7 in fsdp.py:20"
    assert name_own_and_innermost((own,)) == "train.py:7"
