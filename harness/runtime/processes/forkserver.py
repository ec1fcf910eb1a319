"""The fork server: it forks the processes of runs, so that their modules are imported only once.

A command forks this process from itself. Where there may be threads, it is an interpreter of its
own, `python -m emucoll.harness.runtime.processes.forkserver DESCRIPTOR` (see
`emucoll.harness.runtime.processes.forkserver_client`).

In both cases it receives connections over a socket, one for each run. Over its connection a run's
controller requests processes one by one, and is notified of their exits. A run's processes are
killed when its connection ends. When no process is left that could send requests, this process
kills all others and ends too.
"""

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

from emucoll import compiling
from emucoll.harness.runtime.processes import hash_seeds, skip_cleanup
from emucoll.harness.runtime.rpc.client import TOKEN_VARIABLE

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
    uses_engine: bool
    hash_seed: int | None = None
    """If given, the process becomes a new interpreter with this seed."""


def request_process(connection: socket.socket, request: ProcessRequest, log: int) -> None:
    """Request a process whose output goes to the descriptor `log`.

    The answer is a line, `forked PID` or `failed WHY`. Another line, `ended PID CODE`, comes when
    the process has ended. The line `compiling` says that the answer will take a few seconds.
    """
    line = json.dumps(request).encode() + b"\n"
    sent = socket.send_fds(connection, [line], [log])  # it may send only a part of the line
    connection.sendall(line[sent:])


def preload_modules(for_programs: bool = True) -> None:
    """Import the modules of workers and servers, by default also those that run a `--program`."""
    for module in RUN_MODULES.values():
        importlib.import_module(module)
    if for_programs:
        importlib.import_module("emucoll.harness.runtime.ranks.program")
        importlib.import_module("emucoll.harness.runtime.private_files.process")


def serve(control: socket.socket) -> NoReturn:
    """Fork a child for each request, and run the requested worker or server in it. Each run passes
    its connection over `control`.
    """
    _set_process_name("forking")
    # Like fork, this returns in each child, with its request. In the fork server it returns None
    # when all is over.
    request = ForkServer(control).serve()
    if request is None:
        os._exit(0)  # there is no output to flush and nothing to clean up
    if request.hash_seed is not None:
        command = [sys.executable, "-P", "-m", __spec__.name]
        environment = {**request.environment, hash_seeds.VARIABLE: str(request.hash_seed)}
        # The environment with which a program starts stays visible in /proc, unlike a pipe.
        reading, writing = os.pipe()
        os.write(writing, environment.pop(TOKEN_VARIABLE).encode())
        os.set_inheritable(reading, True)
        arguments = request.module, request.endpoint, request.name, str(reading)
        os.execve(command[0], [*command, *arguments], environment)
    _run_and_exit(request.module, request.endpoint, request.name)


def _run_and_exit(module: str, endpoint: str, name: str) -> NoReturn:
    """Run a worker or a server in this process."""
    importlib.import_module(module).main(endpoint, name)
    if skip_cleanup.needs_normal_exit():
        sys.exit()
    skip_cleanup.end_at_once(0)


class ForkServer:
    """The connections of all runs, and the processes that were forked for them."""

    def __init__(self, control: socket.socket) -> None:
        """`control` is the socket over which the connections of runs come."""
        self._control = control
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        """The pipe through which SIGCHLD wakes `poll`."""
        self._run_by_descriptor: dict[int, socket.socket] = {}
        """The connection of each run, by its descriptor."""
        self._run_descriptor_by_pid: dict[int, int] = {}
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
                    elif descriptor == self._control.fileno():
                        if not self._accept_run():  # the control socket was closed
                            return None
                    else:
                        request = self._fork_requested(self._run_by_descriptor[descriptor])
                        if request is not None:  # this is the new process
                            return request
        finally:
            # In a new process the table has been cleared, so it kills none of its siblings.
            self._kill_and_wait(self._run_descriptor_by_pid)

    def _accept_run(self) -> bool:
        """Receive the connection of one more run, as a descriptor over the control socket. Return
        False if that socket was closed, so that no more can come.
        """
        _, descriptors, _, _ = socket.recv_fds(self._control, bufsize=1, maxfds=1)
        for descriptor in descriptors:
            self._run_by_descriptor[descriptor] = socket.socket(fileno=descriptor)
            self._poll.register(descriptor, select.POLLIN)
        return bool(descriptors)

    def _fork_requested(self, run: socket.socket) -> ProcessRequest | None:
        """Fork the process that a run requests. Return its request in the new process, None in this
        one.

        If the run's connection has ended, kill the run's processes instead.
        """
        received = _receive_request(run)
        if received is None:
            self._poll.unregister(run)
            del self._run_by_descriptor[run.fileno()]
            owners = self._run_descriptor_by_pid
            self._kill_and_wait(pid for pid, owner in owners.items() if owner == run.fileno())
            run.close()
            return None
        request, log = received

        # Load the machine code of workers and the store before the fork, so that all share it.
        if request.uses_engine:
            compiled = importlib.import_module("emucoll.harness.runtime.processes.compiled_loops")
            with compiling.notifying(lambda: _send_line(run, "compiling")):
                compiled.load_engine("worker")

        # The new process must not get a signal before it has set its handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            pid = os.fork()
        except OSError as error:
            _send_line(run, f"failed {error.strerror}")
        else:
            if pid == 0:
                self._close_inherited()
                _set_up_child(request, log)
                return request
            self._run_descriptor_by_pid[pid] = run.fileno()
            _send_line(run, f"forked {pid}")
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        os.close(log)
        return None

    def _report_exits(self) -> None:
        """Notify each run which of its processes have ended."""
        os.read(self._wake_read, 4096)  # empty the pipe
        while self._run_descriptor_by_pid:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:  # all others are still running
                return
            run = self._run_by_descriptor[self._run_descriptor_by_pid.pop(pid)]
            _send_line(run, f"ended {pid} {os.waitstatus_to_exitcode(status)}")

    def _kill_and_wait(self, pids: Iterable[int]) -> None:
        """Kill these processes, and wait until they have ended."""
        for pid in list(pids):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            del self._run_descriptor_by_pid[pid]

    def _close_inherited(self) -> None:
        """Close, in a new process, the sockets and handlers that belong to the fork server."""
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        self._run_descriptor_by_pid.clear()  # or `serve` would kill this process's siblings
        for connection in (self._control, *self._run_by_descriptor.values()):
            connection.close()
        for descriptor in (self._wake_read, self._wake_write):
            os.close(descriptor)


def _set_up_child(request: ProcessRequest, log: int) -> None:
    """Give this newly forked process the folder, environment and cores of the controller, as if
    that had started it. Its output goes to the descriptor `log`.
    """
    os.setpgid(0, 0)  # a process group of its own, so that Ctrl-C reaches the controller alone
    for target in (1, 2):  # stdout and stderr
        os.dup2(log, target)
    os.close(log)
    os.environ.clear()
    os.environ.update(request.environment)
    with suppress(OSError):  # the controller may be in a folder that it could not enter again
        os.chdir(request.folder)
    with suppress(OSError):
        os.sched_setaffinity(0, request.cores)
    _set_process_name(request.name)
    # Python's `random` seeds itself anew after a fork, but numpy's generator does not.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def _set_process_name(name: str) -> None:
    """Set the process name that `ps -o comm`, `top` and `pkill` use."""
    with suppress(OSError), open("/proc/self/comm", "w") as comm:
        comm.write(name)


def _receive_request(run: socket.socket) -> tuple[ProcessRequest, int] | None:
    """Read the next request and the descriptor of its log. Return None if the run is over."""
    line, logs = b"", []
    with suppress(ConnectionError):
        while not line.endswith(b"\n"):
            chunk, descriptors, _, _ = socket.recv_fds(run, bufsize=1 << 16, maxfds=1)
            if not chunk:
                break
            line += chunk
            logs += descriptors
        else:  # the line is complete
            return ProcessRequest(*json.loads(line)), logs[0]
    # The connection has ended, perhaps in the middle of a request.
    for log in logs:
        os.close(log)
    return None


def _send_line(run: socket.socket, line: str) -> None:
    """Send a run's controller one line."""
    with suppress(ConnectionError):  # the run has ended, which `_receive_request` notices
        run.sendall(f"{line}\n".encode())


def main() -> None:
    """Run the fork server in an interpreter of its own, given the descriptor of its control socket.
    Or else run a process that has its own hash seed, given its module, endpoint, name and token.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the controller handles Ctrl-C
    gc.disable()
    preload_modules()
    gc.freeze()  # a collection would write to shared pages, and so copy them
    match sys.argv[1:]:
        case [control]:
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # it then kills its children
            serve(socket.socket(fileno=int(control)))
        case [module, endpoint, name, token_pipe]:
            with open(int(token_pipe)) as pipe:
                os.environ[TOKEN_VARIABLE] = pipe.read()
            del os.environ[hash_seeds.VARIABLE]  # the ranks and their subprocesses must not see it
            _set_process_name(name)
            _run_and_exit(module, endpoint, name)


if __name__ == "__main__":
    main()
