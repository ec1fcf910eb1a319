"""Samples the call stacks of a real rank or a real server with perf.

perf writes to files without a name and ends with the rank, so nothing is left behind even if this
process is killed.
"""

import os
import select
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from emucoll.harness.formatting import printable
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.scaling.profile.samplers import Perf, fold_perf_stacks

_TIMEOUT_S = 60.0
"""The seconds that perf has to begin, and to end."""
_STACK_BYTES = 16384
"""The bytes of a stack that perf copies. It finds the callers in them by the library's unwind
tables, which every C++ build has, with or without frame pointers and debug information.
"""
_BUFFER_OPTIONS = (("--mmap-pages", "8M"), ("--mmap-pages", "2M"), ())
"""The sizes of perf's buffers that are tried. Its default holds 32 samples and overflows on a busy
machine, but a user's limit of locked memory may allow no more.
"""
_BUFFER_IS_TOO_LARGE = "error mapping pages"
_SCOPE_OPTIONS = ((), ("--all-user", "--user-callchains"))
"""The kernel is sampled if that is allowed, and else user space alone. perf's own fallback still
asks for the kernel's frames, which recent kernels refuse.
"""
_PARANOID = Path("/proc/sys/kernel/perf_event_paranoid")
_PERF_IS_MISSING = (
    "perf is missing, and emucoll needs it to sample compiled code. On Debian, install linux-perf. "
    "On Ubuntu, install linux-tools."
)


class _Recording:
    """One process of `perf record`, and its files."""

    def __init__(self, perf: Perf, command: list[str], cleanup: ExitStack) -> None:
        """Start the command. `cleanup` ends it and closes the files. Raises OSError."""
        self._perf = perf
        self._data = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self._log = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        # perf reads commands from one pipe, and acknowledges each on another.
        (commands, to_perf), (self._from_perf, answers) = os.pipe(), os.pipe()
        for descriptor in (commands, to_perf, self._from_perf):
            cleanup.callback(os.close, descriptor)
        try:
            os.write(to_perf, b"enable\n")
            self._process = subprocess.Popen(
                [*command, "--delay", "-1", "--control", f"fd:{commands},{answers}"],
                stdin=subprocess.DEVNULL,
                stdout=self._data,
                stderr=self._log,
                pass_fds=(commands, answers),
                process_group=0,  # the terminal's signals are for this process alone
            )
            cleanup.callback(self._kill)
        finally:
            os.close(answers)  # so that the pipe ends when perf does

    def has_begun(self) -> bool:
        """Wait until perf samples or has given up, and return whether it samples."""
        is_readable = select.select([self._from_perf], [], [], _TIMEOUT_S)[0]
        return bool(is_readable and os.read(self._from_perf, 16))

    def finish(self) -> str:
        """End perf, and return its samples as `perf script` prints them."""
        self._process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_TIMEOUT_S)
        self._kill()
        self._data.seek(0)
        script = subprocess.run(
            self._perf.script_command(),
            stdin=self._data,
            stdout=subprocess.PIPE,
            stderr=self._log,
            errors="replace",
            check=False,
        )
        return script.stdout

    def printed(self) -> str:
        """Return the beginning of perf's messages."""
        return os.pread(self._log.fileno(), 1 << 16, 0).decode(errors="replace")

    def _kill(self) -> None:
        with defer_signals():
            self._process.kill()
            self._process.wait()


class Recorder:
    """Samples one run after another. After perf's first failure it samples no more."""

    def __init__(self, with_main_thread: bool = True) -> None:
        self._perf, self._with_main_thread = Perf.find(), with_main_thread
        self._buffer_options, self._scope_options = list(_BUFFER_OPTIONS), list(_SCOPE_OPTIONS)
        self.failure = _PERF_IS_MISSING if self._perf is None else None
        """Why there are no samples, with the remedy."""
        self.stacks = Counter[str]()
        """How often each stack was seen in the last run."""

    @contextmanager
    def record(self, pid: int, interval_s: float) -> Iterator[None]:
        """Sample all threads of the process during the block, once in `interval_s` of their CPU."""
        self.stacks = Counter()
        with ExitStack() as cleanup:
            recording = self._start(pid, interval_s, cleanup)
            yield
            if recording is not None:
                self.stacks = fold_perf_stacks(recording.finish(), self._with_main_thread)
                if not self.stacks:
                    self.failure = _explain(recording.printed())

    def _start(self, pid: int, interval_s: float, cleanup: ExitStack) -> _Recording | None:
        """Return a recording that has begun, or None if perf cannot sample."""
        while self._perf is not None and self.failure is None:
            command = _record_command(self._perf, pid, interval_s)
            command += [*self._buffer_options[0], *self._scope_options[0]]
            try:
                recording = _Recording(self._perf, command, cleanup)
            except OSError as error:
                self.failure = f"perf cannot be started ({error.strerror})."
                break
            if recording.has_begun():
                return recording
            printed = recording.printed()
            if _BUFFER_IS_TOO_LARGE in printed and len(self._buffer_options) > 1:
                del self._buffer_options[0]
            elif _is_refusal(printed) and len(self._scope_options) > 1:
                del self._scope_options[0]
            else:
                self.failure = _explain(printed)
        return None


def _record_command(perf: Perf, pid: int, interval_s: float) -> list[str]:
    return [
        *(perf.program, "record", "--event", "cpu-clock", "--count", str(round(interval_s * 1e9))),
        *("--call-graph", f"dwarf,{_STACK_BYTES}", "--pid", str(pid), "--output", "-"),
        # Otherwise perf copies the library to ~/.debug, and takes a second longer to end.
        *("--no-buildid-cache", "--no-bpf-event"),
    ]


def _is_refusal(text: str) -> bool:
    return "perf_event_paranoid" in text or "No permission" in text


def _explain(text: str) -> str:
    """Return why perf has no samples, from what it has printed."""
    if _is_refusal(text):
        level = ""
        with suppress(OSError):
            level = f" (kernel.perf_event_paranoid is {_PARANOID.read_text().strip()})"
        return (
            f"perf is not allowed to sample{level}. To allow it, run `sysctl "
            "kernel.perf_event_paranoid=1`. A container also needs --cap-add PERFMON."
        )
    lines = (line.strip() for line in text.splitlines() if not line.startswith("Events "))
    reasons = [line for line in lines if line not in ("", "Error:")]
    reason = printable(reasons[0]) if reasons else "it gives no reason"
    return (
        f"perf recorded no samples ({reason}). It must be version 5.10 or newer, and match the "
        "kernel."
    )
