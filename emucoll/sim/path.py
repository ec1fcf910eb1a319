"""Records each process's critical path during a run: the chain of causes that explains its current
time.

A process's time is divided into pieces. While the process is active, the pieces are its own: CPU
time, or sleep, which is time with neither CPU work nor a message. A wait for a message is not
recorded as such. It is replaced by its cause: the message in transit, preceded by what the sender
did until it sent the message. The pieces therefore form a path through processes without gaps, and
every second belongs to one process. If a process was busy when a message arrived, its own work is
the cause.

This module only records. Pieces that are no longer the cause of anything are freed.
`emucoll.sim.call_path` extends it from the phases of a plan to the calls of a user's code.
"""

from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple, Protocol, TypeAlias

What: TypeAlias = Literal["cpu", "sleep", "bytes", "latency", "syn-retry", "steps", "barrier"]
"""The activity that a piece's time was spent on."""
Ends: TypeAlias = tuple[tuple[float, What], ...]
"""Successive pieces, each as its end time in seconds and its activity."""
_ROUNDING_S = 1e-9


class Piece(NamedTuple):
    """One piece of a path. It lasts from the end of the piece `before` until `until`, in
    seconds.
    """

    before: Piece | None
    until: float
    process: int
    """The number of the process that the piece belongs to."""
    phase: str
    """The phase that the process was in."""
    what: What


PathOfRank: TypeAlias = Callable[[int], Piece | None]
"""Returns a rank's chain of causes up to some point of a run that was computed for all ranks."""


def extended(last: Piece | None, process: int, phase: str, ends: Ends) -> Piece | None:
    """Return the chain `last`, extended by those of these pieces that have a duration."""
    since = 0.0 if last is None else last.until
    for until, what in ends:
        if until > since:
            # This is twice as fast as `Piece(...)`, and a rank has dozens of pieces.
            last, since = tuple.__new__(Piece, (last, until, process, phase, what)), until
    return last


class Cpu(Protocol):
    """See `emucoll.sim.process.Serial`."""

    free_at: float
    busy_s: float

    def done_s(self, now: float) -> float:
        """Return how many seconds it has been busy until `now`."""


class Process(Protocol):
    """A process of the world, as far as its path needs it."""

    number: int

    @property
    def cpu(self) -> Cpu:
        """The CPU on which this process runs."""


class End(Protocol):
    """One end of a connection."""

    phase: str | None
    """The phase for which this end works, if that may differ from the phase of its process."""

    @property
    def network(self) -> Process:
        """The process that owns it."""


class Path:
    """The chain of causes of every process of a world, by process number."""

    def __init__(self) -> None:
        """Begin without processes."""
        self._last: list[Piece | None] = []
        self._busy_s: list[float] = []
        """For each process, the CPU seconds that it had used when its last piece ended."""
        self._phases: list[str] = []

    def add(self, phase: str) -> None:
        """Add one more process, which is in `phase`."""
        self._last.append(None)
        self._busy_s.append(0.0)
        self._phases.append(phase)

    def enter(self, process: int, phase: str, now: float, busy_s: float) -> None:
        """Record that a process enters another phase at `now`. `busy_s` is the CPU time that it has
        used.
        """
        if phase != self._phases[process]:
            self.close(process, now, busy_s)
            self._phases[process] = phase

    def close(self, process: int, now: float, busy_s: float) -> Piece | None:
        """Record what a process did itself since its last piece, and return the last piece."""
        last = self._last[process]
        since = 0.0 if last is None else last.until
        if now > since:
            # Only the total CPU time since the last piece is known. The remainder counts as sleep.
            cpu_s = min(now - since, busy_s - self._busy_s[process])
            ends: Ends = ((now - cpu_s, "sleep"), (now, "cpu"))
            last = self._last[process] = extended(last, process, self._phases[process], ends)
        self._busy_s[process] = busy_s
        return last

    def goes_on(self, last: Piece | None, process: int, ends: Ends) -> Piece | None:
        """Return the chain `last`, `extended` by pieces of `process` in its present phase."""
        return extended(last, process, self._phases[process], ends)

    def sent(self, end: End, written: float, leaves: float, arrives: float) -> Piece | None:
        """Return the chain of causes of a message, from the times at which the CPU has written it,
        at which it has left the network interface, and at which it arrives.
        """
        process = end.network.number
        last, phase = self._last[process], self._phases[process]
        since = 0.0 if last is None else last.until
        woke_s = written - (end.network.cpu.done_s(written) - self._busy_s[process])
        if woke_s > since + _ROUNDING_S:
            last = self._last[process] = extended(last, process, phase, ((woke_s, "sleep"),))
        # The process's own chain does not get the CPU time, or a busy server's would never end.
        ends: Ends = ((written, "cpu"), (leaves, "bytes"), (arrives, "latency"))
        return extended(last, process, phase, ends)

    def arrived(self, end: End, cause: Piece, is_awaited: bool) -> None:
        """Record that something has reached a process because of `cause`. Where the CPU is still
        busy with other work, that work is the reason for what follows.
        """
        process = end.network
        if is_awaited and process.cpu.free_at <= cause.until:
            self.woken(process.number, cause, process.cpu.busy_s)

    def work_for(self, end: End) -> None:
        """Record that the next work of a CPU is for a connection. A phase does not depend on it."""

    def woken(self, process: int, cause: Piece | None, busy_s: float) -> None:
        """Record that a wait of a process was ended by `cause`, when its CPU had worked for
        `busy_s`.
        """
        self._last[process] = cause
        self._busy_s[process] = busy_s

    def last_piece(self, process: int) -> Piece | None:
        """Return the chain of causes that was recorded for a process so far."""
        return self._last[process]

    def to(self, process: int) -> list[Piece]:
        """Return the critical path of a process up to now, the earliest piece first."""
        return list(reversed(list(_backwards(self._last[process]))))


def _backwards(piece: Piece | None) -> Iterator[Piece]:
    while piece is not None:
        yield piece
        piece = piece.before
