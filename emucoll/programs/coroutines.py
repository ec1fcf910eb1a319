"""Runs a rank's `async def main`, and gives the asyncio code of any program a loop of its rank."""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import Any

from greenlet import getcurrent

from emucoll.programs.counted_call import counted_call, is_being_counted
from emucoll.programs.green import GreenThread, current_thread, run_thread
from emucoll.programs.network_loop import NetworkLoop
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import EmulatedProcess, Stopped
from emucoll.programs.rank_loop import RankLoop
from emucoll.programs.signals import is_main_thread
from emucoll.source_files import is_users_file

_READS = ("read", "readline", "readuntil", "readexactly")
_real_sleep, _real_all_tasks = asyncio.sleep, asyncio.all_tasks
_real_current_task = asyncio.current_task


def run_main(process: EmulatedProcess, main: Callable[..., Any], *arguments: int) -> object:
    """Run a coroutine function as `asyncio.run` does. The servers and tasks that it leaves go on
    in another thread, until all ranks have returned.
    """
    loop = NetworkLoop(process)
    try:
        result = loop.run_until_complete(main(*arguments))
    except BaseException as error:
        # The tasks get to run when they are cancelled, and must not change what is reported.
        if isinstance(error, Exception | Stopped) and process.end is None:
            process.fail(error)
        loop.end(error)
        raise
    if loop.has_work:
        process.shared.before_end.append(loop.report_unseen_exceptions)
        process.start_task(_keep_running(loop))
    else:
        loop.close()
    return result


async def _keep_running(loop: RankLoop) -> None:
    def run() -> None:
        try:
            loop.run_forever()
        finally:
            loop.end(sys.exception())

    try:
        await run_thread(GreenThread(loop.process, threading.main_thread()), run)
    except SystemExit as request:
        if request.code not in (None, 0):
            loop.process.fail(request)
    except (Exception, Stopped) as error:
        loop.process.fail(error)


def patch_asyncio(patches: Patches) -> None:
    """Let the loops that a rank makes be its own, and count what its coroutines wait for."""
    patches.rebind(
        [
            Redirect(asyncio.new_event_loop, NetworkLoop),
            Redirect(asyncio.set_event_loop, _set_event_loop),
            Redirect(asyncio.get_event_loop, _get_event_loop),
            Redirect(_real_all_tasks, _all_tasks),
            Redirect(_real_sleep, _sleep),
        ]
    )
    # `asyncio.run` calls this to check for a running loop, and must not see the worker's.
    patches.set(asyncio.events, "_get_running_loop", _running_loop)
    # Outside of a rank's loop these would find the worker's. asyncio itself calls them often, and
    # through other names, which stay as they are.
    for name in ("get_running_loop", "current_task", "create_task"):
        patches.set(asyncio, name, _needing_a_loop(getattr(asyncio, name)))
    _patch_other_loops(patches)
    for name in _READS:
        patches.method(asyncio.StreamReader, name, partial(_call_stream, "read"))
    patches.method(asyncio.StreamWriter, "drain", partial(_call_stream, "drain"))


def _needing_a_loop(real: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(real)
    def call(*arguments: Any, **keywords: Any) -> Any:
        thread = getcurrent()
        if type(thread) is GreenThread and thread.loop is None:
            names_a_loop = real is _real_current_task and any((*arguments, *keywords.values()))
            if not names_a_loop and is_users_file(sys._getframe(1).f_code.co_filename):
                raise RuntimeError("no running event loop")
        return real(*arguments, **keywords)

    return call


def _patch_other_loops(patches: Patches) -> None:
    """Let policies and uvloop hand out the rank's loops, and refuse to run any other loop."""
    policy = asyncio.events._BaseDefaultEventLoopPolicy
    patches.method(policy, "new_event_loop", lambda process, *_: NetworkLoop(process))
    patches.method(policy, "get_event_loop", lambda process, *_: _get_event_loop(process))
    patches.method(
        policy, "set_event_loop", lambda process, _, __, loop: _set_event_loop(process, loop)
    )
    classes = {"asyncio.SelectorEventLoop": asyncio.SelectorEventLoop}
    with suppress(ImportError):  # it does not exist for every platform
        uvloop = import_module("uvloop")
        classes["uvloop.Loop"] = uvloop.Loop
        patches.rebind(
            [
                Redirect(uvloop.new_event_loop, NetworkLoop),
                Redirect(
                    uvloop.run, lambda _, main, debug=None, **__: asyncio.run(main, debug=debug)
                ),
            ]
        )
    for name, cls in classes.items():
        refusal = refuse(name, "it would stop all ranks of the worker; use asyncio.run")
        for method in ("run_forever", "run_until_complete"):
            patches.method(cls, method, refusal)


def _running_loop() -> Any:
    thread = current_thread()
    return asyncio._get_running_loop() if thread is None else thread.loop


def _set_event_loop(process: EmulatedProcess, loop: RankLoop | None) -> None:
    process.own(_set_event_loop, dict)[current_thread()] = loop


def _get_event_loop(process: EmulatedProcess) -> Any:
    if (running := _running_loop()) is not None:
        return running
    loops, thread = process.own(_set_event_loop, dict), current_thread()
    if thread not in loops and is_main_thread(process):
        loops[thread] = NetworkLoop(process)
    if loops.get(thread) is None:
        name = threading.current_thread().name
        raise RuntimeError(f"There is no current event loop in thread {name!r}.")
    return loops[thread]


def _all_tasks(_process: EmulatedProcess, loop: Any = None) -> set[asyncio.Task[Any]]:
    """Return a loop's tasks. asyncio would look through those of all ranks."""
    if (loop := loop or _running_loop()) is None:
        raise RuntimeError("no running event loop")
    if isinstance(loop, RankLoop):
        return {task for task in loop.tasks if not task.done()}
    return _real_all_tasks(loop)


def _sleep(process: EmulatedProcess, delay: float, result: object = None) -> Any:
    # Count neither the sleeps of emucoll's own coroutines nor asyncio's internal `sleep(0)`.
    if delay <= 0 or not isinstance(_running_loop(), RankLoop):
        return _real_sleep(delay, result)
    return _count(process, "sleep", _real_sleep, delay, result)


def _call_stream(
    operation: str, process: EmulatedProcess, method: Any, stream: Any, *arguments: Any, **keys: Any
) -> Any:
    if operation == "read" and is_being_counted(stream):
        return method(stream, *arguments, **keys)
    return _count(process, operation, method, stream, *arguments, **keys)


def _count(
    process: EmulatedProcess, operation: str, function: Any, *arguments: Any, **keywords: Any
) -> Coroutine[Any, Any, Any]:
    """Return a coroutine that calls `function`. The call is counted now, since a task of `wait_for`
    would not have the program's line on its stack.
    """
    site = process.shared.calls.count(operation)
    coroutine: Any = counted_call(process, site, function, arguments, keywords)
    coroutine.__qualname__ = function.__qualname__  # for the report of a forgotten await
    return coroutine  # type: ignore[no-any-return]
