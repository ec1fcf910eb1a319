"""Run a real torchft coordinator (its "lighthouse") or manager, without PyTorch.

Both are in torchft's extension module. It is loaded by its path, since the package around it
imports torch.

This belongs in a process of its own (`emucoll.harness.resilience.ft.torchft_process` starts one):
the servers' threads live as long as their objects, and a manager that receives `Kill` ends its
process.

The extension has no version, so its release is recognized by the fields of its messages. An
extension with other messages is rejected: each side would ignore the fields that it doesn't know,
and the consequences would look like a fault of the job.
"""

import importlib.util
import re
import tempfile
import zipfile
from datetime import timedelta
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any, NamedTuple

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.spec.text_files import is_file
from emucoll.wire.address import Address

HOST = "127.0.0.1"
"""The address on which the servers listen."""

_MODULE_NAME = "_torchft"
_EXTENSION_GLOB = f"{_MODULE_NAME}*.so"
_REMEDY = "Run `pip install --no-deps --target DIR torchft==0.2.0`, and give DIR as the path."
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


class RunningServer:
    """A lighthouse or a manager that runs in this process."""

    def __init__(self, server: Any) -> None:
        """`server` is torchft's object, which listens already."""
        self._server = server
        port = server.address().rpartition(":")[2]  # the host part is this machine's name
        self.address = Address(HOST, int(port))

    def close(self) -> None:
        """Shut the server down."""
        self._server.shutdown()


class Torchft:
    """torchft's extension module, loaded into this process."""

    def __init__(self, path: str) -> None:
        """`path` is the extension itself, a wheel, or the folder that `pip install --target` has
        filled.

        Raises UsageError if it has no lighthouse, or one whose messages emucoll does not know.
        """
        with tempfile.TemporaryDirectory() as scratch:  # the file isn't needed once it is loaded
            extension = _find_extension(path, Path(scratch))
            self._module = _load(path, extension)
            installed = extension.parent.parent  # it is INSTALLED/torchft/_torchft….so
            self.release = _detect_release(path, self._module, installed)

    def start(self, server: Lighthouse | Manager) -> RunningServer:
        """Start a server in this process and return it.

        Raises HarnessError if it fails, also if a manager finds no lighthouse.
        """
        try:
            if isinstance(server, Lighthouse):
                return RunningServer(self._start_lighthouse(server))
            return RunningServer(self._start_manager(server))
        except (RuntimeError, OverflowError, TimeoutError) as error:
            raise HarnessError(f"torchft's {type(server).__name__} failed: {error}") from None

    def _start_lighthouse(self, settings: Lighthouse) -> Any:
        return self._module.LighthouseServer(
            bind=f"{HOST}:0",
            min_replicas=settings.required,
            join_timeout_ms=round(settings.join_timeout_s * 1000),
            quorum_tick_ms=round(settings.tick_s * 1000),
            heartbeat_timeout_ms=round(settings.heartbeat_timeout_s * 1000),
        )

    def _start_manager(self, settings: Manager) -> Any:
        return self._module.ManagerServer(
            replica_id=settings.replica,
            lighthouse_addr=f"http://{settings.lighthouse}",
            hostname=HOST,
            bind=f"{HOST}:0",
            store_addr=settings.store,
            world_size=settings.ranks,
            heartbeat_interval=timedelta(seconds=settings.heartbeat_interval_s),
            connect_timeout=timedelta(seconds=settings.connect_timeout_s),
            quorum_retries=0,
        )


def _find_extension(path: str, scratch: Path) -> Path:
    """Return the file of torchft's extension module that this Python can load. `path` is that file,
    a wheel, or a folder in which torchft is installed. A wheel is unpacked into `scratch`. Raises
    UsageError.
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
        # The suffix names the Python that it was built for: .cpython-311-x86_64-linux-gnu.so.
        if extension.name.removeprefix(_MODULE_NAME) in EXTENSION_SUFFIXES:
            return extension
    raise UsageError(
        f"{path}: {candidates[0].name} is for another Python. This one loads "
        f"{_MODULE_NAME}{EXTENSION_SUFFIXES[0]}. {_REMEDY} Use the pip of this Python."
    )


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


def _load(path: str, extension: Path) -> Any:
    """Load the file `extension` into this process and return its module. Raises UsageError, which
    names `path`, as the user has given it.
    """
    spec = importlib.util.spec_from_file_location(_MODULE_NAME, extension)
    assert spec is not None and spec.loader is not None
    try:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except ImportError as error:
        raise UsageError(f"{path} can't be loaded: {error}. {_REMEDY}") from None
    if not hasattr(module, "LighthouseServer"):
        raise UsageError(f"{path} has no lighthouse: its module lacks LighthouseServer. {_REMEDY}")
    return module


def _detect_release(path: str, module: Any, installed: Path) -> Release:
    """Return the release of the torchft extension `module`, which was loaded from `path`.

    The fields of its messages decide whether emucoll supports it. Its name is taken from the
    dist-info in the folder `installed`, if there is exactly one. Raises UsageError if the messages
    differ from those that emucoll knows.
    """
    # The nightly differs from 0.2.0 in one more field of QuorumResult, `reconfigure_handles`.
    has_handles = hasattr(getattr(module, "QuorumResult", None), _NIGHTLY_FIELD)
    for message, names in _FIELDS_BY_MESSAGE.items():
        if has_handles and message == "QuorumResult":
            names += f" {_NIGHTLY_FIELD}"
        fields = {name for name in dir(getattr(module, message, None)) if not name.startswith("_")}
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
