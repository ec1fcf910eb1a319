"""Accept queues that were full while ranks connected: how many requests they dropped, as the kernel
or a simulation counts them, and what the reader of a result is advised to do.

A client that finds the queue full gets no answer and asks again after a second or more, so a queue
that is too short looks like a slow server.
"""

from collections.abc import Iterable

import msgspec

from emucoll.harness.results.schema import FullQueue, RunResult, RunWarning
from emucoll.harness.runtime.preflight.limits import Limit
from emucoll.harness.spec.workloads import workload_of
from emucoll.net.kernel_limits import LISTEN_BACKLOG, STORE_BACKLOG

QUEUE_WARNING = "accept-queue-full"
"""The code of the warning that names such a queue."""
MAX_QUEUES_LISTED = 16
"""The largest number of queues that a result lists."""


def fullest_queues(queues: Iterable[FullQueue]) -> list[FullQueue]:
    """Return the queues that dropped the most requests, the worst first."""
    return sorted(queues, key=lambda queue: -queue.dropped_syns)[:MAX_QUEUES_LISTED]


def add_full_queues(result: RunResult, queues: list[FullQueue]) -> None:
    """Add the full queues to their run's result, with a warning about the first (the worst)."""
    result.full_queues = queues = fullest_queues([*result.full_queues, *queues])
    if queues:
        cause, remedy = _explain_queue(queues[0], result)
        others = f" In all, {len(queues)} queues were full." if len(queues) > 1 else ""
        warning = RunWarning(code=QUEUE_WARNING, text=f"{cause}{others} {remedy}")
        result.warnings = [*result.warnings, warning]


def blame_full_queue(result: RunResult) -> None:
    """Name a full accept queue as the cause of a simulated run's failure, if a rank waited in vain
    for the server that the queue belongs to. A real server's queue may be full because the server
    hangs, and a run with injected faults may have failed because of those.
    """
    error = result.error
    injected = result.spec is not None and result.spec.inject
    if error is None or injected:
        return
    for queue in result.full_queues:
        if error.peer in queue.who.split():  # such as "root" in "root 0" or "group root 3"
            cause, remedy = _explain_queue(queue, result)
            result.error = msgspec.structs.replace(error, cause=cause, next=remedy)
            return


def _asked_backlog(who: str) -> int:
    """Return the length that a server asks `listen` for. The kernel grants at most somaxconn."""
    return STORE_BACKLOG if "store" in who.split() else LISTEN_BACKLOG


def _explain_queue(queue: FullQueue, result: RunResult) -> tuple[str, str]:
    """Return what happened at a queue, and what helps in this run."""
    nranks = result.nranks or 0
    owner = queue.who if queue.who[-1].isdigit() else f"the {queue.who}"  # "root 0", "the store"
    has_own_servers = result.spec is not None and workload_of(result.spec).makes_own_calls
    if has_own_servers and queue.who != "store":
        limited_by = "the server's `backlog`, which is 100 by default, or by net.core.somaxconn"
        remedy = "Raise the `backlog` of start_server, and net.core.somaxconn on the server's host."
    elif queue.backlog < (asked := _asked_backlog(queue.who)):
        limited_by = "net.core.somaxconn"
        # Advise room for all ranks, but no more than listen() asks for, and more than there is now.
        enough = max(queue.backlog + 1, min(nranks, asked))
        remedy = f"On the server's host, run `sysctl -w net.core.somaxconn={enough}`."
    else:
        limited_by = "the backlog that NCCL asks for"
        remedy = (
            "A larger net.core.somaxconn does not help, so let fewer ranks connect at once. "
            "NCCL does that with its stagger, or with several roots."
        )
    cause = (
        f"The accept queue of {owner} was full, so {queue.dropped_syns:,} SYNs were dropped and "
        f"sent again a second or more later. Its length is limited to {queue.backlog:,} by "
        f"{limited_by}."
    )
    return cause, remedy


def find_full_queue(
    exceeded: Iterable[Limit], before: int | None, after: int | None
) -> list[FullQueue]:
    """Return which server's accept queue was full in a real run. `exceeded` are the limits that
    preflight found too low; `before` and `after` are the kernel's counts of dropped SYNs.

    The kernel does not say whose queue it was. It is taken for that of the server whose queue is
    too short for the ranks that may connect at once; if there is no such server, the queue was
    another program's.
    """
    dropped = 0 if before is None or after is None else after - before
    too_short = [limit for limit in exceeded if limit.name in ("backlog_root", "backlog_store")]
    if dropped <= 0 or not too_short:
        return []
    # `limit.have` is net.core.somaxconn, if known.
    backlog = min(LISTEN_BACKLOG if limit.have is None else limit.have for limit in too_short)
    names = " or ".join(limit.name.removeprefix("backlog_") for limit in too_short)
    backlog = min(int(backlog), _asked_backlog(names))
    return [FullQueue(who=names, backlog=backlog, dropped_syns=dropped)]
