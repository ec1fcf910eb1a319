"""Writes a command's output, and copes with readers that are slow, stopped or gone."""

import contextlib
import os
import signal
import sys
from typing import TYPE_CHECKING, NoReturn

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS, INTERRUPTED
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.progress import is_ready_to_write
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.schema import Document, RunWarning, failure_result
from emucoll.harness.spec.options.remarks import remarks

if TYPE_CHECKING:
    from emucoll.harness.cli.html_report.build import MultiSizeResult

READER_GRACE_S = 1.0
"""The seconds that an interrupted command waits for the reader of its output."""
_broken_descriptors: set[int] = set()
"""The standard descriptors to which writing has failed."""


def is_stdout_broken() -> bool:
    """Return whether writing to stdout has failed."""
    return 1 in _broken_descriptors


def emit(data: bytes) -> None:
    """Write to stdout. A reader that closes the pipe early causes no error. Raises UsageError for
    any other failure.
    """
    unwritten = memoryview(data)
    try:
        while unwritten:  # with PYTHONUNBUFFERED, a signal or a slow reader ends a write early
            written = sys.stdout.buffer.write(unwritten)
            if written is None:  # the reader has made the pipe non-blocking, and it is full
                is_ready_to_write(sys.stdout, READER_GRACE_S)
            unwritten = unwritten[written or 0 :]
        sys.stdout.buffer.flush()
    except (BrokenPipeError, ValueError):
        _redirect_to_devnull(1)
    except OSError as error:
        _redirect_to_devnull(1)
        raise UsageError(f"cannot write to stdout: {error.strerror}") from None


def write_stderr(text: str) -> None:
    """Write to stderr. Text that its reader does not take is dropped."""
    if not is_ready_to_write(sys.stderr, READER_GRACE_S):
        _redirect_to_devnull(2)
        return
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except (OSError, ValueError):
        _redirect_to_devnull(2)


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
    """Put the running command's remarks before the other warnings of `result`, once."""
    warnings = [RunWarning(code=code, text=text) for code, text in remarks()]
    missing = [warning for warning in warnings if warning not in result.warnings]
    result.warnings = [*missing, *result.warnings]


def finish(result: Document, text: str, as_json: bool, exit_code: int) -> NoReturn:
    """Print the result and end the command.

    A Ctrl-C or SIGTERM does not matter any more if the reader takes the whole document: the exit
    code is that of the result. Otherwise the command counts as interrupted.
    """
    add_remarks(result)
    document = to_json(result) if as_json else text.encode(errors="backslashreplace")
    if not _emit_interruptibly(document):
        write_stderr(render_failure(failure_result("interrupted while the result was printed")))
        exit_code = INTERRUPTED
    raise SystemExit(exit_code)


class _OutputNotRead(BaseException):
    """Raised when stdout is blocked and the user interrupts the wait."""


def _emit_interruptibly(document: bytes) -> bool:
    """Write to stdout, and return whether the reader has taken everything.

    After a signal the reader gets READER_GRACE_S more; a second signal ends the wait at once.
    """
    signals = [
        number for number in INTERRUPT_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN
    ]

    def give_up(_number: int, _frame: object) -> None:
        raise _OutputNotRead

    def wait_for_reader(_number: int, _frame: object) -> None:
        for number in signals:
            signal.signal(number, give_up)
        signal.setitimer(signal.ITIMER_REAL, READER_GRACE_S)

    try:
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, 0)  # cancels a retry of main._raise_after_import
        for number in signals:
            signal.signal(number, wait_for_reader)
        try:
            emit(document)
        finally:
            for number in (signal.SIGALRM, *signals):
                signal.signal(number, signal.SIG_IGN)
    except _OutputNotRead:
        # Once more, since the exception may have interrupted the loop above.
        for number in (signal.SIGALRM, *signals):
            signal.signal(number, signal.SIG_IGN)
        _redirect_to_devnull(1)
        return False
    return True


def try_save_with_chart(result: "MultiSizeResult", folder: str | None, chart_file: str) -> bool:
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
