"""What a program has used in a run with faults. A search chooses its faults by this, and says what
it has not tested. Lines are given as `file:line`.
"""

from dataclasses import dataclass, field

from emucoll.programs.calls import users_line


@dataclass
class Usage:
    """What all ranks have used together."""

    waits_s: set[int] = field(default_factory=set)
    """The lengths of the sleeps and timeouts, in whole seconds."""
    handlers: set[tuple[int, str]] = field(default_factory=set)
    """Each signal that has a handler, with the line that installs it."""
    handlers_run: set[tuple[int, str]] = field(default_factory=set)
    exit_handlers: set[str] = field(default_factory=set)
    sockets: set[str] = field(default_factory=set)
    subprocesses: set[str] = field(default_factory=set)
    exit_errors: set[str] = field(default_factory=set)
    """The lines that have raised an exception with which a rank left after SIGTERM."""
    moves_from_temporary: set[str] = field(default_factory=set)
    leaves_threads: bool = False
    """Whether a rank has returned while a thread ran for which Python would wait."""
    changes_files: bool = False

    def note_wait(self, seconds: float) -> None:
        """Note a sleep or a timeout, unless it is endless."""
        if 0 < seconds < 2**31:
            self.waits_s.add(round(seconds))

    def update(self, other: Usage) -> None:
        """Add what another run has used."""
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) | value)


def calling_line() -> str:
    """Return the innermost line of the user's code or of a library."""
    code, line = users_line()
    return f"{code.co_filename}:{line}"
