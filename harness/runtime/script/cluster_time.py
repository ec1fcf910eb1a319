"""How long a recorded script would take on its cluster, and which limits it would meet there."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

import msgspec

from emucoll.errors import EmucollError
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.script import COLLECTIVES, CONNECT, GROUPS, STORE_REQUESTS
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.runtime.script.job import RecordedJob
from emucoll.harness.runtime.script.messages import KindKey, Stack
from emucoll.harness.runtime.script.recording import Event, Recording
from emucoll.harness.runtime.simulation.script_times import time_script
from emucoll.harness.runtime.simulation.script_traffic import store_load_s, transfer_s
from emucoll.harness.runtime.simulation.times import DEADLINE_S, Task, Times, make_setting
from emucoll.harness.spec.calibrated import cluster_defaults
from emucoll.harness.spec.job_settings import open_files_setting, store_timeout_of
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import plan_of_torch
from emucoll.sim.limits import DEFAULT_NOFILE, is_store_call

COLLECTIVE_TIMEOUT = "collective-timeout"
_TIMEOUTS_S = {"nccl": 600.0, "gloo": 1800.0}
"""PyTorch's default timeouts of a collective."""


class SimulatedCost(NamedTuple):
    """The time that the calls from one stack take on the cluster."""

    stack: Stack
    phase: str
    """`store.connect`, `groups`, `collectives` or `store.requests`."""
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
        self._recording, self._cluster = recording, find_cluster(spec.cluster, spec.nranks)
        plan = plan_of_torch(recording.torch_version)
        task = known[0] if known else _make_task(spec, plan, self._cluster)
        self._run, self._costs = resolve(task.spec), task.setting.costs
        self._recorded, self._names = (
            RecordedJob(recording, task.setting.hosts),
            recording.name_kinds(),
        )
        self._transfer_s = cache(partial(transfer_s, costs=self._costs))
        self.warnings = plan_warnings(plan, None, spec.nranks) if recording.kinds else []
        self.times = known[1] if known else self._simulate(task)
        self.warnings += (
            RunWarning(code="fails", text=f"{text} The reported times ignore this limit.")
            for text in (*self._lack_of_descriptors(), *self._store_timeout())
        )
        self.warnings += self._collective_timeout()

    def _simulate(self, task: Task) -> Times:
        job = self._recorded.job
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

    def event_s(self, event: Event) -> float:
        """Return the time of one call of a collective."""
        return self._transfer_s(self._recorded.transfer_of(event))

    def store_s(self) -> dict[tuple[str, Stack], float]:
        """Return the time of all ranks' requests to the store, by method and stack."""
        loads = self._recorded.store_loads
        return {key: store_load_s(load, self._costs) for key, load in loads.items()}

    def costs(self) -> list[SimulatedCost]:
        """Return the simulated seconds by stack. With the script's CPU time and the cluster's start
        skew, they add up to `total_s`. The collectives are those of the slowest real rank.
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
        return costs

    def _lack_of_descriptors(self) -> Iterator[str]:
        n, nofile = self._recording.nranks, self._cluster.limits.nofile or DEFAULT_NOFILE
        of_rank = sum(kind.descriptors for kind in self.times.groups) // n
        needs = {
            "the store": n + 1 if self._recording.kinds else 0,
            "the ranks": self._run.plan.held_descriptors + of_rank if self._recording.kinds else 0,
        }
        for who, needed in needs.items():
            if needed > nofile:
                yield (
                    f"On the cluster, {who} would run out of descriptors: a process needs "
                    f"{needed:,}, and may open {nofile:,} (limits.nofile). Raise "
                    f"{open_files_setting(needed)} before torchrun starts."
                )

    def _store_timeout(self) -> Iterator[str]:
        times, timeout = self.times, store_timeout_of(self._run, "pytorch.store")
        timeout_s = self._cluster.limits.store_timeout_s or timeout.default_s
        connections = self._recorded.job.connections
        gloo_kinds = {connection.kind for connection in connections if connection.how == "gloo"}
        waits_s = [seconds for phase, seconds in times.longest_s.items() if is_store_call(phase)]
        # A gloo group makes many short calls, and each has the whole timeout.
        waits_s += [kind.parts_s["store"] for kind in times.groups if kind.kind not in gloo_kinds]
        if (wait_s := max(waits_s, default=0.0)) > timeout_s:
            somaxconn = self._costs.somaxconn
            is_queue_short = self._recording.nranks > somaxconn
            queue = f", or net.core.somaxconn (now {somaxconn:,})" if is_queue_short else ""
            yield (
                f"On the cluster, a rank would wait {format_duration(wait_s)} for the store, "
                f"which times out after {timeout_s:g} s (limits.store_timeout). Raise "
                f"{timeout.setting}{queue}."
            )

    def _collective_timeout(self) -> Iterator[RunWarning]:
        transfers = {transfer for calls in self._recorded.job.transfers for transfer, _ in calls}
        late = [call for call in transfers if self._transfer_s(call) > _TIMEOUTS_S[call.backend]]
        if slowest := max(late, key=self._transfer_s, default=None):
            text = (
                f"On the cluster, one call of {slowest.op} would take "
                f"{format_duration(self._transfer_s(slowest))}. Unless its group has a longer "
                f"timeout, {slowest.backend} gives up after {_TIMEOUTS_S[slowest.backend]:g} s."
            )
            yield RunWarning(code=COLLECTIVE_TIMEOUT, text=text)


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
