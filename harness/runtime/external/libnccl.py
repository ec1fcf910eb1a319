"""Start real NCCL roots: NVIDIA's own library starts a root thread without any GPU or driver.

This belongs in a process of its own, since a root lives in the process that asked for its unique
id, and ends with it. NCCL 2.18.3 to 2.32.3 affect that process as follows:

- With `NCCL_DEBUG` at INFO, the library logs to the C library's stdout, which must therefore carry
  no data. (`NCCL_DEBUG_FILE=/dev/stderr` doesn't help: it truncates a stderr that is a file.)
- The root thread raises the soft limit of open files to the hard one, for the whole process. It
  needs few itself: it holds the listener and one connection at a time.
- It takes little memory (15 MiB resident, Python included), though the library has 400 MB.

Each `unique_id` has one root, which serves one formation. Its thread ends when all ranks have
checked in, or at the first check-in that it rejects. This module must not know the ranks, nor who
waits for the id.
"""

import ctypes
import ctypes.util
import os
from pathlib import Path
from typing import Any

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.spec.text_files import is_file, is_folder
from emucoll.wire.nccl import DEFAULT_COMM_MAGIC, UNIQUE_ID_BYTES, UniqueId

_SONAME = "libnccl.so.2"
_WHEELS = ("nvidia-nccl-cu12", "nvidia-nccl-cu13")
_WHEEL_FILE = f"nvidia/nccl/lib/{_SONAME}"
_SUCCESS = 0
_INVALID_USAGE = 5
_NO_INTERFACE_TEXT = "no socket interface"
"""What the error text of releases up to 2.23 contains when no interface is usable. They report that
as an internal error.
"""


def find_library(path: str | None = None) -> Path:
    """Return where libnccl is: at `path`, else in NVIDIA's wheel, else where the dynamic linker
    looks.

    The result may be the bare name `libnccl.so.2`, if only the dynamic linker knows its folder.
    Neither torch nor any module of NVIDIA's is imported. Raises UsageError if there is no libnccl.
    """
    if path is not None:
        if not is_file(path):
            raise UsageError(
                f"there is no libnccl at {path}: "
                f"{'it is a folder' if is_folder(path) else 'no such file'}. "
                "Run `pip install nvidia-nccl-cu12`, and then use --root libnccl without a path."
            )
        return Path(path)
    library = _find_in_wheels() or _find_in_library_path() or ctypes.util.find_library("nccl")
    if library is not None:
        return Path(library)
    raise UsageError(
        f"a real root needs {_SONAME}, but this machine has none. "
        "Get it with `pip install nvidia-nccl-cu12`, or give the path of one."
    )


def find_interface(address: str) -> str:
    """Return the name of the network interface that has this address. If none lists it, return
    `lo`, which has all of 127.0.0.0/8 but lists only 127.0.0.1.
    """
    import psutil

    interfaces = psutil.net_if_addrs().items()
    names = (name for name, entries in interfaces for entry in entries if entry.address == address)
    return next(names, "lo")


def _find_in_wheels() -> Path | None:
    """Return the library in an installed wheel of NVIDIA's, or None."""
    import importlib.metadata  # here, since it imports email and zipfile: slow

    for wheel in _WHEELS:
        try:
            distribution = importlib.metadata.distribution(wheel)
        except importlib.metadata.PackageNotFoundError:
            continue
        path = Path(str(distribution.locate_file(_WHEEL_FILE)))
        if path.is_file():
            return path
    return None


def _find_in_library_path() -> Path | None:
    """Return the library in a folder of LD_LIBRARY_PATH, or None."""
    folders = os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)
    candidates = (Path(folder) / _SONAME for folder in folders if folder)
    return next((path for path in candidates if os.path.isfile(path)), None)


class LibncclRoot:
    """The libnccl that is loaded into this process, to start roots.

    `library` is what `find_library` returned. `interface` is the exact name of the network
    interface whose first address (IPv4 before IPv6, as a rule) the roots listen on. It is set as
    `NCCL_SOCKET_IFNAME` in this process's environment. Other variables are the user's:
    `NCCL_SOCKET_FAMILY` (AF_INET or AF_INET6) chooses the family, but NCCL never uses the IPv6
    loopback address ::1.

    Raises UsageError if the file can't be loaded or isn't libnccl.
    """

    def __init__(self, library: Path, interface: str = "lo") -> None:
        """Load `library`, and have its roots listen on `interface`. Raises UsageError."""
        os.environ["NCCL_SOCKET_IFNAME"] = f"={interface}"  # without = NCCL takes it for a prefix
        self._library = library
        self._interface = interface
        try:
            self._nccl = ctypes.CDLL(str(library))
        except OSError as error:
            raise UsageError(f"{library} can't be loaded as libnccl: {error}") from error
        self._get_version = self._function("ncclGetVersion")
        self._get_unique_id = self._function("ncclGetUniqueId")
        self._get_error_string = self._function("ncclGetErrorString")
        self._get_error_string.restype = ctypes.c_char_p

    def version(self) -> int:
        """Return the number that `ncclGetVersion` reports, such as 22809 for 2.28.9."""
        version = ctypes.c_int()
        self._check("ncclGetVersion", self._get_version(ctypes.byref(version)))
        return version.value

    def unique_id(self) -> UniqueId:
        """Start another root thread and return the unique id that its ranks need.

        Raises UsageError if the interface has no usable address, or if `NCCL_COMM_ID` makes NCCL
        leave the root to a rank; HarnessError if the library fails otherwise.
        """
        buffer = ctypes.create_string_buffer(UNIQUE_ID_BYTES)
        self._check("ncclGetUniqueId", self._get_unique_id(buffer))
        unique_id = UniqueId.unpack(buffer.raw)
        # With NCCL_COMM_ID set, even in an nccl.conf, NCCL uses a fixed magic. 2.18 still picks a
        # random one, so the variable is checked too.
        if unique_id.magic == DEFAULT_COMM_MAGIC or os.environ.get("NCCL_COMM_ID"):
            raise UsageError(
                "NCCL_COMM_ID is set, in the environment or in an nccl.conf. libnccl then starts "
                f"no root, but expects one at {unique_id.root}. Unset the variable."
            )
        return unique_id

    def _function(self, name: str) -> Any:
        """Return a function of the library. Raises UsageError if it has none of this name."""
        try:
            return getattr(self._nccl, name)
        except AttributeError:
            raise UsageError(f"{self._library} is not libnccl: it has no {name}") from None

    def _check(self, function: str, result: int) -> None:
        """Raise UsageError or HarnessError unless `result`, the ncclResult_t that `function`
        returned, is ncclSuccess.
        """
        if result == _SUCCESS:
            return
        text = self._get_error_string(result).decode(errors="replace")
        detail = self._last_error()
        message = f"{function} of {self._library} failed: {text}" + (
            f": {detail}" if detail else ""
        )
        # NCCL reports a missing network interface as invalid usage, and up to 2.23 as an internal
        # error that only its text reveals.
        if result == _INVALID_USAGE or _NO_INTERFACE_TEXT in detail.lower():
            family = os.environ.get("NCCL_SOCKET_FAMILY")
            suffix = f" of family {family} (NCCL_SOCKET_FAMILY)" if family else ""
            raise UsageError(
                f"{message}. Does interface {self._interface} have an address{suffix} other than "
                "::1?"
            )
        raise HarnessError(message)

    def _last_error(self) -> str:
        """Return NCCL's last warning; empty before 2.13, which has no function for it."""
        last_error = getattr(self._nccl, "ncclGetLastError", None)
        if last_error is None:
            return ""
        last_error.restype = ctypes.c_char_p
        # The argument is a communicator, and there is none here.
        return str(last_error(None).decode(errors="replace"))
