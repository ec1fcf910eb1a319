"""The request for a simulation of which only the times are wanted, and its result."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from emucoll.harness.runtime.simulation.groups import KindFigures
from emucoll.harness.runtime.simulation.script_job import ScriptJob
from emucoll.harness.spec.profiles.clusters import Cluster, Formed, Hosts, Setting
from emucoll.harness.spec.run import NO_ALLGATHER, Spec

DEADLINE_S = 1e9
"""The deadline of simulated runs, in virtual seconds: so long that none reaches it."""


class Times(NamedTuple):
    """The result of one run, in seconds."""

    total_s: float
    """The time until the last rank has finished."""
    phases: dict[str, float]
    """The mean time of each phase over the ranks, including phases within others."""
    within: dict[str, str | None]
    """The phase that contains each phase, or None."""
    groups: tuple[KindFigures, ...] = ()
    groups_s: float = 0.0
    """The part of `total_s` that the process groups add."""
    has_failed: bool = False
    longest_s: Mapping[str, float] = {}
    """The longest time of any rank in each phase of the communicator of all ranks."""
    leads_s: Sequence[float] = ()
    """How long before the last rank each one has that communicator, if groups follow it."""
    allgather_s: float | None = None
    """Without a plan, a rank's mean time in the AllGather after the last rank has begun it."""
    extrapolated_from: tuple[int, ...] = ()
    """The sizes from which the times follow, if the job itself was too large to run."""
    formation_s: float | None = None
    """The time until the last rank has formed the ring."""
    lookup_s: float = 0.0
    """The time from then until the last rank has the addresses of its peers."""
    has_store_lookup: bool = False
    formed: Formed | None = None
    """Where other simulations can begin, if this was one of a formation alone."""
    error: str | None = None
    """Why the job fails. A simulation that `has_failed` without this was stopped by a limit."""
    unfinished: str | None = None
    """Why the job did not run to its end, in sentences."""
    computing_s: float = 0.0
    """The part of `total_s` in which the job waits for the user's own computation."""
    shared: tuple[str, ...] = ()
    """The places whose result was computed once for many ranks."""
    counts: Mapping[str, int] = {}
    """What all ranks together do in each part, such as `allgather.bytes` or `program.requests`.
    A formation has counts only if it was simulated alone, event by event.
    """


class Task(NamedTuple):
    """One run, and the cluster on which it is simulated."""

    spec: Spec
    setting: Setting
    all_ranks: Times | None = None
    """The times of the communicator of all ranks, if they are known already."""
    may_fail: bool = False
    """Whether a failure is a result (`Times.has_failed`), and no error."""
    rank_order: str = "host"
    """What has led to the hosts of `setting`."""
    working_sizes: tuple[int, ...] = ()
    """Small sizes at which the user's code is known to work."""
    script: ScriptJob | None = None
    """What a script does, whose default group `spec` describes."""
    repeats: float = 1.0
    """About how many times the work of this task its process has to do in all."""
    needs_leads: bool = False
    """Whether `Times.leads_s` is needed although `spec` has no groups."""
    formation: Times | None = None
    """The times of the formation alone, if `setting.formed` comes from them."""
    budget_s: float | None = None
    """The CPU time after which the simulation is given up."""


def make_setting(cluster: Cluster, hosts: Hosts) -> Setting:
    """Return the simulator's setting for ranks on `hosts` of the cluster. All AllGathers are
    vectorized, whatever their size, and nothing but times is recorded. Descriptors and the store's
    timeout do not limit the simulation.
    """
    limits = replace(cluster.limits, nofile=None, store_timeout_s=math.inf)
    return replace(cluster.setting(hosts), vectorize_above=0, times_only=True, limits=limits)


def without_allgather(spec: Spec) -> Spec:
    """Return the run of a formation alone."""
    return msgspec.structs.replace(spec, allgather=NO_ALLGATHER, record_bytes=0)
