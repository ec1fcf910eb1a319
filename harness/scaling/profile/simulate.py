"""Simulates a run on a cluster in virtual time, and divides its duration among the phases and
processes on the critical path.
"""

import sys
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple

import msgspec
import numpy as np

from emucoll.errors import TooManyEvents
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.results.schema import RunFailed, RunResult
from emucoll.harness.runtime.failure.errors import diagnose
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.profile.source_lines import span_location
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.project.projection import setting_of
from emucoll.harness.spec.profiles.clusters import Cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.sim.path import Path, Piece, What
from emucoll.trace import Timed

_MIN_STRAGGLER_SHARE, _MIN_STRAGGLER_FACTOR = 0.9, 3.0
"""A single rank is named as the cause of a part of the path if it has this share of the part's
time, and took this many times as long over the phase as the median rank.
"""
SERVING = "serve"
"""The name of a server's only phase."""
MAX_EVENTS = 8_000_000
"""The number of events after which the simulation of one size is given up. They take a few minutes;
NCCL's plans have 37 events per rank.
"""
_REPORT_EVERY = 100_000
"""The number of events between two reports of progress."""


class Part(NamedTuple):
    """A share of the critical path: which role was waited for, in which phase, and what it did."""

    entity: str
    """`rank`, `root` or `store`."""
    phase: str
    what: What


class Stretch(NamedTuple):
    """A piece of the critical path, on which one process is in one phase."""

    who: str
    """`rank 7`, `root 0` or `store`."""
    phase: str
    what: What
    from_s: float
    until_s: float


@dataclass(frozen=True)
class Blame:
    """Where the time of one simulated run goes."""

    total_s: float
    """The time until the last rank is done, in seconds."""
    parts: dict[Part, float]
    """Seconds by part. They add up to `total_s`."""
    chain: list[Stretch]
    """The critical path in its order; empty where the run was not simulated but extrapolated."""
    alone: dict[tuple[str, str], str] = field(default_factory=dict)
    """The rank (as "rank 7") that alone causes a part, by entity and phase: nearly all the part's
    time is its own, and it took much longer over the phase than others.
    """
    served_s: dict[str, float] = field(default_factory=dict)
    """The CPU seconds by role that one server is charged, also while no rank waits for it."""

    @property
    def is_simulated(self) -> bool:
        """Whether the run was simulated. If not, it was extrapolated from smaller sizes and has no
        path.
        """
        return bool(self.chain)


def simulate_blame(
    spec: ProfileSpec,
    n: int,
    cluster: Cluster,
    places: dict[str, str] | None = None,
    seen: Callable[[int], object] = lambda events: None,
) -> Blame:
    """Simulate `n` ranks on `cluster`, and return where the time goes.

    `places` is filled with the line of code where each phase begins. `seen` is called now and then
    with the number of events so far. Raises RunFailed where the run fails, and TooManyEvents where
    it is given up.
    """
    path = Path()
    setting = setting_of(cluster, sequential_hosts(n, cluster.gpus_per_host))
    run = VirtualRun(resolve(spec.virtual_run_spec(n)), setting, path)
    run.loop.looks_at, run.loop.looks = _REPORT_EVERY, partial(_report_events, seen)
    if places is not None:
        run.trace.moved = partial(_record_location, places, run.trace.moved)
    outcome = run.run()
    if outcome.trouble is not None:
        error, exit_code = diagnose(run.spec, outcome)
        where = f"{n} ranks in virtual time"
        what = f"{error.what} ({where})" if exit_code == INTERRUPTED else f"{where}: {error.what}"
        named_error = msgspec.structs.replace(error, what=what)
        raise RunFailed(RunResult(ok=False, spec=run.spec, error=named_error, exit_code=exit_code))
    assert run.last_done is not None
    local = {each.phase for each in run.plan.locals}
    pieces = path.to(run.last_done)
    parts: dict[Part, float] = {}
    owners: dict[tuple[str, str], dict[int, float]] = {}
    before = 0.0
    for piece in pieces:
        entity = run.name_of(piece.process).partition(" ")[0]
        part = Part(entity, piece.phase or SERVING, _activity(piece, local))
        took_s = piece.until - before
        parts[part] = parts.get(part, 0.0) + took_s
        owned = owners.setdefault(part[:2], {})
        owned[piece.process] = owned.get(piece.process, 0.0) + took_s
        before = piece.until
    alone = {
        key: owner for key, each in owners.items() if (owner := _find_straggler(run, key, each))
    }
    servers = {"root": run.resolved.nroots}
    served_s = {
        role: (each.work.cpu_s or 0.0) / servers.get(role, 1)
        for role, each in outcome.servers.items()
    }
    return Blame(before, parts, _merge_pieces(run, pieces, local), alone, served_s)


def _report_events(seen: Callable[[int], object], events: int) -> int:
    """Report `events`, and return the number of events at which to report next. Raises
    TooManyEvents.
    """
    if events >= MAX_EVENTS:
        raise TooManyEvents(f"given up after {events} events")
    seen(events)
    return min(MAX_EVENTS, events + _REPORT_EVERY)


def _find_straggler(run: VirtualRun, key: tuple[str, str], owners: dict[int, float]) -> str | None:
    """Return the rank that has nearly all of a part's time, if it was much slower than the median
    rank.
    """
    owner = max(owners, key=lambda process: owners[process])
    nearly_all = owners[owner] >= _MIN_STRAGGLER_SHARE * sum(owners.values())
    entity, phase = key
    if entity != "rank" or not nearly_all or phase not in run.trace.names:
        return None
    walls = np.frombuffer(run.trace.wall[run.trace.phase(phase)])
    return (
        f"rank {owner}" if walls[owner] > _MIN_STRAGGLER_FACTOR * float(np.median(walls)) else None
    )


def _record_location(
    places: dict[str, str], moved: Callable[[Timed], None] | None, rank: Timed
) -> None:
    """Store in `places` where in the code the rank's phase begins, then call `moved`, which would
    have been called instead.
    """
    phase = rank.trace.names[rank.phase]
    if phase not in places:
        place = span_location(sys._getframe(1))
        if place is not None:
            places[phase] = place
    if moved is not None:
        moved(rank)


def _merge_pieces(run: VirtualRun, pieces: Sequence[Piece], local: Set[str]) -> list[Stretch]:
    """Join neighbouring pieces of one process in one phase. A stretch gets the activity that took
    most of its time.
    """
    found: list[Stretch] = []
    before = 0.0
    for (process, phase), row in groupby(pieces, key=lambda each: (each.process, each.phase)):
        from_s, activities = before, dict[What, float]()
        for piece in row:
            what = _activity(piece, local)
            activities[what] = activities.get(what, 0.0) + piece.until - before
            before = piece.until
        most = max(activities, key=lambda what: activities[what])
        found.append(Stretch(run.name_of(process), phase or SERVING, most, from_s, before))
    return found


def _activity(piece: Piece, local: Set[str]) -> What:
    """Return a piece's activity. Local loops are simulated as waiting, but count as CPU."""
    return "cpu" if piece.phase in local else piece.what
