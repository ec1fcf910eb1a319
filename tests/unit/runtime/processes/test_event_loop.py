"""The priorities of a run's processes."""

import os

import pytest

from emucoll.harness.runtime.processes import event_loop as loops


def niceness(is_server: bool, users: int) -> int:
    """Of a process that a command of this niceness has started."""
    pid = os.fork()
    if not pid:
        try:
            os.nice(users)
            loops._set_priority(is_server)
            os._exit(os.getpriority(os.PRIO_PROCESS, 0) + 20)
        finally:
            os._exit(255)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) - 20


@pytest.mark.parametrize("is_server", [False, True])
def test_they_are_relative_to_what_the_user_chose(is_server: bool) -> None:
    assert niceness(is_server, 4) - niceness(is_server, 0) == 4


def test_a_server_goes_before_the_workers() -> None:
    assert niceness(True, 4) < niceness(False, 4)
