"""Finds out from its symbols whether a file is a NCCL that can run on the stand-in."""

import mmap
import subprocess
from pathlib import Path

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.spec.text_files import is_file, is_folder

USE_INSTEAD = (
    "Use build/lib/libnccl_static.a of a NCCL build, or that of the package libnccl-dev, which "
    "the command `emucoll-fetch-nccl` downloads."
)
SCALABLE_INIT = "ncclCommInitRankScalable"
_NCCLX_NAMESPACE = b"_ZN5ncclx"
"""How the linker's names in the C++ namespace `ncclx` begin."""
_ARCHIVE_MAGIC, _THIN_ARCHIVE_MAGIC, _ELF_MAGIC = b"!<arch>\n", b"!<thin>\n", b"\x7fELF"


def is_archive(path: str) -> bool:
    """Return True for a static archive, and False for an ELF file. Raises UsageError for anything
    else.
    """
    if not is_file(path):
        reason = "it is a folder" if is_folder(path) else "there is no such file"
        raise rejection(path, f"{reason}. {USE_INSTEAD}")
    try:
        with open(path, "rb") as file:
            start = file.read(64)
    except OSError as error:
        raise rejection(path, f"it cannot be read: {error.strerror}") from None
    if start[8:].startswith(b"debian-binary"):
        raise rejection(
            path,
            "it is a Debian package. Unpack it with `dpkg -x`, and give the path of its .a file.",
        )
    if start.startswith(_THIN_ARCHIVE_MAGIC):
        # Its digest may stay the same when its members are rebuilt, and a stale library would run.
        raise rejection(
            path,
            "it is a thin archive, which only names its members. Build it with `ar` without T.",
        )
    if not start.startswith((_ARCHIVE_MAGIC, _ELF_MAGIC)):
        raise rejection(path, f"it is neither a static archive nor a shared library. {USE_INSTEAD}")
    return start.startswith(_ARCHIVE_MAGIC)


def library_name(path: str) -> str:
    """Return `NCCLX` for Meta's fork, which reports the version of the NCCL that it is based on,
    and otherwise `NCCL`. Raises UsageError.
    """
    is_archive(path)  # rejects what is no library
    # With --launcher, this machine need not have `nm`.
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        return "NCCLX" if content.find(_NCCLX_NAMESPACE) >= 0 else "NCCL"


def rejection(path: str, reason: str) -> UsageError:
    """Return the error for a library that cannot be used."""
    return UsageError(f"--library {printable(path)}: {reason}")


def read_symbols(file: Path | str, *, dynamic: bool) -> tuple[set[str], set[str]]:
    """Return the names that a file defines, and those that it needs from elsewhere.
    Raises UsageError.
    """
    command = ["nm", "--portability", "--dynamic" if dynamic else "--extern-only", "--", str(file)]
    try:
        listing = subprocess.run(command, capture_output=True, errors="replace", check=False)
    except OSError:
        raise UsageError("--library needs `nm`. Install the package binutils.") from None
    if listing.returncode:
        reason = printable(listing.stderr.strip().rpartition(": ")[2]) or "it ends too early"
        raise rejection(str(file), f"its symbols cannot be read ({reason}). Is the file complete?")
    defined, needed = set(), set()
    for line in listing.stdout.splitlines():
        name, _, rest = line.partition(" ")
        name = name.partition("@")[0]  # without the symbol's version
        if rest.startswith("U"):
            needed.add(name)
        elif rest.startswith(("T", "W", "D", "B", "R")):
            defined.add(name)
    return defined, needed - defined


def check_is_nccl(path: str, defined: set[str], needed: set[str]) -> None:
    """Raise UsageError unless these are the symbols of a NCCL that imports the CUDA runtime."""
    if any(name.startswith("hip") for name in needed):
        raise rejection(path, "it is RCCL, but emucoll has a stand-in only for CUDA, not for HIP")
    if "ncclCommInitRank" not in defined:
        raise rejection(path, f"it is not NCCL, because it has no ncclCommInitRank. {USE_INSTEAD}")
    # A library that only wraps ncclCommInitRank imports no CUDA; the NCCL that it loads does.
    is_whole_nccl = "ncclGetUniqueId" in defined
    if is_whole_nccl and "cudaGetDevice" not in needed:
        raise rejection(
            path,
            "NVIDIA's closed CUDA runtime is linked into it, as in the builds on PyPI and "
            "conda-forge, and that needs a real GPU driver. The stand-in can only replace a "
            f"runtime that is imported. {USE_INSTEAD} You can still use this file with --root "
            "libnccl.",
        )


def check_roots(path: str, defined: set[str]) -> None:
    """Raise UsageError unless a library with these symbols can have several roots."""
    if SCALABLE_INIT not in defined:
        raise _unsupported(path, f"--roots needs {SCALABLE_INIT}, which NCCL has since 2.23")


def check_split(path: str, defined: set[str]) -> None:
    """Raise UsageError unless a library with these symbols can split, or wraps one that may."""
    if "ncclGetUniqueId" in defined and "ncclCommSplit" not in defined:
        raise _unsupported(path, "a split needs ncclCommSplit, which NCCL has since 2.18")


def _unsupported(path: str, reason: str) -> UsageError:
    return UsageError(str(rejection(path, reason)), error_code=ErrorCode.UNSUPPORTED_OPTION)


def cuda_version(needed: set[str]) -> int:
    """Return the version of CUDA that the stand-in reports to a library with these imports."""
    # Only the headers of CUDA 12 give this function the suffix _v2.
    return 13_000 if "cudaGetDeviceProperties" in needed else 12_080
