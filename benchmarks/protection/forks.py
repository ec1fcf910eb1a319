"""A plugin of coverage.py that stores a process's data before it forks.

Otherwise each child would inherit that data and store it again, which takes longer than most tests.
coverage.py's own `patch = fork` does not prevent this where children end by `os._exit`.
"""

import os

import coverage


def coverage_init(registry: object, options: object) -> None:
    """Register the handler. coverage.py calls this in each process that it starts in."""
    os.register_at_fork(before=_store_data)


def _store_data() -> None:
    if (current := coverage.Coverage.current()) is not None:
        current.get_data()  # moves what was collected from memory to the data file
