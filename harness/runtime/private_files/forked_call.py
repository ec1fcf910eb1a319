"""Makes a call of the Python API in a fork of the caller's process.

Confining a process cannot be undone, and the user's code may leave threads and finalizers behind.
So that code never runs in the process of the program that has called emucoll.
"""

import atexit
import ctypes
import importlib
import io
import os
import pickle
import signal
import sys
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from emucoll.errors import HarnessError
from emucoll.guard import Guard
from emucoll.harness.runtime.processes.children import describe_exit
from emucoll.harness.runtime.processes.file_protection import Protection, protect_files
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.spec.options.remarks import collecting_remarks, remark

Progress = Callable[[str, float, str], None]
_PR_SET_PDEATHSIG = 1


class _ForwardedStream(io.TextIOBase):
    """Prints in the caller's process, where pytest or a notebook may have replaced the stream."""

    def __init__(self, pipe: Connection, name: str, descriptor: int) -> None:
        self._pipe, self._name, self._descriptor = pipe, name, descriptor

    def write(self, text: str) -> int:
        self._pipe.send((self._name, text + ""))  # this refuses bytes, as a text stream does
        return len(text)

    def fileno(self) -> int:
        return self._descriptor


def call_in_fork[ResultT](
    function: Callable[[Progress], ResultT], progress: Progress | None, wanted: Protection
) -> ResultT:
    """Return `function(progress)`, or raise its exception. Ctrl-C reaches it as it would here."""
    ours, theirs = Pipe(duplex=False)
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # it needs none of the other threads
        pid = os.fork()
    if pid == 0:
        ours.close()
        _serve(function, theirs, wanted)
    theirs.close()
    with ours:
        try:
            answer = _receive(ours, pid, progress)
        except BaseException:
            os.kill(pid, signal.SIGTERM)
            raise
        finally:
            with postpone_signals():
                _, status = os.waitpid(pid, 0)
    if answer is None:
        ending = describe_exit(os.waitstatus_to_exitcode(status))
        raise HarnessError(f"the process that ran your code {ending}")
    result, error, remarks, modules = answer
    for code, text in remarks:
        remark(text, code)
    for name in modules:  # or else every further call would import them anew
        importlib.import_module(name)
    if error is not None:
        raise error
    return result  # type: ignore[no-any-return]


def _receive(pipe: Connection, pid: int, progress: Progress | None) -> Any:
    """Pass on the child's output and progress, and return its answer; None if it has died."""
    while True:
        try:
            kind, value = pipe.recv()
            if kind == "answer":
                return value
            if kind != "progress":
                getattr(sys, kind).write(value)
            elif progress is not None:
                progress(*value)
        except KeyboardInterrupt:
            os.kill(pid, signal.SIGINT)
        except EOFError:
            return None


def _serve(
    function: Callable[[Progress], object], pipe: Connection, wanted: Protection
) -> NoReturn:
    known = set(sys.modules)

    def answer(result: object, error: BaseException | None) -> NoReturn:
        try:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            atexit._run_exitfuncs()  # this keeps or discards the changes to files
            modules = [
                name for name in sys.modules if name.startswith("emucoll.") and name not in known
            ]
            pipe.send(("answer", (result, error, remarks, modules)))
        finally:
            os._exit(0)

    try:
        _leave_caller(pipe)
        vars(protect_files()).update(vars(wanted))
        Guard.last_resort = lambda error: answer(None, error)
        result, error = None, None
        with collecting_remarks() as remarks:
            try:
                result = function(lambda *report: pipe.send(("progress", report)))
            except BaseException as raised:
                error = _portable(raised)
        answer(result, error)
    finally:
        os._exit(0)


def _leave_caller(pipe: Connection) -> None:
    """Drop what belongs to the caller's program."""
    os.setpgid(0, 0)  # the caller passes a Ctrl-C on, which must not arrive twice
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    signal.set_wakeup_fd(-1)
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    atexit._clear()
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # threads would keep helpers from mounting
    sys.stdout = _ForwardedStream(pipe, "stdout", 1)
    sys.stderr = _ForwardedStream(pipe, "stderr", 2)
    if (torch := sys.modules.get("torch")) is not None:
        with suppress(AttributeError):  # it is still being imported
            torch.set_num_threads(1)  # OpenMP would wait for threads that a fork does not have


def _portable(error: BaseException) -> BaseException:
    """Return the exception, or one that stands for it if it cannot pass to another process."""
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return RuntimeError("".join(traceback.format_exception(error)))
    return error
