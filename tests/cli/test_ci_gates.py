"""`.ci/gates.py` finds the base, fails a regression, and lets an accepted one through."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT
from tests.repositories import commit, git

SCRIPT = CHECKOUT / ".ci" / "gates.py"
PROGRAM = "def main(store, rank, world_size):\n    store.add('ranks', 1)\n"
TWICE = PROGRAM + "    store.add('again', 1)\n"
CHECK = """
[[runs]]
np = 4
program = "mine:main"
world = "virtual"
cluster = "ethernet-64"

[[gates]]
exact = "store.requests"
"""


@pytest.fixture
def top(tmp_path: Path) -> Path:
    commit(tmp_path / "origin", {"mine.py": PROGRAM, "check.toml": CHECK})
    return tmp_path / "origin"


def revision(top: Path, name: str) -> str:
    return subprocess.check_output(["git", "rev-parse", name], cwd=top, text=True).strip()


def add_commit(top: Path, message: str = "Change something") -> None:
    git(top, "commit", "--all", "--allow-empty", "--message", message)


def gates(top: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, SCRIPT, "check.toml"]
    return subprocess.run(command, cwd=top, capture_output=True, text=True)


def test_the_base_is_the_merge_base_or_the_previous_commit(
    top: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    find_base = runpy.run_path(str(SCRIPT))["find_base"]
    monkeypatch.chdir(top)
    assert find_base() is None
    add_commit(top)
    assert find_base() == revision(top, "main~")

    git(top, "switch", "--create", "change")
    add_commit(top)
    add_commit(top)
    assert find_base() == revision(top, "main")

    git(top, "clone", ".", "../clone")  # of the branch, without a local main
    monkeypatch.chdir(top.parent / "clone")
    assert find_base() == revision(top, "main")


@pytest.mark.full
def test_a_regression_fails_until_a_commit_accepts_its_metric(top: Path) -> None:
    git(top, "switch", "--create", "change")
    (top / "mine.py").write_text(TWICE)
    add_commit(top, "Count twice\n\nAccept-Regression: ranks.cpu_s that is another metric")
    failed = gates(top)
    assert failed.returncode == 1, failed.stderr
    assert "failed their gates: store.requests." in failed.stdout and "PASSED" not in failed.stdout

    add_commit(top, "Explain\n\nAccept-Regression: store.* the second count is needed")
    accepted = gates(top)
    assert accepted.returncode == 0, accepted.stdout
    assert "the second count is needed" in accepted.stdout


@pytest.mark.full
def test_a_failing_run_cannot_be_accepted(top: Path) -> None:
    (top / "mine.py").write_text(PROGRAM + "    raise ValueError\n")
    add_commit(top, "Break it\n\nAccept-Regression: * everything")
    assert gates(top).returncode == 1


@pytest.mark.parametrize(
    ("body", "accepted"),
    [
        ("Accept-Regression: ranks.cpu_s it verifies more", {"ranks.cpu_s": "it verifies more"}),
        ("accept-regression: `store.*`\tit\n  counts more", {"store.*": "it counts more"}),
        ("Accept-Regression: ranks.cpu_s", {}),
        ("Accept-Regression: ranks.cpu_s, store.cpu_s", {}),
        ("For example:\n\n    Accept-Regression: * a reason\n\nThis commit needs none.", {}),
    ],
)
def test_only_a_trailer_with_one_metric_and_a_reason_accepts_a_regression(
    top: Path, monkeypatch: pytest.MonkeyPatch, body: str, accepted: dict[str, str]
) -> None:
    add_commit(top, f"Slow down\n\n{body}")
    monkeypatch.chdir(top)
    assert runpy.run_path(str(SCRIPT))["accepted_regressions"]("HEAD~") == accepted
