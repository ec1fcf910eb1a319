"""A pool of processes that call a function on many requests, as `multiprocessing.Pool` does.

Each process runs this module: `python -m emucoll.harness.runtime.processes.pool FUNCTION FOLDER`,
or is a fork that does the same. It reads one request per line of stdin, and writes one reply per
line of stdout. Both are JSON, and are restored by the function's type annotations. The user's own
modules are also looked for in FOLDER.
"""

import gc
import json
import math
import os
import pkgutil
import sys
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, nullcontext
from functools import partial
from threading import Condition
from time import monotonic
from typing import Any, NamedTuple, NoReturn, get_type_hints

import msgspec
import numpy as np

from emucoll import compiling
from emucoll.errors import AlgorithmError, EmucollError, HarnessError, OverLimit, UsageError
from emucoll.guard import MAX_CPU_S, guarded, over_cpu_limit, users_line
from emucoll.harness.runtime.processes import skip_cleanup
from emucoll.harness.runtime.processes.forked import ForkedProcess, can_fork
from emucoll.harness.runtime.processes.guarded import (
    ANSWER_CPU_S,
    POLL_S,
    GuardedChild,
    ending_with_parent,
    init_guarded_child,
)
from emucoll.harness.runtime.processes.helper import Helper, send_to_parent
from emucoll.loading import look_in, own_search_path

REQUEST_TIMEOUT_S = 2 * MAX_CPU_S
"""The seconds after which a request fails, even if its process only waits."""
_COMPILING = "compiling"
"""What a process sends before its reply, when it begins to wait for the compiler."""


class Limits(NamedTuple):
    """What one request may use. See `emucoll.guard.guarded`."""

    max_cpu_s: float
    max_bytes: float


class ProcessPool(ExitStack):
    """Processes that start when there is work for them, and end with the `with` block."""

    def __init__(self, processes: int | None = None, has_own_seeds: bool = False) -> None:
        """Use at most `processes` processes; by default one for each available core. With
        `has_own_seeds`, they differ in the seed of `hash()`.
        """
        super().__init__()
        self._has_own_seeds = has_own_seeds
        self.max_processes = len(os.sched_getaffinity(0)) if processes is None else processes
        self._children: list[GuardedChild] = []
        self._child_by_key: dict[Hashable, GuardedChild] = {}

    def map[RequestT, ResultT](
        self,
        function: Callable[[RequestT], ResultT],
        requests: Sequence[RequestT],
        on_result: Callable[[int, ResultT], None],
        cache_key: Callable[[RequestT], Hashable] = lambda request: None,
        limits: Callable[[RequestT], Limits | None] = lambda request: None,
        on_limit: Callable[[RequestT, OverLimit], ResultT] | None = None,
    ) -> list[ResultT]:
        """Return `function(request)` for each request, in order. The function must be defined at
        the top level of a module, and be the same in all calls on one pool.

        `on_result` receives the number of results so far and each result as it arrives. Requests
        with the same `cache_key`, unless it is None, go to one process, which may have kept a part
        of their work.

        A request that exceeds its `limits`, or loses its process, has the result of `on_limit`. A
        new process takes its place, so that the other requests lose nothing.

        Raises UsageError or HarnessError if the function does, and without `on_limit` also
        OverLimit, and HarnessError if a process is lost. Any exception, also one from `on_result`,
        kills all processes.
        """
        start = partial(
            _start_helper, f"{function.__module__}:{function.__name__}", self._has_own_seeds
        )
        while len(self._children) < min(self.max_processes, len(requests)):
            self._children.append(self.enter_context(GuardedChild(start)))
        idle, has_changed, is_cancelled = list(self._children), Condition(), False
        result_type: type[ResultT] = get_type_hints(function)["return"]

        def take_process(key: Hashable) -> GuardedChild:
            with has_changed:
                while not idle or self._child_by_key.get(key, idle[0]) not in idle:
                    has_changed.wait()
                child = idle[0] if key is None else self._child_by_key.setdefault(key, idle[0])
                idle.remove(child)
                return child

        def call_in_idle_process(request: RequestT) -> ResultT:
            child = take_process(cache_key(request))
            try:
                reply = _ask(child, request, limits(request), may_be_lost=on_limit is not None)
            except OverLimit as error:
                if on_limit is None or is_cancelled:
                    raise
                child.restart()
                return on_limit(request, error)
            finally:
                with has_changed:
                    idle.append(child)
                    has_changed.notify_all()
            if "algorithm_error" in reply:
                raise AlgorithmError(*reply["algorithm_error"])
            if "error" in reply:
                error_type = UsageError if reply["is_usage_error"] else HarnessError
                raise error_type(reply["error"])
            return _from_json_value(reply["result"], result_type)

        # There is one thread for each process, to wait for its replies.
        with ThreadPoolExecutor(len(self._children)) as threads:
            try:
                futures = [threads.submit(call_in_idle_process, request) for request in requests]
                for count, future in enumerate(as_completed(futures), start=1):
                    on_result(count, future.result())
                return [future.result() for future in futures]
            except BaseException:
                is_cancelled = True
                threads.shutdown(wait=False, cancel_futures=True)
                for child in self._children:
                    child.helper.kill()  # so that no thread waits for it
                raise


def _start_helper(function_path: str, has_own_seed: bool) -> Helper:
    """Start a process that runs `_serve`, and ends when the pool is closed."""
    arguments = function_path, os.getcwd(), *own_search_path()
    if has_own_seed:
        return Helper(__name__, *arguments, has_own_seed=True)
    fork = partial(ForkedProcess, partial(_serve, *arguments)) if can_fork() else None
    return Helper(__name__, *arguments, fork=fork)


def _ask(child: GuardedChild, request: object, limits: Limits | None, may_be_lost: bool) -> Any:
    """Return a child's reply to a request. Raises OverLimit, and HarnessError."""
    helper, max_cpu_s = child.helper, math.inf if limits is None else limits.max_cpu_s
    until_cpu_s, until_s = child.cpu_s + max_cpu_s + ANSWER_CPU_S, monotonic() + REQUEST_TIMEOUT_S
    try:
        helper.send([_to_json_value(request), limits])
        while True:
            while not helper.has_output_within(POLL_S) and monotonic() < until_s:
                if child.cpu_s > until_cpu_s:
                    line = users_line((file, line) for file, line, _ in child.dump_stack())
                    raise over_cpu_limit(max_cpu_s, line)
            if (reply := helper.receive(max(0.0, until_s - monotonic()))) != _COMPILING:
                break
            compiling.announce()
    except HarnessError as lost:
        if not may_be_lost:
            raise
        need = f"lost its process ({str(lost).rpartition(': ')[2]})"
        raise OverLimit(need, "", OverLimit.CPU) from None
    if "over_limit" in reply:
        raise OverLimit(*reply["over_limit"])
    return reply


def _to_json_value(value: object) -> Any:
    """Convert structs and dataclasses to dicts, and numpy arrays to lists."""
    return msgspec.to_builtins(value, enc_hook=np.ndarray.tolist)


def _from_json_value[ResultT](value: object, target_type: type[ResultT]) -> ResultT:
    """Undo `_to_json_value`."""
    return msgspec.convert(
        value,
        target_type,
        str_keys=True,  # JSON has turned the keys of all dicts into strings
        dec_hook=lambda _type, items: np.array(items),
    )


def _serve(function_path: str, *folders: str) -> None:
    """Answer the requests on stdin with the function `module:name`, until stdin ends. The user's
    own modules are also looked for in `folders`.
    """
    init_guarded_child()
    skip_cleanup.collect_garbage_rarely()
    skip_cleanup.keep_freed_memory()
    function = pkgutil.resolve_name(function_path)
    # The function has one parameter, whose annotation says how to decode a request.
    request_type, _result_type = get_type_hints(function).values()
    look_in(*folders)
    gc.freeze()  # collections skip what is imported so far
    # The user's code has another stdout while it runs, and in a program `os` is emulated.
    replies, exit_at_once = sys.stdout, os._exit

    def report_and_exit(error: OverLimit) -> NoReturn:
        print(json.dumps({"over_limit": error.args}), file=replies, flush=True)
        exit_at_once(0)

    for line in sys.stdin:
        request, limits = json.loads(line)
        try:
            with (
                compiling.notifying(lambda: send_to_parent(_COMPILING)),
                ending_with_parent(),
                nullcontext() if limits is None else guarded(limits[0], limits[1], report_and_exit),
            ):
                result = function(_from_json_value(request, request_type))
        except OverLimit as error:
            report_and_exit(error)
        except AlgorithmError as error:
            send_to_parent({"algorithm_error": error.args})
        except EmucollError as error:
            send_to_parent({"error": str(error), "is_usage_error": isinstance(error, UsageError)})
        else:
            send_to_parent({"result": _to_json_value(result)})
        gc.collect(1)  # the next request can reuse the memory of this one's cycles


if __name__ == "__main__":
    _serve(*sys.argv[1:])
    if not skip_cleanup.needs_normal_exit():
        skip_cleanup.end_at_once(0)
