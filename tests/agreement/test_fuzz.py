"""Random faults find mistakes, and what is printed of them finds them again."""

import json
import os
import shlex
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from emucoll.harness.resilience.ft.fuzz_case import (
    fails_the_same_way,
    first_violation,
    make_fuzz_job,
    shrink_faults,
    with_random_faults,
)
from emucoll.harness.resilience.ft.invariants import find_violations
from emucoll.harness.resilience.ft.spec import FtSpec, format_command_line
from emucoll.harness.resilience.ft.tracker import History
from tests.planted.jobs import PLANTS

JOB = make_fuzz_job({"replicas": 3, "ranks_per_replica": 2, "steps": 20, "policy": "strict"})
SEEDS = range(300)
FIRST = {
    "a-failed-step-is-kept": 69,
    "kept-before-the-verdict": 69,
    "healed-by-anybody": 187,
    "waiting-counts-as-work": 58,
}
"""Of rare ones, the seed that was found first: all others are tried if it no longer does."""
QUICK = "nobody-heals", "kept-before-the-verdict", "waiting-counts-as-work"


@pytest.mark.full
def test_the_first_seeds_violate_no_invariant() -> None:
    """With the first few seeds; the study `ft-invariants` simulates ten thousand."""
    assert [
        seed for seed in range(40) if first_violation(with_random_faults(JOB, seed)) is not None
    ] == []


def test_who_kept_a_step_apart_takes_the_state_of_the_others() -> None:
    """Replica 2 falls mute when it has all sums, and the others lack some: they do
    the step again without it. By torchft's rules it then trains on with a state of its own.
    """
    apart = with_random_faults(JOB, 8745)
    assert first_violation(apart) is None
    broken = first_violation(replace(apart, policy="torchft"))
    assert broken is not None and broken.code == "diverged"


def test_unfinished_jobs_are_of_one_kind_if_their_reasons_differ_only_in_numbers() -> None:
    first, same_kind, other = (
        find_violations(History(failure=reason), required=1)[0].kind
        for reason in ("KeyError(1)", "KeyError(23)", "ValueError(1)")
    )
    assert first == same_kind != other


def found(first: int) -> FtSpec:
    """The first job, from that seed on, in which something does not hold."""
    for seed in [*SEEDS[first:], *SEEDS[:first]]:
        if first_violation(with_random_faults(JOB, seed)) is not None:
            return with_random_faults(JOB, seed)
    raise AssertionError("no random faults have found it")


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in QUICK else pytest.mark.full, id=name)
        for name in PLANTS
    ],
)
def test_a_planted_mistake_is_found(name: str, repository: Path) -> None:
    """With two faults at most, and by the command that is printed."""
    with pytest.MonkeyPatch.context() as patch:
        PLANTS[name](patch)
        spec = found(FIRST.get(name, 0))
        original = first_violation(spec)
        assert original is not None
        smallest = shrink_faults(spec, partial(fails_the_same_way, like=original))
        shrunk = first_violation(smallest)
    assert shrunk is not None and shrunk.kind == original.kind
    assert len(smallest.inject) <= 2
    command = shlex.split(format_command_line(smallest))[1:]
    done = subprocess.run(
        [sys.executable, "-m", "tests.planted.jobs", name, *command, "--json"],
        cwd=repository,
        env={**os.environ, "PYTHONPATH": str(repository)},
        capture_output=True,
        text=True,
    )
    assert done.returncode in (1, 3), done.stderr
    assert shrunk.what in json.loads(done.stdout)["broken"]
