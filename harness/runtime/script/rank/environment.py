"""Gives a rank the variables that torchrun sets, and a host of its own. It also notices what the
script does that a job of a few real ranks cannot answer.
"""

import _posixshmem  # type: ignore[import-not-found]
import builtins
import functools
import multiprocessing.process
import multiprocessing.spawn
import multiprocessing.util
import os
import pickle
import platform
import re
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.script.lines import is_users_own
from emucoll.harness.runtime.script.messages import Stack
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import (
    NotEmulated,
    Replacements,
    current_stack,
    refusal,
    transparent,
)
from emucoll.harness.runtime.script.rank.link import LINK, OWN_RANKS
from emucoll.harness.runtime.script.rank.store import MASTER_PORT
from emucoll.hosts import HostMap, host_address, host_name, host_number

_STARTERS = subprocess.run.__code__.co_filename, os.popen.__code__.co_filename
"""The files of Python that start a program for their caller."""
_CHILD_PROGRAM = re.compile(r"from multiprocessing\.(spawn|forkserver) import")
_PREPARE_CHILD = """\
import sys
path, sys.path = sys.path, {!a}
from emucoll.harness.runtime.script.rank.server import prepare_child
prepare_child({!a})
sys.path = path
"""


def set_variables() -> None:
    """Set the environment of this rank."""
    job, rank = LINK.job, LINK.rank
    hosts = HostMap(job.nranks, job.ranks_per_host)
    host, neighbours = hosts.host_of(rank), hosts.beside(rank)
    variables = {
        **dict.fromkeys(("RANK", "ROLE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), job.nranks),
        "LOCAL_RANK": rank - neighbours.start,
        "LOCAL_WORLD_SIZE": len(neighbours),
        "GROUP_RANK": host,
        "GROUP_WORLD_SIZE": hosts.count,
        "ROLE_NAME": "default",
        "MASTER_ADDR": host_address(0),
        "MASTER_PORT": MASTER_PORT,
        "TORCHELASTIC_RUN_ID": "none",
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "HOSTNAME": host_name(host),
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    _name_host(host_name(host), hosts.count)
    _separate_shared_memory(host)


def show_emulated_gpus() -> None:
    """An empty variable hides this machine's GPUs from native code. Python must not see it."""
    os.environ._data.pop(b"CUDA_VISIBLE_DEVICES", None)  # type: ignore[attr-defined]


def _temporary_folder() -> str:
    return str(multiprocessing.current_process()._config["tempdir"])  # type: ignore[attr-defined]


def _prepare_new_interpreters() -> None:
    """The start methods `spawn` and `forkserver` import the script again, in a new interpreter."""
    spawn, own_path = multiprocessing.util.spawnv_passfds, list(sys.path)

    @transparent
    def spawn_prepared(program: Any, arguments: Any, descriptors: Any) -> int:
        words = list(arguments)
        for index, word in enumerate(words):
            if _CHILD_PROGRAM.search(str(word)) and os.fsdecode(program) == sys.executable:
                state = (
                    LINK.job,
                    LINK.rank,
                    _temporary_folder(),
                    "CUDA_VISIBLE_DEVICES" in os.environ,
                )
                words[index] = _PREPARE_CHILD.format(own_path, pickle.dumps(state)) + word
        return spawn(program, words, descriptors)

    multiprocessing.util.spawnv_passfds = spawn_prepared  # type: ignore[assignment]


def refuse_to_join_job() -> None:
    """Keep a spawned process from waiting for the job's store, on whose port nobody listens."""
    rendezvous: Any = sys.modules["torch.distributed.rendezvous"]
    create_store = rendezvous._create_c10d_store

    def create_other_store(hostname: str, port: int, *arguments: Any, **keywords: Any) -> Any:
        if port == MASTER_PORT:
            raise NotEmulated(OWN_RANKS)
        return create_store(hostname, port, *arguments, **keywords)

    rendezvous._create_c10d_store = create_other_store


def _separate_shared_memory(host: int) -> None:
    """Give each host its own names for shared memory. The fork server removes them at the end."""
    prefix = f"/{os.path.basename(_temporary_folder())}-{host}-"
    real_open, real_unlink = _posixshmem.shm_open, _posixshmem.shm_unlink

    @transparent
    def open_on_host(path: str, flags: int, mode: int = 0o777) -> Any:
        try:
            return real_open(prefix + path.lstrip("/"), flags, mode=mode)
        except FileNotFoundError:
            FILES.count_miss()
            OBSERVER.misses_shared_memory = True
        return real_open(path, flags, mode=mode)  # it may be older than the job

    _posixshmem.shm_open = open_on_host
    _posixshmem.shm_unlink = lambda path: real_unlink(prefix + path.lstrip("/"))


def _name_host(name: str, count: int) -> None:
    system, _, *rest = os.uname()
    os.uname = lambda: os.uname_result((system, name, *rest))
    platform._uname_cache = None  # type: ignore[attr-defined]
    socket.gethostname = lambda: name
    real_getfqdn = socket.getfqdn
    socket.getfqdn = lambda host="": (  # type: ignore[assignment]
        real_getfqdn(host) if host and host_number(host, count) is None else host or name
    )

    def resolving(real: Callable[..., Any]) -> Callable[..., Any]:
        def resolve(host: Any, *arguments: Any, **keywords: Any) -> Any:
            number = host_number(host, count)
            return real(host if number is None else host_address(number), *arguments, **keywords)

        return resolve

    for function in ("gethostbyname", "getaddrinfo"):
        setattr(socket, function, resolving(getattr(socket, function)))

    def addressing(real: Callable[..., Any]) -> Callable[..., Any]:
        @transparent
        def call(own: socket.socket, address: Any) -> Any:
            number = host_number(address[0], count) if isinstance(address, tuple) else None
            return real(own, address if number is None else (host_address(number), *address[1:]))

        return call

    for method in ("bind", "connect", "connect_ex"):
        setattr(socket.socket, method, addressing(getattr(socket.socket, method)))
    socket.gethostbyname_ex = lambda host: (host, [], [socket.gethostbyname(host)])


class Observer:
    """Watches for child processes, and for a script that misses its host's shared memory."""

    def __init__(self) -> None:
        self.started_processes = 0
        self.commands: Counter[Stack] = Counter()
        """The programs that the user's own code has started."""
        self.misses_shared_memory = False
        self.has_spawned = False
        """True once multiprocessing has started a new interpreter, which runs the script again."""

    def install(self, replacements: Replacements) -> None:
        """Wrap the functions that start processes or wait for input."""
        process_type = multiprocessing.process.BaseProcess
        process_type.start = self._counting(process_type.start, _may_be_rank)  # type: ignore[method-assign]
        prepare_child = multiprocessing.spawn.get_preparation_data

        @transparent
        def note_spawn(name: str) -> dict[str, Any]:
            self.has_spawned = True
            return prepare_child(name)

        multiprocessing.spawn.get_preparation_data = note_spawn
        _prepare_new_interpreters()
        subprocess.Popen.__init__ = self._counting(subprocess.Popen.__init__, _runs_python)  # type: ignore[method-assign]
        subprocess.Popen.__init__ = self._counting_commands(subprocess.Popen.__init__)  # type: ignore[method-assign]
        os.system = BuiltinStandIn(os.system, self._counting_commands(os.system))
        spawning = sys.modules["torch.multiprocessing.spawn"]
        start_processes = spawning.start_processes

        @transparent
        def start_only_helpers(*arguments: Any, **keywords: Any) -> Any:
            if not dist.is_initialized():
                raise NotEmulated(OWN_RANKS)
            return start_processes(*arguments, **keywords)

        replacements.set(torch.multiprocessing, "start_processes", start_only_helpers)
        no_input = refusal("The script waits for input, which a rank does not have.")
        builtins.input = sys.breakpointhook = no_input

    def _counting(self, start: Callable[..., Any], counts: Callable[..., bool]) -> Any:
        @functools.wraps(start)
        @transparent
        def count_and_start(*arguments: Any, **keywords: Any) -> Any:
            self.started_processes += counts(*arguments[:2], *keywords.values())
            return start(*arguments, **keywords)

        return count_and_start

    def _counting_commands(self, start: Callable[..., Any]) -> Any:
        @functools.wraps(start)
        @transparent
        def start_and_count(*arguments: Any, **keywords: Any) -> Any:
            result = start(*arguments, **keywords)
            stack = current_stack()
            # Libraries start helpers such as `uname` or `ldconfig`, which the user has not chosen.
            callers = (frame.file for frame in stack if frame.file not in _STARTERS)
            if is_users_own(next(callers, _STARTERS[0])):
                self.commands[stack] += 1
            return result

        return start_and_count


def _may_be_rank(process: Any) -> bool:
    """The process of a `Manager` only keeps objects for others."""
    target = getattr(process, "_target", None)
    return getattr(target, "__module__", None) != "multiprocessing.managers"


def _runs_python(_popen: object, command: Any = "", *_options: object) -> bool:
    words = (
        os.fsdecode(command).split() if isinstance(command, str | bytes | os.PathLike) else command
    )
    return any(os.path.basename(str(word)).startswith(("python", "torchrun")) for word in words)


OBSERVER = Observer()
