"""The ways to replay a story before or after its change: by projection, on a simulated store, or by
timing a loop on this machine.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from msgspec.structs import replace

from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    quantile_interval,
    sample_clusters,
)
from emucoll.harness.scaling.gallery.schema import GallerySpec
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.groups import Listed
from emucoll.harness.spec.layouts import Grouping
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.hosts import HostMap
from emucoll.plans.local import Extent, LocalWork
from emucoll.plans.measured import NCCL_2_22_3
from emucoll.sim.cost import Costs

LOOP_REPEATS = 3
RANKS_PER_HOST = 8


class Timing(NamedTuple):
    """Seconds, with their interval if there is one."""

    seconds: float
    low_s: float | None = None
    high_s: float | None = None


Replay: TypeAlias = Callable[[GallerySpec], Iterator[Timing]]
"""Yields the time at each of the spec's numbers of ranks."""


def _with_interval(seconds: float, samples: list[float]) -> Timing:
    """Return a time with the interval that the quantiles of `samples` give, if there are any."""
    return Timing(seconds, *quantile_interval(samples)) if samples else Timing(seconds)


def projected(plan: str, phase: str | None = None, **options: Any) -> Replay:
    """Return a replay that runs `emucoll project` for a plan with these options, and yields the
    time of `phase`, or else the total.
    """

    def replay(spec: GallerySpec) -> Iterator[Timing]:
        project_spec = ProjectSpec(
            plan=(plan,),
            n=spec.n,
            cluster=spec.cluster,
            draws=spec.draws,
            seed=spec.seed,
            **options,
        )
        for projection in project(project_spec, detailed=False).plans:
            selected = next(
                (candidate for candidate in projection.phases if candidate.name == phase), None
            )
            if selected is None:
                yield Timing(projection.total_s, projection.low_s, projection.high_s)
            else:
                yield Timing(selected.seconds, selected.low_s, selected.high_s)

    return replay


def three_pairings(n: int) -> Grouping:
    """Return three kinds of groups of two, for an even number of ranks: each even rank is paired
    with the ranks 1, 3 and 5 after it.
    """
    return tuple(
        Listed(name=name, groups=tuple((rank, (rank + distance) % n) for rank in range(0, n, 2)))
        for name, distance in (("a", 1), ("b", 3), ("c", 5))
    )


def in_pairs(callers: str) -> Replay:
    """Return a replay of PyTorch's `new_group`, with a polling barrier, for three groups of two per
    rank. `callers` is who calls it for each group: `all` ranks or its `members`.
    """
    options = {"group_init": "new_group", "group_callers": callers, "group_barrier": "polling"}

    def replay(spec: GallerySpec) -> Iterator[Timing]:
        for n in spec.n:  # the groups are listed rank by rank, so each size is projected alone
            groups = three_pairings(n)
            replay_n = projected("pytorch-2.13", phase="groups", groups=groups, **options)
            yield from replay_n(replace(spec, n=(n,)))

    return replay


@dataclass(frozen=True)
class OnStore:
    """A replay of one of `store_patterns` on a simulated store."""

    pattern: Callable[[int, Costs], float]

    def __call__(self, spec: GallerySpec) -> Iterator[Timing]:
        """Yield the time at each size with the cluster's nominal costs, and an interval from
        randomly sampled variants of these costs.
        """
        cluster = find_cluster(spec.cluster, max(spec.n))
        clusters = [cluster, *sample_clusters(cluster, spec.draws, spec.seed)]
        for n in spec.n:
            with pause_gc():
                nominal, *sampled = (self.pattern(n, variant.costs()) for variant in clusters)
            yield _with_interval(nominal, sampled)


@dataclass(frozen=True)
class Timed:
    """A replay that runs one rank's compiled loop on this machine."""

    work: LocalWork

    def __call__(self, spec: GallerySpec) -> Iterator[Timing]:
        """Yield the median CPU time of the loop at each size, with an interval from its repeats.
        One call is timed, and counted for all channels.
        """
        for n in spec.n:
            extent = Extent(n, RANKS_PER_HOST, NCCL_2_22_3.channels(HostMap(n, RANKS_PER_HOST)))
            # This compiles the loop.
            run_as_rank = self.work.on(self.work.data(extent), extent._replace(channels=1))
            times_s = []
            for _ in range(LOOP_REPEATS):
                began_s = time.thread_time()
                run_as_rank(0)
                times_s.append((time.thread_time() - began_s) * self.work.calls(extent))
            yield _with_interval(float(np.median(times_s)), times_s)
