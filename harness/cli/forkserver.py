"""Starts the fork server: the process that forks the workers and servers of a command's runs."""

import socket

from emucoll.harness.runtime.processes.forkserver_client import fork_here
from emucoll.harness.runtime.processes.helper import defer_signals


class UnwindAfterFork(BaseException):
    """Raised in the newly forked process to unwind the call stack that it inherited.

    Otherwise profilers would show the command's functions as callers of all that a worker does.
    """

    def __init__(self, control: socket.socket) -> None:
        """`control` is the socket over which the process is told what to fork."""
        super().__init__()
        self.control = control


def start_fork_server() -> None:
    """Fork the process that will fork the processes of runs.

    Call it before more modules are imported, because all those processes inherit what is loaded.
    """
    with defer_signals():  # a signal must wait: half an import can't be done again
        control = fork_here()
    if control is not None:
        raise UnwindAfterFork(control)
