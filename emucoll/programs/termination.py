"""How the process of a rank ends after SIGTERM."""

import asyncio
import dis
import threading
from collections.abc import Callable
from traceback import walk_tb

from emucoll.programs.green import suspend
from emucoll.programs.process import EmulatedProcess
from emucoll.source_files import is_users_file


def exit_handlers(process: EmulatedProcess) -> list[Callable[[], object]]:
    """Return what runs when the process exits by itself, beginning with the last."""
    handlers: list[Callable[[], object]] = process.own(exit_handlers, list)
    return handlers


def is_way_of_leaving(error: BaseException) -> bool:
    """Return whether a process that was asked to end has raised an exception on purpose, as
    torchrun's handler does. An error in a handler or in the cleanup is still a failure.
    """
    if isinstance(error, SystemExit | KeyboardInterrupt | asyncio.CancelledError):
        return True
    if isinstance(error, AssertionError) or error.__traceback__ is None:
        return False
    *_, (frame, _line) = walk_tb(error.__traceback__)
    return is_users_file(frame.f_code.co_filename) and comes_from_raise(error)


def comes_from_raise(error: BaseException) -> bool:
    """Return whether an exception comes from `raise` or `assert`, and not from an operation."""
    last = error.__traceback__
    assert last is not None
    while last.tb_next is not None:
        last = last.tb_next
    return dis.opname[last.tb_frame.f_code.co_code[last.tb_lasti]] == "RAISE_VARARGS"


def exit_in_order(process: EmulatedProcess) -> None:
    """Do what Python does once its main thread has ended. This never returns."""
    assert process.end is not None
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            thread.join()
    handlers = exit_handlers(process)
    while handlers:
        handlers.pop()()
    suspend(process.end())
