"""A guarded child ends with its parent."""

import signal
import subprocess
import sys

import pytest

CHILD = """
import sys
from emucoll.harness.runtime.processes.guarded import ending_with_parent

sys.stdin.read()  # returns once the parent has closed its end
with ending_with_parent():
    print("simulating")
"""


@pytest.mark.ci
def test_a_child_does_not_begin_its_work_if_the_parent_has_already_ended() -> None:
    child = subprocess.run([sys.executable, "-c", CHILD], input=b"", capture_output=True)
    assert (child.returncode, child.stdout) == (-signal.SIGIO, b"")
