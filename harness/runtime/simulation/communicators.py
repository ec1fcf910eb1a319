"""Simulates how long one communicator of a process group takes after its last member has arrived,
and what it opens. Groups of a kind that have the same placement on hosts share one simulation.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np

from emucoll.errors import HarnessError
from emucoll.formation.base import count_roots
from emucoll.formation.nccl import NcclMultiRoot, NcclRoot
from emucoll.formation.split import SPLIT_INFO_BYTES
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.state_machine import Interruption
from emucoll.harness.spec.group_members import first_of_equal_rows, members_by_size
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.profiles.clusters import Hosts, Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.skew import LateRanks
from emucoll.plans.local import Extent
from emucoll.plans.steps import Barrier
from emucoll.sim.rounds import simulate_rounds, wires
from emucoll.sim.store_queue import Integers


class Durations(NamedTuple):
    """The time that a communicator takes after its last member has arrived."""

    formation_s: float
    steps_s: Sequence[float]
    """Each member's time for AllGathers, loops and barrier."""


@dataclass(slots=True, eq=False)
class Communicator:
    """The initialization of one group, without what its members ask of the store."""

    connections: int
    descriptors: int
    simulate: Callable[[Sequence[float]], Durations]
    _durations: Durations | None = None

    def durations(self, arrivals_s: Sequence[float]) -> Durations:
        """Return the durations for members that arrive at these times. A root serves the early
        members while it waits for the late ones, so the times matter. They are similar in all
        groups that share this object, and only those of the first one to ask are simulated.
        """
        if self._durations is None:
            self._durations = self.simulate(arrivals_s)
        return self._durations

    def formation_s(self, arrivals_s: Sequence[float]) -> Sequence[float]:
        """Return each member's time for the ring's formation."""
        return [self.durations(arrivals_s).formation_s] * len(arrivals_s)

    def steps_s(self, arrivals_s: Sequence[float]) -> Sequence[float]:
        """Return each member's time for the steps after it."""
        return self.durations(arrivals_s).steps_s


class SimilarGroups(NamedTuple):
    """The groups of a kind that have the same size and share a communicator's simulation."""

    indices: Integers
    members: Integers
    """The ranks, by group and position."""
    communicator: Communicator | None
    """Their communicator or gloo mesh; None if they have neither."""


class Communicators:
    """The communicators of one run's groups."""

    def __init__(self, resolved: Resolved, setting: Setting) -> None:
        """`setting` is that of all ranks."""
        self._resolved, self._setting = resolved, setting
        self._by_shape: dict[tuple[str | None, Extent, int, bool], Communicator] = {}
        self._meshes: dict[tuple[int, float], Communicator] = {}
        # The hosts on which a group's extent depends are counted in the order of the ranks.
        host_sizes = list(resolved.groups.extent.host_map.sizes)
        self._counted_hosts = np.repeat(np.arange(len(host_sizes)), host_sizes)

    def for_kind(self, kind: GroupKind) -> list[SimilarGroups]:
        """Return all groups of a kind, with their communicators."""
        similar = []
        for indices, members in members_by_size(kind):
            is_gloo = kind.backend == "gloo"
            if not (is_gloo or self._resolved.groups.has_communicator(kind, members.shape[1])):
                similar.append(SimilarGroups(indices, members, None))
                continue
            # There may be 100,000 groups, so only the first of each placement is looked at.
            firsts = first_of_equal_rows(self._placements(members))
            prepare = self._full_mesh if is_gloo else partial(self._for_group, kind)
            placements: dict[Communicator, list[int]] = {}
            for first in np.unique(firsts).tolist():
                placements.setdefault(prepare(members[first].tolist()), []).append(first)
            for communicator, its_firsts in placements.items():
                rows = np.isin(firsts, its_firsts)
                similar.append(SimilarGroups(indices[rows], members[rows], communicator))
        return similar

    def _placements(self, members: Integers) -> Integers:
        """Return a row for each group, which is equal in groups that differ only by a shift of
        their hosts, and that both lie in one rack or both do not.
        """
        hosts, counted = self._setting.hosts[members], self._counted_hosts[members]
        racks = hosts // self._setting.costs.hosts_per_rack
        is_in_one_rack = (racks == racks[:, :1]).all(axis=1, keepdims=True)
        return np.hstack([hosts - hosts[:, :1], counted - counted[:, :1], is_in_one_rack])

    def _full_mesh(self, members: Sequence[int]) -> Communicator:
        """Return the connections of a gloo group. Addresses are taken to rise with the ranks, so
        the last member connects to all others, one after another, and the mean member is done when
        it has come half way.
        """
        size = len(members)
        mesh_s = (size - 1) / 2 * self._connection_s(self._setting.hosts[list(members)])
        mesh = Communicator(size * (size - 1) // 2, size * size, lambda _: Durations(mesh_s, ()))
        return self._meshes.setdefault((size, mesh_s), mesh)

    def _for_group(self, kind: GroupKind, members: Sequence[int]) -> Communicator:
        """Return the communicator of one group, shared by all with the same placement."""
        groups = self._resolved.groups
        extent = groups.group_extent(members)
        hosts = set(self._setting.hosts[list(members)].tolist())
        per_rack = self._setting.costs.hosts_per_rack
        is_in_one_rack = min(hosts) // per_rack == max(hosts) // per_rack
        # The members of different kinds arrive differently, which matters only to a root.
        name = kind.name if isinstance(groups.formation, NcclRoot) else None
        shape = name, extent, len(hosts), is_in_one_rack
        if shape not in self._by_shape:
            self._by_shape[shape] = self.prepare(extent, self._setting.hosts[list(members)])
        return self._by_shape[shape]

    def colors_s(self) -> float:
        """Return the time of the AllGather of colors and keys over all ranks, with which
        ncclCommSplit begins.
        """
        n = self._resolved.spec.nranks
        schedule = self._resolved.plan.gathers[0].formulas  # that of the bootstrap's AllGather
        costs = self._setting.costs
        latencies = wires(self._setting.hosts, costs)
        starts_s = np.zeros(n)  # all ranks begin at once
        simulated = simulate_rounds(
            schedule, schedule.rounds(n), SPLIT_INFO_BYTES, starts_s, costs, latencies
        )
        return float(simulated.finish.max())

    def prepare(self, extent: Extent, hosts: Hosts) -> Communicator:
        """Return the communicator of a group whose members are on `hosts`, as a job of its own."""
        groups, n = self._resolved.groups, extent.nranks
        # A group whose ring forms by a split or through a store is simulated with NCCL's roots all
        # the same. Only the time of its later steps is used; that of its formation is calculated.
        formation = groups.formation if isinstance(groups.formation, NcclRoot) else NcclMultiRoot()
        plan = replace(
            groups.plan, front=None, formation=formation, steps=groups.group_steps(extent)
        )
        spec = msgspec.structs.replace(
            groups.spec,
            nranks=n,
            ranks_per_host=extent.ranks_per_host,
            groups=(),
            group_init=None,
            start_skew=None,
        )
        nroots = count_roots(formation, n, asked=None)
        job = Resolved(spec, plan, formation.name, extent, nroots)
        # In a barrier, each of a host's ranks connects once in each of its ceil(log2(size)) rounds.
        per_barrier = sum(size * (size - 1).bit_length() for size in extent.host_map.sizes)
        barriers = sum(isinstance(step, Barrier) for step in plan.steps)
        # Each rank also opens two connections to form the ring: to learn its neighbour, and to it.
        connections = 2 * n + per_barrier * barriers
        if formation is groups.formation and nroots > 1:
            connections += nroots  # the first rank of each root also checks in with the one before
        simulate = partial(self._simulate, job, hosts)
        return Communicator(connections, n * plan.held_descriptors, simulate)

    def _simulate(self, job: Resolved, hosts: Hosts, arrivals_s: Sequence[float]) -> Durations:
        """Simulate the `job` that stands for a group. Raises HarnessError if that fails."""
        own_formation = self._resolved.groups.formation
        has_roots = job.plan.formation is own_formation
        last_s = 0.0
        if has_roots:
            first_s = min(arrivals_s)
            late_s = {member: at_s - first_s for member, at_s in enumerate(arrivals_s)}
            spec = msgspec.structs.replace(job.spec, start_skew=LateRanks(late_s=late_s))
            job, last_s = replace(job, spec=spec), max(late_s.values())
        simulator = VirtualRun(job, replace(self._setting, hosts=hosts))
        outcome = simulator.run()
        if isinstance(outcome.failure, Interruption):
            raise KeyboardInterrupt
        if outcome.failure is not None or outcome.formation_s is None:
            raise HarnessError(
                f"the simulation of a group of {len(hosts):,} ranks failed: {outcome.failure}"
            )
        if has_roots:
            formation_s = outcome.formation_s - last_s
        elif own_formation is None:  # a split connects once for the address, then for the ring
            formation_s = 2 * self._connection_s(hosts)
        else:  # the address comes from the store, so only the ring's connection remains
            formation_s = self._connection_s(hosts)
        steps_s = np.maximum(simulator.ends_s() - outcome.formation_s, 0.0)
        return Durations(formation_s, steps_s.tolist())

    def _connection_s(self, hosts: Hosts) -> float:
        """Return the time from connecting to the farthest member until it has read a message."""
        costs = self._setting.costs
        latency_s = costs.latency_between(int(hosts.min()), int(hosts.max()))
        # The latency passes three times: for the SYN, the SYN-ACK and the message.
        return costs.connect_s + 3 * latency_s + costs.send_s + costs.accept_s + costs.recv_s
