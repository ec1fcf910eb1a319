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
from types import FrameType
from typing import TYPE_CHECKING

from emucoll.harness.exit_codes import INTERRUPT_SIGNALS

if TYPE_CHECKING:
    import socket

_RETRY_S = 0.01
"""After a Ctrl-C during an import, the seconds between two checks whether the import is over."""
_retries_left = 500
"""An import that outlasts this many checks is interrupted after all."""


def main() -> None:
    """Run the command in `sys.argv`, and end by SystemExit.

    The interpreter does not free the process's objects at the end, unless a user's code may need
    that. An interrupted simulation is not freed even then.
    """
    try:
        fork_server_socket = _run_command()
    except SystemExit as exit_request:
        from emucoll.harness.runtime.processes import skip_cleanup

        exit_code = exit_request.code or 0
        if skip_cleanup.has_abandoned():
            skip_cleanup.end_at_once(exit_code if isinstance(exit_code, int) else 1)
        if isinstance(exit_code, int) and not skip_cleanup.needs_normal_exit():
            # As an exit handler it lets threads end, and a profiler around `main` write its file.
            atexit.register(skip_cleanup.end_at_once, exit_code)
        raise
    # Only the fork server that the command has forked gets here.
    from emucoll.harness.runtime.processes.forkserver import serve

    serve(fork_server_socket)


def _run_command() -> socket.socket:
    """Prepare the process, import the commands, and run one of them. Ends by SystemExit, and
    returns only in the fork server, with the socket on which that receives its requests.
    """
    _open_standard_streams()
    for signum in INTERRUPT_SIGNALS:
        # A signal that is ignored already, as SIGHUP is under nohup, stays ignored.
        if signal.getsignal(signum) is not signal.SIG_IGN:
            signal.signal(signum, _handle_first_interrupt)
    sys.unraisablehook = _repeat_lost_interrupt
    # A Ctrl-C during the imports has to wait: an interrupted import cannot be repeated.
    signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPT_SIGNALS)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # numpy's extra threads would only spin
    gc.disable()  # importing a thousand modules leaves nothing to collect
    from emucoll.harness.cli import commands
    from emucoll.harness.results.failures import interrupted_result
    from emucoll.harness.runtime.processes import file_protection, skip_cleanup

    file_protection.protect_files()
    # This process ends after an interrupt, so a simulation need not be freed.
    skip_cleanup.allow_abandoning()
    gc.freeze()  # later collections skip all that was imported
    skip_cleanup.collect_garbage_rarely()
    gc.enable()
    stdout = sys.stdout
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPT_SIGNALS)
        return commands.run_command()
    except KeyboardInterrupt:
        sys.stdout = stdout  # the interrupt may have come just as a redirection was to be undone
        commands.fail(interrupted_result("interrupted before there was a result"))


def _handle_first_interrupt(signum: int, frame: FrameType | None) -> None:
    """Turn the first Ctrl-C, SIGTERM or SIGHUP outside a run into KeyboardInterrupt, and ignore
    those that follow.

    During an import, the signal is sent again a little later instead. A module whose import was
    interrupted cannot be imported again, and the report about the interrupt may need it.
    """
    global _retries_left
    if _retries_left and _is_importing(frame):
        _retries_left -= 1
        # This handler stays installed, since code that postpones the signal hands it back here.
        _send_soon(signum)
        return
    for interrupt in INTERRUPT_SIGNALS:
        if signal.getsignal(interrupt) is _handle_first_interrupt:
            signal.signal(interrupt, _ignore_signal)
    raise KeyboardInterrupt


def _ignore_signal(_number: int, _frame: FrameType | None) -> None:
    """Handle the signals that follow the first one, by doing nothing."""


def _send_soon(signum: int) -> None:
    """Send a signal to this process in a moment. A run that begins meanwhile installs its own
    handler, which then gets the signal.
    """
    signal.signal(signal.SIGALRM, lambda *_: signal.raise_signal(signum))
    signal.setitimer(signal.ITIMER_REAL, _RETRY_S)


def _is_importing(frame: FrameType | None) -> bool:
    """Return whether `frame` was called by an import."""
    while frame is not None:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False


def _repeat_lost_interrupt(unraisable: sys.UnraisableHookArgs) -> None:
    """Repeat a Ctrl-C that Python has swallowed; this is `sys.unraisablehook`.

    An exception that is raised while an object is finalized is only printed. If it is a
    KeyboardInterrupt, a timer raises it again in a moment.
    """
    if unraisable.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(unraisable)
        return
    handled = [each for each in INTERRUPT_SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
    for signum in handled:
        if signal.getsignal(signum) is _ignore_signal:
            signal.signal(signum, _handle_first_interrupt)
    if handled:
        _send_soon(handled[0])


def _open_standard_streams() -> None:
    """Open /dev/null in place of a closed stdin, stdout or stderr.

    Otherwise the next socket would get the number of the closed stream, and printed text would go
    to its peer.
    """
    for descriptor in range(3):  # stdin, stdout, stderr
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free
    # Python has set a stream to None if its descriptor was closed at the start.
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115


if __name__ == "__main__":
    main()
