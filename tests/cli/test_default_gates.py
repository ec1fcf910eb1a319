"""`emucoll check` without a file."""

import signal
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.scaling.check.defaults import default_check
from emucoll.harness.scaling.check.loader import read_check
from tests.cli.command import CHECKOUT, Commands, is_sampled_run, send
from tests.cli.in_process import in_process
from tests.repositories import commit

BASE = """\
def main(store, rank, world_size):
    store.set(f"address/{rank}", "10.0.0.1")
    store.get(f"address/{(rank + 1) % world_size}")
"""
LOOP = """\
    if rank == 0:
        sum(str(a) == str(b) for a in range(world_size) for b in range(world_size))
"""
"""At the target, it exceeds any budget of these tests even on a fast processor."""


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ((), "nothing to check"),
        (("check.toml", "--program", "mine:main"), "replaces the check file"),
        (("--program", "mine:main"), "needs a revision"),
        (("--program", "mine:main", "--allgather", "ring", "--base", "main"), "cannot be combined"),
        (("--library", "libnccl.a", "--base", "main"), "needs --build"),
        (("check.toml", "--max-np", "512"), "without a file"),
        (
            ("--allgather", "ring", "--max-np", "512", "--target", "999", "--base", "x"),
            "one of them",
        ),
        (("--allgather", "ring", "--target", "9", "--base", "main"), "--target"),
        (("--allgather", "ring", "--budget", "0s", "--base", "main"), "--budget"),
        (("--allgather", "ring", "--start-skew", "late", "--base", "main"), "late"),
        (("--program", "mine:main", "--max-np", "8", "--base", "main"), "--max-np"),
        (("--program", "mine:main", "--build", "make", "--base", "main"), "only to --library"),
    ],
)
def test_incomplete_command_is_refused(arguments: tuple[str, ...], cause: str) -> None:
    refused = in_process("check", *arguments, "--json")
    assert refused.exit_code == 2
    assert cause in refused.error["what"]


def test_a_misspelled_module_is_sought_in_the_working_folder(
    emucoll: Commands, tmp_path: Path
) -> None:
    commit(top := tmp_path / "top", {"mine.py": ""})
    refused = emucoll("check", "--allgather", "mnie:gather", "--base", "main", "--json", cwd=top)
    assert f"or in {top}." in refused.error["what"]


@pytest.mark.parametrize(
    ("options", "profile"),
    [
        ({"formation": "examples.tree:Tree"}, "all"),
        ({"allgather": "examples.allgathers:hierarchical"}, "all"),
        ({"allgather": "ring"}, None),
        ({"library": "build/libnccl_static.a", "build": "make"}, None),
    ],
)
def test_every_workload_has_gates_on_counts_growth_and_computation(
    options: dict[str, str], profile: str | None
) -> None:
    spec = default_check(options)
    assert spec.profile == profile
    assert {"exact", "law", "time" if profile is None else "projection"} <= {
        gate.kind for gate in spec.gates
    }


@pytest.mark.full
@pytest.mark.alone
def test_quadratic_loop_on_rank_0_fails_with_its_line(emucoll: Commands, tmp_path: Path) -> None:
    commit(top := tmp_path / "repository", {"mine.py": BASE})
    (top / "mine.py").write_text(BASE + LOOP)
    files = ("--markdown", "comment.md", "--flame-graph", "difference.svg")
    options = ("--program", "mine:main", "--base", "main", "--budget", "10s", *files)
    ended = emucoll("check", *options, "--json", cwd=top)
    assert ended.document["target_run"]["outcome"] == "not-tried"
    assert ended.exit_code == 1
    failed = [gate for gate in ended.document["gates"] if gate["verdict"] != "pass"]
    assert [(gate["metric"], gate["location"]) for gate in failed] == [
        ("target.computation_s", "mine.py:5")
    ]
    assert ended.document["not_checked"]
    comment = (top / "comment.md").read_text()
    assert all(part in comment for part in ("mine.py:5", "98,304 ranks", ended.document["base"]))
    # On a noisy machine, the times of the loop may support no figure at the target.
    if "no-flame-graph" not in ended.warnings:
        assert "mine.py:5" in (top / "difference.svg").read_text()


@pytest.mark.full
def test_the_flame_graph_of_two_revisions_has_the_new_line(
    emucoll: Commands, tmp_path: Path
) -> None:
    commit(top := tmp_path / "repository", {"mine.py": BASE})
    commit(top, {"mine.py": BASE + "    import time\n    time.sleep(0.01 * rank)\n"})
    options = ("--program", "mine:main", "--base", "HEAD~", "--target", 1024)
    assert emucoll("check", *options, "--flame-graph", "check.svg", cwd=top).exit_code == 1
    assert "mine.py:5" in (top / "check.svg").read_text()

    (top / "runs.toml").write_text('[[runs]]\nnp = 8\nprogram = "mine:main"\n')
    options = ("--runs", "runs.toml", "--repeat", "1", "--flame-graph", "compare.svg")
    assert emucoll("compare", "HEAD~", "HEAD", *options, cwd=top).exit_code == 0
    assert "mine.py:5" in (top / "compare.svg").read_text()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "check",
    [
        {"program": "examples.slow_startup:main"},
        {"formation": "examples.tree:Tree"},
        {"allgather": "ring"},
        {"library": "build/libnccl_static.a", "build": "make"},
        {"script": "examples/save_checkpoint.py"},
        "profiles/checks/premerge.toml",
        "examples/nccl-check/premerge.toml",
    ],
    ids=str,
)
def test_checks_have_a_size_that_is_no_power_of_two_and_a_partial_host(check: Any) -> None:
    spec = read_check(str(CHECKOUT / check)) if isinstance(check, str) else default_check(check)
    sizes = {run.spec.nranks for run in spec.runs}
    assert any(n & (n - 1) for n in sizes) and any(n % 8 for n in sizes)


@pytest.mark.full
def test_ctrl_c_during_the_profiles_leaves_the_other_gates(
    emucoll: Commands, tmp_path: Path
) -> None:
    commit(top := tmp_path / "repository", {"mine.py": BASE})
    options = ("--program", "mine:main", "--base", "main", "--inconclusive", "pass", "--json")
    with emucoll.start("check", *options, cwd=top) as running:
        running.until(lambda: any(map(is_sampled_run, running.processes())))
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert (ended.exit_code, ended.error["code"]) == (130, "interrupted")
    assert "ran with up to" not in ended.error["what"]  # larger runs had begun
    passed = {gate["metric"] for gate in ended.document["gates"] if gate["verdict"] == "pass"}
    assert {"ranks.requests", "total_s"} <= passed
