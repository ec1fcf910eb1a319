"""A pool of processes that call a function on many requests, as `multiprocessing.Pool` does.

Each process runs this module: `python -m emucoll.harness.runtime.processes.pool FUNCTION FOLDER`,
or is a fork that does the same. It reads one request per line of stdin, and writes one reply per
line of stdout. Both are JSON, and are restored by the function's type annotations. The user's own
modules are also looked for in FOLDER.
"""

import gc
import json
import os
import pkgutil
import sys
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from functools import partial
from threading import Condition
from typing import Any, TypeVar, get_type_hints

import msgspec
import numpy as np

from emucoll import compiling
from emucoll.errors import AlgorithmError, EmucollError, HarnessError, UsageError
from emucoll.harness.runtime.processes import skip_cleanup
from emucoll.harness.runtime.processes.forked import ForkedProcess, can_fork
from emucoll.harness.runtime.processes.helper import Helper, init_helper, send_to_parent
from emucoll.loading import look_in, own_search_path

REQUEST_TIMEOUT_S = 3600.0
"""The seconds after which a request fails. A simulation of 98,304 ranks takes one or two
minutes.
"""
_COMPILING = "compiling"
"""What a process sends before its reply, when it begins to wait for the compiler."""
RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")


class ProcessPool(ExitStack):
    """Processes that start when there is work for them, and end with the `with` block."""

    def __init__(self, processes: int | None = None) -> None:
        """Use at most `processes` processes; by default one for each available core."""
        super().__init__()
        self.max_processes = len(os.sched_getaffinity(0)) if processes is None else processes
        self._helpers: list[Helper] = []
        self._helper_by_key: dict[Hashable, Helper] = {}

    def map(
        self,
        function: Callable[[RequestT], ResultT],
        requests: Sequence[RequestT],
        on_result: Callable[[int, ResultT], None],
        cache_key: Callable[[RequestT], Hashable] = lambda request: None,
    ) -> list[ResultT]:
        """Return `function(request)` for each request, in order. The function must be defined at
        the top level of a module, and be the same in all calls on one pool.

        `on_result` receives the number of results so far and each result as it arrives. Requests
        with the same `cache_key`, unless it is None, go to one process, which may have kept a part
        of their work.

        Raises UsageError or HarnessError if the function does, and HarnessError if a process is
        lost or times out. Any exception, also one from `on_result`, kills all processes.
        """
        function_path = f"{function.__module__}:{function.__name__}"
        while len(self._helpers) < min(self.max_processes, len(requests)):
            # Each process runs `_serve`, and ends when the pool is closed.
            arguments = function_path, os.getcwd(), *own_search_path()
            fork = partial(ForkedProcess, partial(_serve, *arguments)) if can_fork() else None
            helper = Helper(__name__, *arguments, fork=fork)
            self._helpers.append(self.enter_context(helper))
        idle, has_changed = list(self._helpers), Condition()
        result_type: type[ResultT] = get_type_hints(function)["return"]

        def take_process(key: Hashable) -> Helper:
            with has_changed:
                while not idle or self._helper_by_key.get(key, idle[0]) not in idle:
                    has_changed.wait()
                helper = idle[0] if key is None else self._helper_by_key.setdefault(key, idle[0])
                idle.remove(helper)
                return helper

        def call_in_idle_process(request: RequestT) -> ResultT:
            helper = take_process(cache_key(request))
            try:
                helper.send(_to_json_value(request))
                while (reply := helper.receive(REQUEST_TIMEOUT_S)) == _COMPILING:
                    compiling.announce()
            finally:
                with has_changed:
                    idle.append(helper)
                    has_changed.notify_all()
            if "algorithm_error" in reply:
                raise AlgorithmError(*reply["algorithm_error"])
            if "error" in reply:
                error_type = UsageError if reply["is_usage_error"] else HarnessError
                raise error_type(reply["error"])
            return _from_json_value(reply["result"], result_type)

        # There is one thread for each process, to wait for its replies.
        with ThreadPoolExecutor(len(self._helpers)) as threads:
            try:
                futures = [threads.submit(call_in_idle_process, request) for request in requests]
                for count, future in enumerate(as_completed(futures), start=1):
                    on_result(count, future.result())
                return [future.result() for future in futures]
            except BaseException:
                threads.shutdown(wait=False, cancel_futures=True)
                for helper in self._helpers:
                    helper.kill()  # so that no thread waits for it
                raise


def _to_json_value(value: object) -> Any:
    """Convert structs and dataclasses to dicts, and numpy arrays to lists."""
    return msgspec.to_builtins(value, enc_hook=np.ndarray.tolist)


def _from_json_value(value: object, target_type: type[ResultT]) -> ResultT:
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
    init_helper()
    skip_cleanup.collect_garbage_rarely()
    skip_cleanup.keep_freed_memory()
    function = pkgutil.resolve_name(function_path)
    # The function has one parameter, whose annotation says how to decode a request.
    request_type, _result_type = get_type_hints(function).values()
    look_in(*folders)
    gc.freeze()  # collections skip what is imported so far
    for line in sys.stdin:
        try:
            with compiling.notifying(lambda: send_to_parent(_COMPILING)):
                result = function(_from_json_value(json.loads(line), request_type))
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
