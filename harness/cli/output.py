"""Ends a command: prints its result to stdout and the reason of a failure to stderr, and sets the
exit code.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from emucoll.errors import EmucollError, HarnessError, Undecided, UsageError
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS, INTERRUPTED, exit_code_of
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.progress import Progress, is_ready_to_write
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.schema import (
    Document,
    RunFailed,
    RunResult,
    RunWarning,
    error_from_exception,
    failure_result,
)
from emucoll.harness.spec.options.remarks import remarks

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
    rest = memoryview(data)
    try:
        while rest:  # with PYTHONUNBUFFERED, a signal or a slow reader ends a write early
            written = sys.stdout.buffer.write(rest)
            if written is None:  # the reader has made the pipe non-blocking, and it is full
                is_ready_to_write(sys.stdout, READER_GRACE_S)
            rest = rest[written or 0 :]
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
    result.warnings = [*(new for new in warnings if new not in result.warnings), *result.warnings]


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
        """Stop waiting for the reader."""
        raise _OutputNotRead

    def wait_for_reader(_number: int, _frame: object) -> None:
        """Give the reader READER_GRACE_S more, or less if another signal comes."""
        for number in signals:
            signal.signal(number, give_up)
        signal.setitimer(signal.ITIMER_REAL, READER_GRACE_S)

    try:
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, 0)  # stops _raise_after_import
        for number in signals:
            signal.signal(number, wait_for_reader)
        try:
            emit(document)
        finally:
            for number in (signal.SIGALRM, *signals):
                signal.signal(number, signal.SIG_IGN)
    except _OutputNotRead:
        for number in (signal.SIGALRM, *signals):
            signal.signal(number, signal.SIG_IGN)
        _redirect_to_devnull(1)
        return False
    return True


@contextmanager
def exit_on_error(
    as_json: bool,
    document: Callable[[RunResult], Document],
    progress: Progress | None = None,
    known: Callable[[], str] = str,
) -> Iterator[None]:
    """Report any error in this block that a user, the machine or a run can cause, and end the
    command.

    `document` turns the failed result into the command's JSON document. `known` returns text about
    what is known in spite of the failure, which is printed to stdout.
    """
    try:
        yield
    except RunFailed as error:
        failed = error.result
    except (UsageError, HarnessError, Undecided) as error:
        failed = _failed_result(error)
    else:
        return
    finally:
        if progress is not None:
            progress.close()
    if not as_json:
        write_stderr(render_failure(failed))
    made = document(failed)
    finish(made, known(), as_json, failed.exit_code)


def _failed_result(error: EmucollError) -> RunResult:
    """Return the failed result of a command that could not begin its work."""
    why = error_from_exception(error)
    return failure_result(why.what, evidence=why.evidence, exit_code=exit_code_of(error))
