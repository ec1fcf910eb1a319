"""Stuck ranks tell where they wait: at the deadline, on SIGQUIT and to `emucoll stacks`."""

import os
import signal

import pytest

from emucoll.harness.runtime.failure.deadlock import find_cycle
from emucoll.harness.runtime.ranks.stack_dump import request_stacks, running_commands
from tests.cli.command import CHECKOUT, Commands

VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")
in_both_worlds = pytest.mark.parametrize(
    "world", [("--deadline", "3s", "--workers", 2), VIRTUAL], ids=["loopback", "virtual"]
)
WRONG_PARENT = ("run", "-np", 64, "--formation", "examples.tree:WrongParent")


def planted(name: str, nranks: int) -> tuple[object, ...]:
    return ("run", "-np", nranks, "--formation", f"tests.planted.deadlocks:{name}")


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_a_wrong_parent_in_a_tree_is_shown_as_a_cycle(
    emucoll: Commands, world: tuple[object, ...]
) -> None:
    ended = emucoll(*WRONG_PARENT, *world, "--json")
    error, stacks = ended.error, ended.error["stacks"]
    source = [line.strip() for line in (CHECKOUT / "examples/tree.py").read_text().splitlines()]
    line = source.index("table = await up.recv(size)") + 1
    assert ended.exit_code == 3
    assert error["what"].endswith("ranks 5, 11, 23 and 47 deadlocked")
    assert "5 → 47 → 23 → 11 → 5" in error["evidence"]
    assert error["next"] == f"Look at examples/tree.py:{line}."
    assert (error["rank"], error["peer"], stacks["cycle_is_guessed"]) == (5, 47, False)
    assert [(place["call"], len(place["ranks"])) for place in stacks["places"]] == [
        ("Channel.recv", 1),
        ("accept_bootstrap", 1),
        ("Channel.recv", 62),
    ]
    assert stacks["places"][1]["variables"]["children"] == "[5, 6]"
    assert stacks["variables"]["5"]["parent"] == "47"


@pytest.mark.full
@in_both_worlds
def test_a_late_child_is_no_deadlock(emucoll: Commands, world: tuple[object, ...]) -> None:
    error = emucoll(*planted("LateChild", 3), *world, "--json").error
    assert error["stacks"]["cycle"] == [] and "cycle" not in error["evidence"]
    assert "clock.sleep" in error["evidence"]


def test_a_cycle_of_keys_is_told_as_a_guess(emucoll: Commands) -> None:
    ended = emucoll(*planted("KeyOfTheParent", 16), *VIRTUAL)
    assert "1 → 7 → 3 → 1 (assuming that the last number in a store key" in ended.err
    assert "waiting in StoreClient.get" in ended.err
    assert b"where the ranks are" in ended.out
    assert all(line.startswith(b"#") for line in ended.out.splitlines())


@pytest.mark.full
@in_both_worlds
def test_tasks_of_a_rank_are_followed(emucoll: Commands, world: tuple[object, ...]) -> None:
    error = emucoll(*planted("InTasks", 6), *world, "--json").error
    assert error["what"].endswith("your code did not return in ranks 0 to 5")
    assert {place["call"] for place in error["stacks"]["places"]} == {"Listener.accept"}


@pytest.mark.full
def test_a_running_command_answers_and_goes_on(emucoll: Commands) -> None:
    with emucoll.start(*WRONG_PARENT) as running:
        pid = running.process.pid
        running.until(lambda: pid in running_commands() and len(request_stacks(pid).cycle) == 4)
        assert emucoll("stacks", pid, "--json").document["stacks"]["cycle"] == [5, 47, 23, 11]
        assert "where the ranks are" not in running.err
        os.kill(pid, signal.SIGQUIT)
        running.until(lambda: "5 → 47 → 23 → 11 → 5" in running.err)
        os.kill(pid, signal.SIGTERM)
        assert running.end().exit_code == 130
    ended = emucoll("stacks", pid, "--json")
    assert (ended.exit_code, ended.document["schema"]) == (2, "emucoll.stacks/1")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("world", [(), VIRTUAL], ids=["loopback", "virtual"])
def test_a_rank_that_blocks_its_worker(emucoll: Commands, world: tuple[object, ...]) -> None:
    def is_named() -> bool:
        places = request_stacks(pid).places if pid in running_commands() else []
        return ([3], "time.sleep(1000)", True) in [
            (p.ranks, p.code, p.blocks_worker) for p in places
        ]

    with emucoll.start(*planted("Sleeper", 8), *world) as running:
        pid = running.process.pid
        running.until(is_named)
        os.kill(pid, signal.SIGTERM)
        assert running.end().exit_code == 130


def test_an_absent_rank_stays_the_cause(emucoll: Commands) -> None:
    error = emucoll("run", "-np", 8, "--inject", "rank=3:never-start", *VIRTUAL, "--json").error
    places = {place["ranks"][0]: place for place in error["stacks"]["places"]}
    assert (error["rank"], places[3]["phase"]) == (3, "never-started")
    assert (places[2]["file"], places[2]["call"]) == (
        "emucoll/formation/tcpstore.py",
        "StoreClient.get",
    )


def test_cycles() -> None:
    assert find_cycle({0: 1, 1: 2, 3: 1}) == []
    assert find_cycle({0: 1, 2: 9, 9: 4, 4: 9}) == [4, 9]
    assert find_cycle({0: 3, 3: 3}) == [3]
    assert len(find_cycle({rank: (rank + 1) % 100_000 for rank in range(100_000)})) == 100_000
