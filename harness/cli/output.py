"""Writes a command's output to fit a terminal, and copes with readers that are slow or gone."""

import contextlib
import os
import signal
import sys
from typing import TYPE_CHECKING, NoReturn

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS, INTERRUPTED
from emucoll.harness.reflow import fit_for
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.progress import is_ready_to_write
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.schema import Document, RunWarning
from emucoll.harness.spec.options.remarks import remarks

if TYPE_CHECKING:
    from emucoll.harness.cli.html_report.build import MultiSizeResult

READER_GRACE_S = 1.0
"""The seconds that an interrupted command waits for the reader of its output."""
_STDOUT, _STDERR = 1, 2
_broken_descriptors: set[int] = set()
"""The standard descriptors to which writing has failed."""


def is_stdout_broken() -> bool:
    """Return whether writing to stdout has failed."""
    return _STDOUT in _broken_descriptors


def emit(data: bytes) -> None:
    """Write to stdout. A reader that closes the pipe early causes no error. Raises UsageError for
    any other failure.
    """
    unwritten = memoryview(data)
    try:
        while unwritten:  # with PYTHONUNBUFFERED, a signal or a slow reader ends a write early
            written = sys.stdout.buffer.write(unwritten)
            if written is None:  # the reader has made the pipe non-blocking, and it is full
                is_ready_to_write(sys.stdout, READER_GRACE_S)  # called only to wait for room
            unwritten = unwritten[written or 0 :]
        sys.stdout.buffer.flush()
    except BrokenPipeError, ValueError:  # ValueError: stdout is closed
        _redirect_to_devnull(_STDOUT)
    except OSError as error:
        _redirect_to_devnull(_STDOUT)
        raise UsageError(f"cannot write to stdout: {error.strerror}") from None


def write_stderr(text: str) -> None:
    """Write to stderr without hanging or failing. If its reader is stuck or gone, this text and all
    later ones are dropped.
    """
    if not is_ready_to_write(sys.stderr, READER_GRACE_S):
        _redirect_to_devnull(_STDERR)
        return
    try:
        sys.stderr.write(fit_for(sys.stderr, text))
        sys.stderr.flush()
    except OSError, ValueError:
        _redirect_to_devnull(_STDERR)


def _redirect_to_devnull(descriptor: int) -> None:
    """Connect a descriptor whose reader is gone to /dev/null, so that the interpreter does not fail
    when it writes there at its exit.
    """
    _broken_descriptors.add(descriptor)
    with contextlib.suppress(OSError, ValueError):
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, descriptor)
        os.close(null)


def add_remarks(result: Document) -> None:
    """Put the warnings about the command as a whole, such as how it understood an ambiguous number,
    before the other warnings of `result`. Calling this again adds no duplicates.
    """
    warnings = [RunWarning(code=code, text=text) for code, text in remarks()]
    missing = [warning for warning in warnings if warning not in result.warnings]
    result.warnings = [*missing, *result.warnings]


def finish(result: Document, text: str, as_json: bool, exit_code: int) -> NoReturn:
    """Print `result` as JSON, or else `text`, and end the command with `exit_code`.

    A Ctrl-C or SIGTERM while it prints changes the exit code only if the reader of stdout does not
    take the whole output.
    """
    add_remarks(result)
    document = (
        to_json(result) if as_json else fit_for(sys.stdout, text).encode(errors="backslashreplace")
    )
    if not _emit_interruptibly(document):
        write_stderr(render_failure(failure_result("interrupted while the result was printed")))
        exit_code = INTERRUPTED
    raise SystemExit(exit_code)


class _OutputNotRead(BaseException):
    """Raised when stdout is blocked and the user interrupts the wait."""


def _emit_interruptibly(document: bytes) -> bool:
    """Write to stdout, and return False if the user gave up on a reader that does not read.

    After a first interrupt the reader gets READER_GRACE_S to take the rest; a second one ends the
    wait at once.
    """
    # Signals that are ignored, as under nohup, stay ignored.
    interrupts = [
        signum for signum in INTERRUPT_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
    ]

    def give_up(_signum: int, _frame: object) -> None:
        raise _OutputNotRead

    def start_grace_period(_signum: int, _frame: object) -> None:
        for signum in interrupts:
            signal.signal(signum, give_up)
        signal.setitimer(signal.ITIMER_REAL, READER_GRACE_S)

    try:
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, 0)  # cancels a retry of main._send_soon
        for signum in interrupts:
            signal.signal(signum, start_grace_period)
        try:
            emit(document)
        finally:  # the command is about to end, and no signal may change its exit code
            for signum in (signal.SIGALRM, *interrupts):
                signal.signal(signum, signal.SIG_IGN)
    except _OutputNotRead:
        # The signals are ignored once more, since the exception may have cut the loop above short.
        for signum in (signal.SIGALRM, *interrupts):
            signal.signal(signum, signal.SIG_IGN)
        _redirect_to_devnull(_STDOUT)
        return False
    return True


def try_save_with_chart(result: MultiSizeResult, folder: str | None, chart_file: str) -> bool:
    """Save a result and its chart, if there is a `folder` for them. If that fails, the result gets
    a warning and False is returned.
    """
    if folder is None:
        return True
    from emucoll.harness.cli.html_report.build import render_chart_page  # slow to import
    from emucoll.harness.results.saving import try_save
    from emucoll.harness.results.storage import save_with_chart

    chart = render_chart_page(result)
    return try_save(result, lambda: save_with_chart(result, chart, folder, chart_file))
