"""Simulates a logged communicator, so that its times can be compared with those in the logs."""

from collections.abc import Mapping
from dataclasses import replace

from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import DEADLINE_S, make_setting
from emucoll.harness.runtime.state_machine import Interruption
from emucoll.harness.scaling.calibrate.logs.job import LoggedInit
from emucoll.harness.scaling.calibrate.logs.skew import arrivals_s
from emucoll.harness.spec.profiles.clusters import Cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks

BETWEEN, WITHIN = "latency.between_hosts", "latency.within_host"
_COST_OF_KEY = {
    BETWEEN: "latency_s",
    WITHIN: "intra_host_latency_s",
    "cpu.write": "send_s",
    "cpu.read": "recv_s",
}


class SimulatedInit:
    """The plan's bootstrap, or all of the plan, with the ranks arriving as they did in the logs."""

    def __init__(self, init: LoggedInit, plan: str, base: Cluster, only_bootstrap: bool) -> None:
        arrivals = arrivals_s(init)
        resolved = resolve(
            Spec(
                nranks=init.nranks,
                plan=plan,
                ranks_per_host=init.ranks_per_host,
                start_skew=LateRanks(late_s=arrivals) if arrivals else None,
                deadline_s=DEADLINE_S,
                handshake_s=DEADLINE_S,
                world="virtual",
            )
        )
        steps = resolved.plan.gathers[:1] if only_bootstrap else resolved.plan.steps
        # The arrivals are those at NCCL's bootstrap, after the framework's start-up.
        self._resolved = replace(resolved, plan=replace(resolved.plan, front=None, steps=steps))
        self._setting = make_setting(base, sequential_hosts(init.nranks, init.ranks_per_host))
        self.ring_phase = resolved.plan.gathers[0].phase

    def shortest_s(self, changes: Mapping[str, float]) -> dict[str, float]:
        """Return the shortest time of any rank in each phase, which is that without a wait for
        later ranks. `changes` replace the base's latencies and CPU costs, by their keys.
        """
        changed = {_COST_OF_KEY[key]: seconds for key, seconds in changes.items()}
        costs = replace(self._setting.costs, **changed)  # type: ignore[arg-type]
        run = VirtualRun(self._resolved, replace(self._setting, costs=costs))
        if isinstance(run.run().failure, Interruption):
            raise KeyboardInterrupt
        return {name: min(run.trace.wall[index]) for name, index in run.trace.indexes.items()}
