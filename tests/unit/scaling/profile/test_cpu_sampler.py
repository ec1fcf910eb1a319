"""The sampler of a simulation's CPU time names the line that takes the time."""

import runpy
import signal
from collections import defaultdict
from pathlib import Path

import pytest

from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Stack
from emucoll.harness.scaling.profile.causes.measure.sampled.samplers import CpuSampler

SEARCH = """\
def search(items, repeats):
    missing = []
    for _ in range(repeats):
        assert -1 not in items
        missing.append(-1)
"""


@pytest.mark.parametrize("items", [10_000, 2_000_000], ids=["quick", "longer-than-a-sample"])
def test_a_slow_search_gets_the_samples_that_land_on_the_next_call(
    items: int, tmp_path: Path
) -> None:
    (tmp_path / "search.py").write_text(SEARCH)
    search = runpy.run_path(str(tmp_path / "search.py"))["search"]
    seconds: dict[Stack, float] = defaultdict(float)

    def add(stack: Stack, sample_s: float) -> None:
        seconds[stack] += sample_s

    sampler = CpuSampler(add, on_memory=lambda *_: None)
    data = list(range(items))
    before = signal.signal(signal.SIGPROF, lambda _, frame: sampler.sample(frame))
    signal.setitimer(signal.ITIMER_PROF, 0.002, 0.002)
    try:
        search(data, 100_000_000 // items)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    assert sampler.refined(max(seconds, key=seconds.__getitem__))[-1].number == 4
