"""The child process in which a command simulates the user's code.

The child enforces its own limits (`emucoll.guard`), and reports where it has reached one. A long
call of C code keeps it from that, so the parent watches its CPU time as well, and can get its stack
and end it in any state.
"""

import faulthandler
import fcntl
import os
import re
import select
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from emucoll.harness.runtime.processes.helper import Helper, init_helper
from emucoll.harness.runtime.processes.usage import read_process_cpu_s

ANSWER_CPU_S = 5.0
"""The CPU time in which a child has to react to its limit, or to a request to stop."""
POLL_S = 0.25
_DUMP_STACK = signal.SIGUSR2
_DUMPED_FRAME = re.compile(r'File "(.+)", line (\d+) in (.+)')
_MAX_DUMP_POLLS = 20


class GuardedChild:
    """A helper that calls `init_guarded_child`. It can be replaced by a new one."""

    def __init__(self, start: Callable[[], Helper]) -> None:
        """`start` starts the process. Raises HarnessError."""
        self._start = start
        self.helper = start()
        self._cpu_s = 0.0

    def __enter__(self) -> GuardedChild:
        """Return the child itself."""
        return self

    def __exit__(self, *error: Any) -> None:
        """See Helper."""
        self.helper.__exit__(*error)

    def kill(self) -> None:
        """End the process at once, and close its pipes."""
        self.helper.kill()
        self.helper.__exit__(None)

    def restart(self) -> None:
        """Replace the process, which leaves nothing of its ranks behind. Raises HarnessError."""
        self.kill()
        self.helper, self._cpu_s = self._start(), 0.0

    @property
    def cpu_s(self) -> float:
        """The CPU time of the process. Other load on the machine does not change that."""
        with suppress(OSError):  # it has just ended
            self._cpu_s = read_process_cpu_s(self.helper.pid)
        return self._cpu_s

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.helper.is_alive():
            os.kill(self.helper.pid, number)

    def dump_stack(self) -> list[tuple[str, int, str]]:
        """Return the file, the line and the function of each frame, the innermost first."""
        start = len(self.helper.log(0))
        self.send_signal(_DUMP_STACK)
        dump = b""
        for _ in range(_MAX_DUMP_POLLS):  # until the dump has begun, and then stopped growing
            self.helper.has_output_within(POLL_S)
            earlier, dump = dump, self.helper.log(start)
            if dump and dump == earlier:
                break
        frames = _DUMPED_FRAME.findall(dump.decode(errors="replace"))
        return [(file, int(line), function) for file, line, function in frames]


def init_guarded_child() -> None:
    """Prepare the process of a GuardedChild; to be called first."""
    init_helper()
    # On a busy machine, the signal often reaches an idle thread of a library, which has no stack.
    faulthandler.register(_DUMP_STACK, all_threads=True)
    with suppress(OSError):  # if memory runs out all the same, this process is the one to end
        Path("/proc/self/oom_score_adj").write_text("1000")


@contextmanager
def ending_with_parent() -> Iterator[None]:
    """Let the kernel send SIGIO, which ends this process, if the other end of stdin is closed
    before or during the block. The parent must send nothing meanwhile.
    """
    flags = fcntl.fcntl(0, fcntl.F_GETFL)
    fcntl.fcntl(0, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(0, fcntl.F_SETFL, flags | os.O_ASYNC)
    # The kernel does not signal a pipe that was closed earlier, as during this process's imports.
    hang_up = select.poll()
    hang_up.register(0, select.POLLHUP)
    if hang_up.poll(0):
        signal.raise_signal(signal.SIGIO)
    try:
        yield
    finally:
        fcntl.fcntl(0, fcntl.F_SETFL, flags)
