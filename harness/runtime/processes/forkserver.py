"""The fork server: it forks the processes of runs, so that their modules are imported only once.

A command forks this process from itself. Where there may be threads, it is an interpreter of its
own, `python -m emucoll.harness.runtime.processes.forkserver DESCRIPTOR` (see
`emucoll.harness.runtime.processes.forkserver_client`).

In both cases it receives connections over a socket, one for each run. Over its connection a run's
controller requests processes one by one, and is notified of their exits. A run's processes are
killed when its connection ends. When no process is left that could send requests, this process
kills all others and ends too.
"""

import atexit
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, NoReturn

RUN_MODULES = {
    "worker": "emucoll.harness.runtime.tcp.worker",
    "root": "emucoll.harness.runtime.tcp.server",
    "store": "emucoll.harness.runtime.tcp.server",
}
"""The module that a run's process runs, by its role: the first word of its name."""


class ProcessRequest(NamedTuple):
    """The name of a process to be forked, and what it would inherit if the controller had started
    it: folder, cores and environment.
    """

    name: str
    module: str
    """The module whose `main(endpoint, name)` the process runs."""
    endpoint: str
    folder: str
    cores: list[int]
    environment: dict[str, str]


def request_process(connection: socket.socket, request: ProcessRequest, log: int) -> None:
    """Request a process whose output goes to the descriptor `log`.

    The answer is a line, `forked PID` or `failed WHY`. Another line, `ended PID CODE`, comes when
    the process has ended.
    """
    line = json.dumps(request).encode() + b"\n"
    sent = socket.send_fds(connection, [line], [log])
    connection.sendall(line[sent:])


def preload_modules() -> None:
    """Import the modules of workers and servers."""
    for module in RUN_MODULES.values():
        importlib.import_module(module)


def serve(control: socket.socket) -> NoReturn:
    """Fork a child for each request, and run the requested worker or server in it. Each run passes
    its connection over `control`.
    """
    _set_process_name("forking")
    request = ForkServer(control).serve()  # returns in each child, and at last in the fork server
    if request is None:
        os._exit(0)  # there is no output to flush and nothing to clean up
    preloaded_modules = len(sys.modules)
    importlib.import_module(request.module).main(request.endpoint, request.name)
    if len(sys.modules) > preloaded_modules:
        sys.exit()  # a user's modules or a real server may need their cleanup
    # The interpreter's own end would free all modules, and so copy their shared pages. That takes
    # longer than a short run.
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


class ForkServer:
    """The connections of all runs, and the processes that were forked for them."""

    def __init__(self, control: socket.socket) -> None:
        """`control` is the socket over which the connections of runs come."""
        self._control = control
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._runs: dict[int, socket.socket] = {}
        """The connection of each run, by its descriptor."""
        self._running: dict[int, int] = {}
        """The descriptor of the run to which a process belongs, by process id."""
        self._poll = select.poll()

    def serve(self) -> ProcessRequest | None:
        """Serve requests until no process is left that could send any, then return None.

        In each forked process, return the request for that process.
        """
        # The handler does nothing, but with it SIGCHLD wakes `poll` through the pipe.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        for descriptor in (self._control.fileno(), self._wake_read):
            self._poll.register(descriptor, select.POLLIN)
        try:
            while True:
                for descriptor, _ in self._poll.poll():
                    if descriptor == self._wake_read:
                        self._report_exits()
                    elif descriptor != self._control.fileno():
                        if (request := self._fork_requested(self._runs[descriptor])) is not None:
                            return request
                    elif not self._accept_run():
                        return None
        finally:
            self._kill_and_wait(self._running)

    def _accept_run(self) -> bool:
        """Take the connection of one more run. Return False when no more can come."""
        _, descriptors, _, _ = socket.recv_fds(self._control, bufsize=1, maxfds=1)
        for descriptor in descriptors:
            self._runs[descriptor] = socket.socket(fileno=descriptor)
            self._poll.register(descriptor, select.POLLIN)
        return bool(descriptors)

    def _fork_requested(self, run: socket.socket) -> ProcessRequest | None:
        """Fork the process that a run requests. Return its request in the new process, None in this
        one.

        If the run's connection has ended, kill the run's processes instead.
        """
        received = _receive(run)
        if received is None:
            self._poll.unregister(run)
            del self._runs[run.fileno()]
            pids = [pid for pid, owner in self._running.items() if owner == run.fileno()]
            self._kill_and_wait(pids)
            run.close()
            return None
        request, log = received
        compiled = importlib.import_module("emucoll.harness.runtime.processes.compiled_loops")
        if (role := request.name.partition(" ")[0]) in compiled.LOOPS:
            compiled.load_engine(role)  # before the fork, so that all processes share it
        # The new process must not get a signal before it has set its handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            pid = os.fork()
        except OSError as error:
            _send_line(run, f"failed {error.strerror}")
        else:
            if not pid:
                self._close_inherited()
                _set_up_child(request, log)
                return request
            self._running[pid] = run.fileno()
            _send_line(run, f"forked {pid}")
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        os.close(log)
        return None

    def _report_exits(self) -> None:
        """Notify each run which of its processes have ended."""
        os.read(self._wake_read, 4096)  # empty the pipe
        while self._running:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            run = self._runs[self._running.pop(pid)]
            _send_line(run, f"ended {pid} {os.waitstatus_to_exitcode(status)}")

    def _kill_and_wait(self, pids: Iterable[int]) -> None:
        """Kill these processes, and wait until they have ended."""
        for pid in list(pids):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            del self._running[pid]

    def _close_inherited(self) -> None:
        """Close, in a new process, the sockets and handlers that belong to the fork server."""
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        self._running.clear()
        for connection in (self._control, *self._runs.values()):
            connection.close()
        for descriptor in (self._wake_read, self._wake_write):
            os.close(descriptor)


def _set_up_child(request: ProcessRequest, log: int) -> None:
    """Take over the folder, environment, cores and log that a child of the controller
    would have.
    """
    os.setpgid(0, 0)
    for target in (1, 2):
        os.dup2(log, target)
    os.close(log)
    os.environ.clear()
    os.environ.update(request.environment)
    with suppress(OSError):  # the controller may be in a folder that it could not enter again
        os.chdir(request.folder)
    with suppress(OSError):
        os.sched_setaffinity(0, request.cores)
    _set_process_name(request.name)
    if "numpy.random" in sys.modules:  # `random` seeds itself anew after a fork
        sys.modules["numpy.random"].seed()


def _set_process_name(name: str) -> None:
    """Set the process name that `ps -o comm`, `top` and `pkill` use."""
    with suppress(OSError), open("/proc/self/comm", "w") as comm:
        comm.write(name)


def _receive(run: socket.socket) -> tuple[ProcessRequest, int] | None:
    """Read the next request and the descriptor of its log. Return None if the run is over."""
    line, logs = b"", []
    with suppress(ConnectionError):
        while not line.endswith(b"\n"):
            chunk, descriptors, _, _ = socket.recv_fds(run, 1 << 16, 1)
            if not chunk:
                break
            line += chunk
            logs += descriptors
        else:
            return ProcessRequest(*json.loads(line)), logs[0]
    for log in logs:
        os.close(log)
    return None


def _send_line(run: socket.socket, line: str) -> None:
    """Send a run's controller one line."""
    with suppress(ConnectionError):  # the run has ended, which `_receive` notices
        run.sendall(f"{line}\n".encode())


def main() -> None:
    """Serve one run from an interpreter of its own."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    gc.disable()
    preload_modules()
    gc.freeze()  # a collection would write to shared pages, and so copy them
    serve(socket.socket(fileno=int(sys.argv[1])))


if __name__ == "__main__":
    main()
