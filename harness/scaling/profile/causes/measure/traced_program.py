"""The traced simulation of a program."""

import sys
from asyncio.futures import _set_result_unless_cancelled  # type: ignore[attr-defined]
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.result.program import summarize_program
from emucoll.harness.scaling.profile.causes.measure.meters import ChargingMeter
from emucoll.harness.scaling.profile.causes.measure.traced_run import (
    CONNECT,
    SLEEP,
    TIMEOUT,
    TracedRun,
)
from emucoll.harness.scaling.profile.causes.users_lines import line_of, users_stack
from emucoll.programs.calls import CallLog, CallSite, users_line
from emucoll.programs.ports import SimulatedPorts
from emucoll.programs.process import Callback, NotEmulated, Shared
from emucoll.rank import Job, Rank
from emucoll.sim.causes.trail import Call, Line, Site, Step
from emucoll.sim.sleep import sleep_until

_WAITING_OPERATIONS = ("read", CONNECT, "lock")
"""The operations of asyncio code that another rank can end."""


class TracedProgram(TracedRun):
    """A program's turns and calls are already known to emucoll, which reports them here."""

    _shared: "_TracedShared"

    def program_calls(self) -> list[ProgramCall]:
        """See TracedRun."""
        return summarize_program(self.resolved, self.outcome).calls

    def _prepare_program(self, job: Job) -> None:
        is_charged = isinstance(self.meter, ChargingMeter)
        self._program = _TracedRanks(
            self.resolved,
            job,
            self.faults,
            self.rank_failed,
            self.on_output,
            SimulatedPorts(),
            self._charge_computation if is_charged else None,
            make_shared=self._make_shared,
        )
        self._cleanup.callback(self._program.close)

    def _make_shared(self, **fields: Any) -> Shared:
        fields |= {"max_turn_s": self.max_turn_s, "min_charged_s": 0.0}
        self._shared = _TracedShared(run=self, **fields)
        return self._shared

    def _charge_computation(self, rank: Rank, _seconds: float) -> Awaitable[None]:
        return sleep_until(self.loop, self.charge(rank.rank, self._shared.computed))


class _TracedRanks(ProgramRanks):
    shared: "_TracedShared"

    def start(self, rank: Rank) -> Awaitable[None]:
        """The connection that a rank is given counts for the line that defines the program."""
        run = self.shared.run
        run.loop.call = Call(Site(run.entry, CONNECT), rank.rank)
        return super().start(rank)


@dataclass(kw_only=True, eq=False)
class _TracedShared(Shared):
    """Tells the loop which call a rank makes, and lets the meter watch the rank's turns."""

    run: TracedRun

    def __post_init__(self) -> None:
        self.calls, self.on_timer = _TracedCalls(self.note_call), self._trace_timer
        self.computed: dict[Call, float] = {}
        """The virtual seconds of the last turn's computation."""
        self._rank = 0
        self._waits: dict[int, Call] = {}
        """The latest call of each rank that another rank could end."""

    def note_call(self, line: Line, operation: str) -> Call:
        """Charge what the running rank does from now on to an operation at a line."""
        stack = users_stack(sys._getframe(1))
        callers = stack[: stack.index(line)] if line in stack else stack
        call = self.run.note_call(Call(Site(line, operation), self._rank, callers))
        if operation in _WAITING_OPERATIONS or self._rank not in self._waits:
            self._waits[self._rank] = call
        return call

    def _trace_timer(self, delay_s: float, callback: Callback) -> tuple[float, Callback]:
        loop = self.run.loop
        is_sleep = callback is _set_result_unless_cancelled
        next_call = loop.call
        call = self.note_call(line_of(*users_line()), SLEEP if is_sleep else TIMEOUT)
        loop.call = next_call
        return loop.trace_timer(call, delay_s, partial(self._wake, callback), not is_sleep)

    def _wake(self, callback: Callback, *arguments: object) -> None:
        self.run.skip_pause(self._rank)
        callback(*arguments)

    def begin_turn(self, rank: Rank) -> None:
        """See Shared."""
        loop = self.run.loop
        self._rank = rank.rank
        if loop.call is not None and loop.call.rank != rank.rank:
            # Another rank has resumed this one. An empty step records where this one was waiting.
            loop.call = self._waits.get(rank.rank, loop.call)._replace(rank=rank.rank)
            loop.trail = Step(loop.trail, loop.now, loop.call, "latency")
        super().begin_turn(rank)
        self.run.begin_turn(rank.rank)

    def ahead_s(self) -> float:
        """Return 0, since computation passes as virtual time only between turns."""
        return 0.0

    def end_turn(self, rank: Rank) -> float:
        """Return the virtual seconds that the turn's computation takes."""
        self.run.end_turn(rank.rank)
        super().end_turn(rank)
        self.computed = self.run.meter.collect()
        return sum(self.computed.values())


class _TracedCalls(CallLog):
    def __init__(self, note_call: Callable[[Line, str], object]) -> None:
        super().__init__()
        self._note_call = note_call

    def count_method(self, operation: str, caller: FrameType) -> CallSite:
        """See CallLog. Every call has to be noted."""
        return self.count(operation, is_method=True)

    def count(self, operation: str, is_method: bool = False) -> CallSite:
        """See CallLog."""
        site = super().count(operation, is_method)
        if operation == "socket":
            raise NotEmulated("a real socket", "its waits do not pass in virtual time")
        self._note_call(line_of(site.code, site.line), operation)
        return site
