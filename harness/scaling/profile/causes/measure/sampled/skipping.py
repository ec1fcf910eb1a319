"""Lets most ranks skip statements that are too slow for all of them to execute.

A few chosen ranks, and the first to reach such a statement, execute everything and are timed. The
others are charged that time. Ranks may differ, so a few more are probed: they execute the statement
until it is clear whether they are much slower or much faster. The idea is that of FACT and PHANTOM
(Zhai et al., SC 2009 and PPoPP 2010). `skip_search` chooses the statements.
"""

import dis
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from time import thread_time
from types import FrameType

from emucoll.harness.scaling.profile.causes.measure.observation import (
    SkippedStatement,
)
from emucoll.harness.scaling.profile.causes.users_lines import Stack, users_stack

_PROBE_S = 0.3
"""The CPU time after which a probed rank is compared with the others. It is long enough for cold
caches not to matter, and ten probes add little to a run.
"""
_PROBE_STEP = 4
"""The second rank to arrive is probed, then the eighth, the 32nd and so on."""
_OTHER_KIND = 2.0
"""A rank that takes so many times as long is of another kind. Noise stays below that."""


class _Role(Enum):
    TIMED = auto()
    PROBED = auto()
    SKIPPING = auto()


class _ProbeEnded(BaseException):
    """Ends the statement of a probed rank, which skips the rest of it."""


@dataclass(slots=True)
class _RankState:
    role: _Role
    executions: list[int]
    """How often it has reached each statement."""
    spent_s: float = 0.0
    """The time of the executions that were timed."""
    expected_s: float = 0.0
    """What it would have been charged for them."""


@dataclass
class _Timings:
    """What is known about one statement."""

    stack: Stack = ()
    """The calls that have led to its first execution."""
    arrivals: int = 0
    first_rank: int = 0
    next_probe: int = 2
    seconds: list[float] = field(default_factory=list)
    """The time of a rank's first execution, of its second, and so on."""
    samples_s: dict[Stack, float] = field(default_factory=lambda: defaultdict(float))
    """Where the timed ranks have spent that time."""


@dataclass
class _Execution:
    state: _RankState
    timings: _Timings
    index: int
    frame: FrameType
    began_s: float
    depth: int = 0
    """The number of skipped statements within it that are running."""


def _can_catch(frame: FrameType) -> bool:
    """Return whether a frame's current instruction has an exception handler. From Python 3.12 on,
    the jump at the end of a loop may lack the handler of the `with` statement around it.
    """
    handlers = dis.Bytecode(frame.f_code).exception_entries  # type: ignore[attr-defined]
    return any(handler.start <= frame.f_lasti < handler.end for handler in handlers)


class Skipper:
    """The guard of the skipped statements in one simulation (see `statement_marks`)."""

    def __init__(
        self,
        statements: Sequence[SkippedStatement],
        running_rank: Callable[[], int | None],
        charge: Callable[[Stack, float], None] = lambda stack, seconds: None,
        chosen_ranks: Collection[int] = (),
    ) -> None:
        """`charge` lets the running rank compute for some seconds."""
        self._statements, self._chosen_ranks = statements, chosen_ranks
        self._running_rank, self._charge = running_rank, charge
        self._numbers = {statement[:4]: number for number, statement in enumerate(statements)}
        self._timings = [_Timings() for _ in statements]
        self._ranks: dict[int, _RankState] = {}
        self._execution: _Execution | None = None
        self._is_rising = False
        """Whether the latest probe was much slower than the ranks before it."""
        self.skipping_ranks: set[int] = set()
        self.skipped_s = 0.0
        """The time that these ranks were charged."""
        self.has_raised = False
        """Whether a statement has raised an exception."""

    @property
    def is_timing(self) -> bool:
        """Whether a rank is within a statement."""
        return self._execution is not None

    @property
    def running_s(self) -> float:
        """For how long it has been there."""
        return 0.0 if self._execution is None else thread_time() - self._execution.began_s

    @property
    def timed_ranks(self) -> list[int]:
        """The ranks that have executed all statements that they have reached."""
        return sorted(self._ranks.keys() - self.skipping_ranks)

    @property
    def stacks(self) -> list[Stack]:
        """The stacks that are charged for the statements."""
        return [timings.stack for timings in self._timings if timings.stack]

    @property
    def whole_ranks(self) -> int:
        """The number of ranks that have executed them without being only probed."""
        return sum(state.role is _Role.TIMED for state in self._ranks.values())

    def ranks_at_untimed(self) -> list[int]:
        """Return a rank for each statement that all ranks have skipped which came to it."""
        return [each.first_rank for each in self._timings if each.arrivals and not each.seconds]

    def enter(self, line: int, column: int) -> bool:
        """Return whether the running rank is to execute a statement. If not, charge it."""
        if self._execution is not None:
            self._execution.depth += 1
            return True
        frame, rank = sys._getframe(1), self._running_rank()
        stack = users_stack(frame)
        number = self._numbers.get((frame.f_code.co_filename, line, column, stack[:-1]))
        if rank is None or number is None:
            return True
        state, timings = self._ranks.get(rank), self._timings[number]
        if state is None and not self._statements[number].is_slow:
            return True  # the rank has skipped nothing that this needs, and may yet be timed
        if state is None or not state.executions[number]:
            state = self._note_arrival(rank, number)
        index = state.executions[number]
        state.executions[number] = index + 1
        if state.role is _Role.SKIPPING:
            self._skip(rank, timings, index)
            return False
        timings.stack = stack
        self._execution = _Execution(state, timings, index, frame, thread_time())
        return True

    def _skip(self, rank: int, timings: _Timings, index: int) -> None:
        self.skipping_ranks.add(rank)
        if timings.seconds:
            seconds = timings.seconds[min(index, len(timings.seconds) - 1)]
            self.skipped_s += seconds
            self._charge(timings.stack, seconds)

    def _note_arrival(self, rank: int, number: int) -> _RankState:
        """Give a rank its role when it comes to a statement for the first time."""
        timings = self._timings[number]
        timings.arrivals += 1
        is_probed = timings.arrivals == timings.next_probe
        if is_probed:
            timings.next_probe *= _PROBE_STEP
        if rank not in self._ranks:
            role = _Role.PROBED if is_probed else _Role.SKIPPING
            self._ranks[rank] = _RankState(role, [0] * len(self._statements))
        state = self._ranks[rank]
        if timings.arrivals == 1:
            timings.first_rank = rank
        # A rank that has skipped a statement lacks its results for the next one.
        if rank in (timings.first_rank, *self._chosen_ranks) and rank not in self.skipping_ranks:
            state.role = _Role.TIMED
        return state

    def __enter__(self) -> None:
        """Do nothing, since `enter` has begun the execution."""

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> bool:
        """End the execution of a statement, and charge its time."""
        execution = self._execution
        if execution is None:
            return False
        if execution.depth:
            execution.depth -= 1
            return False
        seconds, self._execution = self.running_s, None
        state, timings, rank = execution.state, execution.timings, self._running_rank()
        if error_type is _ProbeEnded and rank is not None:
            state.role = _Role.SKIPPING
            self._skip(rank, timings, execution.index)
            return True
        self.has_raised |= error_type is not None
        self._charge(timings.stack, seconds)
        state.spent_s += seconds
        if execution.index < len(timings.seconds):
            state.expected_s += timings.seconds[execution.index]
            timings.seconds[execution.index] = seconds
        else:
            state.expected_s += seconds
            timings.seconds.append(seconds)
        if state.role is _Role.PROBED and state.spent_s > _PROBE_S:
            self._is_rising = state.spent_s > _OTHER_KIND * state.expected_s
            state.role = _Role.TIMED if self._is_rising else _Role.SKIPPING
        return False

    def note_sample(self, stack: Stack, seconds: float) -> None:
        """Note where the statement that is being timed spends its time."""
        assert self._execution is not None
        self._execution.timings.samples_s[stack] += seconds

    def end_long_probe(self) -> None:
        """Make a probed rank leave a statement that is known to take long, once it has shown that
        it is not much faster there. A signal handler calls this, which the exception leaves.
        """
        execution = self._execution
        if execution is None or execution.state.role is not _Role.PROBED or self._is_rising:
            return
        known_s = execution.timings.seconds[execution.index : execution.index + 1]
        if known_s and min(self.running_s, known_s[0]) > _PROBE_S and _can_catch(execution.frame):
            raise _ProbeEnded

    def charge_unfinished(self) -> None:
        """Charge a statement in which the run is stopped with its time so far."""
        if (execution := self._execution) is not None:
            seconds, self._execution = self.running_s, None
            self._charge(execution.timings.stack, seconds)

    def divide(self, stack: Stack) -> dict[Stack, float]:
        """Return the shares of the stacks that a charged stack stands for."""
        samples_s: Counter[Stack] = Counter()
        for timings in self._timings:
            if timings.stack == stack:
                samples_s.update(timings.samples_s)
        total_s = sum(samples_s.values())
        return {inner: seconds / total_s for inner, seconds in samples_s.items()} or {stack: 1.0}
