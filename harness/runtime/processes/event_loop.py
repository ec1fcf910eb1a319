"""Run the event loop of a worker or server process: uvloop if it is installed, else asyncio. Limits
and priority are set for it.
"""

import asyncio
import gc
import os
import resource
import signal
from collections.abc import Callable, Coroutine
from types import ModuleType
from typing import Any

uvloop: ModuleType | None
try:
    import uvloop
except ImportError:
    uvloop = None

LOOP = "asyncio" if uvloop is None else "uvloop"
"""The event loop of this process. Workers and servers use the same, unless they run in another
environment.
"""

SERVER_NICENESS = -10
"""The niceness of a root or store, relative to that of the user's command. It takes precedence over
the workers, as if it had a core to itself, which it has in a cluster. As one of 17 processes of
equal priority on two cores, a root was scheduled too rarely: its accept queue overflowed, and
check-ins were lost in half-open connections.
"""
WORKER_NICENESS = 5
"""The niceness of workers, relative to that of the user's command, where the user may not raise a
server's priority.
"""


def run_loop(main: Callable[[str], Coroutine[Any, Any, None]], is_server: bool) -> None:
    """Run `main`, which receives the name of the event loop, until it returns. Ctrl-C is ignored,
    because the controller handles it and stops this process.

    The cyclic garbage collector is off: with thousands of ranks it goes through millions of objects
    again and again (42 % of a store's CPU at 24,576 ranks) and finds nothing, since ranks and
    clients are freed by reference count.
    """
    gc.disable()
    _set_priority(is_server)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise_descriptor_limit()
    with asyncio.Runner(loop_factory=None if uvloop is None else uvloop.new_event_loop) as runner:
        runner.run(main(LOOP))
    gc.freeze()  # the interpreter's last collection then has nothing to look through


def _set_priority(is_server: bool) -> None:
    """Give a server precedence over the workers, relative to what the user has chosen (`nice`,
    `chrt`).

    A server doesn't interrupt the workers, though (SCHED_BATCH). If every message woke it at once,
    it would find a single message each time, and take half as much CPU again for each rank.
    """
    if is_server and os.sched_getscheduler(0) == os.SCHED_OTHER:  # the user has chosen no policy
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    base_niceness = os.getpriority(os.PRIO_PROCESS, 0)
    # To lower the niceness takes a privilege. Workers try it too, only to learn whether the servers
    # could: if not, workers become nicer instead; if so, they undo the attempt.
    try:
        os.setpriority(os.PRIO_PROCESS, 0, base_niceness + SERVER_NICENESS)
    except PermissionError:
        if not is_server:
            os.nice(WORKER_NICENESS)
    else:
        if not is_server:
            os.setpriority(os.PRIO_PROCESS, 0, base_niceness)


def raise_descriptor_limit() -> int:
    """Raise the soft limit of open files to the hard limit, and return that."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard
