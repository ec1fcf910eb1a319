"""The priorities of a run's processes."""

import os

import pytest

from emucoll.harness.runtime.processes import event_loop


def niceness(is_server: bool, base_niceness: int) -> int:
    """Of a process that a command of this niceness has started."""
    pid = os.fork()
    if not pid:
        try:
            os.nice(base_niceness)
            event_loop._set_priority(is_server)
            os._exit(os.getpriority(os.PRIO_PROCESS, 0) + 20)
        finally:
            os._exit(255)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) - 20


@pytest.mark.parametrize("is_server", [False, True])
def test_priorities_are_relative_to_the_users(is_server: bool) -> None:
    assert niceness(is_server, 4) - niceness(is_server, 0) == 4


def test_a_server_goes_before_the_workers() -> None:
    assert niceness(True, 4) < niceness(False, 4)
