"""Starts the fork server: the process that forks the workers and servers of a command's runs."""

import socket
from collections.abc import Mapping

from emucoll.harness.runtime.processes.forkserver_client import fork_here
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.runtime.workloads import RUNNERS
from emucoll.harness.spec.workloads import workload_type


class UnwindAfterFork(BaseException):
    """Raised in the newly forked process to unwind the call stack that it inherited.

    Otherwise profilers would show the command's functions as callers of all that a worker does.
    """

    def __init__(self, control: socket.socket) -> None:
        """`control` is the socket on which the fork server receives its requests."""
        super().__init__()
        self.control = control


def start_fork_server(for_programs: bool = True) -> None:
    """Start the fork server, from which the workers and servers of all runs are forked.

    Call it before more modules are imported, because all those processes inherit what is loaded.
    """
    with defer_signals():  # an import that a signal has interrupted cannot be repeated
        control = fork_here(for_programs)
    if control is not None:  # only the new process gets the socket; it leaves the command
        raise UnwindAfterFork(control)


def start_fork_server_for(options: Mapping[str, object]) -> None:
    """Start the fork server if runs with these options have worker processes."""
    workload = workload_type(options)
    if options.get("world") != "virtual" and workload.uses_workers:
        start_fork_server(for_programs=RUNNERS[workload].ranks is not None)
