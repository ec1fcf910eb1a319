"""Simulates one schedule of faults. This runs in the processes of a pool.

Such a process imports the program once, and forks for each schedule. So every schedule starts from
the state that a new process would have, without the seconds that importing PyTorch takes.
"""

import ctypes
import gc
import hashlib
import os
import random
import signal
import sys
import traceback
from collections import defaultdict
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from functools import cache
from importlib import import_module
from os import _exit  # bound before the emulation replaces it within ranks
from time import monotonic, process_time
from types import FrameType
from typing import NamedTuple, NoReturn

import msgspec

from emucoll.errors import Deadlock, HarnessError
from emucoll.harness.exit_codes import UNDECIDED
from emucoll.harness.resilience.ft.program_search.gaps import statements_to_mark
from emucoll.harness.results.recovery import Recovery
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.failure.errors import explain_failure
from emucoll.harness.runtime.failure.files import error_of_layer
from emucoll.harness.runtime.outcome import FilesOfRun
from emucoll.harness.runtime.private_files.runs import simulating
from emucoll.harness.runtime.simulation.call_history import HistoryEntry
from emucoll.harness.runtime.simulation.program_faults import ProgramFaults
from emucoll.harness.runtime.simulation.run import prepare
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.statement_marks import mark_at_import
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.loading import find_invariant, look_in
from emucoll.programs.calls import LocalCall, users_line
from emucoll.programs.emulation import keep_emulating
from emucoll.programs.usage import Usage
from emucoll.source_files import is_own_file, loaded_files

_PR_SET_PDEATHSIG = 1
_LATER_POINTS = 16
"""How many of the calls after its last fault a trial offers for a further fault."""
_MAX_PRINTED_BYTES = 1 << 20
_prctl = ctypes.CDLL(None).prctl


class Point(NamedTuple):
    """A call before which a fault can strike, as `Outage` names it."""

    rank: int
    call: str
    nth: int
    operation: str
    is_local: bool
    """True for a change to a file, and for a sleep."""
    handles_sigterm: bool


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """A request to simulate one schedule."""

    spec: Spec
    search_path: list[str]
    """The folders in which the user's modules are looked for."""
    max_cpu_s: float
    not_after: float = float("inf")
    """The time on the monotonic clock after which the trial is skipped."""
    preloads: bool = True
    """Whether the libraries that ranks import are then imported for all later trials."""


class Outcome(msgspec.Struct, kw_only=True):
    """How a trial has ended."""

    error: RunError | None = None
    exit_code: int = 0
    recovery: Recovery = msgspec.field(default_factory=Recovery)
    stopped_at: str | None = None
    """The line that was running when the trial ran out of CPU time."""
    ended_s: float = 0.0
    """The virtual time at the end."""
    points: list[Point] = []
    """Without faults, all calls that are no idle polls. Else a sample of those after the faults."""
    store_owner: int | None = None
    uses_store: bool = False
    uses_streams: bool = False
    only_server: int | None = None
    usage: Usage = msgspec.field(default_factory=Usage)
    entered: set[tuple[str, int]] = set()
    """The marked blocks of the user's code that have run."""
    digest: str = ""
    """A hash of the order of the calls."""
    cpu_s: float = 0.0
    imported: list[str] = []
    """The libraries that the ranks have imported."""


def run_trial(trial: Trial) -> Outcome | None:
    """Simulate a schedule in a fork of this process. Return None if its time has passed."""
    if monotonic() > trial.not_after:
        return None
    look_in(os.getcwd(), *trial.search_path)
    _executed_statements()
    without_faults = msgspec.structs.replace(trial.spec, inject=(), deadline_s=1.0)
    resolved, setting = _prepare(without_faults)
    reading, writing = os.pipe()
    printed_before = os.fstat(2).st_size  # a pool's process has a file as its stderr
    with simulating(files := FilesOfRun(), has_crash_points=True):
        if (pid := os.fork()) == 0:
            os.close(reading)
            _TrialRun(replace(resolved, spec=trial.spec), setting, writing).run_and_exit(trial)
        os.close(writing)
        with open(reading, "rb") as pipe:
            # A subprocess of the program may hold the pipe open, so this must not wait for its end.
            reply = pipe.readline()
        _, status = os.waitpid(pid, 0)
    if not reply:
        code = os.waitstatus_to_exitcode(status)
        ending = (
            f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited with {code}"
        )
        faults = " ".join(f"--inject {fault}" for fault in trial.spec.inject) or "no fault"
        raise HarnessError(
            f"the process that simulated {trial.spec.program} with {faults} {ending}"
        )
    outcome = msgspec.json.decode(reply, type=Outcome)
    printed = os.pread(2, _MAX_PRINTED_BYTES, printed_before).decode(errors="replace")
    if error := error_of_layer(outcome.error, files, printed):
        outcome.error, outcome.exit_code = error, UNDECIDED
    if trial.preloads and (missing := set(outcome.imported) - _preloaded):
        _preload(str(trial.spec.program), [name for name in outcome.imported if name in missing])
    return outcome


@cache
def _executed_statements() -> set[tuple[str, int]]:
    """The first call has to come before the program is imported."""
    return mark_at_import(statements_to_mark)


@cache
def _prepare(spec: Spec) -> tuple[Resolved, Setting]:
    prepared = prepare(spec)
    if spec.invariant is not None:
        find_invariant(spec.invariant)
    _preload(str(spec.program), [])
    return prepared


_preloaded: set[str] = set()


def _preload(program: str, module_names: list[str]) -> None:
    """Import libraries, and leave this process ready to be forked."""
    _preloaded.update(module_names)
    for name in module_names:
        with suppress(Exception):  # a module that needs a rank is imported by each trial
            import_module(name)
    keep_emulating(program)
    gc.freeze()  # a collection in a fork would copy all pages of these objects


class _TrialRun(VirtualRun):
    """A simulation that writes its outcome to a pipe, and then ends its process."""

    def __init__(self, resolved: Resolved, setting: Setting, pipe: int) -> None:
        super().__init__(resolved, setting)
        self._pipe = pipe
        self._known_modules = set(sys.modules)
        self._calls_before_fault: set[HistoryEntry] = set()

    def run_and_exit(self, trial: Trial) -> NoReturn:
        try:
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            signal.signal(signal.SIGPROF, self._stop)
            signal.setitimer(signal.ITIMER_PROF, trial.max_cpu_s)
            self.run()
        except BaseException:
            traceback.print_exc()
        _exit(1)

    def watches_calls(self) -> bool:
        return True

    def before_fault(self) -> None:
        self._calls_before_fault = set(self._calls())

    def _calls(self) -> list[HistoryEntry]:
        history = self.program_faults and self.program_faults.history
        return history.calls if history else []

    def _judge_program(self, faults: ProgramFaults) -> None:
        super()._judge_program(faults)
        self._exit_with_outcome()

    def _note_standstill(self, error: Deadlock) -> None:
        super()._note_standstill(error)
        self._exit_with_outcome()

    def _stop(self, _number: int, _frame: FrameType | None) -> None:
        code, line = users_line()
        place = f"{code.co_filename}:{line}"
        if not is_own_file(code.co_filename) and (calls := self._calls()):
            site = max(calls, key=lambda call: call.repeats).site
            place = f"{site.code.co_filename}:{site.line}"
        # In an empty context no rank is current, so nothing is emulated.
        Context().run(self._exit_with, Outcome(stopped_at=place))

    def _exit_with_outcome(self) -> NoReturn:
        signal.setitimer(signal.ITIMER_PROF, 0)
        assert self._program is not None and self.outcome.recovery is not None
        calls = self._calls()
        order = repr([(call.rank, call.site.line, call.site.operation) for call in calls])
        remote = [call for call in calls if not isinstance(call.site, LocalCall)]
        with_streams = {call.rank for call in remote if call.site.operation in ("read", "write")}
        # A connection to the store is shown without an address.
        connects = (call for call in remote if call.site.operation == "connect" and call.arguments)
        servers = with_streams - {call.rank for call in connects}
        outcome = Outcome(
            uses_store=any(call.site.requests for call in remote),
            uses_streams=bool(with_streams),
            only_server=servers.pop() if len(servers) == 1 else None,
            usage=self._program.shared.usage,
            entered=_executed_statements(),
            recovery=self.outcome.recovery,
            store_owner=self._program.shared.store_owner,
            digest=hashlib.blake2b(order.encode(), digest_size=8).hexdigest(),
        )
        if self.outcome.failure is not None:
            outcome.error, outcome.exit_code = explain_failure(self.spec, self.outcome)
        else:
            outcome.points = self._points([c for c in calls if c not in self._calls_before_fault])
        self._exit_with(outcome)

    def _points(self, calls: list[HistoryEntry]) -> list[Point]:
        points = [
            Point(
                call.rank,
                call.name,
                call.nth,
                call.site.operation,
                isinstance(call.site, LocalCall),
                call.handles_sigterm,
            )
            for call in calls
        ]
        if not self.spec.inject:
            return points
        # Lines are sampled first, so that a rare step of the recovery is as likely as a heartbeat.
        by_line: defaultdict[tuple[int, str], list[Point]] = defaultdict(list)
        for point in points:
            by_line[point.rank, point.call].append(point)
        rng = random.Random(" ".join(map(str, self.spec.inject)))
        lines = rng.sample(list(by_line.values()), min(_LATER_POINTS, len(by_line)))
        return [rng.choice(points_of_line) for points_of_line in lines]

    def _exit_with(self, outcome: Outcome) -> NoReturn:
        outcome.ended_s, outcome.cpu_s = self.loop.now, process_time()
        files = loaded_files(name for name in list(sys.modules) if name not in self._known_modules)
        outcome.imported = [name for name, file in files.items() if not is_own_file(file)]
        with open(self._pipe, "wb") as pipe:
            pipe.write(msgspec.json.encode(outcome) + b"\n")
        _exit(0)
