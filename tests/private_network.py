"""A network namespace for commands with `--launcher`, which would otherwise use the machine's
outside address. The namespace has only a loopback interface.
"""

import subprocess
from functools import cache

import pytest

_SET_UP = 'ip link set lo up && exec "$@"'
_PREFIX = ("unshare", "--map-root-user", "--net", "sh", "-c", _SET_UP, "sh")


@cache
def _is_allowed() -> bool:
    return subprocess.run(["env", *_PREFIX, "true"], capture_output=True).returncode == 0


def private_network() -> tuple[str, ...]:
    """Return the words to put before a command. Skip the test if this user cannot have one."""
    if not _is_allowed():
        pytest.skip("it needs `ip`, and the right to create a network namespace")
    return _PREFIX
