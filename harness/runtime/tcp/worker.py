"""A worker's process, which follows the controller's messages. The fork server calls `main`.

This module never imports the command line or the reports.
"""

import gc
import math
import signal
from contextlib import AbstractContextManager, nullcontext
from os import _exit
from time import sleep
from types import FrameType
from typing import NoReturn

from emucoll.errors import EmucollError, OverLimit, UsageError
from emucoll.guard import guarded, memory_limit_bytes
from emucoll.harness.exit_codes import UNDECIDED
from emucoll.harness.runtime.processes.child_main import run_process
from emucoll.harness.runtime.ranks.unawaited import report_missing_awaits
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.tcp.worker_ranks import Worker
from emucoll.harness.spec.workloads import workload_of
from emucoll.programs.green import current_thread
from emucoll.trace import current_rank

_FLUSH_S = 0.2
"""The time that ZeroMQ's thread gets to send the last message of a worker."""


async def _serve(rpc: RpcClient, setup: messages.Setup) -> None:
    """Run the worker's ranks. If they run code of the user's, limit their memory."""

    def report_and_exit(error: OverLimit) -> NoReturn:
        rpc.send(messages.LimitExceeded(need=error.need, line=error.line, limit=error.limit))
        sleep(_FLUSH_S)
        _exit(UNDECIDED)

    guard: AbstractContextManager[None] = nullcontext()
    if workload_of(setup.spec).user_modules:
        # The preflight has decided that the job fits, and the deadline limits its time.
        workers = math.ceil(setup.spec.nranks / setup.count) if setup.spec.launch is None else 1
        guard = guarded(math.inf, memory_limit_bytes(workers, math.inf), report_and_exit)
    with guard:
        await _serve_setups(rpc, setup)


async def _serve_setups(rpc: RpcClient, setup: messages.Setup) -> None:
    """Run the worker's ranks, and bring them up anew at each further setup, until the controller
    stops the process.
    """
    worker = _prepare(rpc, setup)  # None if that failed; the controller then sends `Stop`

    def report_blocking_rank(_number: int, frame: FrameType | None) -> None:
        """Send the stacks from a signal handler, if a rank is blocking the event loop."""
        # If no rank is running, the loop will answer by itself, and may be using the socket now.
        is_rank_running = current_thread() is not None or current_rank() is not None
        if worker is not None and is_rank_running:
            worker.send_stacks(frame)

    # The controller sends SIGURG to a worker that does not answer a request for stacks.
    signal.signal(signal.SIGURG, report_blocking_rank)
    with report_missing_awaits(
        lambda error: None if worker is None else worker.report_missing_await(error)
    ):
        while not isinstance(message := await rpc.receive(), messages.Stop):
            if isinstance(message, messages.Setup):  # a restart: the same ranks begin anew
                if worker is not None:
                    worker.close()
                worker = None  # free the old ranks before the new ones are made
                gc.collect()  # automatic collection is off in this process
                worker = _prepare(rpc, message)
            elif worker is not None:
                worker.handle(message)
    if worker is not None:
        worker.close()


def _prepare(rpc: RpcClient, setup: messages.Setup) -> Worker | None:
    """Return a worker that is ready to start. If there can't be one, report the reason to the
    controller and return None.
    """
    try:
        worker = Worker(rpc, setup)
    except UsageError as error:
        rpc.send(messages.Broken(kind="usage", what=str(error)))
        return None
    except (EmucollError, OSError) as error:
        rpc.send(
            messages.Broken(kind="harness", what=f"{rpc.process_name} could not start: {error}")
        )
        return None
    rpc.send(messages.Prepared())
    return worker


def main(endpoint: str, name: str) -> None:
    """Run a worker's process, which connects to the controller at `endpoint` as `name`."""
    run_process(endpoint, name, messages.Setup, _serve, is_server=False)
