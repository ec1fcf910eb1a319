"""Adds the time of a job's process groups to the simulation of its communicator of all ranks.

Simulating every rank of every group would take hours at 98,304 ranks, so the groups are projected
as `emucoll project` does it. That gives the mean time of a rank in each part of each kind of group,
and the time that all groups together add to the last rank.
"""

from dataclasses import replace
from typing import NamedTuple

from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.simulation.groups import GroupProjection
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.profile.phases import GroupPhase
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.sim.path import What

STORE_PARTS = ("store", "store_barrier")
"""The parts of a kind of groups in which ranks wait for the store."""
_ACTIVITIES: dict[str, What] = {
    "calls": "cpu",
    "colors": "steps",
    "steps": "steps",
    "store_barrier": "barrier",
}


class GroupTime(NamedTuple):
    """The time that one part of one kind of groups adds to the job."""

    phase: GroupPhase
    activity: What
    seconds: float


def time_groups(spec: Spec, setting: Setting, all_ranks: VirtualRun) -> list[GroupTime]:
    """Return the times of the spec's groups, which follow the finished run `all_ranks`. They add up
    to the time by which the groups delay the last rank.
    """
    ends_s = all_ranks.ends_s()
    # As in a projection, no rank gives up connecting: the time is wanted, and not a failure.
    setting = replace(setting, limits=replace(setting.limits, never_gives_up=True))
    with pause_gc():
        projection = GroupProjection(resolve(spec), setting)
        added_s, kinds = projection.run((ends_s.max() - ends_s).tolist())
    # The means also contain the wait of early ranks for late ones, which delays nobody.
    scale = added_s / (sum(kind.seconds for kind in kinds) or 1.0)
    return [
        GroupTime(GroupPhase(kind.kind, part), _ACTIVITIES.get(part, "latency"), seconds * scale)
        for kind in kinds
        for part, seconds in kind.parts_s.items()
        if seconds > 0
    ]
