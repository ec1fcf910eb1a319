"""The entry point of the command line. It prepares signals and standard streams before anything
else is imported.

Whatever happens, `--json` prints one document, and the exit code is one of
emucoll.harness.exit_codes.
"""

import atexit
import gc
import os
import signal
import sys
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from emucoll.harness.exit_codes import INTERRUPT_SIGNALS, INTERRUPTED

_RETRY_S, _MAX_RETRIES = 0.01, 500
"""After a Ctrl-C during an import, the seconds between two checks whether the import is over, and
the most checks.
"""


def main() -> None:
    """Run the command in `sys.argv`, and end by SystemExit.

    An interrupted simulation that was abandoned would take long to free. In that case the process
    ends at once instead.
    """
    try:
        _main()
    except SystemExit as exit_request:
        from emucoll.harness.runtime.processes import skip_cleanup

        if skip_cleanup.has_abandoned():
            _end_at_once(exit_request.code if isinstance(exit_request.code, int) else 1)
        raise


def _end_at_once(exit_code: int) -> NoReturn:
    """End the process without freeing its objects, which can take long."""
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(exit_code)


def _main() -> None:
    """Prepare the process, import the commands, and run one of them."""
    _open_standard_streams()
    for signum in INTERRUPT_SIGNALS:
        if signal.getsignal(signum) is not signal.SIG_IGN:  # as under nohup
            signal.signal(signum, _interrupt)
    sys.unraisablehook = _repeat_lost_interrupt
    # A Ctrl-C during the imports has to wait: an interrupted import cannot be repeated.
    signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPT_SIGNALS)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # more threads would only spin
    gc.disable()  # importing a thousand modules leaves nothing to collect
    from emucoll.harness.cli import commands
    from emucoll.harness.runtime.processes.forkserver import serve
    from emucoll.harness.runtime.processes.skip_cleanup import allow_abandoning

    allow_abandoning()
    gc.freeze()
    gc.enable()
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPT_SIGNALS)
        control = commands.run_command()
    except KeyboardInterrupt:
        commands.fail("interrupted before there was a result", INTERRUPTED)
    serve(control)


def _interrupt(signum: int, frame: FrameType | None) -> None:
    """Handle the first Ctrl-C or SIGTERM outside a run; later ones are ignored."""
    for interrupt in INTERRUPT_SIGNALS:
        if signal.getsignal(interrupt) is _interrupt:
            signal.signal(interrupt, _ignore_signal)
    # The signal is SIGALRM if _repeat_lost_interrupt has scheduled this call.
    signum = signum if signum in INTERRUPT_SIGNALS else signal.SIGINT
    _raise_after_import(signum, frame, _MAX_RETRIES)


def _ignore_signal(_number: int, _frame: FrameType | None) -> None:
    """Handle the signals that follow the first one, by doing nothing."""


def _raise_after_import(signum: int, frame: FrameType | None, retries: int) -> None:
    """Raise KeyboardInterrupt, but not during an import.

    A module whose import was interrupted cannot be imported again, and the report about the
    interrupt may need it. During an import this function calls itself again a little later, at
    most `retries` times.
    """
    if retries and _is_importing(frame):
        signal.signal(
            signal.SIGALRM,
            lambda _, later_frame: _raise_after_import(signum, later_frame, retries - 1),
        )
        signal.setitimer(signal.ITIMER_REAL, _RETRY_S)
        return
    if signal.getsignal(signum) in (_ignore_signal, signal.SIG_IGN):
        raise KeyboardInterrupt
    signal.raise_signal(signum)  # a run has begun meanwhile, and has its own handler


def _is_importing(frame: FrameType | None) -> bool:
    """Return whether `frame` was called by an import."""
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False


def _repeat_lost_interrupt(unraisable: "sys.UnraisableHookArgs") -> None:
    """Repeat a Ctrl-C that Python has swallowed.

    An exception that is raised while an object is finalized is only printed. A KeyboardInterrupt is
    raised again in a moment.
    """
    if unraisable.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(unraisable)
        return
    signal.signal(signal.SIGALRM, _interrupt)
    signal.setitimer(signal.ITIMER_REAL, _RETRY_S)


def _open_standard_streams() -> None:
    """Open /dev/null in place of a closed stdin, stdout or stderr.

    Otherwise the next socket would get the number of the closed stream, and printed text would go
    to its peer.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115


if __name__ == "__main__":
    main()
