"""Limits the CPU time and the memory of the user's code in this process, and finds the line that
has used them up.

All ranks of a simulation share one process, so a table that is harmless in a real rank can fill the
machine. A timer therefore samples the process and stops it in an orderly way. No sample can
interrupt a call of C code, which is left to `emucoll.memory_watcher`.
"""

import atexit
import ctypes
import errno
import math
import os
import resource
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from dis import opname
from functools import cache, lru_cache
from io import FileIO
from itertools import takewhile
from time import monotonic, process_time
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import ClassVar, NoReturn

from emucoll import memory_watcher
from emucoll.errors import OverLimit, UsageError
from emucoll.machine import free_memory, read_machine
from emucoll.memory_file import create_memory_file
from emucoll.memory_watcher import INTERRUPTING, LIMIT, SHARED_BEFORE, STAGE, WATCHING
from emucoll.source_files import is_own_file, is_users_file, name_line

MEMORY_VARIABLE = "EMUCOLL_MEMORY_GIB"
"""Replaces the limit on the memory of a simulation."""
MAX_BYTES = 8 * 2**30
"""98,304 ranks without data of their own need about a quarter of this."""
MAX_CPU_S = 3600.0
"""The limit where there is no budget. A simulation of 98,304 ranks takes a minute or two."""
_SHARE_OF_FREE = 0.8
"""The share of the free memory that all processes of a command may take together."""
_RESERVED_SHARE = 0.1
"""A simulation that grows also stops when no more than this share is left, whoever has the rest."""
_STOP_SHARE = 0.95
"""The share of the limit at which a sample stops the process, so that it stays within the limit."""
_RESERVE_STEP_BYTES = 64 * 2**20
"""The growth after which the free memory is read again, which takes a millisecond."""
_INTERVAL_S, _LAST_SAMPLES = 0.02, 50
"""Most samples land in the simulator, so it takes some to find the user's line."""
_MAX_CAUSES = 10
"""A chain of exceptions can be a cycle."""
_UNDECIDED = 4
_libc = ctypes.CDLL(None)
_libc.__errno_location.restype = ctypes.c_void_p


def memory_limit_bytes(processes: int = 2, cap_bytes: float = MAX_BYTES) -> float:
    """Return how much memory each of so many processes may use. Even a single simulation gets only
    half, since a check or a profile makes two at once. Raises UsageError.
    """
    if text := os.environ.get(MEMORY_VARIABLE):
        try:
            if 0 < float(text) < math.inf:
                return float(text) * 2**30
        except ValueError:
            pass
        raise UsageError(f"{MEMORY_VARIABLE} is {text!r}: expected a number of GiB, such as 16")
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)  # `ulimit -v`
    if address_space != resource.RLIM_INFINITY:
        cap_bytes = min(cap_bytes, address_space)
    return min(cap_bytes, _SHARE_OF_FREE * _recent_free_bytes(int(monotonic())) / max(2, processes))


def _free_bytes() -> float:
    free_bytes = free_memory(read_machine())
    return math.inf if free_bytes is None else free_bytes


@lru_cache(maxsize=1)
def _recent_free_bytes(_second: int) -> float:
    """A search for faults makes hundreds of simulations in a second."""
    return _free_bytes()


def _errno() -> ctypes.c_int:
    """Return the C library's errno of this thread."""
    return ctypes.c_int.from_address(_libc.__errno_location())


def _on_interrupt(number: int) -> None:
    """Handle the watcher's signal within a call of C code, to which this never returns."""
    if threading.current_thread() is not threading.main_thread():
        # This thread may be the one that fills the memory, but only the main one can report.
        signal.pthread_kill(threading.main_thread().ident or 0, number)
        while True:
            _libc.pause()
    elif Guard.current is not None and Guard.current.error is None:
        Guard.current.sample(sys._getframe())
        Guard.current.stop_for_memory()


_native_handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(_on_interrupt)


@cache
def _open_gauges(pid: int) -> tuple[int, int]:
    """They stay open, because a rank's files are emulated, and it may use up all descriptors."""
    return os.open("/proc/self/statm", os.O_RDONLY), os.open("/proc/meminfo", os.O_RDONLY)


@cache
def start_watcher(pid: int) -> memoryview:
    """Start the watcher of this process, once for all its guards. Return the page of both."""
    with FileIO(create_memory_file("guard")) as page:
        descriptors = page.fileno(), *_open_gauges(pid)
        _libc.signal(memory_watcher.INTERRUPT, _native_handler)
        with suppress(OSError):  # no further process is allowed, but the samples still work
            watcher = subprocess.Popen(
                [sys.executable, "-IS", memory_watcher.__file__, *map(str, (pid, *descriptors))],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=descriptors,
                process_group=0,  # so that Ctrl-C does not reach it
            )
            atexit.register(watcher.wait)
            atexit.register(watcher.kill)
        return memory_watcher.map_page(page.fileno())


def _print_and_exit(error: OverLimit) -> NoReturn:
    os.write(2, f"{error}. {error.advice}\n".encode())
    os._exit(_UNDECIDED)


@cache
def _ownership(file: str) -> int:
    return is_own_file(file) + (is_users_file(file) and not file.startswith("<"))


def users_line(places: Iterable[tuple[str, int]]) -> str:
    """Return the first of these places that is in the user's own code, or else in a package."""
    place = max(places, key=lambda place: _ownership(place[0]), default=("<none>", 0))
    return name_line(place) if _ownership(place[0]) else ""


def interrupted_line(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Return the user's line that a signal has interrupted. The innermost frame comes first."""
    # The jump at the end of a loop may belong to no line. And Python handles a signal when it
    # enters a function, which has done none of the work by then.
    return users_line(
        (frame.f_code.co_filename, line)
        for frame, line in frames
        if line and line != frame.f_code.co_firstlineno
    )


def _most_common(amounts: Counter[str]) -> str:
    return max(+amounts, key=amounts.__getitem__, default="")


def over_cpu_limit(max_cpu_s: float, line: str) -> OverLimit:
    """Return the error for a simulation that has used up its CPU time."""
    return OverLimit(f"did not finish in {max_cpu_s:.3g} s of CPU time", line, OverLimit.CPU)


class Guard:
    """The limits of the code that is running in this process."""

    current: ClassVar[Guard | None] = None
    last_resort: ClassVar[Callable[[OverLimit], NoReturn]] = _print_and_exit
    """Reports the error and ends the process, if a guard without `on_limit` stops the code within a
    call of C code, which no exception can leave. Whoever owns the process should replace it.
    """

    def __init__(
        self, max_cpu_s: float, max_bytes: float, on_limit: Callable[[OverLimit], NoReturn] | None
    ) -> None:
        """See `guarded`."""
        self._max_cpu_s, self.max_bytes, self._on_limit = max_cpu_s, max_bytes, on_limit
        self._began_s = process_time()
        self._gauges = _open_gauges(os.getpid())
        self._shared_before_bytes = memory_watcher.shared_bytes(self._gauges[1])
        self._used_bytes = self._measure_memory()
        # A process that is large already has other work, which is not the simulation's.
        self._others_bytes = self._used_bytes if 2 * self._used_bytes > max_bytes else 0
        self._reserve_read_at_bytes = self._used_bytes
        self._reserve_bytes = _RESERVED_SHARE * _recent_free_bytes(int(monotonic()))
        self._page = memoryview(bytearray(24)).cast("q")
        """What this guard and the watcher tell each other, once there is one."""
        self._callers = {frame for frame, _ in walk_stack(sys._getframe())}
        self._last_lines: Counter[str] = Counter()
        self._growth_bytes: Counter[str] = Counter()
        self._stdout = 1
        self._earlier_rlimit = resource.getrlimit(resource.RLIMIT_DATA)
        self.error: OverLimit | None = None
        """Why the code was stopped."""
        self.quiet_until_s = 0.0
        """The CPU time of the process before which a sample does nothing."""

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Set the watcher's limit and the timer for the time of a block."""
        with ExitStack() as undo:
            if self.max_bytes < math.inf:
                self._page = start_watcher(os.getpid())
                self._page[STAGE], self._page[SHARED_BEFORE] = WATCHING, self._shared_before_bytes
                self._page[LIMIT] = int(self._others_bytes + self.max_bytes)
                undo.callback(self._end_watch)
            with suppress(OSError):  # there is no stdout
                self._stdout = os.dup(1)
                undo.callback(os.close, self._stdout)
            if not any(signal.getitimer(signal.ITIMER_PROF)):  # or else a profiler has that timer
                handler = signal.signal(signal.SIGPROF, lambda _, frame: self.sample(frame))
                undo.callback(signal.signal, signal.SIGPROF, handler)
                signal.siginterrupt(signal.SIGPROF, False)  # native code may not expect EINTR
                signal.setitimer(signal.ITIMER_PROF, _INTERVAL_S, _INTERVAL_S)
                undo.callback(signal.setitimer, signal.ITIMER_PROF, 0)
            _errno().value = 0  # see `is_refused_allocation`
            Guard.current = self
            undo.callback(setattr, Guard, "current", None)
            yield

    def sample(self, frame: FrameType | None) -> None:
        """Note the running line, and stop the code if it has reached a limit."""
        if self.error is None:
            if process_time() >= self.quiet_until_s:
                self._sample(frame)
        elif frame is not None and is_own_file(frame.f_code.co_filename):
            self._stop(self.error)  # the user's code has swallowed the exception

    def _innermost_line(self, frames: Iterable[tuple[FrameType, int]]) -> str:
        return interrupted_line(takewhile(lambda entry: entry[0] not in self._callers, frames))

    def _measure_memory(self) -> int:
        return memory_watcher.used_bytes(*self._gauges, self._shared_before_bytes)

    def _sample(self, frame: FrameType | None) -> None:
        before_bytes, self._used_bytes = self._used_bytes, self._measure_memory()
        grown_bytes = self._used_bytes - before_bytes
        left_s = self._max_cpu_s - (process_time() - self._began_s)
        is_near_end = left_s < _LAST_SAMPLES * _INTERVAL_S

        # Most samples need no line, and so add next to nothing to the times that a profile takes.
        if is_near_end or grown_bytes > 0:
            self._note_line(frame, grown_bytes, is_near_end)

        if self._has_used_up_memory():
            # After a refusal, the line is no longer on the stack, but in the exception under way.
            self.stop_for_memory(sys.exception() if self.was_refused else None)
        if left_s < 0:
            self._stop(over_cpu_limit(self._max_cpu_s, _most_common(self._last_lines)))

    def _note_line(self, frame: FrameType | None, grown_bytes: int, is_near_end: bool) -> None:
        line = self._innermost_line(walk_stack(frame))
        if line:
            self._growth_bytes[line] += grown_bytes
        if line and is_near_end:
            self._last_lines[line] += 1

    def _has_used_up_memory(self) -> bool:
        """Return whether the code has reached its limit, or the machine its reserve."""
        if self.was_refused or self._used_bytes - self._others_bytes > _STOP_SHARE * self.max_bytes:
            return True
        has_grown = self._used_bytes > self._reserve_read_at_bytes + _RESERVE_STEP_BYTES
        if has_grown and self.max_bytes < math.inf:
            self._reserve_read_at_bytes = self._used_bytes
            # The new context is that of no rank, so it has the real files.
            if Context().run(_free_bytes) < self._reserve_bytes < math.inf:
                self.max_bytes = self._used_bytes  # the error says how much there was
                return True
        return False

    @property
    def was_refused(self) -> bool:
        """True once the watcher has stepped in, even if the code has freed its memory since."""
        return self._page[STAGE] != WATCHING

    def _end_watch(self) -> None:
        self._page[LIMIT] = 0
        if self.was_refused:
            resource.setrlimit(resource.RLIMIT_DATA, self._earlier_rlimit)

    def stop_for_memory(self, error: BaseException | None = None) -> NoReturn:
        """Stop the code because its memory is used up. `error` is that of a refused allocation."""
        self._end_watch()  # room to answer
        line = _most_common(self._growth_bytes)
        if error is not None:
            line = self._innermost_line(reversed(list(walk_tb(error.__traceback__)))) or line
        need = f"needed more than {self.max_bytes / 2**30:.2g} GiB of memory"
        self._stop(OverLimit(need, line, OverLimit.MEMORY))

    def _stop(self, error: OverLimit) -> NoReturn:
        self.error = self.error or error
        if self._on_limit is None and self._page[STAGE] != INTERRUPTING:
            raise KeyboardInterrupt  # the simulator and the dry run know how to end after this
        os.dup2(self._stdout, 1)  # it is diverted while a program runs
        if self._on_limit is not None:
            self._on_limit(self.error)
        Context().run(Guard.last_resort, self.error)  # outside of the rank's emulation


def is_refused_allocation(error: BaseException) -> bool:
    """Return whether the running thread got this exception because it was refused memory. What the
    user's own code raises is its own failure, whatever its type and its words.
    """
    is_refusal = isinstance(error, MemoryError) or getattr(error, "errno", None) == errno.ENOMEM
    innermost = error.__traceback__
    while innermost is not None and innermost.tb_next is not None:
        innermost = innermost.tb_next
    if innermost is not None:
        code = innermost.tb_frame.f_code
        if opname[code.co_code[innermost.tb_lasti]] == "RAISE_VARARGS":
            return is_refusal and not is_own_file(code.co_filename)
    # Native code such as PyTorch's raises a type of its own, but leaves the C library's errno.
    return is_refusal or _errno().value == errno.ENOMEM


def stop_if_out_of_memory(error: BaseException) -> None:
    """Stop the guarded code if an allocation was refused, which is no failure of its rank. The
    user's code may have turned the MemoryError into any other exception, or have failed later.
    """
    if Guard.current is None:
        return
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break
        if is_refused_allocation(cause):
            Guard.current.stop_for_memory(cause)
        cause = cause.__cause__ or cause.__context__
    if Guard.current.was_refused:
        Guard.current.stop_for_memory()


def has_stopped() -> bool:
    """Return whether the KeyboardInterrupt that is under way comes from the guard."""
    return Guard.current is not None and Guard.current.error is not None


@contextmanager
def guarded(
    max_cpu_s: float = MAX_CPU_S,
    max_bytes: float | None = None,
    on_limit: Callable[[OverLimit], NoReturn] | None = None,
) -> Iterator[None]:
    """Raise OverLimit once the block has taken this CPU time or this memory, which is by default
    `memory_limit_bytes()`. A process that exists only for the block should pass `on_limit`, which
    reports the error and ends the process, since freeing the ranks takes seconds.

    Within another guard, only that one applies. Only the main thread can be guarded.
    """
    if Guard.current is not None or threading.current_thread() is not threading.main_thread():
        yield
        return
    guard = Guard(max_cpu_s, max_bytes or memory_limit_bytes(), on_limit)
    try:
        with guard.in_force():
            try:
                yield
            except Exception as error:
                stop_if_out_of_memory(error)
                raise
            if guard.was_refused:
                guard.stop_for_memory()
    except BaseException:
        if guard.error is None:
            raise
    if guard.error is not None:
        raise guard.error
