"""The sampler of a simulation's CPU time names the line that takes the time."""

import asyncio
import runpy
import signal
import sys
from collections import Counter
from itertools import count
from pathlib import Path
from types import FrameType

import pytest

from emucoll.harness.scaling.estimate.child import line_timer, samplers
from emucoll.harness.scaling.estimate.child.line_timer import LineTimer
from emucoll.harness.scaling.estimate.child.samplers import CpuSampler
from emucoll.harness.scaling.estimate.recording.users_lines import Stack

BEFORE_A_CALL = """\
async def rank(number, items, repeats):
    missing = []
    for _ in range(repeats):
        assert -1 not in items  # slow
        missing.append(-1)
"""
BEFORE_A_WAIT = """\
async def rank(number, items, repeats):
    for _ in range(repeats):
        assert -1 not in items  # slow
        await asyncio.sleep(0)
"""
WITHOUT_A_LOOP = """\
async def rank(number, items, repeats):
    await asyncio.sleep(0)
    assert -1 not in items  # slow
    is_leader = number % 8 == 0
    await asyncio.sleep(0)
"""
TWO_SLOW_CALLS = """\
async def rank(number, items, repeats):
    max(items), max(items), max(items), max(items), max(items), max(items)  # slow
    min(items)  # slow
"""
SLOW_IN_ONE_RANK = """\
async def rank(number, items, repeats):
    await asyncio.sleep(0)
    peers = list(range(2000))
    sorted(items * 4 if number == 0 else peers[:2], key=str)  # slow
"""


def lines_with_samples(file: Path, ranks: int, items: int, repeats: int) -> set[int]:
    """Run the ranks under the sampler, and return the lines with over 8% of their time."""
    rank = runpy.run_path(str(file), {"asyncio": asyncio})["rank"]
    data = list(range(items))
    samples: list[tuple[Stack, float]] = []
    sampler = CpuSampler(lambda *sample: samples.append(sample), on_memory=lambda *_: None)

    async def run_all() -> None:
        await asyncio.gather(*(rank(number, data, repeats) for number in range(ranks)))

    def take_sample(_number: int, frame: FrameType | None) -> None:
        sampler.sample(frame)
        signal.setitimer(signal.ITIMER_PROF, 0.002)  # only now, so that no sample interrupts one

    before = signal.signal(signal.SIGPROF, take_sample)
    signal.setitimer(signal.ITIMER_PROF, 0.002)
    try:
        asyncio.run(run_all())
    finally:
        signal.signal(signal.SIGPROF, signal.SIG_IGN)
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
        sys.settrace(None)
    seconds: Counter[int] = Counter()
    for stack, sample_s in samples:
        if (line := sampler.refined(stack)[-1]).file == str(file):
            seconds[line.number] += sample_s
    return {number for number in seconds if seconds[number] > 0.08 * seconds.total()}


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "ranks", "items", "repeats"),
    [
        pytest.param(BEFORE_A_CALL, 1, 10_000, 4000, id="quick"),
        pytest.param(
            BEFORE_A_CALL, 1, 2_000_000, 20, id="longer-than-a-sample", marks=pytest.mark.ci
        ),
        pytest.param(BEFORE_A_WAIT, 10, 1_000_000, 4, id="before-a-wait", marks=pytest.mark.ci),
        pytest.param(WITHOUT_A_LOOP, 40, 1_000_000, 1, id="without-a-loop", marks=pytest.mark.ci),
        # The second line has 14% of the time. With only 75 samples, 1 run in 40 gave it under 8%.
        pytest.param(TWO_SLOW_CALLS, 150, 500_000, 1, id="two-calls", marks=pytest.mark.ci),
        pytest.param(SLOW_IN_ONE_RANK, 100, 500_000, 1, id="one-rank", marks=pytest.mark.ci),
    ],
)
def test_the_slow_lines_get_the_samples_wherever_these_land(
    source: str, ranks: int, items: int, repeats: int, tmp_path: Path
) -> None:
    file = tmp_path / "ranks.py"
    file.write_text(source)
    slow = {number for number, line in enumerate(source.splitlines(), 1) if line.endswith("slow")}
    assert lines_with_samples(file, ranks, items, repeats) == slow


@pytest.mark.parametrize(("own_samples", "expected_mib"), [(1, 2), (5, 10), (13, 26)])
def test_a_line_gets_only_the_memory_that_was_gained_while_it_ran(
    own_samples: int, expected_mib: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The process gains 2 MiB in each of 13 samples. The first ones show emucoll at work."""
    file = tmp_path / "ranks.py"
    file.write_text("import sys\ndef rank():\n    return sys._getframe()\n")
    users_frame = runpy.run_path(str(file))["rank"]()
    taken = 0
    monkeypatch.setattr(samplers, "thread_time", lambda: taken * 0.004)
    monkeypatch.setattr(samplers, "rss_bytes", lambda: taken * 2 * 2**20)
    growths: list[tuple[int, int]] = []
    sampler = CpuSampler(
        lambda *_: None, lambda stack, size: growths.append((stack[-1].number, size))
    )
    for frame in [None] * (13 - own_samples) + [users_frame] * own_samples:
        taken += 1
        sampler.sample(frame)
    assert growths == [(3, expected_mib * 2**20)]


def test_the_timing_of_lines_ends_within_a_generator_expression() -> None:
    """Its items are calls, which would otherwise all be traced, and take 30 times as long."""
    frame, previous = sys._getframe(), sys.gettrace()
    LineTimer(frame.f_code, frame.f_lineno).start(frame, other_sampled=())
    try:
        is_traced = [*(sys.gettrace() is not None for _ in range(10_000))]
    finally:
        sys.settrace(previous)
    assert is_traced[0] and not is_traced[-1]


def test_the_cost_of_tracing_does_not_hide_a_line_that_is_only_a_little_slower(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each traced line takes one tick of this clock, and one of three takes two more."""
    ticks = count()
    monkeypatch.setattr(line_timer, "thread_time", ticks.__next__)
    frame, previous = sys._getframe(), sys.gettrace()
    slow_number = frame.f_lineno + 5
    timer = LineTimer(frame.f_code, sampled_number=slow_number + 1)
    timer.start(frame, other_sampled=())
    try:
        for _ in range(50):
            next(ticks), next(ticks)
            len(())
    finally:
        sys.settrace(previous)
    assert timer.slowest_number() == slow_number
