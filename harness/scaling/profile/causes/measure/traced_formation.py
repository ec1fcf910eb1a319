"""The traced simulation of a formation, and of an AllGather that is written as a coroutine.

Both use the network directly. A rank's turns are the steps of its tasks, and its calls are read
from the stack whenever it uses the network or the clock.
"""

import sys
from asyncio.futures import _set_result_unless_cancelled  # type: ignore[attr-defined]
from types import FrameType
from typing import Any

from emucoll.collectives import Comm, CoroutineAllGather
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.scaling.profile.causes.measure.task_turns import TaskTurns
from emucoll.harness.scaling.profile.causes.measure.traced_run import SLEEP, TracedRun
from emucoll.harness.scaling.profile.causes.users_lines import (
    TURN,
    Owner,
    defining_line,
    owner_of,
    users_stack,
)
from emucoll.harness.scaling.profile.phases import CONNECT_PEERS, FORM, LOOK_UP
from emucoll.loading import is_path
from emucoll.rank import Rank
from emucoll.sim.causes.network import TracedNetwork
from emucoll.sim.causes.trail import Call, Site
from emucoll.sim.network import VirtualClock
from emucoll.sim.sleep import sleep_until

EXCHANGE = "comm"
"""The operation of an AllGather's sends and receives."""


class TracedFormation(TracedRun):
    """A simulation of the user's formation, AllGather, or both."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._turns = TaskTurns(self.loop, self.begin_turn, self._end_turn)
        self._computing_until_s: dict[int, float] = {}
        plan = self.resolved.plan
        form = type(plan.formation).form
        # A subclass of the user's may inherit `form`, and is then the better place to look.
        self._lines = {FORM: self.entry if is_path(self.spec.formation) else defining_line(form)}
        """The lines to which emucoll's own operations are charged."""
        for gather in plan.gathers:
            if isinstance(gather.schedule, CoroutineAllGather):
                line = defining_line(gather.schedule.function)
                self._lines |= {LOOK_UP: line, CONNECT_PEERS: line}
        self.world.locate, self.world.clock = self._locate, _Clock(self)
        self.loop.on_timer = self._trace_sleep

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        await self._turns.of_rank(rank.rank, super()._run_rank(rank, initialization))

    async def _initialize(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        await super()._initialize(rank, initialization)
        done_s = self._charge_so_far(rank.rank)
        if done_s > self.loop.now:
            await sleep_until(self.loop, done_s)

    def _end_turn(self, rank: int) -> None:
        self.end_turn(rank)
        earlier_waits = len(self.loop.device_waits)
        self._charge_so_far(rank)
        # The next event may be another rank's, which must not wait for this one's CPU.
        del self.loop.device_waits[earlier_waits:]

    def _charge_so_far(self, rank: int) -> float:
        """Give the rank's CPU what it has computed, and return when the CPU is done with all such
        work. The rank's code goes on at once, but its messages queue behind that work.
        """
        earlier_s = self._computing_until_s.get(rank, 0.0)
        if computed := self.meter.collect():
            self._computing_until_s[rank] = done_s = self.charge(rank, computed)
            return done_s
        if earlier_s > self.loop.now:
            cpu: Any = self.networks[rank].cpu
            self.loop.device_waits.append((earlier_s, "computation", cpu))
        return earlier_s

    def _locate(self, network: TracedNetwork) -> Call | None:
        if self._turns.running_rank != network.number:  # it is a server's
            return None
        self._charge_so_far(network.number)
        return self._note_running_call(operation=None)

    def _note_running_call(self, operation: str | None) -> Call:
        """Note the call that the running rank makes. Its operation is by default the function of
        emucoll's that the user's innermost line has called.
        """
        frame = sys._getframe(1)
        functions = _functions_of_emucoll(frame)
        if stack := users_stack(frame):
            *callers, line = stack
            # The sends and receives of an AllGather all return the coroutine `Comm._exchange`.
            callee = EXCHANGE if functions[0] == Comm._exchange.__name__ else functions[0]
        else:  # emucoll does this by itself, so charge the line that stands for its operation
            callee = next((name for name in functions if name in self._lines), FORM)
            callers, line = [], self._lines[callee]
        site = Site(line, operation or callee)
        assert self._turns.running_rank is not None
        return self.note_call(Call(site, self._turns.running_rank, tuple(callers)))

    def begin_sleep(self) -> float:
        """Note who sleeps, and return when that sleep begins."""
        rank = self._turns.running_rank
        if rank is None:  # the time limits of a server are no cost of its latest client
            self.loop.call = None
        elif self.ranks[rank].phase != self.trace.phase(START_SKEW):
            done_s = self._charge_so_far(rank)
            self._note_running_call(SLEEP)
            return max(self.loop.now, done_s)
        return self.loop.now

    def _trace_sleep(self, callback: object) -> Call | None:
        """Return the call of `asyncio.sleep` that sets a timer with this callback, if it is one."""
        is_sleep = self._turns.running_rank is not None and callback is _set_result_unless_cancelled
        return self._note_running_call(SLEEP) if is_sleep else None


def _functions_of_emucoll(frame: FrameType | None) -> list[str]:
    """Return the functions that lead from the user's innermost line to `frame`, in that order.
    Without such a line, they lead there from the beginning of the rank's turn.
    """
    names = []
    while frame is not None and frame.f_code.co_name != TURN:
        if owner_of(frame.f_code.co_filename) is Owner.USER:
            break
        names.append(frame.f_code.co_name)
        frame = frame.f_back
    return names[::-1]


class _Clock(VirtualClock):
    def __init__(self, run: TracedFormation) -> None:
        super().__init__(run.loop)
        self._run = run

    async def sleep(self, s: float) -> None:
        await sleep_until(self._loop, self._run.begin_sleep() + s)
