"""A profile times a rank's lines with the data of a large job, and believes what it has seen."""

import hashlib
import re
import sys
from pathlib import Path
from time import thread_time
from types import FrameType
from typing import Any
from unittest.mock import patch

import pytest

from emucoll.guard import MEMORY_VARIABLE
from emucoll.harness import api
from emucoll.harness.scaling.estimate.ladder import Ladder
from emucoll.harness.scaling.estimate.recording.users_lines import running_line
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.unit.scaling.profile.small_profiles import profile_with_target, small_profile, source_at
from tests.unit.scaling.profile.test_target import blames, summary_of, target_run_of

PLANTED = "tests.planted.copying"


def slowest_computation(n: int, **code: str) -> Finding:
    """Return the verdict of a profile that runs small jobs, and times only a few of `n` ranks."""
    spec = ProfileSpec(n=(8, 16), target=n, budget_s=60, chooses_sizes=True, **code)  # type: ignore[arg-type]
    result = ProfileResult(ok=False, spec=spec)
    with patch.object(Ladder, "fits", lambda _, size, __: size <= n // 16):
        costs = follow_causes(result, spec, find_cluster(spec.cluster, n), lambda *_: None)
    conclude(result, costs)
    assert result.verdict is not None and max(result.simulated_sizes) == n // 16
    return result.verdict


def hashing_s(n: int) -> float:
    """Return what the planted lines take in a rank, without emucoll."""
    began_s = thread_time()
    for _ in range(n):
        hashlib.pbkdf2_hmac("sha256", b"", b"", n)
    return thread_time() - began_s


def is_within(factor: float, first: float | None, second: float) -> bool:
    return first is not None and second / factor < first < second * factor


@pytest.mark.full
@pytest.mark.parametrize(
    ("option", "name"),
    [
        ("program", "between_barriers"),
        ("formation", "InLeaders"),
        ("allgather", "in_ring"),
        ("allgather", "in_all_leaders"),
    ],
)
def test_a_line_that_small_jobs_find_cheap_is_timed_at_the_target(option: str, name: str) -> None:
    code = {"allgather": "none"} if option == "formation" else {}
    found = slowest_computation(2048, **code, **{option: f"{PLANTED}:{name}"})
    assert source_at(found.location).endswith(f"# {name}")
    assert is_within(3, found.at_target, hashing_s(2048))


@pytest.mark.full
def test_a_finished_run_of_an_allgather_keeps_its_computation() -> None:
    """That run computes the AllGather from its messages, which take milliseconds."""
    result, failure = profile_with_target(1536, allgather=f"{PLANTED}:in_root")
    assert failure is None and target_run_of(result).outcome == "finished"
    assert result.verdict is not None and blames(result, "in_root")
    assert is_within(3, result.verdict.at_target, hashing_s(1536))
    # The waiting is simulated, so it does not shrink with the hashing on a faster processor.
    waiting_s = sum(row.seconds for row in result.stacks_at_target if row.activity == "waiting")
    assert waiting_s < 0.3
    assert is_within(1.1, result.total_at_target_s, waiting_s + (result.verdict.at_target or 0))
    widest = max(result.stacks_at_target, key=lambda stack: stack.seconds)
    assert widest.is_bottleneck


@pytest.mark.ci
def test_a_verdict_says_that_it_has_timed_only_small_jobs() -> None:
    assert "was timed with at most 32 ranks" in summary_of(
        small_profile(program=f"{PLANTED}:healthy")
    )


def test_a_sample_at_the_end_of_a_loop_is_not_given_to_a_branch_that_never_ran() -> None:
    source = "for item in range(3):\n    if item is None:\n        never_runs()\n"
    lines = set()

    def note_instruction(frame: FrameType, _event: str, _value: object) -> Any:
        frame.f_trace_opcodes = True
        lines.add(running_line(frame).number)
        return note_instruction

    previous = sys.gettrace()
    sys.settrace(note_instruction)
    try:
        exec(compile(source, "loop.py", "exec"))
    finally:
        sys.settrace(previous)
    assert lines == {1, 2}


@pytest.mark.full
def test_a_line_at_which_all_ranks_together_fill_the_memory_is_not_blamed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(MEMORY_VARIABLE, "0.5")
    result, _ = profile_with_target.__wrapped__(8192, 60, program=f"{PLANTED}:keeps_a_table")
    assert target_run_of(result).outcome != "finished" and "of memory" in summary_of(result)
    assert result.ok and result.total_at_target_s is not None


@pytest.mark.full
def test_a_profile_by_phases_names_the_sampled_line_and_its_limit(tmp_path: Path) -> None:
    allgather = f"{PLANTED}:in_ring"
    result = api.profile("16,32,136", 136, tmp_path, allgather=allgather, repeat=1)
    [line] = re.findall(r"the CPU time of (\S+) grows most", summary_of(result))
    assert source_at(line).endswith("# in_ring")
    assert f"`emucoll profile --allgather {allgather}`" in summary_of(result)
    assert "rank.svg" in summary_of(result)
