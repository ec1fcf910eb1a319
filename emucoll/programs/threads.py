"""The threads of a rank: starting and joining them, and what `threading` says about them."""

import _thread
import asyncio
import importlib
import itertools
import os
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from types import CodeType, FrameType, ModuleType, SimpleNamespace
from typing import Any

from greenlet import GreenletExit

from emucoll.programs import signals
from emucoll.programs.calls import STARTED_AT, users_line
from emucoll.programs.green import GreenThread, current_thread, run_thread, thread_ident
from emucoll.programs.locks import Lock
from emucoll.programs.modules import copy_modules_if_imported_by
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import CURRENT, EmulatedProcess, Stopped
from emucoll.programs.thread_locals import free_values
from emucoll.source_files import is_users_file

_RUNNING = "_emucoll_running"
"""The attribute of a `Thread` that a rank has started: a Lock that is held until it has ended."""
_UNLISTED = "_emucoll_unlisted"
"""The attribute of a thread of `_thread` that `threading` does not know of yet."""
_ONE_REAL_THREAD = "all threads of a worker's ranks run in one real thread"
_REAL_THREAD_MODULE = SimpleNamespace(**vars(_thread))
_real_start_new_thread = _thread.start_new_thread
_real_daemon: Any = vars(threading.Thread)["daemon"]


def patch_threads(patches: Patches) -> None:
    """Let the threads that ranks start be greenlets."""
    # Imports keep the real locks and identities. A rank that waits while it imports its own copy of
    # a module would otherwise keep all other ranks from importing theirs.
    patches.set(vars(importlib)["_bootstrap"], "_thread", _REAL_THREAD_MODULE)
    patches.rebind(
        [
            Redirect(_real_start_new_thread, _start_new_thread),
            Redirect(_thread._count, lambda process: len(_other_threads(process))),
            Redirect(threading.get_ident, thread_ident),
            Redirect(threading.get_native_id, lambda process: _own_handle(process).native_id),
            Redirect(threading.current_thread, _current_thread),
            Redirect(threading.main_thread, _main_thread),
            Redirect(threading.enumerate, _enumerate),
            Redirect(threading.active_count, lambda process: len(_enumerate(process))),
            Redirect(vars(threading)["_newname"], _new_name),
            Redirect(sys._current_frames, _current_frames),
            Redirect(Context, _new_context),
            *(
                Redirect(real, refuse(f"threading.{real.__name__}", _ONE_REAL_THREAD))
                for real in (threading.settrace, threading.setprofile)
            ),
        ]
    )
    patches.method(threading.Thread, "start", _start)
    patches.method(threading.Thread, "join", _join)
    patches.method(threading.Thread, "is_alive", _is_alive)
    patches.method(threading.Thread, "__repr__", _describe)
    patches.set(threading.Thread, "daemon", _real_daemon.setter(_set_daemon))
    pool_numbers = Redirect(vars(ThreadPoolExecutor)["_counter"], partial(_next_number, "pool"))
    patches.set(ThreadPoolExecutor, "_counter", pool_numbers)
    patches.callback(setattr, threading, "__class__", type(threading))
    threading.__class__ = _ThreadingModule


class _ThreadingModule(ModuleType):
    """The class of the module `threading` while a program runs: each rank has its own hook."""

    @property
    def excepthook(self) -> Any:
        process = CURRENT.get()
        return (process and _own_excepthook(process)) or vars(self)["excepthook"]

    @excepthook.setter
    def excepthook(self, hook: object) -> None:
        if (process := CURRENT.get()) is not None:
            is_default = hook is vars(self)["excepthook"] or hook is threading.__excepthook__
            process.own(_ThreadingModule, dict)["excepthook"] = None if is_default else hook
        elif not copy_modules_if_imported_by(sys._getframe(1)):
            vars(self)["excepthook"] = hook


def _own_excepthook(process: EmulatedProcess) -> Any:
    return process.own(_ThreadingModule, dict).get("excepthook")


def _new_context(process: EmulatedProcess) -> Context:
    """Return a context that is empty but for the rank, whose code would else not be emulated."""
    context = Context()
    context.run(CURRENT.set, process)
    return context


def _next_number(kind: str, process: EmulatedProcess) -> int:
    """Return 0, 1, 2 and so on, for each kind of thing that a real process numbers."""
    return next(process.own((_next_number, kind), itertools.count))  # type: ignore[no-any-return]


def _new_name(process: EmulatedProcess, template: str) -> str:
    return template % (_next_number("name", process) + 1)


def _other_threads(process: EmulatedProcess) -> dict[GreenThread, Any]:
    """Return the running threads other than the main one, each with its `threading.Thread`."""
    return process.own(_other_threads, dict)  # type: ignore[no-any-return]


def has_threads_to_join(process: EmulatedProcess) -> bool:
    """Return whether Python would wait for another thread before the process exits."""
    handles = (process.private or {}).get(_other_threads, {}).values()
    return any(not handle.daemon for handle in handles)


def _enumerate(process: EmulatedProcess) -> list[threading.Thread]:
    listed = (
        handle for handle in _other_threads(process).values() if _UNLISTED not in vars(handle)
    )
    return [_main_thread(process), *listed]


def _about_to_run() -> FrameType:
    """Return a frame for a thread that has been started, but has not had its first turn."""
    return sys._getframe()


def _current_frames(process: EmulatedProcess) -> dict[int, FrameType]:
    threads = [process.own(_current_frames, current_thread), *_other_threads(process)]
    alive = (thread for thread in threads if thread is not None and not thread.dead)
    frames = {thread.ident: thread.gr_frame or _about_to_run() for thread in alive}
    return frames | {thread_ident(process): sys._getframe(2)}  # the caller of the Redirect


def _own_handle(process: EmulatedProcess) -> Any:
    thread = current_thread()
    return _main_thread(process) if thread is None or thread.is_main else thread.handle


def _current_thread(process: EmulatedProcess) -> Any:
    handle = _own_handle(process)
    if vars(handle).pop(_UNLISTED, False):
        handle.name = _new_name(process, "Dummy-%d")
    return handle


def _main_thread(process: EmulatedProcess) -> Any:
    if process.main_thread is None:
        # Programs recognize the main thread by its class, whose constructor would register it.
        handle = process.main_thread = object.__new__(vars(threading)["_MainThread"])
        threading.Thread.__init__(handle, name="MainThread", daemon=False)
        _mark_started(handle, process.main_ident, os.getpid())
    return process.main_thread


def _mark_started(handle: threading.Thread, ident: int, native_id: int) -> None:
    running = Lock()
    running.acquire()
    vars(handle).update({_RUNNING: running, "_ident": ident, "_native_id": native_id})


def _start(process: EmulatedProcess, _original: object, handle: threading.Thread) -> None:
    state = vars(handle)
    if not state.get("_initialized"):
        raise RuntimeError("thread.__init__() not called")
    if _RUNNING in state:
        raise RuntimeError("threads can only be started once")
    # Finalizers and exit handlers join threads outside of any rank, where nothing can be waited
    # for, and where Python's own `join` would complain of a thread that it has never started.
    handle_type = type(handle)
    state["join"] = lambda *arguments, **keywords: (
        None if CURRENT.get() is None else handle_type.join(handle, *arguments, **keywords)
    )
    process.own(_current_frames, current_thread)  # a rank's first thread is started by its main one
    thread = GreenThread(process, handle)
    _mark_started(handle, thread.ident, os.getpid() + 1 + _next_number("native id", process))
    _other_threads(process)[thread] = handle
    process.start_task(_run(thread, handle, users_line()))


def _start_new_thread(
    _process: EmulatedProcess, function: Callable[..., object], arguments: Any, *keywords: Any
) -> int | None:
    is_valid = callable(function) and isinstance(arguments, tuple)
    if not is_valid or [isinstance(each, dict) for each in keywords] not in ([], [True]):
        return _real_start_new_thread(function, arguments, *keywords)  # raises Python's own error
    handle = threading.Thread(None, function, "Dummy", arguments, *keywords, daemon=True)
    vars(handle)[_UNLISTED] = True
    handle.start()
    return handle.ident


def call_program(function: Callable[..., object], *arguments: object) -> object:
    """Call a thread's function. A BaseException of the program's becomes a RuntimeError, since it
    would otherwise pass for an interruption of emucoll itself.
    """
    try:
        return function(*arguments)
    except StopIteration as error:
        thread = current_thread()
        if thread is None or not thread.is_main:
            raise
        # The coroutine that drives the thread would replace it, and lose the program's line.
        failure = RuntimeError("the program has raised StopIteration")
        raise failure.with_traceback(error.__traceback__) from None
    except Exception, SystemExit, Stopped, GreenletExit:
        raise
    except BaseException as error:
        thread = current_thread()
        if isinstance(error, asyncio.CancelledError) and thread is not None and thread.is_main:
            raise RuntimeError("the program's main task was cancelled") from error
        raised_in = traceback.extract_tb(error.__traceback__)[-1].filename
        is_programs = is_users_file(raised_in) or raised_in == signals.__file__
        if isinstance(error, KeyboardInterrupt) and not is_programs:
            raise  # emucoll's handler of Ctrl-C has raised it
        text = "".join(traceback.format_exception_only(error)).strip()
        failure = RuntimeError(f"the program has raised {text}")
        raise failure.with_traceback(error.__traceback__) from None


async def _run(thread: GreenThread, handle: threading.Thread, line: tuple[CodeType, int]) -> None:
    process = thread.process

    def run() -> None:
        STARTED_AT.set(line)
        try:
            call_program(handle.run)
        except (Exception, SystemExit) as error:
            if (hook := _own_excepthook(process)) is None:
                raise
            hook(threading.ExceptHookArgs([type(error), error, error.__traceback__, handle]))
        finally:
            free_values(process)

    try:
        await run_thread(thread, run)
    except SystemExit:  # this ends only its thread, as in a real process
        pass
    except (Exception, Stopped) as error:
        process.fail(error)
    finally:
        del _other_threads(process)[thread]
        vars(handle)[_RUNNING].release()


def _join(
    process: EmulatedProcess, original: Any, handle: threading.Thread, timeout: float | None = None
) -> None:
    running: Lock | None = vars(handle).get(_RUNNING)
    if running is None:
        original(handle, timeout)
    elif handle is _own_handle(process):
        raise RuntimeError("cannot join current thread")
    elif running.acquire(timeout=-1 if timeout is None else max(timeout, 0)):
        running.release()


def _is_alive(_process: EmulatedProcess, original: Any, handle: threading.Thread) -> bool:
    running: Lock | None = vars(handle).get(_RUNNING)
    return bool(original(handle)) if running is None else running.locked()


def _describe(_process: EmulatedProcess, original: Any, handle: threading.Thread) -> str:
    text: str = original(handle)
    if (running := vars(handle).get(_RUNNING)) is None:
        return text
    name, _, rest = text.rpartition(", initial")  # Python has not started it
    return f"{name}, {'started' if running.locked() else 'stopped'}{rest}"


def _set_daemon(handle: threading.Thread, is_daemon: bool) -> None:
    if _RUNNING in vars(handle):
        raise RuntimeError("cannot set daemon status of active thread")
    _real_daemon.fset(handle, is_daemon)
