"""A whole fault-tolerant job, one of whose replicas dies at the worst of times: the others go on at
once, and nobody loses a step or does one twice.
"""

import asyncio
from collections.abc import Callable

import pytest

from emucoll.faulttolerance.views import POLICIES
from emucoll.wire.replicas import Issued
from tests.small_job import SmallJob, steps_kept
from tests.worlds import World, make_world


@pytest.fixture(params=["virtual", "tcp-uvloop-ipv4"])
def world(request: pytest.FixtureRequest) -> World:
    """Jobs wait for heartbeats: one world of real sockets is enough."""
    return make_world(request.param)


async def check(job: SmallJob) -> None:
    """All come to the same end, the one that follows from each step done once, and nobody has
    waited for a dead peer until his patience ended.
    """
    for number in range(job.replicas):
        job.launch(number)
    assert await job.finish() == [job.expected()] * job.replicas
    assert not job.wrong
    for number, life in job.lives.items():
        kept = steps_kept(job.tried, number, life.incarnation)
        assert kept == sorted(set(kept))  # one that others have kept without it is taken from them
    for tried in job.tried:
        assert tried.attempt.voted_s - tried.attempt.viewed_s < job.training.collective_s / 2


def once(times: int, act: Callable[[], object]) -> Callable[[], None]:
    """Call `act` at the so-manieth call, as soon as who calls has gone on."""
    calls = 0

    def count() -> None:
        nonlocal calls
        calls += 1
        if calls == times:
            asyncio.get_running_loop().call_soon(act)

    return count


async def test_nobody_dies(world: World) -> None:
    job = SmallJob(world)
    await check(job)
    assert {tried.attempt.epoch for tried in job.tried} == {1}
    assert all(tried.attempt.committed for tried in job.tried)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("phase", "times"),
    [("compute", 1), ("compute", 3), ("view", 3), ("reconfigure", 1), ("reduce", 3), ("vote", 3)],
)
async def test_one_dies_in_the_middle_of_a_step(world: World, phase: str, times: int) -> None:
    job = SmallJob(world)
    dies = once(times, lambda: job.restart(1))
    job.on_phase = lambda *moved: dies() if moved == (1, 1, phase) else None
    await check(job)
    assert job.lives[1].incarnation == 1


@pytest.mark.parametrize("replicas", [2, 5])
async def test_one_dies_when_a_view_has_just_named_it(world: World, replicas: int) -> None:
    """Its neighbours can't even ask where its ranks are; others wait for those neighbours."""
    job = SmallJob(world, replicas)
    dies = once(1, lambda: job.restart(1))
    job.on_view = lambda issued: dies()
    await check(job)
    assert any(tried.attempt.why for tried in job.tried)


@pytest.mark.parametrize("who", ["who takes the state", "who gives it"])
async def test_one_dies_while_a_state_is_handed_over(world: World, who: str) -> None:
    job = SmallJob(world)
    dying: list[int] = []

    def moved(replica: int, position: int, phase: str) -> None:
        if phase == "compute" and not position and replica == 1:
            comes_back()
        if phase == "heal" and not dying and (replica == 1) == (who == "who takes the state"):
            dying.append(replica)
            asyncio.get_running_loop().call_soon(job.restart, replica)

    comes_back = once(3, lambda: job.restart(1))
    job.on_phase = moved
    await check(job)
    assert dying


@pytest.mark.sampled
@pytest.mark.parametrize("policy", POLICIES)
async def test_who_stays_away_is_not_waited_for(world: World, policy: str) -> None:
    job = SmallJob(world, policy=POLICIES[policy], heartbeat_timeout_s=0.5)
    gone = once(3, lambda: job.kill(2))
    job.on_phase = lambda *moved: gone() if moved == (2, 0, "reduce") else None
    for number in range(3):
        job.launch(number)
    digests = await job.finish()
    assert digests == [job.expected()] * 2
    assert [len(issued.members) for issued in (job.views[0], job.views[-1])] == [3, 2]


async def test_the_coordinator_answers_with_each_view_once(world: World) -> None:
    job = SmallJob(world, steps=4)
    views: list[Issued] = []
    job.on_view = views.append
    await check(job)
    assert len(views) == 4
