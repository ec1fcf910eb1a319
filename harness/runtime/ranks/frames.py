"""Finds the frames in which a suspended task waits, and names them for people.

A suspended coroutine has no stack: it only knows what it awaits. That chain is followed here, also
through the helpers that step a coroutine themselves, and into the tasks that a rank has started.
"""

import asyncio
import os
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from types import CoroutineType, FrameType, GeneratorType

import emucoll
from emucoll.engine.gather import Guest
from emucoll.net.waits import DirectTask, drive, drive_all, within
from emucoll.own_algorithms import InOwnModules
from emucoll.programs.counted_call import counted_call
from emucoll.programs.green import run_thread
from emucoll.programs.patching import Redirect
from emucoll.source_files import is_users_file
from emucoll.trace import Metered

MAX_TASK_DEPTH = 16
"""How far tasks that wait for tasks are followed. They may wait for each other in a circle."""
_COROUTINE_DRIVERS = (within.__code__, drive.__code__, drive_all.__code__)
"""The functions that step a coroutine instead of awaiting it."""
_ASYNCIO_FOLDER = os.path.dirname(asyncio.__file__) + os.sep
_PACKAGE_FOLDER = os.path.dirname(emucoll.__file__)
_WAITING_CODE_PREFIXES = (
    _ASYNCIO_FOLDER,
    *(
        f"{_PACKAGE_FOLDER}/{part}"
        for part in ("net/", "sim/", "engine/", "formation/base.", "formation/store_")
    ),
)
"""The beginnings of the file names of what algorithms call in order to wait."""

_is_users_file = cache(is_users_file)


def is_users(frame: FrameType) -> bool:
    """Return whether the frame runs code of the user's own."""
    return _is_users_file(frame.f_code.co_filename)


def waiting_frames(task: object, depth: int = 0) -> list[FrameType]:
    """Return the frames of a suspended task, the outermost first, followed by those of a task that
    it waits for. If it waits for several, one that has not finished is followed. `depth` counts the
    tasks followed so far, since they may wait for each other in a circle.
    """
    if depth > MAX_TASK_DEPTH:
        return []
    if not isinstance(task, asyncio.Task | DirectTask):
        # A plain future has no frames, but that of asyncio.gather has its tasks in `_children`.
        return _frames_of_any(getattr(task, "_children", ()), depth)
    frames = list(_follow_awaits(task.get_coro()))
    # The future that the task is suspended on, in asyncio's Task and in emucoll's DirectTask.
    awaited: list[object] = [getattr(task, "_fut_waiter", None), getattr(task, "_waits_for", None)]
    if frames and frames[-1].f_code.co_filename.startswith(_ASYNCIO_FOLDER):
        # wait_for, wait and TaskGroup await a future of their own. The tasks are in their local
        # variables: alone, as a set, or in a TaskGroup's `_tasks`.
        for value in frames[-1].f_locals.values():
            value = getattr(value, "_tasks", value)
            awaited += value if isinstance(value, set) else [value]
    return frames + _frames_of_any(awaited, depth)


def _frames_of_any(candidates: Iterable[object], depth: int) -> list[FrameType]:
    """Return the frames of one of the unfinished tasks among `candidates`: of that which waits in
    the earliest line, so that ranks in the same state give the same answer.
    """
    pending = (task for task in candidates if asyncio.isfuture(task) and not task.done())
    stacks = filter(None, (waiting_frames(task, depth + 1) for task in pending))
    return min(stacks, key=lambda frames: frames[0].f_lineno, default=[])


def _follow_awaits(coroutine: object) -> Iterator[FrameType]:
    """Yield the frame of a coroutine, then that of the coroutine which it awaits, and so on."""
    while True:
        while isinstance(coroutine, Metered | Guest | InOwnModules):
            coroutine = coroutine.wrapped
        if isinstance(coroutine, CoroutineType):
            frame, coroutine = coroutine.cr_frame, coroutine.cr_await
        elif isinstance(coroutine, GeneratorType):
            frame, coroutine = coroutine.gi_frame, coroutine.gi_yieldfrom
        else:
            return
        if frame is None:  # the coroutine has finished
            return
        if frame.f_code in _COROUTINE_DRIVERS:
            # These helpers step coroutines instead of awaiting them, and hold them in a local
            # variable. Follow the first that is unfinished.
            stepped = frame.f_locals.get("coroutines") or [frame.f_locals["coroutine"]]
            chains = (list(_follow_awaits(inner)) for inner in stepped)
            yield from next(filter(None, chains), ())
            return
        if frame.f_code is not counted_call.__code__:
            yield frame
        if frame.f_code is run_thread.__code__:  # a program's thread has a stack of its own
            thread = frame.f_locals["thread"]
            yield from call_stack(thread.gr_frame)
            if thread.loop is not None:
                yield from waiting_frames(thread.loop.idle_main)


def call_stack(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers, the outermost first."""
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def index_of_place(frames: Sequence[FrameType]) -> int:
    """Return the index of the frame to show for a rank: the innermost one in the user's code, else
    the innermost one outside asyncio and the network. `frames` has the outermost first.
    """
    in_users_code = [index for index, frame in enumerate(frames) if is_users(frame)]
    in_algorithms = [
        index
        for index, frame in enumerate(frames)
        if not frame.f_code.co_filename.startswith(_WAITING_CODE_PREFIXES)
    ]
    return max(in_users_code or in_algorithms, default=0)


def short_file_name(frame: FrameType) -> str:
    """Return the frame's file as `short_path` does."""
    return short_path(frame.f_code.co_filename)


def short_path(file: str) -> str:
    """Return a source file's path relative to emucoll's package or the working folder, if it is in
    one of them.
    """
    if file.startswith(_PACKAGE_FOLDER + os.sep):
        return f"emucoll{file.removeprefix(_PACKAGE_FOLDER)}"
    try:
        return file.removeprefix(os.getcwd() + os.sep)
    except FileNotFoundError:  # the working folder was removed
        return file


def call_name(frame: FrameType) -> str:
    """Return the name of the frame's function, without the prefix of the class that implements it:
    `TcpChannel.recv`, `VirtualChannel.recv` and `LateChannel.recv` all become `Channel.recv`.
    """
    name = frame.f_code.co_qualname
    if frame.f_code is Redirect.__call__.__code__:  # it stands in for `sleep` or the like
        name = getattr(frame.f_locals["self"].__wrapped__, "__qualname__", name)
    for prefix in ("Tcp", "Virtual", "Late"):
        name = name.removeprefix(prefix)
    return name
