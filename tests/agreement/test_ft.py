"""One job with the same failure, over real sockets and in virtual time."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from emucoll.harness.report.progress import Silent
from emucoll.harness.resilience.ft.controller import JobController
from emucoll.harness.resilience.ft.simulator import VirtualJob
from emucoll.harness.resilience.ft.spec import FtSpec, parse_fault
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.spec.profiles.clusters import find_cluster

PLAIN = FtSpec(
    replicas=4,
    ranks_per_replica=3,
    steps=6,
    step_time_s=0.5,  # a replica's process starts within it, so that it joins at the same step
    heartbeat_timeout_s=0.5,
    gradient_elements=5,
)


def seen(history: History) -> dict[str, Any]:
    """What does not depend on how fast a machine is."""
    assert history.failure is None
    assert not history.wrong_sums
    assert history.ranks is not None and history.coordinator is not None
    last = {each.replica: each.incarnation for each in history.attempts}
    verdicts = {
        (each.replica, each.incarnation, each.attempt.step, each.attempt.epoch): (
            each.attempt.committed,
            each.attempt.replicas,
            each.attempt.contributors,
            each.attempt.digest,
        )
        for each in history.attempts
        if each.replica in history.digests and each.incarnation == last[each.replica]
    }  # what a killed process reported last may be lost with it
    works = [history.ranks, history.coordinator]
    return {
        "views": [(view.epoch, view.members) for view in history.views],
        "verdicts": verdicts,
        "states": history.digests,
        "work": [(each.messages, each.bytes, each.connections) for each in works],
    }


ONE_RETURNS = ("replica=1:kill@step2,back=600ms",)
TWO_ARE_LOST = ("replica=3:kill@step1", "replica=0:kill@step3")


@pytest.mark.full
@pytest.mark.parametrize(
    ("policy", "faults"),
    [
        # The returning replica joins at the same step only if its process starts at once.
        pytest.param("torchft", ONE_RETURNS, marks=[pytest.mark.ci, pytest.mark.alone]),
        ("strict", TWO_ARE_LOST),
        pytest.param("torchft", TWO_ARE_LOST, marks=pytest.mark.full),
        pytest.param("strict", ONE_RETURNS, marks=[pytest.mark.full, pytest.mark.alone]),
        pytest.param("torchft", (), marks=pytest.mark.full),
        pytest.param("strict", (), marks=pytest.mark.full),
    ],
)
def test_a_job_has_the_same_history_in_both_worlds(policy: str, faults: tuple[str, ...]) -> None:
    spec = replace(PLAIN, policy=policy, inject=tuple(map(parse_fault, faults)))
    real = asyncio.run(JobController(spec, Silent()).run())
    simulated = VirtualJob(spec, find_cluster(spec.cluster, 12)).run()
    assert seen(real) == seen(simulated)
