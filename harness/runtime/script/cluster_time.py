"""How long a recorded script would take on its cluster."""

from collections import Counter
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

import msgspec

from emucoll.errors import EmucollError
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.script import (
    COLLECTIVES,
    CONNECT,
    GROUPS,
    PAUSES,
    STORAGE,
    STORE_REQUESTS,
    TURNS,
)
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.runtime.script.job import RecordedJob
from emucoll.harness.runtime.script.messages import KindKey, Stack
from emucoll.harness.runtime.script.recording import Event, Recording
from emucoll.harness.runtime.simulation.script_times import time_script
from emucoll.harness.runtime.simulation.script_traffic import (
    storage_load_s,
    store_load_s,
    transfer_s,
)
from emucoll.harness.runtime.simulation.tasks import DEADLINE_S, Task, Times, make_setting
from emucoll.harness.spec.calibrated import cluster_defaults
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import plan_of_torch


class SimulatedCost(NamedTuple):
    """The time that the calls from one stack take on the cluster."""

    stack: Stack
    phase: str
    """Any phase of a script but its CPU time."""
    what: str
    """The kind of groups, or the function that was called."""
    seconds: float


class ClusterTime:
    """The simulation of a script that has finished. What cannot be simulated is left out."""

    def __init__(
        self, spec: Spec, recording: Recording, known: tuple[Task, Times] | None = None
    ) -> None:
        """`known` is the script's simulation and its result, if the caller has made it already."""
        assert spec.cluster is not None
        self._recording, self.cluster = recording, find_cluster(spec.cluster, spec.nranks)
        plan = plan_of_torch(recording.torch_version)
        task = known[0] if known else _make_task(spec, plan, self.cluster)
        self.run, self.network = resolve(task.spec), task.setting.costs
        self._storage = task.setting.storage
        self.recorded, self._names = (
            RecordedJob(recording, task.setting.hosts),
            recording.name_kinds(),
        )
        self._transfer_s = cache(partial(transfer_s, costs=self.network))
        self.warnings = plan_warnings(plan, None, spec.nranks) if recording.kinds else []
        self.times = known[1] if known else self._simulate(task)

    def _simulate(self, task: Task) -> Times:
        job = self.recorded.job
        try:
            return time_script(task, job)
        except (EmucollError, MemoryError) as error:
            text = (
                "The time leaves out connecting to the store and the process groups, because "
                f"emucoll could not simulate them: {str(error) or 'it ran out of memory'}."
            )
            self.warnings.append(RunWarning(code="groups-not-simulated", text=text))
            return time_script(task, msgspec.structs.replace(job, connections=()))

    def groups_s(self, kind: KindKey) -> float | None:
        """Return the time to connect a kind of groups, or None if that was left out."""
        return self.times.phases.get(f"{GROUPS}.{self._names[kind]}")

    def communicators(self, kind: KindKey) -> int:
        """Return the number of communicators that NCCL creates for a kind of groups."""
        own = (each for each in self.recorded.job.connections if each.kind == self._names[kind])
        return sum(each.groups.count for each in own if each.how not in ("gloo", "none"))

    def event_s(self, event: Event) -> float:
        """Return the time of one call of a collective."""
        return self._transfer_s(self.recorded.transfer_of(event))

    def store_s(self) -> dict[tuple[str, Stack], float]:
        """Return the time of all ranks' requests to the store, by method and stack."""
        loads = self.recorded.store_loads
        return {key: store_load_s(load, self.network) for key, load in loads.items()}

    def storage_s(self) -> dict[tuple[Stack, bool], float]:
        """Return the time for all ranks' files, by stack and by whether they are local."""
        loads = self.recorded.storage_loads
        return {key: storage_load_s(load, self._storage) for key, load in loads.items()}

    def costs(self) -> list[SimulatedCost]:
        """Return the simulated seconds by stack. With the script's CPU time and the cluster's start
        skew, they add up to `total_s`. The collectives and the pauses are those of the real rank
        that they take longest.
        """
        kinds, costs = self._recording.kinds, []
        if CONNECT in self.times.phases:
            stack = next(iter(kinds)).stack
            costs.append(SimulatedCost(stack, CONNECT, "store", self.times.phases[CONNECT]))
        for kind in kinds:
            if seconds := self.groups_s(kind):
                costs.append(SimulatedCost(kind.stack, GROUPS, self._names[kind], seconds))
        by_rank = (rank.events.values() for rank in self._recording.ranks.values())
        calls_s: Counter[tuple[str, Stack]] = Counter()
        for event in max(by_rank, key=lambda events: sum(map(self.event_s, events))):
            calls_s[event.op, event.stack] += self.event_s(event)  # type: ignore[assignment]
        for phase, by_call in ((COLLECTIVES, calls_s), (STORE_REQUESTS, self.store_s())):
            costs += (SimulatedCost(stack, phase, op, s) for (op, stack), s in by_call.items())
        costs += (
            SimulatedCost(turn.event.stack, TURNS, turn.event.op, turn.seconds)
            for turn in self.recorded.turns
        )
        costs += (
            SimulatedCost(turns.lock.stack, TURNS, "lock", turns.seconds)
            for turns in self.recorded.locks
            if turns.seconds
        )
        costs += (SimulatedCost(key[0], STORAGE, "files", s) for key, s in self.storage_s().items())
        finished = (rank.finished for rank in self._recording.ranks.values() if rank.finished)
        by_rank_s = (ending.pauses_s for ending in finished)
        pauses_s = max(by_rank_s, key=lambda pauses: sum(pauses.values()), default={})
        return costs + [SimulatedCost(stack, PAUSES, "wait", s) for stack, s in pauses_s.items()]


def _make_task(spec: Spec, plan: str, cluster: Cluster) -> Task:
    """Return the simulation of the plan on the script's ranks, which no limit ends."""
    run = Spec(
        nranks=spec.nranks,
        plan=plan,
        formation=load_plan(plan).formation.name,
        allgather=None,
        record_bytes=None,
        ranks_per_host=spec.ranks_per_host,
        nvls=has_nvls(plan, spec.nvls),
        seed=spec.seed,
        deadline_s=DEADLINE_S,
        handshake_s=DEADLINE_S,
        world="virtual",
        cluster=spec.cluster,
        **cluster_defaults(cluster, plan, spec.nranks),
    )
    setting = make_setting(cluster, sequential_hosts(spec.nranks, spec.ranks_per_host))
    return Task(run, replace(setting, limits=replace(setting.limits, never_gives_up=True)))
