"""How the process of a rank ends after SIGTERM."""

import asyncio
import atexit
import dis
import sys
import threading
from collections.abc import Callable
from concurrent.futures import thread as thread_pools
from functools import partial
from traceback import walk_tb
from typing import Any

from emucoll.programs.green import suspend
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import EmulatedProcess
from emucoll.programs.usage import calling_line
from emucoll.source_files import is_own_file, is_users_file


def exit_handlers(process: EmulatedProcess) -> list[Callable[[], object]]:
    """Return what runs when the process exits by itself, beginning with the last."""
    handlers: list[Callable[[], object]] = process.own(exit_handlers, list)
    return handlers


def patch_exit_handlers(patches: Patches) -> None:
    """Give each rank its own exit handlers, in runs in which SIGTERM may end one."""
    real_register, real_unregister = atexit.register, atexit.unregister

    def register(process: EmulatedProcess, function: Any, /, *rest: Any, **options: Any) -> Any:
        handler = partial(function, *rest, **options)
        if process.shared.sends_signals and keep_exit_handler(process, handler):
            return function
        return real_register(function, *rest, **options)

    def unregister(process: EmulatedProcess, function: Any, /) -> None:
        handlers = exit_handlers(process)
        handlers[:] = [other for other in handlers if getattr(other, "func", None) != function]
        real_unregister(function)

    patches.rebind([Redirect(real_register, register), Redirect(real_unregister, unregister)])


def keep_exit_handler(process: EmulatedProcess, handler: Callable[[], object]) -> bool:
    """Keep a handler that the user's own code is registering, and return whether it is one. That of
    a library would clean up for all ranks, since they share the library.
    """
    caller = sys._getframe(1)
    while caller.f_back and caller.f_globals.get("__name__", "").startswith("emucoll."):
        caller = caller.f_back
    if not is_own_file(caller.f_code.co_filename):
        return False
    process.shared.usage.exit_handlers.add(calling_line())
    exit_handlers(process).append(handler)
    return True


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
    # A pool finishes the work that it has, and its idle threads are woken.
    for thread in threading.enumerate():
        is_of_pool = thread in thread_pools._threads_queues
        if is_of_pool and (pool := vars(thread)["_args"][0]()) is not None:
            pool.shutdown(wait=False)
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            thread.join()
    handlers = exit_handlers(process)
    while handlers:
        handlers.pop()()
    suspend(process.end())
