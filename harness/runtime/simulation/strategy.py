"""Chooses which shortcuts a run in virtual time takes.

A shortcut computes a part of the initialization for all ranks at once, instead of simulating its
events. It is taken only where it gives the same times, and where nobody needs what it leaves out.
`emucoll.harness.runtime.simulation.plan` carries out the choice.
"""

from typing import NamedTuple

from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.runtime.simulation.vectorized_peers import is_worth_computing
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import Gather


class Strategy(NamedTuple):
    """The shortcuts of one run.

    The computation of a lookup, a start-up or a formation may still decline, for example for a
    user's own formation. That part is then simulated event by event, as is all that builds on it.
    """

    vectorized_phases: frozenset[str]
    """The plan's AllGathers that are computed in rounds."""
    vectorizes_groups: bool
    """The large AllGathers of process groups are computed in rounds, too."""
    vectorizes_barriers: bool
    """One host's barrier is simulated, and its times are reused for the other hosts."""
    computes_all_steps: bool
    """All steps after the formation are computed in one go, so each rank is suspended only once."""
    computes_startup: bool
    """The store requests of the framework's start-up are computed before any rank runs."""
    computes_formation: bool
    """The formation is computed as well, so no rank runs at all."""


def choose_strategy(cluster: SimulatedCluster) -> Strategy:
    """Return the shortcuts that are safe for this run. Each builds on the ones before it."""
    spec, setting, world, plan = cluster.spec, cluster.setting, cluster.world, cluster.plan
    records_critical_path = world.path is not None
    # Computed store requests and formations count no messages and record no individual spans.
    needs_only_times = setting.times_only and cluster.trace.spans is None

    vectorized = {gather.phase for gather in plan.gathers if is_vectorized(spec, setting, gather)}
    # Rounds assume that each rank has a CPU of its own, and that no fault breaks a connection.
    vectorizes_groups = not setting.sharing and not spec.inject

    # One host stands for the others only if nothing random or faulty sets it apart. A run whose
    # AllGathers are all small enough for events can afford the events of its barriers, too.
    are_hosts_alike = not (world.jitter or world.links or spec.inject)
    # A formation without AllGathers is computed only where nothing but its time is wanted.
    is_formation_alone = not plan.gathers and cluster.resolved.workload.forms_ring
    is_only_timed = needs_only_times and not records_critical_path and not setting.sharing
    vectorizes_barriers = are_hosts_alike and (
        bool(vectorized) or (is_formation_alone and is_only_timed)
    )

    # The critical path can be traced back through computed steps, but not through process groups,
    # where it follows the ranks' individual requests.
    can_compute_path = setting.times_only and not spec.groups
    computes_all_steps = (
        vectorizes_barriers
        and all(gather.phase in vectorized for gather in plan.gathers)
        and (can_compute_path or not records_critical_path)
        and (needs_only_times or not plan.has_lookup)
    )

    may_compute_ahead = computes_all_steps and needs_only_times
    computes_startup = (
        may_compute_ahead
        and plan.front is not None
        # The computation assumes that the start-up has the store to itself.
        and plan.front.server != plan.formation.server
    )
    computes_formation = (
        may_compute_ahead
        # A rank begins the formation when its start-up has ended, so those times must be known.
        and (plan.front is None or computes_startup)
        # Process groups use the ring's connections and listeners, which only running ranks have.
        and not spec.groups
    )
    return Strategy(
        vectorized_phases=frozenset(vectorized),
        vectorizes_groups=vectorizes_groups,
        vectorizes_barriers=vectorizes_barriers,
        computes_all_steps=computes_all_steps,
        computes_startup=computes_startup,
        computes_formation=computes_formation,
    )


def is_vectorized(spec: Spec, setting: Setting, gather: Gather) -> bool:
    """Return whether this AllGather is large enough to be computed in rounds, instead of being
    simulated event by event. That assumes that every rank has a CPU of its own.
    """
    n = spec.nranks
    if setting.sharing:  # it lists ranks that share a CPU
        return False
    if gather.has_peers(n):
        return is_worth_computing(spec, setting, gather)
    delivered_blocks = n * gather.rounds(n, spec.steps)
    return delivered_blocks > setting.vectorize_above
