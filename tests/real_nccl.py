"""Debian's builds of NCCL for the tests, and small C programs that change how they behave."""

import fcntl
import subprocess
import tempfile
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.library import debian


def debian_nccl(suite: str = "trixie") -> Path:
    """Return the static archive of trixie, which is NCCL 2.22.3, or of sid, whose release changes.
    Only sid's may be missing: then the test is skipped.
    """
    # Tests run in several processes, of which one downloads. Any file serves as the lock.
    with open(debian.__file__, "rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            return debian.fetch(suite)
        except UsageError as error:
            if suite == "trixie":
                raise
            pytest.skip(f"no NCCL of Debian {suite}: {error}")


def compile_shared(source: str, output: Path, *flags: str | Path) -> Path:
    """Compile C source into a shared object, without warnings, and return its path."""
    with tempfile.NamedTemporaryFile("w", suffix=".c") as file:
        file.write(f"#define _GNU_SOURCE\n{source}")
        file.flush()
        command = ["cc", "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", output, file.name]
        subprocess.run([*command, *flags, "-ldl"], check=True)
    return output
