"""A check fails a barrier that holds only sometimes. The runs are real, but in this process."""

import sys
from collections.abc import Iterator
from contextlib import chdir
from importlib import invalidate_caches
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import pytest
from msgspec.structs import replace

from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation.run import run as simulate
from emucoll.harness.scaling.check.decide.barriers import judge_barriers
from emucoll.harness.scaling.check.decide.findings import Findings, MissingRuns
from emucoll.harness.scaling.check.evidence import CheckEvidence, Observation
from emucoll.harness.scaling.check.spec import CheckSpec, Run
from emucoll.harness.scaling.profile.spec import DEFAULT_CLUSTER
from emucoll.harness.spec.run import Spec
from tests.planted import barriers
from tests.repositories import write

SIZES = 2, 3, 9, 16, 17
FORMING = Spec(
    nranks=2,
    world="virtual",
    cluster=DEFAULT_CLUSTER,
    barriers=True,
    allgather="none",
    ranks_per_host=8,
)
PROGRAM = replace(FORMING, formation="program", allgather=None, record_bytes=None)
COUNTER = """\
import os, time
from datetime import timedelta

def barrier(store, name, size):
    if store.add(f"{name}/count", 1) == size:
        store.set(f"{name}/open", "1")
    store.wait([f"{name}/open"])

def main(store, rank, n):
    store.set(f"address/{rank}", str(rank))
"""
CALL = '    barrier(store, "all", n)\n'
NEIGHBOURS = '    peers = [store.get(f"address/{(rank + d) % n}") for d in (-1, 1)]\n'
ALL_ADDRESSES = '    peers = [store.get(f"address/{(rank + d) % n}") for d in range(n)]\n'
SUBGROUP = '    barrier(store, f"group-{rank // 16}", min(16, n - rank // 16 * 16))\n'
OWN_SUBGROUP = """\
    def in_group(name, size):
        store.barrier(name, size)
    in_group(f"group-{rank // 16}", min(16, n - rank // 16 * 16))
"""
QUORUM = """\
    def quorum():
        store.add("members", 1)
        while store.add("members", 0) < n - n // 16:
            time.sleep(0.1)
    quorum()
"""
IMPATIENT = """\
    def wait_briefly():
        if store.add("members", 1) == n:
            store.set("complete", "1")
        try:
            store.wait(["complete"], timedelta(milliseconds=5))
        except RuntimeError:
            pass
    wait_briefly()
"""
CACHED = """\
    known = {}
    def table(name):
        if name not in known:
            store.set(f"{name}/{rank}", str(rank))
            known[name] = [store.get(f"{name}/{peer}") for peer in range(n)]
    table("first")
    table("second")
"""
FORMATION = """\
from emucoll.formation.tcpstore import TcpStoreRing

async def barrier(rank, ring, n):
    for _ in range(n - 1):
        await ring.next.send(b"x")
        await ring.prev.recv(1)

class main(TcpStoreRing):
    async def form(self, rank, job):
        ring = await super().form(rank, job)
        await barrier(rank, ring, job.nranks)
        return ring
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path) -> Iterator[None]:
    with chdir(tmp_path), patch.object(sys, "path", [str(tmp_path), *sys.path]):
        yield


def run_source(source: str, n: int) -> RunResult:
    package = f"case_{uuid4().hex}"  # a process imports each module only once
    write(Path(), {f"{package}/mine.py": source})
    invalidate_caches()
    if "TcpStoreRing" in source:
        return simulate(replace(FORMING, nranks=n, formation=f"{package}.mine:main"))
    return simulate(replace(PROGRAM, nranks=n, program=f"{package}.mine:main"))


def judge(base: str, candidate: str) -> Findings:
    runs = [Run(words=("-np", str(n)), spec=Spec(nranks=n)) for n in SIZES]
    spec = CheckSpec(file="--program", runs=(), gates=())
    evidence = CheckEvidence(spec=spec, profile_options=[], cores=1)
    while True:
        try:
            judge_barriers(found := Findings(evidence), runs)
        except MissingRuns as missing:
            [run] = missing.request.commands
            assert isinstance(run, Run)
            for side in missing.request.sides:
                result = run_source(base if side == "base" else candidate, run.spec.nranks)
                assert result.ok, result.error
                seen = Observation(side=side, label="", command=run, result=result, seconds=0.0)
                evidence.observations.append(seen)
        else:
            return found


@pytest.mark.full
@pytest.mark.parametrize("seed", range(10))
def test_a_generated_change_fails_only_if_it_breaks_the_barrier(seed: int) -> None:
    base, candidate, is_broken = barriers.change(seed)
    found = judge(base, candidate)
    assert (found.has_failed, found.limits) == (is_broken, [])


def test_a_failure_names_the_call_the_smallest_job_and_both_ranks() -> None:
    [gate] = judge(COUNTER + CALL + CALL.replace("all", "next"), COUNTER + CALL + CALL).gates
    assert (gate.nranks, gate.rule) == (2, "order") and str(gate.location).endswith("mine.py:12")
    assert f"rank 0 can leave its call 2 of barrier from {gate.location} before rank 1" in str(
        gate.note
    )


@pytest.mark.parametrize(
    ("wait", "is_barrier"),
    [
        ('store.wait([f"here/{peer}" for peer in range(n)])', True),
        ('while sum("here/" in key for key in store.list_keys()) < n: time.sleep(0.1)', True),
        ('time.sleep(1); store.wait([f"here/{n - 1}"])', False),
    ],
    ids=["all keys", "list of keys", "one key, when all happen to be there"],
)
def test_a_rank_learns_only_of_the_keys_that_it_asks_for(wait: str, is_barrier: bool) -> None:
    meet = (
        f'    def meet():\n        store.set(f"here/{{rank}}", "1")\n        {wait}\n    meet()\n'
    )
    order = run_source(COUNTER + meet, n=3).order
    assert order is not None
    [meeting] = (entry for entry in order.functions if entry.function.endswith("meet"))
    assert meeting.barriers == is_barrier


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("base", "candidate"),
    [
        (CALL, f"    if n % 8 == 0:\n    {CALL}"),
        (CALL + NEIGHBOURS, f"    if n <= 16:\n    {CALL}{NEIGHBOURS}"),
        (
            '    store.barrier("a", n)\n    store.barrier("b", n)\n',
            '    store.barrier("a", n)\n' * 2,
        ),
    ],
    ids=["some sizes", "small sizes", "key of store.barrier"],
)
def test_a_barrier_that_holds_only_sometimes_fails(base: str, candidate: str) -> None:
    assert judge(COUNTER + base, COUNTER + candidate).has_failed


@pytest.mark.full
@pytest.mark.parametrize(
    ("base", "candidate"),
    [
        (CALL + NEIGHBOURS, NEIGHBOURS),
        (CALL + CALL.replace("all", "next"), CALL),
        (CALL + OWN_SUBGROUP, OWN_SUBGROUP),
        (ALL_ADDRESSES, ALL_ADDRESSES.replace("range(n)", "range(16)")),
        (CACHED, CACHED.replace("second", "first")),
    ],
    ids=["neighbours", "one of two", "subgroup", "fewer addresses", "cache"],
)
def test_a_removed_barrier_passes_and_is_mentioned(base: str, candidate: str) -> None:
    found = judge(COUNTER + base, COUNTER + candidate)
    assert not found.has_failed and "no longer wait" in " ".join(found.limits)


@pytest.mark.full
@pytest.mark.parametrize("other", [SUBGROUP, QUORUM, IMPATIENT], ids=["group", "quorum", "timeout"])
def test_a_wait_for_a_part_of_the_job_fails_nothing(other: str) -> None:
    for base in (CALL, CALL + other):
        found = judge(COUNTER + base, COUNTER + CALL + other.replace("0.1", "0.2"))
        assert (found.gates, found.limits, found.gaps) == ([], [], [])


@pytest.mark.full
@pytest.mark.parametrize(("condition", "fails"), [("== size", False), (">= size - 1", True)])
def test_a_renamed_barrier_is_still_judged(condition: str, fails: bool) -> None:
    candidate = (COUNTER + CALL).replace("barrier", "sync").replace("== size", condition)
    found = judge(COUNTER + CALL, candidate)
    assert (found.has_failed, found.limits) == (fails, [])


@pytest.mark.full
def test_a_barrier_that_now_waits_through_files_is_not_blamed() -> None:
    through_files = COUNTER.replace(
        'store.set(f"{name}/open", "1")\n    store.wait([f"{name}/open"])',
        'open(f"{size}.open", "w").close()\n'
        '    while not (store.check([f"{name}/count"]) and os.path.exists(f"{size}.open")):\n'
        "        time.sleep(0.1)",
    )
    found = judge(COUNTER + CALL, through_files + CALL)
    assert not found.has_failed and [rule for rule, _ in found.gaps] == ["less-checked"]


@pytest.mark.full
@pytest.mark.parametrize(("steps", "fails"), [("n", False), ("n - 2", True), ("n // 2", True)])
def test_a_formation_is_followed_through_its_messages(steps: str, fails: bool) -> None:
    assert judge(FORMATION, FORMATION.replace("n - 1", steps)).has_failed == fails
