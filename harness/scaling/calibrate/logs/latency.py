"""Fits a latency to the first AllGather, whose time the Bootstrap timings have in microseconds.

Most ranks wait there for later ones. The shortest time is that of the last rank, in which records
go once round the ring. The job is simulated with the logged arrivals, and the latency is changed
until the simulation has the same shortest time.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from statistics import median

from scipy.optimize import brentq

from emucoll.harness.formatting import format_seconds
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.times import DEADLINE_S, make_setting
from emucoll.harness.runtime.state_machine import Interruption
from emucoll.harness.scaling.calibrate.logs.findings import Findings, describe_ranks
from emucoll.harness.scaling.calibrate.logs.job import HOW_TO_LOG, LoggedInit
from emucoll.harness.scaling.calibrate.logs.skew import arrivals_s
from emucoll.harness.spec.profiles.clusters import Cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks

BETWEEN, WITHIN = "latency.between_hosts", "latency.within_host"
MAX_HOP_S = 1e-3
"""A ring that takes longer for each rank has waited for CPUs or for lost packets."""
_MIN_LATENCY_S = 1e-6
_TOLERANCE = 0.005


def add_latency(findings: Findings, init: LoggedInit, plan: str | None, base: Cluster) -> None:
    """Add the latencies that the ring of `init` resolves. All other costs are those of `base`."""
    lines = init.communicator.bootstrap_timings()
    rings_s = [line.parts["ring"] for line in lines.values() if line.parts.get("ring")]
    if (why := _why_unresolved(init, plan, rings_s)) is not None:
        findings.give_up("latency", why)
        return
    assert plan is not None
    ring = _Ring(init, plan, base, logged_s=min(rings_s))
    ranks = describe_ranks(lines, init.nranks)
    how = (
        f"fitted to the shortest ring time ({format_seconds(ring.logged_s)}) in the Bootstrap "
        f"timings of {ranks}; the range follows from the ranges of cpu.write and cpu.read"
    )
    fits = [ring.fit(end) for end in ("value", "low", "high")]
    if not fits[0]:
        why = f"No latency explains the ring's time of {format_seconds(ring.logged_s)}"
        findings.give_up("latency", f"{why}, given the CPU costs of {base.profile.name}.")
        return
    for key, latency_s in fits[0].items():
        findings.add(key, latency_s, "s", how, spread=[fit[key] for fit in fits if key in fit])
    if BETWEEN not in fits[0]:
        findings.give_up(BETWEEN, "The job ran on one host.")
    elif WITHIN not in fits[0]:
        why = f"The logs show only the total time of the ring, which was used to fit {BETWEEN}."
        findings.give_up(WITHIN, why)


def _why_unresolved(init: LoggedInit, plan: str | None, rings_s: list[float]) -> str | None:
    if not rings_s:
        return (
            "`Init timings` lines are rounded to 10 ms, which is too coarse. The logs have no "
            f"`Bootstrap timings` lines, which need NCCL 2.23 or later. {HOW_TO_LOG}"
        )
    if len(rings_s) < init.nranks:
        return (
            "Only the last rank to arrive shows the latency. It may be missing, because only "
            f"{len(rings_s)} of {init.nranks} ranks have a `Bootstrap timings` line."
        )
    if plan is None:
        return "The logs name no release, so the ring's algorithm is unknown. Give --plan."
    if init.hosts is None:
        return "The logs do not show which ranks share a host."
    if (hop_s := min(rings_s) / init.nranks) > MAX_HOP_S:
        return (
            f"The ring took {format_seconds(hop_s)} per rank, which is too long for a latency. The "
            "ranks must have waited for CPUs or for lost packets."
        )
    return None


class _Ring:
    """The bootstrap of a logged communicator, to be simulated with several latencies."""

    def __init__(self, init: LoggedInit, plan: str, base: Cluster, logged_s: float) -> None:
        self.logged_s, self._init, self._base = logged_s, init, base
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
        # The arrivals are those at NCCL's bootstrap, after the framework's start-up.
        bootstrap = replace(resolved.plan, front=None, steps=resolved.plan.gathers[:1])
        self._resolved = replace(resolved, plan=bootstrap)
        self._setting = make_setting(base, sequential_hosts(init.nranks, init.ranks_per_host))

    def fit(self, end: str) -> dict[str, float]:
        """Return the latencies that have to change, by their keys, if a write and a read cost the
        `value`, `low` or `high` of the base. Return nothing if no latency fits.
        """
        values = self._base.profile.values
        write_s, read_s = (getattr(values[key], end) for key in ("cpu.write", "cpu.read"))
        within_s = values[WITHIN].value

        def solve(
            latencies: Callable[[float], dict[str, float]], low: float, high: float
        ) -> dict[str, float]:
            @cache
            def excess_s(latency_s: float) -> float:
                return self._shortest_s(latencies(latency_s), write_s, read_s) - self.logged_s

            if low >= high or not excess_s(low) <= 0 <= excess_s(high):
                return {}
            return latencies(brentq(excess_s, low, high, xtol=_MIN_LATENCY_S / 10, rtol=_TOLERANCE))

        if self._init.hosts == 1:
            return solve(lambda fitted: {WITHIN: fitted}, _MIN_LATENCY_S, self.logged_s)
        most_s = self._longest_between_hosts_s()
        # The hops between hosts explain the ring if they can. If it is too fast for that, all hops
        # are equal; if it is too slow, the hops within hosts take the remainder.
        return (
            solve(lambda fitted: {BETWEEN: fitted}, within_s, most_s)
            or solve(lambda fitted: {BETWEEN: fitted, WITHIN: fitted}, _MIN_LATENCY_S, within_s)
            or solve(
                lambda fitted: {BETWEEN: max(most_s, fitted), WITHIN: fitted},
                within_s,
                self.logged_s,
            )
        )

    def _longest_between_hosts_s(self) -> float:
        """Return a bound: `send` includes a TCP handshake with the root on rank 0's host."""
        lines = self._init.communicator.bootstrap_timings().items()
        per_host = self._init.ranks_per_host
        sends_s = [line.parts.get("send", 0.0) for rank, line in lines if rank >= per_host]
        return min(self.logged_s, median(sends_s or [0.0]) / 2 or self.logged_s)

    def _shortest_s(self, latencies: dict[str, float], write_s: float, read_s: float) -> float:
        """Return the shortest time that a simulated rank spends in the ring."""
        costs = self._setting.costs
        costs = replace(
            costs,
            latency_s=latencies.get(BETWEEN, costs.latency_s),
            intra_host_latency_s=latencies.get(WITHIN, costs.intra_host_latency_s),
            send_s=write_s,
            recv_s=read_s,
        )
        run = VirtualRun(self._resolved, replace(self._setting, costs=costs))
        if isinstance(run.run().trouble, Interruption):
            raise KeyboardInterrupt
        return min(run.trace.wall[run.trace.phase(self._resolved.plan.steps[0].phase)])
