"""A profile times a rank's lines with the data of a large job, and believes what it has seen."""

import hashlib
import re
import subprocess
import sys
from pathlib import Path
from time import thread_time
from types import FrameType
from typing import Any

import pytest

from emucoll.guard import MEMORY_VARIABLE
from emucoll.harness import api
from emucoll.harness.results.analysis.curves import LINEAR, ONE, Curve, term
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.measure.baseline import simulate_baseline
from emucoll.harness.scaling.profile.causes.measure.computation import (
    Computation,
    _extend_each_s,
    _times_in_large_jobs,
    _Timing,
    charges_at,
    find_computations,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.large_jobs import LargeJobs, TimedRun
from emucoll.harness.scaling.profile.causes.measure.meters import ChargingMeter, LineUse
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Ending,
    Observation,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.model.scale_model import seconds_on_path
from emucoll.harness.scaling.profile.causes.users_lines import running_line
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.sim.causes.trail import Line
from tests.installed import CHECKOUT
from tests.unit.scaling.profile.small_profiles import profile_with_target, small_profile, source_at
from tests.unit.scaling.profile.test_target import blames, summary_of, target_run_of

PLANTED = "tests.planted.copying"
LINE = Line("mine.py", 9, "append")


def experiments_of(target: int, **code: str) -> Experiments:
    spec = ProfileSpec(n=(8, 16), target=target, **code)  # type: ignore[arg-type]
    return Experiments(spec, find_cluster(spec.cluster, target), Budget(3600), lambda *_: None)


def slowest_computation(target: int, **code: str) -> Computation:
    experiments = experiments_of(target, **code)
    baseline = simulate_baseline(experiments, 64)
    found = find_computations(experiments, baseline, LargeJobs(experiments, baseline, 120))
    return max(found, key=lambda computation: computation.seconds.at(target))


def hashing_s(n: int) -> float:
    """Return what the planted lines take in a rank, without emucoll."""
    began_s = thread_time()
    for _ in range(n):
        hashlib.pbkdf2_hmac("sha256", b"", b"", n)
    return thread_time() - began_s


def is_within(factor: float, first: float | None, second: float) -> bool:
    return first is not None and second / factor < first < second * factor


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("option", "name"),
    [("program", "between_barriers"), ("formation", "InLeaders"), ("allgather", "in_ring")],
)
def test_a_line_that_small_jobs_find_cheap_is_timed_at_the_target(option: str, name: str) -> None:
    code = {"allgather": "none"} if option == "formation" else {}
    found = slowest_computation(1024, **code, **{option: f"{PLANTED}:{name}"})
    line = found.call.site.line
    assert source_at(f"{line.file}:{line.number}").endswith(f"# {name}")
    assert list(found.timed_sizes[-2:]) == [256, 1024] and not found.only_ranks
    assert is_within(3, found.seconds.at(1024), hashing_s(1024))


@pytest.mark.full
def test_a_real_copy_takes_as_long_as_without_emucoll() -> None:
    program = (
        f"import time; from {PLANTED} import append_records; began_s = time.thread_time(); "
        "append_records(b'', range(3072)); print(time.thread_time() - began_s)"
    )
    alone_s = float(subprocess.check_output([sys.executable, "-c", program], cwd=CHECKOUT))
    found = slowest_computation(3072, allgather=f"{PLANTED}:bruck")
    assert found.seconds.law == "n²" and is_within(3, found.seconds.at(3072), alone_s)


@pytest.mark.ci
def test_a_loop_over_a_group_stops_growing_when_the_group_is_full() -> None:
    found = slowest_computation(4096, program=f"{PLANTED}:within_group")
    assert found.counts[found.call.site.line].at(98304) == 72


@pytest.mark.full
def test_a_healthy_loop_stays_linear() -> None:
    assert slowest_computation(4096, program=f"{PLANTED}:healthy").seconds.law == "n"


@pytest.mark.full
def test_a_finished_run_of_an_allgather_keeps_its_computation() -> None:
    """That run computes the AllGather from its messages, which take milliseconds."""
    result, failure = profile_with_target(1536, allgather=f"{PLANTED}:in_root")
    assert failure is None and target_run_of(result).outcome == "finished"
    assert result.verdict is not None and blames(result, "in_root")
    assert is_within(3, result.verdict.at_target, hashing_s(1536))
    assert is_within(1.5, result.total_at_target_s, result.verdict.at_target or 0)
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


def extended(times_us: dict[int, float], count: Curve) -> Curve:
    small_size, *large_sizes = times_us
    use = LineUse(LINE, (), count=small_size)
    small = {small_size: _Timing(small_size, times_us[small_size] / 1e6, use, None, 1.0, True)}
    return _extend_each_s(small, {n: times_us[n] / 1e6 for n in large_sizes}, term(1e-6), count)


@pytest.mark.parametrize("largest", [4096, 8192, 16384])
def test_the_range_of_a_recorded_copy_has_its_time_at_the_target(largest: int) -> None:
    """`table = table + record` with 120 bytes. Above 1,024 ranks, each copy gets new pages."""
    times_us = {512: 2.0, 1024: 2.8, 2048: 39.0, 4096: 139.0, 8192: 368.0, 16384: 831.0}
    each_s = extended({n: us for n, us in times_us.items() if n <= largest}, term(1.0, LINEAR))
    low, _, high, is_supported = each_s.estimate(98304)
    at_target_s = 831e-6 * 98304 / 16384  # the time for each byte has settled by then
    assert each_s.order == LINEAR and is_supported and low < at_target_s < high
    assert each_s.at(1024) == pytest.approx(2.8e-6)


@pytest.mark.parametrize(("last_us", "allows_growth"), [(4.0, False), (6.8, True)])
def test_a_slower_machine_is_no_growth(last_us: float, allows_growth: bool) -> None:
    each_s = extended({1024: 3.0, 4096: 3.0, 16384: last_us}, term(1.0, LINEAR))
    _, value, high, _ = each_s.estimate(98304)
    assert (each_s.order, value) == (ONE, pytest.approx(last_us / 1e6))
    assert (high > 3 * value) == allows_growth


@pytest.mark.parametrize(
    ("ending", "count", "seconds", "is_used"),
    [
        ("stopped", 3000, 0.01, False),
        ("stopped", 3000, 20.0, True),
        ("finished", 3000, 0.01, True),
        ("finished", 100, 0.01, False),
    ],
)
def test_an_unfinished_line_counts_only_if_it_is_slower_than_expected(
    ending: Ending, count: int, seconds: float, is_used: bool
) -> None:
    uses = {77: [LineUse(LINE, (), count=count, amount=seconds)]}
    run = Observation(n=4096, ending=ending, line_uses=uses)
    runs = [TimedRun([WantedLine(LINE, 4096, [77])], run)]
    times_s = _times_in_large_jobs(runs, {LINE: term(1e-4)}, quiet_delay_s=0.0)
    assert times_s.get(LINE) == ({4096: pytest.approx(seconds / 4096)} if is_used else None)


@pytest.mark.full
def test_a_line_at_which_all_ranks_together_fill_the_memory_is_not_blamed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(MEMORY_VARIABLE, "0.5")
    result, _ = profile_with_target.__wrapped__(8192, 60, program=f"{PLANTED}:keeps_a_table")
    assert target_run_of(result).outcome == "too-slow" and "of memory" in summary_of(result)
    assert result.ok and result.total_at_target_s is not None


@pytest.mark.full
def test_a_profile_by_phases_names_the_sampled_line_and_its_limit(tmp_path: Path) -> None:
    allgather = f"{PLANTED}:in_ring"
    result = api.profile("16,32,136", 136, tmp_path, allgather=allgather, repeat=1)
    [line] = re.findall(r"the CPU time of (\S+) grows most", summary_of(result))
    assert source_at(line).endswith("# in_ring")
    assert f"`emucoll profile --allgather {allgather}`" in summary_of(result)
    assert "rank.svg" in summary_of(result)


@pytest.mark.ci
def test_ranks_that_compute_at_the_same_time_do_not_share_the_slowest_ones_time() -> None:
    experiments = experiments_of(98304, formation=f"{PLANTED}:BeforeForming", allgather="none")
    baseline = simulate_baseline(experiments, 32)
    found = find_computations(experiments, baseline)
    slowest = max(found, key=lambda computation: computation.seconds.at(98304))
    trace = experiments.run(16, meter=ChargingMeter(charges_at([slowest], 16)))
    assert trace.loads[slowest.cost].most_s == pytest.approx(slowest.seconds.at(16))
    assert seconds_on_path(trace, slowest.cost) == pytest.approx(slowest.seconds.at(16))
