"""Finds the line of the user's code that causes a finding.

Samples show which line computes. Which line allocates, and in a formation which one connects,
sleeps or loads the store, is seen in one more small simulation, made only if a finding needs it.
"""

import inspect
import os
import sys
import tracemalloc
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import FrameType
from typing import TypeAlias

from emucoll.formation import store_client
from emucoll.harness.formatting import join_words
from emucoll.harness.results.file_names import FLAMES_SUFFIX
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.ranks.frames import call_stack, is_users, short_path
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.estimate.recording.source_lines import definition_of, users_functions
from emucoll.harness.scaling.estimate.recording.users_lines import Owner, owner_of
from emucoll.harness.scaling.profile.costs import Quantity
from emucoll.harness.scaling.profile.hot_functions import hottest_line
from emucoll.harness.scaling.profile.program_lines import Line
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.schema import TIMED_IN_SMALL_JOBS
from emucoll.harness.scaling.profile.simulate import TimeBreakdown, make_simulation
from emucoll.harness.scaling.profile.spec import ProfileSpec, has_own_lines
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import is_path
from emucoll.rank import Rank
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.network import VirtualClock, VirtualNetwork

MAX_UNTRACED_S = 1.0
"""The CPU seconds that a size may have taken to be simulated again. Tracing is ten times slower."""
_TRACED_FRAMES = 8
_EVENTS_PER_LOOK = 8
_GROWTH_PER_SNAPSHOT = 1.5
"""The factor by which memory grows between two snapshots. The last is thus near the peak."""
_BYTES_PER_REQUEST = 16_384
"""The bytes of a reply that keep a store busy for roughly as long as one small request."""
_CONNECT, _SLEEP = VirtualNetwork.connect.__code__, VirtualClock.sleep.__code__
_SEND = VirtualChannel.send.__code__
_RECEIVES = (VirtualChannel.recv.__code__, VirtualChannel.recv_some.__code__)
_TRACED_FILES = frozenset(code.co_filename for code in (_CONNECT, _SLEEP, _SEND))

Amounts: TypeAlias = dict[str | None, float]
"""Amounts by `file:line`. None stands for emucoll's own code."""


@dataclass
class Culprits:
    """The evidence on which lines of the user's code cause what."""

    spec: ProfileSpec
    cluster: Cluster
    breakdowns: Mapping[int, TimeBreakdown]
    phase_locations: Mapping[str, str]
    sampled: Sequence[RoleSamples] = ()
    lines: Sequence[Line] = ()
    """What the lines of a program have done."""

    def locate(self, amount: Quantity, activity: str | None) -> str | None:
        """Return the user's `file:line` that causes the amount. Return None if no more is known
        than its phase, or if the cause is emucoll's; neither is so in a program.
        """
        if not users_functions(resolve(self.spec.real_run_spec(self.spec.n[0]))):
            return None
        if amount.resource == "memory":
            return self._allocating_line or self._receiving_line() or self._entry
        if not self.spec.workload.forms_ring:
            return self._computing_line(amount) or self._entry
        if amount.resource == "connections":
            return _largest(self._formation_work["connections"]) or self._entry
        if amount.entity == "store":
            return _largest(self._formation_work["store"])
        if self.phase_locations.get(amount.phase, "emucoll/").startswith("emucoll/"):
            return None
        if activity == "sleep":
            return _largest(self._formation_work[f"sleep in {amount.phase}"])
        return self._computing_line(amount) if amount.kind == "measured" else None

    @cached_property
    def _entry(self) -> str:
        """The line that defines the user's function, or else the name of the workload."""
        functions = users_functions(resolve(self.spec.real_run_spec(self.spec.n[0])))
        place = next(filter(None, map(definition_of, functions)), None)
        return self.spec.label if place is None else f"{place[0]}:{place[1]}"

    def _computing_line(self, amount: Quantity) -> str | None:
        exponent = amount.growth.exponent
        return hottest_line(self.sampled, is_growing=exponent is not None and exponent.low > 0.5)

    def _receiving_line(self) -> str | None:
        """Return the line of a program that receives most, which may well be what it keeps."""
        return _largest({line.call.location: line.call.received_bytes for line in self.lines})

    def _small_simulation(self) -> VirtualRun | None:
        """Return a simulation that is cheap enough to trace; None where none is possible."""
        sizes = [n for n in self.spec.n if n in self.breakdowns and self.breakdowns[n].is_simulated]
        if not sizes:
            return None
        cheap = [n for n in sizes if self.breakdowns[n].cost_s < MAX_UNTRACED_S]
        return make_simulation(self.spec, max(cheap, default=min(sizes)), self.cluster)

    @cached_property
    def _allocating_line(self) -> str | None:
        run = self._small_simulation()
        return None if run is None else _largest(_allocations_at_peak(run))

    @cached_property
    def _formation_work(self) -> dict[str, Amounts]:
        run = self._small_simulation()
        return defaultdict(dict) if run is None else _trace_formation(run)


def warn_of_untimed_lines(spec: ProfileSpec, sampled: Sequence[RoleSamples]) -> list[RunWarning]:
    """Say what a profile by phases cannot see of the user's formation or AllGather function."""
    commands = []
    if has_own_lines(spec.allgather):
        commands.append(f"`emucoll profile --allgather {spec.allgather}`")
    if is_path(spec.formation or ""):
        commands.append(f"`emucoll profile --formation {spec.formation}`")
    if not commands or spec.follows_causes:
        return []
    text = (
        f"This profile has timed your code with at most {max(spec.n):,} ranks, so it misses a line "
        "that gets slow with more data, such as one that copies a table."
    )
    if (line := hottest_line(sampled, is_growing=True)) is not None:
        graph = "Add --out DIR for a flame graph."
        if spec.out is not None:
            graph = f"The flame graph {os.path.join(spec.out, 'rank' + FLAMES_SUFFIX)} shows it."
        text += f" So far, the CPU time of {line} grows most. {graph}"
    text += f" To time your lines in a large job, run {join_words(commands)}."
    return [RunWarning(code=TIMED_IN_SMALL_JOBS, text=text)]


def _largest(amounts: Mapping[str | None, float]) -> str | None:
    return max((key for key in amounts if amounts[key] > 0), key=amounts.__getitem__, default=None)


def _allocations_at_peak(run: VirtualRun) -> Amounts:
    """Run the simulation, and return the bytes that each of the user's lines holds at the peak."""
    if tracemalloc.is_tracing():  # it is somebody else's, and cannot be shared
        return {}
    snapshots: list[tracemalloc.Snapshot] = []
    next_bytes = 0.0

    def look(events: int) -> int:
        nonlocal next_bytes
        if (held_bytes := tracemalloc.get_traced_memory()[0]) > next_bytes:
            snapshots[:] = [tracemalloc.take_snapshot()]
            next_bytes = _GROWTH_PER_SNAPSHOT * held_bytes
        return events + _EVENTS_PER_LOOK

    run.loop.looks_at, run.loop.looks = _EVENTS_PER_LOOK, look
    tracemalloc.start(_TRACED_FRAMES)
    try:
        run.run()
        look(0)
    finally:
        tracemalloc.stop()
    allocated: Amounts = defaultdict(float)
    for statistic in snapshots[0].statistics("traceback"):
        # Frames come oldest first. What emucoll allocates for a call is not the caller's.
        for frame in reversed(statistic.traceback):
            owner = owner_of(frame.filename)
            if owner is Owner.USER:
                allocated[f"{short_path(frame.filename)}:{frame.lineno}"] += statistic.size
            if owner is not Owner.LIBRARY:
                break
    return allocated


def _trace_formation(run: VirtualRun) -> dict[str, Amounts]:
    """Run the simulation, and return by line its "connections", its load on the "store", and its
    "sleep in PHASE". Only their proportions mean something: a coroutine counts whenever it resumes.
    """
    work: dict[str, Amounts] = defaultdict(lambda: defaultdict(float))

    def on_event(frame: FrameType, event: str, value: object) -> None:
        code = frame.f_code
        if code.co_filename not in _TRACED_FILES:
            return
        if event == "call" and code is _CONNECT:
            work["connections"][_calling_line(frame)] += 1
        elif event == "call" and code is _SLEEP:
            work[f"sleep in {_phase_of(frame)}"][_calling_line(frame)] += frame.f_locals["s"]
        elif event == "call" and code is _SEND and _is_for_store(frame):
            requests = 1 + len(frame.f_locals["data"]) / _BYTES_PER_REQUEST
            work["store"][_calling_line(frame)] += requests
        elif code in _RECEIVES and isinstance(value, bytes | memoryview) and _is_for_store(frame):
            work["store"][_calling_line(frame)] += len(value) / _BYTES_PER_REQUEST

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        run.run()
    finally:
        sys.setprofile(previous)
    return work


def _awaiting_frames(frame: FrameType) -> list[FrameType]:
    """Return the frames of the running task, the innermost first. Beyond its outermost coroutine
    lie the event loop and whoever has called emucoll.
    """
    frames = call_stack(frame)
    is_coroutine = (bool(caller.f_code.co_flags & inspect.CO_COROUTINE) for caller in frames)
    outermost = next((index for index, found in enumerate(is_coroutine) if found), len(frames))
    return frames[outermost:][::-1]


def _calling_line(frame: FrameType) -> str | None:
    """Return the user's line that has led to the frame; None if a formation of emucoll's has."""
    for caller in _awaiting_frames(frame):
        if is_users(caller):
            return f"{short_path(caller.f_code.co_filename)}:{caller.f_lineno}"
        if caller.f_code.co_name == "form":
            break
    return None


def _is_for_store(frame: FrameType) -> bool:
    files = (caller.f_code.co_filename for caller in _awaiting_frames(frame))
    return store_client.__file__ in files


def _phase_of(frame: FrameType) -> str | None:
    """Return the phase of the rank that runs the frame."""
    for caller in _awaiting_frames(frame):
        if isinstance(rank := caller.f_locals.get("rank"), Rank):
            return rank.trace.names[rank.phase]
    return None
