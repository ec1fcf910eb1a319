"""Fault-tolerant jobs of thousands of ranks, and small ones with random faults."""

import pytest

from emucoll.harness.report.progress import Silent
from emucoll.harness.resilience.ft.fuzz import fuzz
from emucoll.harness.resilience.ft.fuzz_case import make_fuzz_job
from emucoll.harness.resilience.ft.invariants import find_violations
from emucoll.harness.resilience.ft.simulator import VirtualJob
from emucoll.harness.resilience.ft.spec import FtSpec, ReplicaFault, min_view_size
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.spec.profiles.clusters import find_cluster

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]


def assert_invariants_hold(first_seed: int, jobs: int) -> None:
    job = make_fuzz_job({"replicas": 3, "ranks_per_replica": 2, "steps": 20, "policy": "strict"})
    result = fuzz(job, jobs, first_seed, Silent())
    assert result.schedules == jobs
    assert [(each.seed, each.what) for each in result.violations] == []


def test_random_faults_violate_no_invariant() -> None:
    """These are the first jobs of the study `ft-invariants`."""
    assert_invariants_hold(first_seed=0, jobs=100)


def survivors(history: History, spec: FtSpec) -> set[int]:
    """Who came through, with one state, in a job in which nothing was broken."""
    assert history.failure is None
    assert find_violations(history, min_view_size(spec)) == []
    assert len(set(history.digests.values())) == 1
    return set(history.digests)


def assert_survives_a_failure(ranks_per_replica: int) -> None:
    kill = ReplicaFault(replica=5, what="kill", at_s=10.0, back_s=20.0)
    spec = FtSpec(
        replicas=12,
        ranks_per_replica=ranks_per_replica,
        steps=5,
        step_time_s=20.0,
        inject=(kill,),
        gradient_elements=12,
        world="virtual",
    )
    history = VirtualJob(spec, find_cluster(spec.cluster, 12 * ranks_per_replica)).run()
    assert survivors(history, spec) == set(range(12))


def test_3072_ranks_survive_a_failure_in_virtual_time() -> None:
    """The study `largest-jobs` does the same with 98,304 ranks."""
    assert_survives_a_failure(ranks_per_replica=256)
