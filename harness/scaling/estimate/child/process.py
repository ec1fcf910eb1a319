"""The process of a trial: `run_trial` starts it, and it executes this module."""

import ast
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from time import process_time
from typing import NamedTuple, NoReturn, TypeAlias

import msgspec
from msgspec.structs import replace

from emucoll.errors import ErrorCode, HarnessError, OverLimit, UsageError
from emucoll.guard import guarded
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.processes.guarded import (
    ANSWER_CPU_S,
    POLL_S,
    GuardedChild,
    ending_with_parent,
    init_guarded_child,
)
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.statement_marks import mark_at_import
from emucoll.harness.runtime.statements import Module
from emucoll.harness.scaling.estimate.child.branches import statements_to_mark
from emucoll.harness.scaling.estimate.child.simulation import (
    ASK,
    STOP,
    SampledSimulation,
)
from emucoll.harness.scaling.estimate.child.timed_ranks import TimedRanks
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.users_lines import Line, Owner, owner_of
from emucoll.harness.scaling.estimate.trial import (
    Request,
    Status,
    Trial,
)
from emucoll.loading import look_in, own_search_path

OnStatus: TypeAlias = Callable[[float, Status], None]
"""Is called now and then with the CPU time of a trial and its latest status."""
_POLLS_PER_STATUS = 4
_IDLE_CPU_S = 0.02
"""The CPU time between two polls that answering a request for the status may explain."""
_MAX_IDLE_POLLS = 80
"""How often in a row a run may be found without CPU time, before it counts as blocked."""
_MIN_CPU_S = 3.0
"""The CPU time by which the process has imported emucoll, and so can be asked to stop."""


class _Order(NamedTuple):
    """What the process gets on its stdin."""

    question: Question
    request: Request
    search_path: list[str]
    """The folders with the user's modules."""


def run_trial(question: Question, request: Request, on_status: OnStatus = lambda *_: None) -> Trial:
    """Make a trial in a process of its own. Its limit is on CPU time, so that other load on the
    machine does not change how far it gets. Raises HarnessError and UsageError.
    """
    if getattr(sys.modules["__main__"], "__file__", None) == __file__:
        raise UsageError(
            "the module with your code calls emucoll when it is imported. Put that under "
            '`if __name__ == "__main__":`'
        )
    child = GuardedChild(partial(Helper, __name__))
    try:
        order = _Order(question, request, own_search_path())
        with suppress(HarnessError):  # the trial says why the process has ended
            child.helper.send(json.loads(msgspec.json.encode(order)))
        trial = _Watcher(child, order).wait(on_status)
    finally:
        child.kill()
    trial = replace(trial, uncharged_lines=request.uncharged_lines)
    if request.is_only_formation:
        return replace(trial, kind="formation")
    return trial if request.timing is None else replace(trial, kind="timing")


class _Watcher:
    """Waits for the process of a trial, and stops it when its time is used up."""

    def __init__(self, child: GuardedChild, order: _Order) -> None:
        self._child, self._request, self._max_bytes = child, order.request, order.question.max_bytes
        self._cpu_s = 0.0
        self._status = Status()
        self._trial: Trial | None = None

    def wait(self, on_status: OnStatus) -> Trial:
        def is_wanted() -> bool:
            on_status(self._cpu_s, self._status)
            return self._cpu_s <= max(self._request.max_cpu_s, _MIN_CPU_S)

        try:
            if not self._receive_while(is_wanted):
                self._child.send_signal(STOP)
                deadline_cpu_s = self._cpu_s + ANSWER_CPU_S
                self._receive_while(lambda: self._cpu_s <= deadline_cpu_s)
            if self._trial is not None:
                return self._trial
            # It has not answered, so its stack is all that we can get.
            lines = (Line(*frame) for frame in reversed(self._child.dump_stack()))
            busy = tuple(line for line in lines if owner_of(line.file) is Owner.USER)
            return Trial(
                n=self._request.n,
                ending="stopped",
                busy=busy,
                cpu_s=self._cpu_s,
                max_bytes=self._max_bytes,
            )
        except HarnessError as lost:
            what = f"its process was lost ({str(lost).partition(': ')[2]})"
            error = RunError(code=ErrorCode.PROCESS_LOST, what=what)
            return Trial(n=self._request.n, ending="refused", error=error, cpu_s=self._cpu_s)

    def _receive_while(self, is_wanted: Callable[[], bool]) -> bool:
        """Wait for the trial for as long as `is_wanted` and the process is not blocked.
        Return whether it has come. Raises HarnessError if the process has ended without one.
        """
        idle_polls = 0
        for poll in count():
            if poll % _POLLS_PER_STATUS == 0:
                self._child.send_signal(ASK)
            while self._child.helper.has_output_within(POLL_S):
                received = self._child.helper.receive(timeout_s=60)
                answer = msgspec.convert(received, Status | Trial, str_keys=True)
                if isinstance(answer, Trial):
                    self._trial = answer
                    return True
                self._status = answer
            before_s, self._cpu_s = self._cpu_s, self._child.cpu_s
            idle_polls = idle_polls + 1 if self._cpu_s - before_s < _IDLE_CPU_S else 0
            if idle_polls > _MAX_IDLE_POLLS or not is_wanted():
                break
        return False


def _serve() -> NoReturn:
    """Simulate the request on stdin, and write its trial to stdout."""
    init_guarded_child()
    question, request, search_path = msgspec.json.decode(sys.stdin.buffer.readline(), type=_Order)
    # The user's code may print, so answer on a copy of stdout and discard the original. While that
    # code runs, `os` has emulated functions, so keep the real `_exit`.
    answers = os.fdopen(os.dup(1), "wb")
    exit_at_once = os._exit
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    look_in(os.getcwd(), *search_path)

    def choose_marks(module: Module) -> list[ast.stmt]:
        file, known = str(module.path), request.executed_statements
        return [node for node in statements_to_mark(module) if (file, node.lineno) not in known]

    executed_statements = mark_at_import(choose_marks)

    def send(answer: Status | Trial) -> None:
        answers.write(msgspec.json.encode(answer) + b"\n")
        answers.flush()

    def report(trial: Trial) -> NoReturn:
        try:
            send(
                replace(
                    trial, executed_statements=[*executed_statements, *request.executed_statements]
                )
            )
        finally:
            exit_at_once(0)

    run: TimedRanks | SampledSimulation
    if request.timing is None:
        run = SampledSimulation(question, request, report, send)
    else:
        run = TimedRanks(question, request.n, request.timing, report)

    def end_at_limit(error: OverLimit) -> NoReturn:
        if error.limit == error.MEMORY and isinstance(run, SampledSimulation):
            run.end("out-of-memory", allocating_line=error.line or None)
        run.end("out-of-memory" if error.limit == error.MEMORY else "stopped")

    max_cpu_s = request.max_cpu_s - process_time()
    with ending_with_parent(), guarded(max_cpu_s, question.max_bytes, end_at_limit):
        run.run()


if __name__ == "__main__":
    _serve()
