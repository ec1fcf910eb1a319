"""Finds the time under NCCL's timers that no plan accounts for."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from statistics import fmean

from emucoll.harness.formatting import format_seconds, pluralize
from emucoll.harness.scaling.calibrate.logs.findings import Findings, describe_ranks
from emucoll.harness.scaling.calibrate.logs.job import LoggedInit
from emucoll.harness.scaling.calibrate.logs.simulation import SimulatedInit
from emucoll.harness.scaling.calibrate.logs.skew import bootstrap_seconds
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, Setting, sequential_hosts
from emucoll.harness.spec.profiles.job_keys import INIT_KINDS, TIMERS
from emucoll.hosts import HostMap
from emucoll.plans.local import Extent
from emucoll.plans.steps import REST, Plan

_IF_ABSENT = {
    "first_init": "The logs have no timings of a process's first communicator.",
    "later_init": "The logs have no later communicator. Process groups therefore get the times of "
    "the first one, except for loading kernels.",
    "split_init": "The logs have no split, so splits get the times of other later communicators.",
}
_ROUNDED_TO = 3
"""The decimals of seconds that are kept. The logs have two, and a mean is a little more exact."""


def add_timers(
    findings: Findings,
    inits: Sequence[LoggedInit],
    plan_name: str,
    base: Cluster,
    latencies: Mapping[str, float],
) -> None:
    """Add the time beyond the plan under each timer, for each kind of communicator. `inits` begin
    with the largest, and `latencies` are those that were fitted.
    """
    plan, setting = load_plan(plan_name), base.setting(sequential_hosts(1, 1))
    for kind in INIT_KINDS:
        if not (of_kind := [init for init in inits if init.kind == kind]):
            findings.give_up(kind, _IF_ABSENT[kind])
            continue
        charges = [_plan_seconds(init, plan, setting) for init in of_kind]
        # Only the last rank waits for no other, and it may be missing unless all have logged.
        whole = next((init for init in of_kind if len(init.timers) == init.nranks), None)
        allgathers_rest_s = 0.0
        if whole is not None and kind != "split_init":  # no plan describes a split alone
            simulation = SimulatedInit(whole, plan_name, base, only_bootstrap=False)
            simulated_s = simulation.shortest_s(latencies)
            _add_bootstrap(findings, whole, simulated_s["bootstrap"])
            allgathers_rest_s = max(
                0.0, _allgathers_without_wait(whole) - simulated_s.get("allgathers", 0.0)
            )
        for timer in TIMERS:
            if timer == "bootstrap":
                continue
            rest_s = allgathers_rest_s if timer == "allgathers" else 0.0
            logged = [
                (seconds + rest_s, charged[timer])
                for init, charged in zip(of_kind, charges, strict=True)
                for seconds in _logged_seconds(init, timer)
            ]
            if not logged:
                findings.give_up(f"{kind}.{timer}", "This release of NCCL does not log that timer.")
                continue
            beyond = [
                round(max(0.0, seconds - charged), _ROUNDED_TO) for seconds, charged in logged
            ]
            logged_s, charged_s = (fmean(column) for column in zip(*logged, strict=True))
            how = f"{_describe_statistic(timer, kind)}, {_describe_inits(of_kind)}"
            if charged_s >= 0.5 * 10**-_ROUNDED_TO:
                how += f", minus {format_seconds(charged_s)} that {plan.name} already includes"
            if rest_s >= 0.5 * 10**-_ROUNDED_TO:
                how += f", plus {format_seconds(rest_s)} by which even the slowest exceeds the plan"
            mean_s = round(max(0.0, logged_s - charged_s), _ROUNDED_TO)
            findings.add(f"{kind}.{timer}", mean_s, "s", how, spread=beyond)


def _add_bootstrap(findings: Findings, init: LoggedInit, simulated_s: float) -> None:
    """Add what the bootstrap takes beyond the simulation. The latency is fitted to the ring alone,
    and a fast ring would otherwise shorten the check-ins, which are slow for other reasons.
    """
    if len(logged_s := bootstrap_seconds(init)) < init.nranks:
        return
    how = (
        f"shortest time in the bootstrap, {describe_ranks(logged_s, init.nranks)}, minus "
        f"{format_seconds(simulated_s)} that a simulation of the job has"
    )
    beyond_s = round(max(0.0, min(logged_s.values()) - simulated_s), 6)  # logged in microseconds
    findings.add(f"{init.kind}.bootstrap", beyond_s, "s", how)


def _allgathers_without_wait(init: LoggedInit) -> float:
    """Return the least that a rank spent in the AllGathers apart from its wait for others."""
    totals_s = [parts["allgathers"] for parts in init.timers.values() if "allgathers" in parts]
    waits_s = _logged_seconds(init, "allgathers")
    return min((total - wait for total, wait in zip(totals_s, waits_s, strict=True)), default=0.0)


def _plan_seconds(init: LoggedInit, plan: Plan, setting: Setting) -> dict[str, float]:
    """Return, by timer, the part of `_logged_seconds` that a simulation has already."""
    channels = init.channels or plan.channels(HostMap(init.nranks, init.ranks_per_host))
    extent = Extent(init.nranks, init.ranks_per_host, channels)
    seconds: dict[str, float] = defaultdict(float)
    for step in plan.charged:
        seconds[step.phase.partition(".")[0]] += step.seconds(extent, setting.costs)
    for local in plan.locals:
        iteration_s = setting.loops_s.get(local.work.name, setting.iteration_s)
        seconds[local.phase.partition(".")[0]] += local.work.total_iterations(extent) * iteration_s
    seconds["allgathers"] = 0.0  # only the wait in them is taken from the logs
    if (parent := init.communicator.parent) is not None:
        # A split first gathers colors over its parent, which takes as long as the parent's ring.
        rings_s = (line.parts.get("ring", 0.0) for line in parent.bootstrap_timings().values())
        seconds[REST] += min(rings_s, default=0.0)
    return seconds


def _logged_seconds(init: LoggedInit, timer: str) -> list[float]:
    """Return the ranks' times under `timer`, without what depends on the size of the job."""
    ranks = [parts for parts in init.timers.values() if timer in parts]
    if timer == "allgathers":
        # Simulated ranks all take the mean of topo and graphs, but real ones wait for the slowest.
        before_s = [parts.get("topo", 0.0) + parts.get("graphs", 0.0) for parts in ranks]
        slowest_s = max(before_s, default=0.0)
        return [
            min(slowest_s - own_s, parts[timer])
            for own_s, parts in zip(before_s, ranks, strict=True)
        ]
    seconds = [parts[timer] for parts in ranks]
    # In a split `rest` has the wait for the parent's last rank, which a simulation has as well.
    return sorted(seconds)[:1] if timer == REST and init.kind == "split_init" else seconds


def _describe_statistic(timer: str, kind: str) -> str:
    if timer == "allgathers":
        return "mean wait for the slowest rank's topo and graphs"
    if (timer, kind) == (REST, "split_init"):
        return "lowest value of the timer rest in each split"
    return f"mean of the timer {timer}"


def _describe_inits(inits: Sequence[LoggedInit]) -> str:
    if len(inits) == 1:
        return describe_ranks(inits[0].timers, inits[0].nranks)
    lines = pluralize(sum(len(init.timers) for init in inits), "line")
    sizes = " to ".join(map(str, sorted({inits[0].nranks, inits[-1].nranks})))
    return f"{lines} of {len(inits)} communicators of {sizes} ranks"
