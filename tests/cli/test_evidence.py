"""A default check passes only with evidence. The targets are small, so that the tests are quick."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from tests.cli.command import Commands, Ended
from tests.repositories import commit, write

pytestmark = [pytest.mark.timeout(600)]

Check: TypeAlias = Callable[..., Ended]
BASE = """\
import time
from datetime import timedelta


def main(store, rank, world_size):
    store.set(f"a/{rank}", "10.0.0.1")
    store.get(f"a/{(rank + 1) % world_size}")
"""
TARGET = ("--target", 2048)


@pytest.fixture
def check(emucoll: Commands, tmp_path: Path) -> Check:
    def run_check(candidate: str, *options: object, base: str = BASE) -> Ended:
        commit(top := tmp_path / "repository", {"mine.py": base})
        write(top, {"mine.py": candidate})
        words = ("--program", "mine:main", "--base", "main", "--markdown", tmp_path / "comment.md")
        with emucoll.start("check", *words, *options, "--json", cwd=top) as running:
            return running.end(within_s=500)

    return run_check


def not_passed(ended: Ended) -> list[dict[str, Any]]:
    return [gate for gate in ended.document["gates"] if gate["verdict"] != "pass"]


@pytest.mark.full
def test_harmless_change_passes_and_says_what_has_run(check: Check, tmp_path: Path) -> None:
    alone = "    if world_size == 1:\n        store.set('alone', '1')\n"
    logging = "    if time.timezone > 10**6:\n        print(rank)\n"
    ended = check(BASE.replace("a/", "address/") + alone + logging, *TARGET)
    assert ended.exit_code == 0, ended.error
    evidence = ended.document["evidence"]
    assert (evidence["largest_n"], evidence["changed_lines_not_run"]) == (2048, ["mine.py:11"])
    assert ended.document["base_target_run"]["outcome"] == "finished"
    headline = (tmp_path / "comment.md").read_text().splitlines()[0]
    assert headline.startswith("✅") and "2,048 ranks" in headline
    assert evidence["verified"] and all(text in headline for text in evidence["verified"])


@pytest.mark.full
def test_smaller_claim_has_no_tick_and_needs_the_changed_code_to_run(
    check: Check, tmp_path: Path
) -> None:
    assert check(BASE + "    pass\n", "--max-np", 128).exit_code == 0
    assert (tmp_path / "comment.md").read_text().startswith("**PASSED up to 128 ranks**")
    base = BASE + "    if world_size > 4096:\n        time.sleep(1)\n"
    ended = check(base.replace("sleep(1)", "sleep(rank)"), "--max-np", 128, base=base)
    assert (ended.exit_code, not_passed(ended)[0]["location"]) == (4, "mine.py:9")


@pytest.mark.full
def test_crash_is_one_failure_with_a_command_that_repeats_it(
    check: Check, emucoll: Commands, tmp_path: Path
) -> None:
    ended = check(BASE + "    bytes([rank // 4])\n", *TARGET)
    [gate] = not_passed(ended)
    assert (ended.exit_code, gate["location"], gate["changed_line"]) == (
        1,
        "mine.py:8",
        "mine.py:8",
    )
    assert "reviewers" not in ended.error["next"]
    assert emucoll(*gate["command"].split()[1:], cwd=tmp_path / "repository").exit_code == 1


@pytest.mark.full
def test_projected_timeout_is_named_although_its_line_fails_other_gates(
    check: Check, tmp_path: Path
) -> None:
    """At the target, the store would have to serve ten billion keys within its timeout of 300 s."""
    reads_all = "    store.multi_get([f'a/{peer}' for peer in range(world_size)])\n"
    ended = check(BASE + reads_all)
    projected = [gate["metric"] for gate in not_passed(ended) if gate["is_projected_failure"]]
    assert (ended.exit_code, projected) == (1, ["target.failures"])
    headline, _, details = (tmp_path / "comment.md").read_text().partition("\n")
    assert "is projected to fail" in headline
    assert "gates, on" in details and "timeout of 300 s" in details


@pytest.mark.full
def test_start_skew_gates_a_timeout(check: Check) -> None:
    base = BASE + "    store.wait(['a/0'], timedelta(seconds=60))\n"
    candidate = base.replace("60", "5")
    ended = check(candidate, *TARGET, "--start-skew", "ranks:0=20s", base=base)
    assert (ended.exit_code, not_passed(ended)[0]["location"]) == (1, "mine.py:8")


@pytest.mark.full
def test_values_that_differ_only_in_large_jobs_are_no_pass(check: Check) -> None:
    base = BASE + "    store.set(f'offset/{rank}', str(rank * 7))\n"
    ended = check(base.replace("rank * 7", "rank * 7 & 4095"), *TARGET, base=base)
    [gate] = not_passed(ended)
    assert (ended.exit_code, gate["changed_line"]) == (4, "mine.py:8")


@pytest.mark.full
def test_a_call_that_each_process_makes_once_counts_for_every_rank(check: Check) -> None:
    once = "    if not DONE:\n        DONE.append(1)\n        store.get('a/0')\nDONE = []\n"
    ended = check(BASE + once, "--max-np", 128)
    requests = [gate for gate in ended.document["gates"] if gate["metric"] == "ranks.requests"]
    at_128 = next(gate for gate in requests if gate["nranks"] == 128 and gate["base"])
    assert at_128["candidate"] - at_128["base"] == 2 * 128  # a `get` is two requests


@pytest.mark.full
def test_copies_that_exceed_the_memory_neither_pass_nor_fail(check: Check, monkeypatch) -> None:
    monkeypatch.setenv("EMUCOLL_MEMORY_GIB", "1")
    base = BASE + "ROUTES = b'1' * 2**25\n"
    ended = check(base + "def note():\n    global NOTED\n", base=base)
    assert ended.exit_code == 4 and "own copy of your modules" in ended.out.decode()
