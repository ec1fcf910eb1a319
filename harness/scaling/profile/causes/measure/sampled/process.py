"""The process of a sampled run: `SampledRun` starts it, and it executes this module."""

import faulthandler
import fcntl
import json
import os
import re
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NoReturn, Self

import msgspec
import psutil
from msgspec.structs import replace

from emucoll.errors import ErrorCode, HarnessError, UsageError
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.library.limits import free_memory
from emucoll.harness.runtime.preflight.machine import read_machine
from emucoll.harness.runtime.processes.helper import Helper, init_helper
from emucoll.harness.runtime.processes.usage import read_process_cpu_s
from emucoll.harness.runtime.statement_marks import mark_at_import
from emucoll.harness.scaling.profile.causes.measure.branches import statements_to_mark
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Observation,
    Request,
    Skipping,
    Stack,
    Status,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.simulation import (
    ASK,
    STOP,
    SampledSimulation,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.timed_ranks import time_ranks
from emucoll.harness.scaling.profile.causes.users_lines import Owner, owner_of
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.loading import look_in, own_search_path
from emucoll.sim.causes.trail import Line

MAX_BYTES, _MEMORY_SHARE = 8 * 2**30, 0.4
"""The most memory that a run may use, and its share of what is free. A check makes two at once."""
_TIMED_RUNS_PER_LIMIT = 4
"""A run that times lines goes on beside that of the target, so it gets only a part of that."""
START_S = 1.0
"""About how long the process of a run takes to import emucoll."""
_MAX_ATTEMPTS = 4
"""The attempts of a run that may each find further slow statements."""
_DUMP_STACK = signal.SIGUSR2
_POLL_S, _POLLS_PER_STATUS = 0.25, 4
_IDLE_CPU_S = 0.02
"""The CPU time between two polls that answering a request for the status may explain."""
_MAX_IDLE_POLLS = 80
"""How often in a row a run may be found without CPU time, before it counts as blocked."""
_ANSWER_CPU_S = 5.0
"""The CPU time in which a run has to answer a request to stop. A long call of C code does not."""
_MIN_CPU_S = 3.0
"""The CPU time by which the process has imported emucoll, and so can be asked to stop."""
_DUMPED_FRAME = re.compile(r'File "(.+)", line (\d+) in (.+)')


def memory_limit_bytes() -> int:
    """Return how much memory a sampled run may use."""
    free_bytes = free_memory(read_machine())
    limits = [MAX_BYTES]
    if free_bytes is not None:
        limits.append(int(_MEMORY_SHARE * free_bytes))
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)  # `ulimit -v`
    if address_space != resource.RLIM_INFINITY:
        limits.append(address_space)
    return min(limits)


class SampledRun:
    """A run that goes on beside this process, until the end of the `with` block."""

    def __init__(
        self,
        spec: ProfileSpec,
        n: int,
        max_cpu_s: float,
        wanted_lines: Sequence[WantedLine] = (),
        skipping: Skipping | None = None,
    ) -> None:
        """Start the run. `skipping` is what another size has found. Raises HarnessError and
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
            max_bytes=memory_limit_bytes() // (_TIMED_RUNS_PER_LIMIT if wanted_lines else 1),
            search_path=own_search_path(),
            wanted_lines=list(wanted_lines),
            skipping=skipping or Skipping(),
        )
        self._earlier_attempts_s = 0.0
        self._start_process()

    def _start_process(self) -> None:
        self._cpu_s = 0.0
        self._status = Status()
        self._observation: Observation | None = None
        self._helper = Helper(__name__)

    def _send_request(self, request: Request) -> None:
        with suppress(HarnessError):  # `wait` says why the process has ended
            self._helper.send(json.loads(msgspec.json.encode(request)))

    def __enter__(self) -> Self:
        self._send_request(self.request)
        return self

    def __exit__(self, *error: object) -> None:
        self._helper.kill()
        self._helper.__exit__(None)

    def wait(self, should_go_on: Callable[[float, Status], bool]) -> Observation:
        """Return what the run shows until it ends, or until `should_go_on` returns False. That is
        called now and then with the run's CPU time and its latest status. Limits are on CPU time,
        so that other load on the machine does not change how far a run gets.

        A run that mostly computes starts again and skips its slow statements. If it then fails,
        it starts once more without skipping, to see whether the failure is real.
        """
        observation, failure = self._wait_for_attempt(should_go_on), None
        for attempt in count(2):
            if observation.ending == "computes":
                skipping = replace(observation.skipping, is_final=attempt == _MAX_ATTEMPTS)
            elif observation.ending == "cannot-skip":
                skipping, failure = Skipping(is_final=True), observation.error
            else:
                break
            self._earlier_attempts_s += observation.cpu_s
            left_s = self.request.max_cpu_s - self._earlier_attempts_s
            self.__exit__()
            self._start_process()
            self._send_request(replace(self.request, skipping=skipping, max_cpu_s=left_s))
            observation = self._wait_for_attempt(should_go_on)
        cpu_s = self._earlier_attempts_s + observation.cpu_s
        return replace(observation, cpu_s=cpu_s, failure_with_skipping=failure)

    def _wait_for_attempt(self, should_go_on: Callable[[float, Status], bool]) -> Observation:
        def is_wanted() -> bool:
            cpu_s = self._earlier_attempts_s + self._cpu_s
            return should_go_on(cpu_s, self._status) or self._cpu_s < _MIN_CPU_S

        try:
            if not self._receive_while(is_wanted):
                self._signal(STOP)
                deadline_cpu_s = self._cpu_s + _ANSWER_CPU_S
                self._receive_while(lambda: self._cpu_s <= deadline_cpu_s)
            if self._observation is not None:
                return self._observation
            busy = self._dump_stack()  # it has not answered, so its stack is all that we can get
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
                self._signal(ASK)
            while self._helper.has_output_within(_POLL_S):
                received = self._helper.receive(timeout_s=60)
                answer = msgspec.convert(received, Status | Observation, str_keys=True)
                if isinstance(answer, Observation):
                    self._observation = answer
                    return True
                self._status = answer
            before_s = self._cpu_s
            with suppress(OSError):  # the process has just ended
                self._cpu_s = read_process_cpu_s(self._helper.pid)
            idle_polls = idle_polls + 1 if self._cpu_s - before_s < _IDLE_CPU_S else 0
            if idle_polls > _MAX_IDLE_POLLS or not is_wanted():
                break
        return False

    def _signal(self, number: int) -> None:
        if self._helper.is_alive():
            os.kill(self._helper.pid, number)

    def _dump_stack(self) -> Stack:
        """Return the user's lines of a process that is stuck in C code."""
        start = len(self._helper.log(0))
        self._signal(_DUMP_STACK)
        deadline_cpu_s = self._cpu_s + _POLL_S
        self._receive_while(lambda: self._cpu_s <= deadline_cpu_s)
        frames = _DUMPED_FRAME.findall(self._helper.log(start).decode(errors="replace"))
        lines = (Line(file, int(number), function) for file, number, function in reversed(frames))
        return tuple(line for line in lines if owner_of(line.file) is Owner.USER)


def _limit_memory(max_bytes: int) -> None:
    """Keep one huge allocation, which no sample could interrupt, from exhausting the machine."""
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    # Libraries reserve much more than they use, so allow an extra GiB.
    limit = psutil.Process().memory_info().data + max_bytes + 2**30
    if soft == resource.RLIM_INFINITY or limit < soft:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))
    with suppress(OSError):  # if memory runs out all the same, this process is the one to end
        Path("/proc/self/oom_score_adj").write_text("1000")


def _end_with_parent() -> None:
    """Let the kernel send SIGIO, which ends this process, when the other end of stdin is closed."""
    fcntl.fcntl(0, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(0, fcntl.F_SETFL, fcntl.fcntl(0, fcntl.F_GETFL) | os.O_ASYNC)


def _serve() -> NoReturn:
    """Simulate the request on stdin, and write its observation to stdout."""
    init_helper()
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    _end_with_parent()
    # The user's code may print, so answer on a copy of stdout and discard the original. While that
    # code runs, `os` has emulated functions, so keep the real `_exit`.
    answers = os.fdopen(os.dup(1), "wb")
    exit_at_once = os._exit
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    look_in(os.getcwd(), *request.search_path)
    executed_statements = mark_at_import(statements_to_mark)
    _limit_memory(request.max_bytes)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)

    def send(answer: Status | Observation) -> None:
        answers.write(msgspec.json.encode(answer) + b"\n")
        answers.flush()

    def report(observation: Observation) -> NoReturn:
        try:
            resource.setrlimit(resource.RLIMIT_DATA, (hard_limit, hard_limit))  # room to answer
            send(replace(observation, executed_statements=list(executed_statements)))
        finally:
            exit_at_once(0)

    # On a busy machine, the signal often reaches an idle thread of a library, which has no stack.
    faulthandler.register(_DUMP_STACK, all_threads=True)
    if request.wanted_lines:
        time_ranks(request, report)
    SampledSimulation(request, report, send).run()


if __name__ == "__main__":
    _serve()
