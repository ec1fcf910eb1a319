"""Start small processes for measurements outside of a run, and talk to them line by line.

Each line is one JSON value. Whatever happens, Ctrl-C included, no helper outlives the `with` block
in which it was started.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import IO, TYPE_CHECKING, Any

from emucoll.errors import HarnessError
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS
from emucoll.harness.runtime.processes.file_protection import protect_files
from emucoll.harness.runtime.processes.hash_seeds import SAME_SEED
from emucoll.harness.runtime.processes.signals import record_signals

if TYPE_CHECKING:  # only a pool needs `multiprocessing`
    from emucoll.harness.runtime.processes.forked import ForkedProcess

_LOG_TAIL_BYTES = 4096
"""How much of the end of a log is read for its last lines."""
EXIT_TIMEOUT_S = 5.0
"""The seconds that a helper may take to end by itself."""
CLEAN_UP_TIMEOUT_S = 30.0
"""The same for one that cleans up."""


def init_helper() -> None:
    """Prepare a helper's process; to be called first. Ctrl-C is ignored, since the process that
    started the helper handles it. Signals, which that process held back during the start, are let
    through.
    """
    protect_files()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPT_SIGNALS)


def send_to_parent(value: object) -> None:
    """Send one value from a helper to the process that started it."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def _spawn(
    command: Sequence[object], seed: Mapping[str, str], log: IO[bytes]
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        list(map(str, command)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=log,
        env={**seed, **os.environ},
        process_group=0,  # so that Ctrl-C reaches only this process
    )


class Helper:
    """A process `python -m MODULE ARGUMENTS`, with pipes to its stdin and stdout."""

    def __init__(
        self,
        module: str,
        *arguments: object,
        cleans_up: bool = False,
        has_own_seed: bool = False,
        fork: Callable[[IO[bytes]], ForkedProcess] | None = None,
        command: Sequence[str] = (),
    ) -> None:
        """Start `python -m module arguments`, with pipes to its stdin and stdout, and its stderr in
        a temporary file. `cleans_up` says that it has something to do when its stdin is closed,
        also after an exception. `fork` starts the same in another way, given that file. With
        `has_own_seed`, Python chooses its hash seed. `command` replaces `python -m module`.
        Raises HarnessError.
        """
        self._module, self._cleans_up, self._is_foreign = module, cleans_up, bool(command)
        seed = {} if has_own_seed else SAME_SEED
        words = (*(command or (sys.executable, "-P", "-m", module)), *arguments)
        self._buffer = b""
        with contextlib.ExitStack() as stack:
            self._log = stack.enter_context(tempfile.TemporaryFile())
            try:
                with defer_signals():  # or a signal could leave the new process behind
                    self._process = (fork or partial(_spawn, words, seed))(self._log)
                    assert self._process.stdin is not None and self._process.stdout is not None
                    self._stdin, self._stdout = self._process.stdin, self._process.stdout
                    stack.callback(self._kill_and_close)
            except OSError as error:
                raise HarnessError(f"{module} could not be started: {error.strerror}") from None
            stack.pop_all()  # it has started: from here on `__exit__` cleans up

    def __enter__(self) -> Helper:
        """Return the helper itself."""
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        """End the process by closing its stdin, or with SIGKILL if it does not end within
        EXIT_TIMEOUT_S seconds. After an exception it is killed at once, unless it cleans up.
        """
        try:
            self.close_stdin()
            if self._cleans_up:
                # A second Ctrl-C must not cut that short, nor a full pipe block it.
                with defer_signals(), contextlib.suppress(subprocess.TimeoutExpired):
                    self._stdout.close()
                    self._process.wait(CLEAN_UP_TIMEOUT_S)
            elif error_type is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(EXIT_TIMEOUT_S)
        finally:
            self._kill_and_close()
            self._log.close()

    def is_alive(self) -> bool:
        """Return whether the process is still running."""
        return self._process.poll() is None

    @property
    def pid(self) -> int:
        """The id of the process."""
        return self._process.pid

    def kill(self) -> None:
        """Kill the process at once. A thread that waits for its answer gets a HarnessError."""
        self._process.kill()

    def _kill_and_close(self) -> None:
        """Kill the process if it still runs, and close its pipes."""
        if self._is_foreign and self.is_alive():  # a wrapper, such as pyenv's, has children
            os.killpg(self.pid, signal.SIGKILL)
        self._process.kill()
        self._process.wait()
        self.close_stdin()
        self._stdout.close()

    def send(self, value: object) -> None:
        """Send one value to the process. Raises HarnessError if the process has ended."""
        try:
            self._stdin.write(json.dumps(value).encode() + b"\n")
            self._stdin.flush()
        except BrokenPipeError:
            raise self._exit_error() from None

    def close_stdin(self) -> None:
        """Close the process's stdin, which is its signal to exit."""
        with contextlib.suppress(BrokenPipeError):
            self._stdin.close()

    def has_output_within(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` seconds for output or for the process's end, and return whether
        either came.
        """
        if b"\n" in self._buffer:  # a whole line has been read already
            return True
        readable, _, _ = select.select([self._stdout], [], [], timeout_s)
        return bool(readable)

    def log(self, start: int) -> bytes:
        """Return what the process has written to stderr, from the byte `start` on."""
        # The process shares the file's offset, so reading must not move it.
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size - start, start)

    def receive(self, timeout_s: float) -> Any:
        """Return the next value that the process sends. Raises HarnessError if it ends, or sends
        nothing for `timeout_s` seconds.
        """
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._buffer:
            if not self.has_output_within(max(0.0, deadline - time.monotonic())):
                raise HarnessError(f"{self._module} did not answer within {timeout_s:g} s")
            chunk = os.read(self._stdout.fileno(), 1 << 20)
            if not chunk:
                raise self._exit_error()
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        return json.loads(line)

    def _exit_error(self) -> HarnessError:
        """Return the error for an early exit, with the last line of the process's stderr."""
        reason = log_tail(self._log, lines=1) or self._describe_exit()
        return HarnessError(f"{self._module} ended early: {reason}")

    def _describe_exit(self) -> str:
        """Describe the exit of a process that left no error message."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = self._process.wait(EXIT_TIMEOUT_S)
            if code == -signal.SIGKILL:
                return "killed by SIGKILL, perhaps because memory ran out"
            if code < 0:
                return f"killed by {signal.Signals(-code).name}"
        return "it printed no error"


def log_tail(log: IO[bytes], lines: int = 3) -> str:
    """Return the last lines that a process has written to its log."""
    # The process shares the file's offset, so reading must not move it.
    descriptor = log.fileno()
    start = max(0, os.fstat(descriptor).st_size - _LOG_TAIL_BYTES)
    text = os.pread(descriptor, _LOG_TAIL_BYTES, start).decode(errors="replace")
    return "\n".join(text.strip().splitlines()[-lines:])


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Hold Ctrl-C and SIGTERM back until the block is over. A process that is started in the block
    begins with these signals blocked.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPT_SIGNALS)
    received: list[int] = []
    try:
        # The mask covers only this thread. If another one gets the signal, Python would still run
        # the handler in the middle of the block.
        with record_signals() as received:
            yield
    finally:
        for number in received:
            signal.raise_signal(number)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
