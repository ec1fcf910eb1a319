"""Run a real torchft coordinator (its "lighthouse") or manager, without PyTorch.

Both are in torchft's extension module, which `torchft_server` loads in a process of its own: the
servers' threads live as long as their objects, and a manager that receives `Kill` ends its process.

The extension has no version, so its release is recognized by the fields of its messages. An
extension with other messages is rejected: each side would ignore the fields that it doesn't know,
and the consequences would look like a fault of the job.
"""

import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.runtime.external import torchft_server
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.spec.text_files import is_file
from emucoll.wire.address import Address

HOST = "127.0.0.1"
"""The address on which the servers listen."""

_MODULE_NAME = "_torchft"
_EXTENSION_GLOB = f"{_MODULE_NAME}*.so"
_BUILT_FOR = re.compile(rf"{_MODULE_NAME}\.cpython-(\d)(\d+)-")
_REMEDY = (
    "Run `python3.13 -m pip install --no-deps --target DIR torchft==0.2.0`, and give DIR as the "
    "path. torchft has no build for a newer Python."
)
_START_TIMEOUT_S = 30.0
"""The seconds in which Python must load the extension, or a manager find its lighthouse."""
_FIELDS_BY_MESSAGE = {
    "QuorumMember": "replica_id address store_address step world_size shrink_only data",
    "QuorumResult": "quorum_id replica_rank replica_world_size recover_src_manager_address "
    "recover_src_replica_rank recover_dst_replica_ranks store_address max_step max_replica_rank "
    "max_world_size heal replica_ids",
}
"""The fields of torchft's messages that Python sees in 0.2.0."""
_NIGHTLY_FIELD = "reconfigure_handles"
"""The field that the nightly's QuorumResult has in addition."""
_DIST_INFO_PATTERN = re.compile(r"(?P<package>torchft(?:_nightly)?)-(?P<version>[^-]+)\.dist-info")


class Release(NamedTuple):
    """A release of torchft, with what its clients must know of it."""

    name: str
    """The name for people, such as `torchft 0.2.0`."""
    has_handles: bool
    """True if the handles of all ranks are sent with each view, as since the nightlies of 2026."""


class Lighthouse(NamedTuple):
    """The settings of a coordinator to be started. The defaults are those of torchft's
    own command.
    """

    required: int
    """The fewest members of a view."""
    join_timeout_s: float = 60.0
    heartbeat_timeout_s: float = 5.0
    tick_s: float = 0.1
    """The seconds between two decisions when no manager asks for one."""


class Manager(NamedTuple):
    """The settings of a replica's manager to be started."""

    replica: str
    lighthouse: Address
    store: str
    """The address of the replica's store. The manager passes it on to other replicas without using
    it.
    """
    ranks: int
    heartbeat_interval_s: float = 0.1
    connect_timeout_s: float = 10.0


class TorchftProcess(NamedTuple):
    """A process in which a torchft server listens."""

    address: Address
    release: Release
    process: Helper


@contextmanager
def run_torchft_server(
    path: str, server: Lighthouse | Manager, log_level: str | None = None
) -> Iterator[TorchftProcess]:
    """Start a server of the torchft at `path`, and end it with the block. `path` is the extension
    itself, a wheel, or the folder that `pip install --target` has filled.

    The server's log is that of its process. It holds warnings, unless RUST_LOG or `log_level` set
    another level; `info` has every decision and call.

    Raises UsageError if `path` has no torchft that emucoll knows, and HarnessError if the server
    does not start, as when a manager finds no lighthouse.
    """
    level = log_level or os.environ.get("RUST_LOG", "warn")
    with tempfile.TemporaryDirectory() as scratch:
        extension, python = _find_extension(path, Path(scratch))
        script = (python, "-I", torchft_server.__file__)
        with Helper(torchft_server.__name__, extension, level, command=script) as process:
            loaded = process.receive(_START_TIMEOUT_S)
            if "error" in loaded:
                raise UsageError(f"{path} can't be loaded: {loaded['error']}. {_REMEDY}")
            installed = extension.parent.parent  # it is INSTALLED/torchft/_torchft….so
            release = _detect_release(path, loaded["fields"], installed)
            process.send(_constructor_call(server))
            started = process.receive(_START_TIMEOUT_S)
            if "error" in started:
                raise HarnessError(f"torchft's {type(server).__name__} failed: {started['error']}")
            yield TorchftProcess(Address(HOST, started["port"]), release, process)


def _constructor_call(
    server: Lighthouse | Manager,
) -> tuple[str, dict[str, object], dict[str, float]]:
    """Return torchft's class, its plain arguments, and the seconds of those that are durations."""
    if isinstance(server, Lighthouse):
        arguments: dict[str, object] = {
            "bind": f"{HOST}:0",
            "min_replicas": server.required,
            "join_timeout_ms": round(server.join_timeout_s * 1000),
            "quorum_tick_ms": round(server.tick_s * 1000),
            "heartbeat_timeout_ms": round(server.heartbeat_timeout_s * 1000),
        }
        return "LighthouseServer", arguments, {}
    arguments = {
        "replica_id": server.replica,
        "lighthouse_addr": f"http://{server.lighthouse}",
        "hostname": HOST,
        "bind": f"{HOST}:0",
        "store_addr": server.store,
        "world_size": server.ranks,
        "quorum_retries": 0,
    }
    durations_s = {
        "heartbeat_interval": server.heartbeat_interval_s,
        "connect_timeout": server.connect_timeout_s,
    }
    return "ManagerServer", arguments, durations_s


def _find_extension(path: str, scratch: Path) -> tuple[Path, str]:
    """Return the file of torchft's extension module, and a Python that can load it. A wheel is
    unpacked into `scratch`. Raises UsageError.
    """
    given = Path(path)
    if is_file(given) and given.suffix != ".whl":
        candidates = [given] if given.match(_EXTENSION_GLOB) else []
    elif given.exists():
        folder = _unpack(given, scratch) if given.is_file() else given
        candidates = [*folder.glob(f"torchft/{_EXTENSION_GLOB}"), *folder.glob(_EXTENSION_GLOB)]
    else:
        raise UsageError(f"there is no torchft at {path}: no such file or folder. {_REMEDY}")
    if not candidates:
        raise UsageError(
            f"{path} has no {_EXTENSION_GLOB}, which contains torchft's lighthouse. {_REMEDY}"
        )
    for extension in candidates:
        if python := shutil.which(_python_for(extension)):
            return extension, python
    raise UsageError(
        f"{path}: {candidates[0].name} needs {_python_for(candidates[0])}, which is not in PATH. "
        f"{_REMEDY}"
    )


def _python_for(extension: Path) -> str:
    """Return the command of the Python that a name such as _torchft.cpython-313-….so asks for."""
    built_for = _BUILT_FOR.match(extension.name)
    if built_for is None or extension.name.removeprefix(_MODULE_NAME) in EXTENSION_SUFFIXES:
        return sys.executable
    return f"python{built_for[1]}.{built_for[2]}"


def _unpack(wheel: Path, scratch: Path) -> Path:
    """Unpack a wheel's extension, and the metadata that names its release, into `scratch`, and
    return that folder. Raises UsageError.
    """
    try:
        with zipfile.ZipFile(wheel) as archive:
            for name in archive.namelist():
                if Path(name).match(_EXTENSION_GLOB) or Path(name).match("*.dist-info/METADATA"):
                    archive.extract(name, scratch)
    except (OSError, zipfile.BadZipFile) as error:
        raise UsageError(f"{wheel} can't be read as a wheel: {error}. {_REMEDY}") from None
    return scratch


def _detect_release(path: str, classes: Mapping[str, Sequence[str]], installed: Path) -> Release:
    """Return the release of the extension at `path`, given the attributes of its classes.

    The fields of its messages decide whether emucoll supports it. Its name is taken from the
    dist-info in the folder `installed`, if there is exactly one. Raises UsageError if the messages
    differ from those that emucoll knows.
    """
    if "LighthouseServer" not in classes:
        raise UsageError(f"{path} has no lighthouse: its module lacks LighthouseServer. {_REMEDY}")
    # The nightly differs from 0.2.0 in one more field of QuorumResult, `reconfigure_handles`.
    has_handles = _NIGHTLY_FIELD in classes.get("QuorumResult", ())
    for message, names in _FIELDS_BY_MESSAGE.items():
        if has_handles and message == "QuorumResult":
            names += f" {_NIGHTLY_FIELD}"
        fields = {name for name in classes.get(message, ()) if not name.startswith("_")}
        if changed := sorted(fields ^ set(names.split())):  # missing or unknown ones
            raise UsageError(
                f"{path} is a release of torchft that emucoll does not support. Its {message} "
                f"differs in {', '.join(changed)} from that of 0.2.0 and of the nightly of "
                f"2026.10.26. {_REMEDY}"
            )
    releases = [
        _DIST_INFO_PATTERN.fullmatch(folder.name) for folder in installed.glob("torchft*.dist-info")
    ]
    match releases:
        case [re.Match() as only]:
            name = f"{only['package'].replace('_', '-')} {only['version']}"
        case _:  # none, or several that were installed one over the other
            name = f"torchft with the messages of {'the nightly' if has_handles else '0.2.0'}"
    return Release(name, has_handles)
