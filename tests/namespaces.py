"""Commands that run another one as an ordinary user, or where namespaces are forbidden."""

import ctypes
import os
import subprocess
from pathlib import Path

import pytest

AS_ORDINARY_USER = ("unshare", "--map-user=1234", "--map-group=1234")
"""The command has no capabilities, and owns the files of the user who runs the tests."""
WITHOUT_NAMESPACES = (
    *("unshare", "--map-root-user", "sh", "-c"),
    'echo 0 > /proc/sys/user/max_mnt_namespaces && exec "$@"',
    "sh",
)
"""The limit holds only within that new user namespace."""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can set this up")


def with_mounts(commands: str) -> tuple[str, ...]:
    """Return a prefix that first runs these shell commands as root of a private namespace."""
    return "unshare", "--map-root-user", "--mount", "sh", "-c", f'{commands} && exec "$@"', "sh"


def require_overlays(folder: Path) -> None:
    """Skip a test unless the system's own programs can mount an overlay in this folder."""
    mount = "mount -t overlay -o userxattr,lowerdir=lower,upperdir=upper,workdir=work test lower"
    script = f"mkdir -p trial && cd trial && mkdir -p lower upper work && {mount}"
    command = "unshare", "--map-root-user", "--mount", "sh", "-c", script
    try:
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("this machine does not let a user mount an overlay")


def require_landlock() -> None:
    """Skip a test unless the kernel has the second version of Landlock."""
    if ctypes.CDLL(None).syscall(444, None, ctypes.c_size_t(0), 1) < 2:
        pytest.skip("this kernel has no Landlock")
