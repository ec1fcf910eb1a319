"""What a few ranks of a large job measure, and what the meter of memory gives to a line."""

from time import thread_time

import pytest

from emucoll.collectives import Comm
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.guard import guarded
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.next_trial import _slow_lines
from emucoll.harness.scaling.estimate.recording.users_lines import Line, line_of
from emucoll.harness.scaling.estimate.trial import (
    BusiestRank,
    Request,
    Timing,
    Trial,
)
from emucoll.harness.scaling.profile.causes.measure.meters import MemoryMeter
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.rank import Job, Rank, Ring
from examples.allgathers import hierarchical

CALL_S = 0.15


def choose_peers() -> None:
    until_s = thread_time() + CALL_S
    all(thread_time() < until_s for _ in range(10**9))


def choose_other_peers() -> None:
    until_s = thread_time() + CALL_S
    all(thread_time() < until_s for _ in range(10**9))


class WithHelper(TcpStoreRing):
    async def form(self, rank: Rank, job: Job) -> Ring:
        choose_peers()
        return await super().form(rank, job)


async def with_same_helper(comm: Comm) -> None:
    for _ in range(3):
        choose_peers()
    await hierarchical(comm)


async def with_other_helper(comm: Comm) -> None:
    for _ in range(3):
        choose_other_peers()
    await hierarchical(comm)


def busy_line(helper: object) -> Line:
    [generator] = [c for c in helper.__code__.co_consts if hasattr(c, "co_code")]  # type: ignore[attr-defined]
    return line_of(generator, generator.co_firstlineno)


@pytest.mark.ci
@pytest.mark.alone
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("allgather", "calls"),
    [
        ("with_same_helper", {choose_peers: 4}),
        ("with_other_helper", {choose_peers: 1, choose_other_peers: 3}),
    ],
)
def test_the_formation_and_the_allgather_are_both_timed(
    allgather: str, calls: dict[object, int]
) -> None:
    """All ranks together would compute for 150 s in the formation."""
    code = {"formation": f"{__name__}:WithHelper", "allgather": f"{__name__}:{allgather}"}
    spec = ProfileSpec(n=(8,), target=1024, **code)  # type: ignore[arg-type]
    wanted = Timing([5], [busy_line(helper) for helper in calls], call_stacks=[])
    run = run_trial(spec.question(), Request(n=1024, max_cpu_s=20.0, timing=wanted))
    assert run.is_finished
    for helper, count in calls.items():
        computed = run.computation_at(busy_line(helper))
        assert computed is not None and computed.is_complete
        assert computed.seconds == pytest.approx(count * CALL_S, rel=0.3)


def test_a_line_stays_wanted_after_a_timing_that_was_too_brief_to_show_it() -> None:
    line = busy_line(choose_peers)
    runs = [
        Trial(
            n=n,
            ending="finished",
            kind="sampled",
            busiest_ranks=[BusiestRank((line,), 0, n * 1e-6, False, n * n * 1e-6, n)],
        )
        for n in (1536, 3072)
    ]
    brief = BusiestRank((line,), 0, 0.004, False, 0.012, 3)
    runs.append(Trial(n=6144, ending="finished", kind="timing", busiest_ranks=[brief]))
    [(wanted, size)] = _slow_lines(runs, 98304)
    assert (wanted.stack, size) == ((line,), 3072)


def count_without_memory(until_s: float) -> None:
    while thread_time() < until_s:
        pass


def test_a_sample_of_the_guard_is_not_the_memory_of_a_line() -> None:
    """Most of the loop's time passes in the meter's trace function, and so do ten samples."""
    meter = MemoryMeter([0])
    with guarded():
        meter.begin_turn(0)
        try:
            count_without_memory(thread_time() + 0.2)
        finally:
            meter.end_turn()
            meter.end_job()
    [uses] = meter.uses().values()
    assert uses and sum(use.size_bytes for use in uses) < 2048
