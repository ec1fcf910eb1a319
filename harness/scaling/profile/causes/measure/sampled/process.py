"""The process of a sampled run: `SampledRun` starts it, and it executes this module."""

import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from time import process_time
from typing import NoReturn, Self

import msgspec
from msgspec.structs import replace

from emucoll.errors import ErrorCode, HarnessError, OverLimit, UsageError
from emucoll.guard import guarded, memory_limit_bytes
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
from emucoll.harness.scaling.profile.causes.measure.branches import statements_to_mark
from emucoll.harness.scaling.profile.causes.measure.calls import Site
from emucoll.harness.scaling.profile.causes.measure.observation import (
    Observation,
    Request,
    Status,
    Timing,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.simulation import (
    ASK,
    STOP,
    SampledSimulation,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.timed_ranks import TimedRanks
from emucoll.harness.scaling.profile.causes.users_lines import Line, Owner, owner_of
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.loading import look_in, own_search_path

START_S = 1.0
"""About how long the process of a run takes to import emucoll."""
_POLLS_PER_STATUS = 4
_IDLE_CPU_S = 0.02
"""The CPU time between two polls that answering a request for the status may explain."""
_MAX_IDLE_POLLS = 80
"""How often in a row a run may be found without CPU time, before it counts as blocked."""
_MIN_CPU_S = 3.0
"""The CPU time by which the process has imported emucoll, and so can be asked to stop."""


class SampledRun:
    """A run that goes on beside this process, until the end of the `with` block."""

    def __init__(
        self,
        spec: ProfileSpec,
        n: int,
        max_cpu_s: float,
        timing: Timing | None = None,
        without: Site | None = None,
    ) -> None:
        """Start the run. Request describes the arguments. Raises HarnessError and
        UsageError.
        """
        is_within_sampled_run = getattr(sys.modules["__main__"], "__file__", None) == __file__
        if is_within_sampled_run:
            raise UsageError(
                "the module with your code makes a profile when it is imported. Put that under "
                '`if __name__ == "__main__":`'
            )
        self.request = Request(
            spec=spec,
            n=n,
            max_cpu_s=max_cpu_s,
            max_bytes=int(memory_limit_bytes()),
            search_path=own_search_path(),
            timing=timing,
            without=without,
        )
        self._child = GuardedChild(partial(Helper, __name__))
        self._cpu_s = 0.0
        self._status = Status()
        self._observation: Observation | None = None

    def __enter__(self) -> Self:
        with suppress(HarnessError):  # `wait` says why the process has ended
            self._child.helper.send(json.loads(msgspec.json.encode(self.request)))
        return self

    def __exit__(self, *error: object) -> None:
        self._child.kill()

    def wait(self, should_go_on: Callable[[float, Status], bool]) -> Observation:
        """Return what the run shows until it ends, or until `should_go_on` returns False. That is
        called now and then with the run's CPU time and its latest status. Limits are on CPU time,
        so that other load on the machine does not change how far a run gets.
        """

        def is_wanted() -> bool:
            return should_go_on(self._cpu_s, self._status) or self._cpu_s < _MIN_CPU_S

        try:
            if not self._receive_while(is_wanted):
                self._child.send_signal(STOP)
                deadline_cpu_s = self._cpu_s + ANSWER_CPU_S
                self._receive_while(lambda: self._cpu_s <= deadline_cpu_s)
            if self._observation is not None:
                return self._observation
            # It has not answered, so its stack is all that we can get.
            lines = (Line(*frame) for frame in reversed(self._child.dump_stack()))
            busy = tuple(line for line in lines if owner_of(line.file) is Owner.USER)
            return Observation(
                n=self.request.n,
                ending="stopped",
                busy=busy,
                cpu_s=self._cpu_s,
                max_bytes=self.request.max_bytes,
            )
        except HarnessError as lost:
            what = f"its process was lost ({str(lost).partition(': ')[2]})"
            error = RunError(code=ErrorCode.PROCESS_LOST, what=what)
            return Observation(n=self.request.n, ending="refused", error=error, cpu_s=self._cpu_s)

    def _receive_while(self, is_wanted: Callable[[], bool]) -> bool:
        """Wait for the run's observation for as long as `is_wanted` and the process is not blocked.
        Return whether it has come. Raises HarnessError if the process has ended without one.
        """
        idle_polls = 0
        for poll in count():
            if poll % _POLLS_PER_STATUS == 0:
                self._child.send_signal(ASK)
            while self._child.helper.has_output_within(POLL_S):
                received = self._child.helper.receive(timeout_s=60)
                answer = msgspec.convert(received, Status | Observation, str_keys=True)
                if isinstance(answer, Observation):
                    self._observation = answer
                    return True
                self._status = answer
            before_s, self._cpu_s = self._cpu_s, self._child.cpu_s
            idle_polls = idle_polls + 1 if self._cpu_s - before_s < _IDLE_CPU_S else 0
            if idle_polls > _MAX_IDLE_POLLS or not is_wanted():
                break
        return False


def _serve() -> NoReturn:
    """Simulate the request on stdin, and write its observation to stdout."""
    init_guarded_child()
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    # The user's code may print, so answer on a copy of stdout and discard the original. While that
    # code runs, `os` has emulated functions, so keep the real `_exit`.
    answers = os.fdopen(os.dup(1), "wb")
    exit_at_once = os._exit
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    look_in(os.getcwd(), *request.search_path)
    executed_statements = mark_at_import(statements_to_mark)

    def send(answer: Status | Observation) -> None:
        answers.write(msgspec.json.encode(answer) + b"\n")
        answers.flush()

    def report(observation: Observation) -> NoReturn:
        try:
            send(replace(observation, executed_statements=list(executed_statements)))
        finally:
            exit_at_once(0)

    run: TimedRanks | SampledSimulation
    if request.timing is None:
        run = SampledSimulation(request, report, send)
    else:
        run = TimedRanks(request, request.timing, report)

    def end_at_limit(error: OverLimit) -> NoReturn:
        run.end("out-of-memory" if error.limit == error.MEMORY else "stopped")

    max_cpu_s = request.max_cpu_s - process_time()
    with ending_with_parent(), guarded(max_cpu_s, request.max_bytes, end_at_limit):
        run.run()


if __name__ == "__main__":
    _serve()
