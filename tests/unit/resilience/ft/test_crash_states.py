"""The states and the verdicts of a script's search, from given events."""

import stat
from pathlib import Path

import pytest

from emucoll.harness.resilience.ft.script_search.judge import Judge
from emucoll.harness.resilience.ft.script_search.runs import Run
from emucoll.harness.resilience.ft.script_search.states import (
    State,
    find_states,
    most_different_first,
    rebuild,
)
from emucoll.harness.runtime.layer.names import without_numbers
from emucoll.harness.runtime.layer.view import TREE_NAME
from emucoll.harness.runtime.script.save_log import Event, Node


def file(content: str, inode: int = 1) -> Node:
    return Node(stat.S_IFREG | 0o644, content, len(content), 10**9, inode)


def states_of(*moments: tuple[str, str, dict[str, Node]], read_logs=frozenset()) -> list[State]:
    events = [
        Event(kind=kind, rank=0, operation=operation, path=max(tree), location="a.py:1", tree=tree)
        for kind, operation, tree in moments
    ]
    return find_states(events, "step", read_logs)


def sizes(states: list[State]) -> list[dict[str, int]]:
    return [{path: node.size for path, node in state.tree.items()} for state in states]


def test_a_file_that_is_renamed_before_its_flush_is_empty_under_its_new_name() -> None:
    states = states_of(
        ("after", "open", {"/a.tmp": file("")}),
        ("before", "rename", {"/a.tmp": file("")}),
        ("after", "rename", {"/a": file("")}),
        ("step", "", {"/a": file("abcd")}),
    )
    assert sizes(states) == [{"/a.tmp": 0}, {"/a": 0}, {"/a": 2}, {"/a": 4}]
    assert [state.is_between_saves for state in states] == [False, False, False, True]


def test_a_file_that_native_code_replaces_is_never_half_there() -> None:
    states = states_of(("after", "open", {"/a": file("")}), ("end", "", {"/a": file("abcd", 2)}))
    assert sizes(states) == [{"/a": 4}]


def test_a_state_of_each_kind_comes_before_those_of_temporary_files() -> None:
    moments, tree = [], {}
    for inode, name in enumerate(["/model", "/shard0", "/shard1"]):
        written = file("abcd", inode)
        moments.append(("after", "open", tree | {f"{name}.tmp": file("", inode)}))
        moments.append(("before", "rename", tree | {f"{name}.tmp": written}))
        tree = tree | {name: written}
        moments.append(("after", "rename", tree))
    read = {without_numbers(path) for path in tree}
    ordered = most_different_first(states_of(*moments), read)
    assert [sorted(state.tree) for state in ordered[:3]] == [
        ["/model.tmp"],
        ["/model"],
        ["/model", "/shard0"],
    ]
    assert len(ordered) == 3 * 4


def test_a_log_counts_only_if_a_restart_reads_it() -> None:
    moments = ("after", "open", {"/a.log": file("")}), ("end", "", {"/a.log": file("abcd")})
    assert (len(states_of(*moments)), len(states_of(*moments, read_logs={"/a.log"}))) == (0, 3)


def test_half_a_file_is_rebuilt_with_its_time(tmp_path: Path) -> None:
    (tmp_path / "abcd").write_text("abcd")
    rebuild({"/a": file("abcd")._replace(size=2)}, str(tmp_path), str(tmp_path / "layer"))
    rebuilt = tmp_path / "layer" / TREE_NAME / "a"
    assert (rebuilt.read_text(), rebuilt.stat().st_mtime) == ("ab", 1)


def run_from(weights: int, optimizer: int, counter: int) -> Run:
    """Return a run of a job with four steps, whose parts begin at these steps."""
    hashes = [{"w": str(weights + done), "o": str(optimizer + done)} for done in range(4 - counter)]
    steps = [Event(kind="step", rank=0, hashes=of_step) for of_step in hashes]
    return Run(events=[Event(kind="read", rank=0, path="/a"), *steps])


@pytest.mark.parametrize(
    ("reference", "steps", "restart", "error"),
    [
        ((1, 1, 1), 2, (2, 2, 2), None),
        ((1, 1, 1), 3, (1, 1, 1), None),
        ((1, 1, 1), 1, (0, 0, 0), None),
        ((1, 1, 1), 4, (4, 4, 4), None),
        ((1, 1, 1), 4, (4, 4, 3), None),  # Hugging Face's Trainer makes one more step
        ((1, 0, 1), 2, (2, 0, 2), None),
        ((2, 2, 1), 3, (3, 3, 2), None),
        ((1, 1, 1), 2, (0, 0, 0), "began anew"),
        ((1, 1, 1), 2, (2, 1, 2), "incomplete"),
        ((1, 1, 1), 1, (1, 0, 1), "incomplete"),
        ((1, 1, 1), 2, (2, 2, 1), "incomplete"),
        ((1, 1, 1), 2, (2, 2, 4), "without any step"),
    ],
)
def test_all_parts_of_a_restart_are_from_one_step(reference, steps, restart, error) -> None:
    def state_after(steps: int) -> State:
        return State({}, "write", "/a", Event(kind="after", rank=0), steps)

    judge = Judge(run_from(0, 0, 0), {state_after(reference[0]): run_from(*reference)}, [])
    found = judge.find_error(state_after(steps), run_from(*restart))
    assert found is None if error is None else error in found.what


@pytest.mark.parametrize(("rates", "is_lost"), [("bc", False), ("bx", True)])
def test_a_scheduler_that_begins_anew_is_noticed(rates: str, is_lost: bool) -> None:
    def run_with(rates: str) -> Run:
        return Run(events=[Event(kind="step", rank=0, hashes={"learning rate": r}) for r in rates])

    state = State({}, "write", "/a", Event(kind="after", rank=0), 1)
    assert Judge(run_with("abc"), {state: run_with(rates)}, []).loses_schedule() == is_lost
