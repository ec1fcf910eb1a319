"""Saves results: only one command at a time may write to a folder, since two would mix their files,
and a result that cannot be saved is still printed.
"""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import as_sentence
from emucoll.harness.results.schema import Document, RunError, RunWarning
from emucoll.harness.results.storage import (
    check_writable,
    has_result_set_aside,
    latest_directory,
    settle_directory,
)
from emucoll.harness.spec.options.remarks import remark

EARLIER_RESULT_KEPT = "earlier-result-kept"
"""The code of the warning that a command has not replaced the result in its folder."""
_shared_directory: ContextVar[object] = ContextVar("shared_directory", default=None)
"""The folder that is locked for several runs."""


@contextmanager
def lock_directory(
    directory: str | os.PathLike[str] | None, for_several_runs: bool = False
) -> Iterator[None]:
    """Lock a folder of results while the `with` block runs, so that no other command writes to it;
    do nothing if `directory` is None. The lock is the kernel's (flock), so it ends with this
    process and leaves no file. With `for_several_runs`, the runs within the block share the lock.

    If the block is interrupted or saves no result, the folder keeps its earlier result.

    Raises UsageError if another command has locked the folder, or if it cannot be written to.
    """
    if directory == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")
    with ExitStack() as stack:
        if directory is not None and directory != _shared_directory.get():
            check_writable(directory)
            descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise UsageError(
                    f"another command is writing its results to {os.fspath(directory)!r}. Choose "
                    "another --out, or wait until it has ended."
                ) from None
            except OSError:  # some network file systems cannot lock folders
                pass
            stack.enter_context(_keeping_earlier_result(os.fspath(directory)))
            if for_several_runs:
                stack.callback(_shared_directory.reset, _shared_directory.set(directory))
        yield


@contextmanager
def _keeping_earlier_result(directory: str) -> Iterator[None]:
    was_interrupted = False
    try:
        yield
    except KeyboardInterrupt:
        was_interrupted = True
        raise
    finally:
        if settle_directory(directory, was_interrupted):
            text = f"{directory} keeps its earlier result, because the new one is incomplete."
            if (latest := latest_directory(directory)) != directory:
                text += f" The new files were moved to {latest}."
            remark(text, EARLIER_RESULT_KEPT)


def recover_directory(directory: str | os.PathLike[str]) -> None:
    """Bring back the earlier result of a folder, if the command that set it aside was killed."""
    if has_result_set_aside(directory):
        with suppress(UsageError), lock_directory(directory):  # that command may still be running
            pass


NOT_SAVED = "not-saved"
"""The code of the warning that a result could not be saved."""


def try_save(result: Document, save: Callable[[], object]) -> bool:
    """Save a result by calling `save`, and return whether that worked. If it fails, for example
    because the disk is full, the result gets a warning and is no longer ok, but no error is raised:
    the run may have taken minutes, and its result can still be printed.
    """
    try:
        save()
    except UsageError as error:
        warning = RunWarning(code=NOT_SAVED, text=as_sentence(str(error)))
        result.warnings = [*result.warnings, warning]
        if result.ok:
            result.ok = False
            result.error = RunError(
                code=ErrorCode.NOT_SAVED,
                what=str(error),
                next="Keep this output, because the numbers were not saved anywhere else.",
            )
        return False
    return True


def is_saved(result: Document) -> bool:
    """Return whether the result was saved, that is, `try_save` added no warning to it."""
    return all(warning.code != NOT_SAVED for warning in result.warnings)
