"""A plugin of coverage.py that stores a process's data before it forks, or is killed.

Otherwise each child would inherit that data and store it again, which takes longer than most tests.
coverage.py's own `patch = fork` does not prevent this where children end by `os._exit`.
"""

import os
from contextlib import suppress
from subprocess import Popen, TimeoutExpired

import coverage

_STORING_S = 1.0
_kill = Popen.kill


def coverage_init(registry: object, options: object) -> None:
    """Register the handler. coverage.py calls this in each process that it starts in."""
    os.register_at_fork(before=_store_data)
    Popen.kill = _kill_after_storing  # type: ignore[method-assign, assignment]


def _kill_after_storing(process: Popen[bytes]) -> None:
    """A profile kills a run's process as soon as it has answered, while that stores its data."""
    with suppress(TimeoutExpired):
        process.wait(_STORING_S)
    _kill(process)


def _store_data() -> None:
    if (current := coverage.Coverage.current()) is not None:
        current.get_data()  # moves what was collected from memory to the data file
