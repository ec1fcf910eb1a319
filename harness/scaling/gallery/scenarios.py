"""The ways in which one side of a story, its before or its after, is replayed."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.scaling.gallery.schema import GallerySpec
from emucoll.harness.scaling.project.projection import (
    HIGH_QUANTILE,
    LOW_QUANTILE,
    project,
    sample_clusters,
)
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.groups import Listed
from emucoll.harness.spec.layouts import Grouping
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import DEFAULT_CHANNELS
from emucoll.plans.local import Extent, LocalWork
from emucoll.sim.cost import Costs

LOOP_REPEATS = 3


class Figure(NamedTuple):
    """Seconds, with their interval if there is one."""

    seconds: float
    low_s: float | None = None
    high_s: float | None = None


Replay: TypeAlias = Callable[[GallerySpec], Iterator[Figure]]
"""Yields the figure at each of the spec's sizes."""


def _figure(seconds: float, others: list[float]) -> Figure:
    if not others:
        return Figure(seconds)
    return Figure(seconds, *np.quantile(others, (LOW_QUANTILE, HIGH_QUANTILE)).tolist())


def projected(plan: str, phase: str | None = None, **options: Any) -> Replay:
    """Return the replay by `emucoll project` with these options: its total, or one phase."""

    def replay(spec: GallerySpec) -> Iterator[Figure]:
        asked = ProjectSpec(
            plan=(plan,),
            n=spec.n,
            cluster=spec.cluster,
            draws=spec.draws,
            seed=spec.seed,
            **options,
        )
        for each in project(asked, explains=False).plans:
            part = next((one for one in each.phases if one.name == phase), None)
            if part is None:
                yield Figure(each.total_s, each.low_s, each.high_s)
            else:
                yield Figure(part.seconds, part.low_s, part.high_s)

    return replay


def three_pairings(n: int) -> Grouping:
    """Return three groups of two for each of an even number of ranks."""
    return tuple(
        Listed(name=name, groups=tuple((rank, (rank + apart) % n) for rank in range(0, n, 2)))
        for name, apart in (("a", 1), ("b", 3), ("c", 5))
    )


def in_pairs(callers: str) -> Replay:
    """Return the replay of `new_group` with a polling barrier for `three_pairings`."""

    def replay(spec: GallerySpec) -> Iterator[Figure]:
        for n in spec.n:
            yield from projected(
                "pytorch-2.13",
                "groups",
                groups=three_pairings(n),
                group_init="new_group",
                group_callers=callers,
                group_barrier="polling",
            )(GallerySpec(n=(n,), cluster=spec.cluster, draws=spec.draws, seed=spec.seed))

    return replay


@dataclass(frozen=True)
class OnStore:
    """The replay by one of `store_patterns`."""

    pattern: Callable[[int, Costs], float]

    def __call__(self, spec: GallerySpec) -> Iterator[Figure]:
        """See Replay."""
        cluster = find_cluster(spec.cluster, max(spec.n))
        clusters = [cluster, *sample_clusters(cluster, spec.draws, spec.seed)]
        for n in spec.n:
            with pause_gc():
                nominal, *drawn = (self.pattern(n, each.costs()) for each in clusters)
            yield _figure(nominal, drawn)


@dataclass(frozen=True)
class Timed:
    """The replay by running one rank's compiled loop on this machine."""

    work: LocalWork

    def __call__(self, spec: GallerySpec) -> Iterator[Figure]:
        """See Replay."""
        for n in spec.n:
            extent = Extent(n, 1, DEFAULT_CHANNELS)
            run, took_s = self.work.on(self.work.data(extent), extent), []
            for _ in range(LOOP_REPEATS):
                began_s = time.thread_time()
                run(0)
                took_s.append(time.thread_time() - began_s)
            yield _figure(float(np.median(took_s)), took_s)
