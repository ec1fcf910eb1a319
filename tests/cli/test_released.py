"""What users of released versions have goes on working: what they kept opens whole, and what they
wrote runs as it did. `tests/released` holds it, a folder for each commit that was released.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.results.codec import decode, to_json
from emucoll.harness.results.schema import Document, RunResult
from emucoll.harness.results.storage import load
from emucoll.harness.scaling.calibrate.host_profile import find_host
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.sweep.schema import SweepResult
from emucoll.harness.spec.units import parse_time
from tests.cli.command import CHECKOUT, Commands

RELEASED = CHECKOUT / "tests" / "released" / "98e21c2"
KEPT: dict[str, type[Document]] = {
    "baselines/mine.json": Baseline,
    "ett/result.json": EttResult,
    "failed/result.json": RunResult,
    "profile/largest-run/result.json": RunResult,
    "profile/result.json": ProfileResult,
    "project/result.json": ProjectResult,
    "run-plan/result.json": RunResult,
    "run-virtual/result.json": RunResult,
    "run/result.json": RunResult,
    "sweep/result.json": SweepResult,
}


@pytest.fixture
def theirs(tmp_path: Path) -> Path:
    """A copy of all that a user has, to work in."""
    return Path(shutil.copytree(RELEASED, tmp_path / "theirs"))


def assert_holds(now: Any, before: Any, where: str = "$") -> None:
    """Everything that stood there stands there still; there may be more."""
    if isinstance(before, dict):
        assert isinstance(now, dict), where
        for key, value in before.items():
            assert key in now, f"{where}.{key} is lost"
            assert_holds(now[key], value, f"{where}.{key}")
    elif isinstance(before, list):
        assert isinstance(now, list) and len(now) == len(before), where
        for index, (one, other) in enumerate(zip(now, before, strict=True)):
            assert_holds(one, other, f"{where}[{index}]")
    else:
        assert now == before, where


@pytest.mark.parametrize("name", KEPT)
def test_a_kept_document_opens_whole(name: str) -> None:
    data = (RELEASED / name).read_bytes()
    assert_holds(json.loads(to_json(decode(data, KEPT[name]))), json.loads(data))


@pytest.mark.parametrize("name", ["run", "run-plan", "run-virtual", "profile/largest-run"])
def test_every_ranks_times_are_there(name: str) -> None:
    result, ranks = load(RELEASED / name)
    assert ranks.keys() >= {"total", "bootstrap"}
    assert {len(times) for times in ranks.values()} == {result.nranks}


def test_the_costs_of_a_machine_count(theirs: Path) -> None:
    text = (theirs / "host-old.toml").read_text()
    host = find_host(str(theirs / "host-old.toml"))
    assert host.machine.cores > 0
    stands_there = tomllib.loads(text)["cpu"]["connect"]["value"]
    assert host.seconds("cpu.connect") == parse_time(stands_there)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("report run", "report.html"),
        ("report run-plan", "report.html"),
        ("report run-virtual", "report.html"),
        ("report failed", "report.html"),
        ("report profile", "report.html"),
        ("report sweep", "verdict, picture, numbers and environment"),
        ("compare run run", "same"),
        ("compare sweep sweep", "same"),
        ("runs --in sweep", "256"),
        ("sweep -np 16,32,64,128,256 --repeat 2 --steps 4 --out sweep --resume", "256"),
        ("check checks/mine.toml", "pass"),
        ("run -np 64 --formation own:Backward --allgather own:RING_BARE --quiet", "own:Backward"),
    ],
)
def test_a_command_on_what_was_kept(
    emucoll: Commands, theirs: Path, command: str, says: str
) -> None:
    before = sorted(theirs.glob("sweep/runs/*/result.json"))
    stood = {file: file.stat().st_mtime_ns for file in before}
    ended = emucoll(*command.split(), cwd=theirs)
    assert ended.exit_code == 0, ended.err
    assert says in ended.out.decode()
    assert {file: file.stat().st_mtime_ns for file in before} == stood, "it was run again"


@pytest.mark.full
@pytest.mark.parametrize(
    "program",
    [
        ["program.py", "out/swept"],
        ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "scale", "test_scale_of_mine.py"],
    ],
    ids=["interface", "plugin"],
)
def test_programs_for_the_first_release_still_run(theirs: Path, program: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, *program],
        cwd=theirs,
        env={**os.environ, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "works" in done.stdout or "1 passed" in done.stdout
