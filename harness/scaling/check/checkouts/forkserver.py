"""The fork server that `forkserver_client` starts by this file's path. It imports a checkout's
emucoll once, and forks a process for each command that it reads from stdin.

The checkout may be broken, so this program ignores errors that the command itself reports better.
"""

import ctypes
import gc
import importlib
import json
import os
import signal
import sys
import tempfile
from contextlib import suppress

_PR_SET_PDEATHSIG = 1


def serve() -> None:
    """Import the modules that the command line names, then read emucoll commands from stdin (a line
    of JSON each) and run them one after the other, each in a forked process. For each, write to
    stdout its process id when it starts and its exit code when it ends, one number per line.
    """
    sys.path[0] = os.getcwd()  # as `python -m` has it
    old_handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the server ends when its stdin is closed
    # If the check is killed, so is this server, and its command then ends what it has started.
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    gc.disable()  # imports leave nothing to collect
    _start_worker_forkserver()
    with suppress(ImportError):
        importlib.import_module("emucoll.torch_checkout").install()
    for module in sys.argv[1:]:
        # This revision may lack the module. A real error is reported by the command that needs it.
        with suppress(Exception, SystemExit):
            importlib.import_module(module)
    gc.freeze()  # a command's garbage collection skips what is imported so far
    gc.enable()
    # Move the protocol away from stdin and stdout, so that commands cannot disturb it.
    requests, answers = os.fdopen(os.dup(0), "rb", buffering=0), os.dup(1)
    os.dup2(os.open(os.devnull, os.O_RDWR), 0)  # stdin is now empty
    os.dup2(2, 1)  # and stdout goes to stderr
    for line in iter(requests.readline, b""):
        pid = os.fork()
        if pid == 0:
            prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
            requests.close()
            os.close(answers)
            for number, handler in old_handlers.items():
                signal.signal(number, handler)
            _run_command(*json.loads(line))
            return
        os.write(answers, b"%d\n" % pid)
        _, status = os.waitpid(pid, 0)
        with suppress(BrokenPipeError):  # the check has been interrupted
            os.write(answers, b"%d\n" % os.waitstatus_to_exitcode(status))


def _start_worker_forkserver() -> None:
    """Fork the runtime's own fork server, which starts the workers and servers of all runs, before
    this process imports modules that those do not need. Only the parent returns from here.
    """
    try:
        from emucoll.harness.runtime.processes.forkserver_client import fork_here

        control_socket = fork_here()
    except Exception, SystemExit:
        return
    if control_socket is not None:  # this is the child
        from emucoll.harness.runtime.processes.forkserver import serve as serve_workers

        serve_workers(control_socket)


def _run_command(
    arguments: list[str], cwd: str, environment: dict[str, str], stdout_path: str, stderr_path: str
) -> None:
    """Run `emucoll` with these arguments in this freshly forked process, with its own output files,
    environment and folder. Ends by SystemExit.
    """
    for descriptor, path in ((1, stdout_path), (2, stderr_path)):
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        os.dup2(file, descriptor)
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd)
    sys.path[0] = cwd  # as `python -m` has it
    sys.argv = ["emucoll", *arguments]
    tempfile.tempdir = None  # cached from the server's TMPDIR
    importlib.import_module("emucoll.harness.cli.main").main()


if __name__ == "__main__":
    serve()
