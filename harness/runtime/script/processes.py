"""Starts, watches and ends the processes of the real ranks."""

import os
import pickle
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import psutil

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.runtime.layer.landlock import restrict_writes
from emucoll.harness.runtime.layer.mounts import Namespace
from emucoll.harness.runtime.layer.overlay import prepare_native_code
from emucoll.harness.runtime.script.channel import Channel
from emucoll.harness.runtime.script.cleanup import remove_temporary_files
from emucoll.harness.runtime.script.import_cache import ImportCache
from emucoll.harness.runtime.script.lines import OWN_FOLDERS
from emucoll.harness.runtime.script.messages import (
    DUMP_SIGNAL,
    LINE_BYTES,
    Fork,
    Frame,
    JobSettings,
    Reap,
    Stack,
)
from emucoll.memory_file import create_memory_file

_SERVE = "from emucoll.harness.runtime.script.rank.server import serve; serve()"
_VARIABLES = {
    "TORCHDYNAMO_DISABLE": "1",  # compiled code would bypass the emulated GPU
    "TORCH_COMPILE_DISABLE": "1",
    "PYTORCH_JIT": "0",
    "CUDA_VISIBLE_DEVICES": "",  # a real GPU may be in use
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONUNBUFFERED": "1",
}
_IDLE_WINDOW_S, _IDLE_SHARE = 2.0, 0.05
_DUMP_WAIT_S, _EXIT_WAIT_S = 1.0, 2.0
_DUMPED_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_LONGEST_SOCKET_PARENT = 59
"""A socket's path has at most 107 bytes, which include our folder and the socket's name."""


class RankProcess:
    """The coordinator's handle on one real rank."""

    def __init__(self, pid: int, link: Channel, output: int, dump: int) -> None:
        self.pid, self.link, self.output, self._dump = pid, link, output, dump
        self._process = psutil.Process(pid)
        self.rss_bytes, self.cpu_s, self.is_idle = 0, 0.0, False
        self.peak_rss_bytes = 0
        self._window = time.monotonic(), 0.0

    def measure(self) -> bool:
        """Update the memory and the CPU time, and return whether the process still runs."""
        try:
            with self._process.oneshot():
                status, times = self._process.status(), self._process.cpu_times()
                memory = self._process.memory_info()
                self.rss_bytes = memory.rss - memory.shared  # mapped files can be dropped
        except psutil.NoSuchProcess:
            return False
        self.peak_rss_bytes = max(self.peak_rss_bytes, self.rss_bytes)
        self.cpu_s, (since, cpu_before_s) = times.user + times.system, self._window
        if (elapsed_s := time.monotonic() - since) > _IDLE_WINDOW_S:
            is_sleeping = status == psutil.STATUS_SLEEPING
            self.is_idle = is_sleeping and self.cpu_s - cpu_before_s < _IDLE_SHARE * elapsed_s
            self._window = time.monotonic(), self.cpu_s
        return bool(status != psutil.STATUS_ZOMBIE)

    def wake(self) -> None:
        """Note that the rank has got a reply."""
        self.is_idle, self._window = False, (time.monotonic(), self.cpu_s)

    def latest_line(self) -> str:
        """Return where the rank has computed since its latest request; "" if that is not known."""
        return os.pread(self._dump, LINE_BYTES, 0).decode(errors="replace").strip("\0")

    def forget_line(self) -> None:
        """Note that the rank has gone on from its `latest_line`."""
        os.pwrite(self._dump, bytes(LINE_BYTES), 0)

    def stack(self) -> Stack:
        """Return where the rank's main thread is, or where it has crashed."""
        start = os.fstat(self._dump).st_size if self.measure() else 0
        with suppress(ProcessLookupError):
            os.kill(self.pid, DUMP_SIGNAL)
        give_up_at, size = time.monotonic() + _DUMP_WAIT_S, start
        while time.monotonic() < give_up_at:
            time.sleep(0.01)
            before, size = size, os.fstat(self._dump).st_size
            if start < size == before:
                break
        text = os.pread(self._dump, size - start, start).decode(errors="replace")
        *_, main_thread = re.split(r"most recent call first", text)
        frames = (
            Frame(file, int(line), name) for file, line, name in _DUMPED_FRAME.findall(main_thread)
        )
        return tuple(f for f in frames if not f.file.startswith((*OWN_FOLDERS, "<string>")))

    def close(self) -> None:
        """Close the descriptors."""
        self.link.close()
        os.close(self.output)
        os.close(self._dump)


class _Interpreter:
    """A process that has imported PyTorch. The ranks that it forks have its hash seed."""

    def __init__(
        self, job: JobSettings, folder: str, hash_seed: int | None, namespace: Namespace | None
    ) -> None:
        self._errors = create_memory_file("errors")
        variables = {"OMP_NUM_THREADS": "1", **os.environ, **_VARIABLES}
        variables |= prepare_native_code(job.layer.confinement, job.layer.folder)
        confine: Callable[[], None] | None = None
        if namespace is not None:
            confine = partial(namespace.join, os.getcwd())
        elif job.layer.confinement.writable:
            confine = partial(restrict_writes, (*job.layer.confinement.writable, folder))
        if hash_seed is not None:
            variables["PYTHONHASHSEED"] = str(hash_seed)
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # With the mounts of a large machine, a job is too long for a message.
        with theirs, open(create_memory_file("job"), "w+b") as job_file:
            pickle.dump(job, job_file)
            job_file.seek(0)
            inherited = theirs.fileno(), job_file.fileno(), job.layer.confinement.opens
            self._server = subprocess.Popen(
                [sys.executable, "-P", "-c", _SERVE, str(inherited[0]), folder, str(inherited[1])],
                stdin=subprocess.DEVNULL,
                stdout=self._errors,
                stderr=self._errors,
                pass_fds=[descriptor for descriptor in inherited if descriptor is not None],
                preexec_fn=confine,
                env=variables,
                start_new_session=True,  # Ctrl-C is for the coordinator
            )

    def ask(self, request: Fork | Reap, descriptors: list[int]) -> Any:
        """Return the reply to a request. Raises UsageError if the process has failed."""
        with suppress(ConnectionError):
            socket.send_fds(self._control, [pickle.dumps(request)], descriptors)
            if reply := self._control.recv(4096):
                return pickle.loads(reply)
        errors = os.pread(self._errors, 1 << 20, 0).decode(errors="replace").strip()
        raise UsageError(
            "emucoll could not prepare this installation of PyTorch for --script.\n"
            + "\n".join(errors.splitlines()[-10:]),
            error_code=ErrorCode.CANNOT_EMULATE,
        )

    def close(self, wait_s: float) -> None:
        """End the process and its descendants."""
        self._control.close()
        try:
            self._server.wait(wait_s)
        except subprocess.TimeoutExpired:  # it is importing
            with suppress(psutil.Error):
                for child in psutil.Process(self._server.pid).children(recursive=True):
                    with suppress(psutil.Error):
                        child.kill()
            self._server.kill()
            self._server.wait()
        os.close(self._errors)


class ForkServer:
    """Forks the real ranks. Closing it ends all of them.

    Each process of torchrun has its own hash seed, and so its own order of a set of strings. Here,
    each seed costs an import of PyTorch, so only rank 0 gets its own. That rank always runs, and
    fitted rules need not hold for it, so a gathered set does not turn an answer into a guess.
    """

    def __init__(self, job: JobSettings, namespace: Namespace | None = None) -> None:
        self.job, self._namespace = job, namespace
        self.ranks: dict[int, RankProcess] = {}
        is_short = len(os.fsencode(tempfile.gettempdir())) <= _LONGEST_SOCKET_PARENT
        self._folder = tempfile.mkdtemp(
            prefix=f"pymp-{job.layer.mark}", dir=None if is_short else "/tmp"
        )
        self.import_cache = ImportCache(self._folder)
        seeds = job.hash_seeds or (None,)
        self._interpreters = [_Interpreter(job, self._folder, seed, namespace) for seed in seeds]

    def _parent_of(self, rank: int) -> _Interpreter:
        return self._interpreters[0 if rank == 0 else -1]

    def fork(self, request: Fork) -> None:
        """Start a rank, after importing the request's modules for it and for all later ones."""
        link, theirs = socket.socketpair()
        (output, their_output), dump = os.pipe(), create_memory_file("stacks")
        try:
            pid = self._parent_of(request.rank).ask(request, [theirs.fileno(), their_output, dump])
        except BaseException:
            link.close()
            os.close(output)
            os.close(dump)
            raise
        finally:
            theirs.close()
            os.close(their_output)
        os.set_blocking(output, False)
        self.ranks[request.rank] = RankProcess(pid, Channel(link), output, dump)

    def exit_status(self, rank: int) -> int:
        """Return the status of a rank that has died. A signal gives its negative number."""
        return int(self._parent_of(rank).ask(Reap(self.ranks[rank].pid), []))

    def close(self) -> None:
        """End all processes, including those that the script has started."""
        for interpreter in self._interpreters:
            interpreter.close(_EXIT_WAIT_S if self.ranks else 0)
        if self._namespace is not None:  # or its copy in the overlay would be taken for a cache
            shutil.rmtree(f"/proc/self/fd/{self._namespace.root}{self._folder}", ignore_errors=True)
        remove_temporary_files(self._folder)  # if the server could not
        for process in self.ranks.values():
            process.close()
