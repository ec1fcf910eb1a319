"""The time on a cluster of recordings that are made by hand."""

from array import array
from collections.abc import Iterable, Sequence

import numpy as np
import pytest

from emucoll.errors import HarnessError
from emucoll.harness import api
from emucoll.harness.runtime.script.cluster_time import ClusterTime
from emucoll.harness.runtime.script.limits import Limits
from emucoll.harness.runtime.script.messages import (
    CreatedGroups,
    Elapsed,
    Frame,
    GroupInit,
    GroupKey,
    KindKey,
)
from emucoll.harness.runtime.script.recording import (
    Event,
    Meeting,
    RankRecording,
    Recording,
    StoreUse,
)
from emucoll.harness.spec.group_members import kind_of_members
from emucoll.harness.spec.groups import GroupKind, Listed, Mesh
from emucoll.harness.spec.layouts import make_group_kinds, parse_grouping
from emucoll.harness.spec.run import Spec

N, CPU_S = 256, 2.0
CLUSTER = "h100-roce-98k"
FREE_CALLS = f"{CLUSTER}+pytorch.new_group=0s+pytorch.new_group_rank=0s"
C10D = "torch/distributed/distributed_c10d.py"
TP = [range(first, first + 8) for first in range(0, N, 8)]


class Job:
    """Builds the recording of rank 0 and of a rank that does the same."""

    def __init__(self, backend: str = "nccl", init: GroupInit = "first_use") -> None:
        self.rank = RankRecording("", path=Elapsed(cpu_s=CPU_S))
        self.recording = Recording(N, "2.13.0+cpu", ranks={0: self.rank, 1: self.rank})
        self.world = self.create("default_pg", [range(N)], backend, init)

    def create(
        self,
        name: str,
        groups: Iterable[Sequence[int]],
        backend: str = "nccl",
        init: GroupInit = "first_use",
        function: str = "_new_group_with_tag",
        is_called_by_all: bool = True,
    ) -> GroupKey:
        members = [list(ranks) for ranks in groups]
        kind = KindKey((Frame(C10D, 1, function), Frame("train.py", 1, name)), backend, name, 0)
        flat = array("i", (rank for ranks in members for rank in ranks))
        created = CreatedGroups(init, is_called_by_all, array("i", map(len, members)), flat)
        created.count = len(members)
        key = GroupKey(name.encode(), 0)
        self.recording.kinds[kind], self.recording.kind_of[key] = created, kind
        self.recording.members[key] = np.array(members[0])
        return key

    def call(
        self,
        group: GroupKey,
        op: str = "barrier",
        nbytes: int = 0,
        backend: str = "nccl",
        wait: Elapsed | None = None,
    ) -> None:
        line = len(self.rank.events)
        event = Event(op, (Frame("train.py", line, op),), group, backend, nbytes)
        event.meetings.append(Meeting(first=Elapsed(), last=wait or Elapsed(), timeout_s=600.0))
        self.rank.events[line] = event

    def spec(self, cluster: str = CLUSTER) -> Spec:
        return Spec(nranks=N, script="train.py", cluster=cluster, ranks_per_host=8)

    def simulate(self, cluster: str = CLUSTER) -> ClusterTime:
        return ClusterTime(self.spec(cluster), self.recording)

    def verdicts(self, cluster: str = CLUSTER) -> list[str]:
        limits = Limits(self.spec(cluster), self.recording, self.simulate(cluster))
        return ["fails"] * len(limits.fails) + [warning.code for warning in limits.warnings]

    def phases(self) -> dict[str, float]:
        return self.simulate().times.phases


def _members(kind: GroupKind) -> list[tuple[int, ...]]:
    return [tuple(kind.members(index)) for index in range(kind.count)]


def test_megatrons_groups_are_recognized_as_meshes() -> None:
    for kind in make_group_kinds(parse_grouping("megatron-0.16:tp=2,pp=4,cp=2,ep=4"), N):
        found = kind_of_members("", [np.array(ranks) for ranks in reversed(_members(kind))])
        assert isinstance(found, Mesh), kind.name
        assert sorted(_members(found)) == sorted(_members(kind))


@pytest.mark.parametrize(
    "groups", [[(0, 1, 3)], [(1, 2)], [(0, 1), (2, 4)], [(0, 1), (2, 3, 4)], [(0, 3), (1, 2)]]
)
def test_irregular_groups_stay_as_they_are(groups: list[tuple[int, ...]]) -> None:
    assert kind_of_members("a", list(map(np.array, groups))) == Listed(
        name="a", groups=tuple(groups)
    )


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("init", ["first_use", "split_group"])
def test_time_equals_the_projection_of_the_same_grid(init: GroupInit) -> None:
    grid = "tp=8,pp=4,dp=8"
    job = Job(init="first_use" if init == "first_use" else "new_group")
    job.call(job.world)
    for kind in make_group_kinds(parse_grouping(grid), N):
        job.call(job.create(kind.name, _members(kind), init=init, function="split_group"))
    options = {"plan": "pytorch-2.13", "groups": grid, "group_init": init}
    (plan,) = api.project(N, FREE_CALLS, draws=0, advice=False, **options).plans
    phases = job.phases()
    assert phases["store.connect"] + phases["groups"] == pytest.approx(plan.total_s, rel=0.01)


def test_only_used_lazy_groups_are_connected() -> None:
    job = Job()
    job.call(job.create("used", TP))
    job.create("unused", TP)
    job.create("meta", TP, backend="fake")
    job.create("cpu", TP, backend="gloo", init="new_group")
    phases = job.phases()
    kinds = ("world", "used", "unused", "meta", "cpu")
    assert [kind for kind in kinds if phases[f"groups.{kind}"]] == ["used", "cpu"]
    assert phases["store.connect"] > 0
    assert Job(init="new_group").phases()["groups.world"] > 0


def test_calls_of_new_group_are_not_charged_again() -> None:
    job = Job()
    job.call(job.create("tp", TP))
    slow_calls = job.simulate(f"{CLUSTER}+pytorch.new_group=1s")
    assert slow_calls.times.total_s == job.simulate().times.total_s


def test_each_new_group_of_a_bound_default_group_is_a_split() -> None:
    job = Job(init="new_group")
    job.create("at_once", TP, init="split_group", function="split_group")
    job.create("one_by_one", TP, init="split_group")
    phases = job.phases()
    assert phases["groups.one_by_one"] == pytest.approx(len(TP) * phases["groups.at_once"])


def test_a_group_of_another_backend_need_not_split_the_default_group() -> None:
    bound, unbound = Job(init="new_group"), Job()
    for job in (bound, unbound):
        job.call(job.world)
        group = job.create("on_hosts", TP, backend="gloo", init="new_group")
    bound.recording.kinds[bound.recording.kind_of[group]].may_split = False
    assert bound.phases()["groups.on_hosts"] == pytest.approx(unbound.phases()["groups.on_hosts"])


def test_groups_of_local_calls_are_completed() -> None:
    job, dp = Job(), [range(first, N, 8) for first in range(8)]
    job.call(job.create("local", dp[:1], is_called_by_all=False))
    figures = job.simulate().times.groups[-1]
    assert (figures.groups, figures.size) == (8, N // 8)


def test_irregular_gloo_group_makes_the_requests_of_a_full_mesh() -> None:
    job = Job()
    job.create("odd", [[0, 1, 3, 100]], backend="gloo", init="new_group")
    # Each member sets its address, and reads each address with WAIT, WAIT and GET.
    assert job.simulate().times.groups[-1].requests == 4 + 4 * 4 * 3


def test_root_of_a_gather_receives_all_bytes() -> None:
    job = Job()
    job.call(job.world, "gather", nbytes=6_000_000_000)
    seconds = job.simulate(f"{CLUSTER}+network.bandwidth=2GB").times.phases["collectives"]
    assert seconds == pytest.approx(3, rel=0.01)


def test_store_serves_all_ranks_one_after_another() -> None:
    job = Job()
    job.rank.store_uses["add", ()] = StoreUse(calls=10, keys=10)
    phases = job.simulate(f"{CLUSTER}+cpu.store_read=1ms+cpu.write=1ms").times.phases
    assert phases["store.requests"] == pytest.approx(N * 10 * 0.002)


def test_costs_by_stack_add_up_to_the_total() -> None:
    job = Job("cpu:gloo,cuda:nccl")
    job.call(job.world, "gather_object", 100 * N, "gloo")
    job.call(job.create("tp", TP), "all_reduce", 1000)
    job.rank.store_uses["get", ()] = StoreUse(calls=1, keys=N, key_bytes=10 * N, nbytes=20 * N)
    costs = ClusterTime(job.spec(), job.recording).costs()
    assert all(cost.seconds > 0 for cost in costs)
    assert CPU_S + sum(cost.seconds for cost in costs) == pytest.approx(
        job.simulate().times.total_s
    )


@pytest.mark.parametrize(
    ("change", "codes"),
    [
        (f"limits.nofile={N + 1}", []),
        (f"limits.nofile={N}", ["fails"]),
        ("kernel.somaxconn=4+limits.store_timeout=300ms", ["fails"]),
        ("network.bandwidth=6MB", []),
        ("network.bandwidth=4MB", ["near-timeout"]),
        ("network.bandwidth=1MB", ["near-timeout"]),
        ("network.bandwidth=500kB", ["fails"]),
    ],
)
def test_limits_of_the_cluster(change: str, codes: list[str]) -> None:
    job = Job()
    job.call(job.world, "broadcast", nbytes=10**9)
    assert job.verdicts(f"{CLUSTER}+{change}") == codes


@pytest.mark.parametrize(
    ("wait", "codes"),
    [
        (Elapsed(sleep_s=599), []),
        (Elapsed(sleep_s=601), ["fails"]),
        (Elapsed(cpu_s=199), []),
        (Elapsed(cpu_s=1799), ["near-timeout"]),
        (Elapsed(child_s=1801), ["fails"]),
    ],
)
def test_only_a_sleep_is_compared_exactly_with_a_timeout(wait: Elapsed, codes: list[str]) -> None:
    job = Job()
    job.call(job.world, wait=wait)
    assert job.verdicts() == codes


def test_root_of_a_gather_connects_to_every_peer() -> None:
    job = Job()
    job.call(job.world, "gather")
    job.rank.events[0].connects_peers = True
    seconds = job.simulate(f"{CLUSTER}+network.peer_connect=1s").times.phases["collectives"]
    assert seconds == pytest.approx(N - 1, rel=0.01)


def test_failed_simulation_leaves_out_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_task: object) -> None:
        raise HarnessError("the simulation failed")

    monkeypatch.setattr("emucoll.harness.runtime.simulation.script_times.time_all_ranks", fail)
    job = Job()
    job.call(job.world)
    cluster = job.simulate()
    assert [warning.code for warning in cluster.warnings] == ["groups-not-simulated"]
    assert cluster.groups_s(job.recording.kind_of[job.world]) is None
    assert cluster.times.total_s == CPU_S + cluster.times.phases["collectives"] > CPU_S
