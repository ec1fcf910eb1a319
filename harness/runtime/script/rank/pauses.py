"""Counts the main thread's sleeps, and its waits for child processes.

A sleep lasts only until the other real ranks have had their turn. The script's clocks then jump by
the rest, so that its own timeouts expire as they would on the cluster.
"""

import ast
import concurrent.futures
import functools
import linecache
import multiprocessing.pool
import multiprocessing.process
import os
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.script.messages import Elapsed, Sleep, Stack, Trust
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import (
    Replacements,
    current_stack,
    transparent,
)
from emucoll.harness.runtime.script.rank.link import LINK

_real_sleep, _real_clock = time.sleep, time.monotonic
_MIN_WAIT_S = 0.1
"""Shorter waits for a child, such as for `git rev-parse`, would only add this machine's noise."""
_WAITS_FOR_CHILDREN = (
    (subprocess.Popen, "wait"),
    (subprocess.Popen, "communicate"),
    (multiprocessing.process.BaseProcess, "join"),
    (multiprocessing.pool.ApplyResult, "wait"),
    (multiprocessing.pool.IMapIterator, "__next__"),
    (concurrent.futures.Future, "result"),
    (os, "system"),
)


class _Pauses:
    def __init__(self) -> None:
        self.seconds: defaultdict[Stack, float] = defaultdict(float)
        self.skipped_s = 0.0
        self.on_pause: Callable[[float], None] = lambda _: None
        self._is_waiting = False
        self._latest: tuple[Stack, int] = (), 0
        """The stack of the latest sleep, and the number of missed files until then."""

    def _counts(self) -> bool:
        is_main = threading.current_thread() is threading.main_thread()
        return LINK.is_rank and is_main and not self._is_waiting

    @transparent
    def sleep(self, seconds: Any) -> None:
        if not (self._counts() and isinstance(seconds, int | float) and seconds > 0):
            _real_sleep(seconds)
            return
        began_s, stack = _real_clock(), current_stack()
        latest_stack, misses = self._latest
        has_missed = FILES.misses > misses
        request = Sleep(
            stack=stack,
            trust=Trust.EXACT,
            seconds=seconds,
            is_polling=stack == latest_stack and (has_missed or is_in_while_loop(stack)),
            has_helpers=threading.active_count() > 1 or _has_children(),
        )
        self._latest = stack, FILES.misses
        LINK.ask(request)
        self.skipped_s += max(0.0, seconds - (_real_clock() - began_s))
        self.seconds[stack] += seconds
        LINK.paused += Elapsed(sleep_s=seconds)
        self.on_pause(seconds)

    def counting(self, wait: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(wait)
        @transparent
        def wait_and_count(*arguments: Any, **keywords: Any) -> Any:
            if not self._counts() or not (wait is _real_system or _has_children()):
                return wait(*arguments, **keywords)
            self._is_waiting, began_s, cpu_before_s = True, _real_clock(), time.process_time()
            try:
                return wait(*arguments, **keywords)
            finally:
                self._is_waiting = False
                # What the rank's other threads have computed meanwhile is counted already.
                waited_s = _real_clock() - began_s - (time.process_time() - cpu_before_s)
                if waited_s > _MIN_WAIT_S:
                    self.seconds[current_stack()] += waited_s
                    LINK.paused += Elapsed(child_s=waited_s)
                    self.on_pause(waited_s)

        return wait_and_count


PAUSES = _Pauses()
_real_system = os.system


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def is_in_while_loop(stack: Stack) -> bool:
    """Return whether the innermost loop around a call is a `while` loop."""
    for frame in stack:
        around = [loop for loop in _loops_in(frame.file) if frame.line in loop[0]]
        if around:
            return min(around, key=lambda loop: len(loop[0]))[1]
    return False


@functools.cache
def _loops_in(file: str) -> list[tuple[range, bool]]:
    """Return the lines of each loop, and whether it is a `while` loop."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError:
        return []
    return [
        (range(node.lineno, (node.end_lineno or 0) + 1), isinstance(node, ast.While))
        for node in ast.walk(tree)
        if isinstance(node, ast.For | ast.While)
    ]


def _shifted(clock: Callable[[], Any], per_second: int) -> Callable[[], Any]:
    @transparent
    def read() -> Any:
        now = clock()
        return now + type(now)(PAUSES.skipped_s * per_second)

    return BuiltinStandIn(clock, read)


def install(replacements: Replacements) -> None:
    """Replace `time.sleep`, the clocks, and the functions that wait for a child process."""
    replacements.set(time, "sleep", BuiltinStandIn(_real_sleep, PAUSES.sleep))
    for name in ("time", "monotonic", "perf_counter"):
        replacements.set(time, name, _shifted(getattr(time, name), 1))
        replacements.set(time, f"{name}_ns", _shifted(getattr(time, f"{name}_ns"), 10**9))
    for owner, name in _WAITS_FOR_CHILDREN:
        setattr(owner, name, PAUSES.counting(getattr(owner, name)))
