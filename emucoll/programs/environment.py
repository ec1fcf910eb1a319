"""Gives each rank its own environment variables, host name, exit and output."""

import os
import platform
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import partial
from multiprocessing.process import BaseProcess
from subprocess import Popen
from types import SimpleNamespace
from typing import Any, NoReturn, TextIO

from emucoll.hosts import host_address, host_name, host_number
from emucoll.programs.green import suspend
from emucoll.programs.modules import is_asked_at_import, undo_if_copied
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.usage import calling_line

MASTER_PORT = 29500
"""The port at which ranks believe the store to be, on the first host: PyTorch's default."""
MAX_PRINTED_LINES = 200
"""How many lines the ranks of one worker may print. Further ones are only counted."""
MAX_LINE_LENGTH = 10_000
_PID_LIMIT = 2**22
"""Linux gives no process an id above this one."""
_SHARED = "thousands of ranks share this process"

_VARIABLES: dict[str, Callable[[EmulatedProcess], object]] = {
    "RANK": lambda process: process.rank.rank,
    "WORLD_SIZE": lambda process: process.shared.job.nranks,
    "LOCAL_RANK": lambda process: process.rank.rank - _ranks_on_host(process).start,
    "LOCAL_WORLD_SIZE": lambda process: len(_ranks_on_host(process)),
    "GROUP_RANK": lambda process: process.host,
    "GROUP_WORLD_SIZE": lambda process: process.shared.hosts.count,
    "MASTER_ADDR": lambda _process: host_name(0),
    "MASTER_PORT": lambda _process: MASTER_PORT,
    "TORCHELASTIC_RESTART_COUNT": lambda process: process.restarts,
}
"""The variables that torchrun sets. They are computed when asked for, so they take no memory."""


_VARIABLES_AT_FIRST_IMPORT = {
    **{name: "1" if "SIZE" in name else "0" for name in _VARIABLES},
    "MASTER_ADDR": host_name(0),
    "MASTER_PORT": str(MASTER_PORT),
}
"""The variables of a job with one rank. The module that reads them is only inspected, and never
run.
"""


def _ranks_on_host(process: EmulatedProcess) -> range:
    return process.shared.hosts.ranks_of(process.host)


def host_named(name: object, process: EmulatedProcess) -> int | None:
    """Return the emulated host that has this name; None if there is none."""
    return host_number(name, process.shared.hosts.count)


def host_at(address: object, process: EmulatedProcess) -> int | None:
    """Return the emulated host that has this IP address; None if there is none."""
    octets = address.split(".") if isinstance(address, str) else []
    if len(octets) != 4 or not all(map(str.isdecimal, octets)):
        return None
    host = ((int(octets[1]) - 128) << 16) + (int(octets[2]) << 8) + int(octets[3]) - 1
    is_host = 0 <= host < process.shared.hosts.count and host_address(host) == address
    return host if is_host else None


class _RankEnvironment(os._Environ[str]):
    """The class of `os.environ` while a program runs: a rank's changes are its own."""

    def __getitem__(self, key: str) -> str:
        process = CURRENT.get()
        if process is not None and key in (process.environment or ()):
            assert process.environment is not None
            if (value := process.environment[key]) is None:
                raise KeyError(key)
            return value
        if process is not None and key in _VARIABLES:
            return str(_VARIABLES[key](process))
        if key in _VARIABLES and is_asked_at_import():
            return _VARIABLES_AT_FIRST_IMPORT[key]
        return super().__getitem__(key)

    def _note_change_by_import(self, key: str) -> None:
        """Ranks that import the modules themselves must not inherit the change. C code and
        subprocesses still see it, since they see none of a rank's own.
        """
        values, name = vars(self)["_data"], self.encodekey(key)
        if name in values:
            undo_if_copied(partial(values.__setitem__, name, values[name]))
        else:
            undo_if_copied(partial(values.pop, name, None))

    def __setitem__(self, key: str, value: str) -> None:
        process = CURRENT.get()
        if process is None:
            self._note_change_by_import(key)
            super().__setitem__(key, value)
            return
        self.encodekey(key), self.encodevalue(value)  # these raise TypeError for anything but str
        process.environment = {**(process.environment or {}), key: value}

    def __delitem__(self, key: str) -> None:
        process = CURRENT.get()
        if process is None:
            self._note_change_by_import(key)
            super().__delitem__(key)
        elif key in self:
            process.environment = {**(process.environment or {}), key: None}
        else:
            raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        process = CURRENT.get()
        if process is None:
            return super().__iter__()
        names = dict.fromkeys([*super().__iter__(), *_VARIABLES, *(process.environment or ())])
        return (name for name in names if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class _RankOutput:
    """Stands in for stdout or stderr: what ranks print is shown line by line, with their number."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        process = CURRENT.get()
        if process is None:
            return self._stream.write(text)
        *lines, rest = (process.partial_line + text).split("\n")
        process.partial_line = rest[:MAX_LINE_LENGTH]
        for line in lines:
            show_line(process, line)
        return len(text)

    @property
    def buffer(self) -> Any:
        """The binary stream, as in `sys.stdout.buffer`."""
        if CURRENT.get() is None:
            return self._stream.buffer
        return SimpleNamespace(write=self._write_bytes, flush=self._stream.flush)

    def _write_bytes(self, data: bytes) -> int:
        self.write(bytes(data).decode(errors="backslashreplace"))
        return len(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def divert_stdout(patches: Patches) -> None:
    """Redirect descriptor 1 to stderr. A simulation prints its result there, and the output of
    subprocesses and C code would otherwise be mixed into it.
    """

    def flush() -> None:
        if sys.__stdout__ is not None:
            sys.__stdout__.flush()

    with suppress(OSError):  # there is no stdout, or no stderr
        flush()
        stdout = os.dup(1)
        # Callbacks run in reverse order: flush, restore descriptor 1, then close the copy.
        patches.callback(os.close, stdout)
        os.dup2(2, 1)
        patches.callback(os.dup2, stdout, 1)
        patches.callback(flush)


def show_line(process: EmulatedProcess, line: str) -> None:
    """Show a line that a rank has printed, unless too many have been shown."""
    shared = process.shared
    if shared.is_ending:
        return
    shared.printed_lines += 1
    if shared.printed_lines <= MAX_PRINTED_LINES:
        # A file name that is not UTF-8 has characters that no stream is sure to take.
        text = line[:MAX_LINE_LENGTH].encode(errors="backslashreplace").decode()
        shared.on_output(f"[rank {process.rank.rank}] {text}")


def patch_environment(patches: Patches) -> None:
    """Give each rank its own variables, host name and output, and keep it from changing or ending
    the process that it shares with others.
    """
    # Changing the object's class also reaches modules that have done `from os import environ`.
    patches.callback(setattr, os.environ, "__class__", type(os.environ))
    os.environ.__class__ = _RankEnvironment
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)) is not None:
            patches.set(sys, name, _RankOutput(stream))
    patches.rebind([*_host_name_redirects(), *_process_redirects()])
    patches.method(BaseProcess, "start", refuse("multiprocessing", f"{_SHARED}; use threads"))
    patches.method(Popen, "_execute_child", _note_subprocess)
    for name in ("wait", "communicate"):
        patches.method(Popen, name, _wait_for_subprocess)


def _host_name_redirects() -> list[Redirect]:
    real_uname, real_getfqdn = os.uname, socket.getfqdn

    def own_name(process: EmulatedProcess) -> str:
        return host_name(process.host)

    def uname(process: EmulatedProcess) -> os.uname_result:
        system, _, *rest = real_uname()
        return os.uname_result((system, own_name(process), *rest))

    def getfqdn(process: EmulatedProcess, name: str = "") -> str:
        if not name:
            return own_name(process)
        return real_getfqdn(name) if host_named(name, process) is None else name

    def resolver(real: Callable[..., Any]) -> Redirect:
        def resolve(process: EmulatedProcess, host: Any, *arguments: Any, **keywords: Any) -> Any:
            number = host_named(host, process)
            return real(host if number is None else host_address(number), *arguments, **keywords)

        return Redirect(real, resolve)

    return [
        Redirect(socket.gethostname, own_name),
        Redirect(platform.node, own_name),
        Redirect(real_uname, uname),
        Redirect(real_getfqdn, getfqdn),
        resolver(socket.gethostbyname),
        resolver(socket.gethostbyname_ex),
        resolver(socket.getaddrinfo),
    ]


def _process_redirects() -> list[Redirect]:
    def exit_rank(process: EmulatedProcess, status: int) -> NoReturn:
        if process.end is not None:
            suspend(process.end())
        raise SystemExit(status)

    real_getpid = os.getpid

    def getpid(process: EmulatedProcess) -> int:
        # Programs tell a restarted process from the old one by its id.
        return _PID_LIMIT + process.restarts if process.restarts else real_getpid()

    def chdir(_process: EmulatedProcess, path: Any) -> None:
        # A module may change to its own folder, as the first import has done already.
        if not (os.path.isdir(path) and os.path.samefile(path, ".")):
            raise NotEmulated("os.chdir", f"{_SHARED}; use absolute paths")

    return [
        Redirect(real_getpid, getpid),
        Redirect(os._exit, exit_rank),
        Redirect(os.abort, refuse("os.abort", f"{_SHARED}; use sys.exit")),
        Redirect(os.chdir, chdir),
        Redirect(os.fork, refuse("os.fork", f"{_SHARED}; use a thread")),
    ]


def _note_subprocess(process: EmulatedProcess, original: Any, *arguments: Any) -> None:
    process.shared.usage.subprocesses.add(calling_line())
    original(*arguments)


def _wait_for_subprocess(_process: object, original: Any, *arguments: Any, **keywords: Any) -> Any:
    """Wait by the real clock, by which the subprocess runs."""
    # In an empty context no rank is current, so the patched clocks and sleeps are the real ones.
    return Context().run(original, *arguments, **keywords)
