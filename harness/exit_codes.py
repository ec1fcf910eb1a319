"""Exit codes of all commands. JSON documents repeat them as `exit_code`."""

import signal

from emucoll.errors import AlgorithmError, EmucollError, Undecided, UsageError

OK = 0
"""The command did what it was asked to do."""
WRONG = 1
"""Wrong data arrived, a rank raised an exception, or a check found a regression."""
USAGE = 2
"""The command line is wrong, preflight refused the run, or a needed program is not installed."""
HARNESS = 3
"""The harness failed: a worker, root or store was lost, or the deadline passed."""
UNDECIDED = 4
"""The measurements were not enough for a verdict."""
INTERRUPTED = 130
"""The command was ended by one of INTERRUPT_SIGNALS."""
INTERRUPT_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals after which a command cleans up and ends: Ctrl-C, `kill`, and a closed terminal."""


def exit_code_for_error(error: EmucollError) -> int:
    """Return the exit code of a command that was ended by `error`."""
    if isinstance(error, AlgorithmError):
        return WRONG
    if isinstance(error, UsageError):
        return USAGE
    return UNDECIDED if isinstance(error, Undecided) else HARNESS
