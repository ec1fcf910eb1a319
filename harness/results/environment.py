"""The software and machine that a result was made with: enough to tell whether two results may be
compared.

The machine is read once, before a run, and not changed. The environment names no host, no user and
no path except those on the command line.
"""

import os
import platform
import resource
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from emucoll import __version__


class Environment(msgspec.Struct, frozen=True, kw_only=True):
    """The software and the machine that produced a result. A value that the system does not reveal
    is None.
    """

    version: str
    """The release of emucoll."""
    python: str
    """The version of Python."""
    kernel: str
    """The name and release of the operating system's kernel."""
    cores: int
    """The number of cores that emucoll was allowed to use. With `--launcher`, it is the sum over
    all hosts.
    """
    memory_bytes: int | None
    """The physical memory of the machine."""
    nofile: int | None
    """The hard limit on open files for one process."""
    loop: str
    """The event loop of the workers, which is `uvloop` or `asyncio`."""
    cpu_model: str | None = None
    load_average: float | None = None
    """The machine's load average over the minute before the run. It shows whether other programs
    were using the cores.
    """
    command: str | None = None
    """The command line. It is None if emucoll was called from Python."""


_COMPARED_FIELDS = ("cpu_model", "cores", "kernel", "python", "loop")
"""Fields that must be equal for CPU and wall times of two results to be comparable."""


def environment_differences(base: Environment | None, candidate: Environment | None) -> list[str]:
    """Return a text for each way in which the two machines differ, as `cores 2 and 4`; an empty
    list if either machine is not known.
    """
    if base is None or candidate is None:
        return []
    pairs = ((name, getattr(base, name), getattr(candidate, name)) for name in _COMPARED_FIELDS)
    return [f"{name} {first} and {second}" for name, first, second in pairs if first != second]


def read_environment(loop_name: str) -> Environment:
    """Read the environment of this machine now. `loop_name` is the event loop that workers use."""
    return Environment(
        version=__version__,
        python=platform.python_version(),
        kernel=f"{platform.system()} {platform.release()}",
        cores=_usable_cores(),
        memory_bytes=_memory_bytes(),
        nofile=_max_open_files(),
        loop=loop_name,
        cpu_model=_cpu_model(),
        load_average=_load_average(),
        command=_command_line(),
    )


def _command_line() -> str | None:
    """Return the command line, or None if the running program is not emucoll's command."""
    program = Path(sys.argv[0])
    # The command is either the installed script, or one of its two main modules.
    if not any(map(program.match, ("emucoll", "emucoll/__main__.py", "harness/cli/main.py"))):
        return None
    return shlex.join(["emucoll", *sys.argv[1:]])


def _usable_cores() -> int:
    """Return the number of cores that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _memory_bytes() -> int | None:
    """Return the physical memory in bytes, or None if the system does not reveal it."""
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except OSError, ValueError:
        return None


def _max_open_files() -> int | None:
    """Return the hard limit of open files; where it is unlimited, the kernel's own limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        return hard
    nr_open = _read_first_line("/proc/sys/fs/nr_open")
    return int(nr_open) if nr_open else None


def _cpu_model() -> str | None:
    """Return the name of the CPU, or None if the system does not reveal it."""
    try:
        with Path("/proc/cpuinfo").open(encoding="utf-8", errors="replace") as lines:
            for line in lines:
                key, _, value = line.partition(":")
                if key.strip() == "model name" and value.strip():
                    return value.strip()
    except OSError:
        pass
    return platform.processor() or None


def _load_average() -> float | None:
    """Return the load average of the last minute, or None if the system does not reveal it."""
    try:
        return round(os.getloadavg()[0], 2)
    except OSError:
        return None


def _read_first_line(path: str) -> str | None:
    """Return the first line of a file, or None if the file cannot be read."""
    try:
        return Path(path).read_text(encoding="ascii", errors="replace").split("\n", 1)[0].strip()
    except OSError:
        return None


def differing_variables(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Return the names of the environment variables that only one side has, or that differ."""
    return sorted({name for name, _ in first.items() ^ second.items()})
