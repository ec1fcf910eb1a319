"""Fits a latency to the first AllGather, whose time the Bootstrap timings have in microseconds.

Most ranks wait there for later ones. The shortest time is that of the last rank, in which records
go once round the ring. The job is simulated with the logged arrivals, and the latency is changed
until the simulation has the same shortest time.
"""

from collections.abc import Callable
from functools import cache
from statistics import median

from scipy.optimize import brentq

from emucoll.harness.formatting import format_seconds
from emucoll.harness.scaling.calibrate.logs.findings import Findings, describe_ranks
from emucoll.harness.scaling.calibrate.logs.job import HOW_TO_LOG, LoggedInit
from emucoll.harness.scaling.calibrate.logs.simulation import BETWEEN, WITHIN, SimulatedInit
from emucoll.harness.scaling.calibrate.logs.skew import bootstrap_seconds
from emucoll.harness.spec.profiles.clusters import Cluster

MAX_HOP_S = 1e-3
"""A ring that takes longer for each rank has waited for CPUs or for lost packets."""
_MIN_LATENCY_S = 1e-6
_TOLERANCE = 0.005
_HARMLESS_EXCESS, _MAX_EXCESS = 1.1, 1.5
"""The factors by which a fitted latency may always, and at most, make the whole bootstrap longer
than it was. Between them, it must come nearer to the logs than the base does.
"""


def add_latency(
    findings: Findings, init: LoggedInit, plan: str | None, base: Cluster
) -> dict[str, float]:
    """Add the latencies that the ring of `init` resolves, and return them by their keys. All other
    costs are those of `base`.
    """
    lines = init.communicator.bootstrap_timings()
    rings_s = [line.parts["ring"] for line in lines.values() if line.parts.get("ring")]
    if (why := _why_unresolved(init, plan, rings_s)) is not None:
        findings.give_up("latency", why)
        return {}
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
        return {}
    if ring.overshoots(fits[0]):
        findings.give_up(
            "latency",
            f"A latency that explains the ring's time of {format_seconds(ring.logged_s)} would "
            "make the whole bootstrap much longer than it was. The ranks must have waited for "
            "something else.",
        )
        return {}
    for key, latency_s in fits[0].items():
        findings.add(key, latency_s, "s", how, spread=[fit[key] for fit in fits if key in fit])
    if BETWEEN not in fits[0]:
        findings.give_up(BETWEEN, "The job ran on one host.")
    elif WITHIN not in fits[0]:
        why = f"The logs show only the total time of the ring, which was used to fit {BETWEEN}."
        findings.give_up(WITHIN, why)
    return fits[0]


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
        self._simulation = SimulatedInit(init, plan, base, only_bootstrap=True)

    def overshoots(self, latencies: dict[str, float]) -> bool:
        """Return whether the latencies make the whole bootstrap too long. One that is too short
        does no harm, since the remainder is added to its timer.
        """
        logged_s = min(bootstrap_seconds(self._init).values(), default=0.0)
        fitted_s = self._simulation.shortest_s(latencies)["bootstrap"]
        if not logged_s or fitted_s <= _HARMLESS_EXCESS * logged_s:
            return False
        base_s = self._simulation.shortest_s({})["bootstrap"]
        if fitted_s <= base_s:
            return False
        return fitted_s / logged_s > min(_MAX_EXCESS, logged_s / base_s)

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
        changes = latencies | {"cpu.write": write_s, "cpu.read": read_s}
        return self._simulation.shortest_s(changes)[self._simulation.ring_phase]
