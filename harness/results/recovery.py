"""What the crashes and pauses of `--inject` have done to a user's program."""

import msgspec


class StruckFault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that has happened."""

    fault: str
    """The fault as `--inject` takes it."""
    what: str
    """The fault in words, such as `rank 1 crashed`."""
    at_s: float
    location: str | None = None
    """For a fault before a call, the `file:line` of that call."""


class RecentCall(msgspec.Struct, frozen=True, kw_only=True):
    """One of the last calls that a rank made of the store or the network."""

    rank: int
    restarts: int
    """How often the rank had been restarted by then."""
    at_s: float
    """When the call ended, or else when it began."""
    location: str
    """The line of the call, as `file:line`."""
    call: str
    """The operation with its arguments. Long values are cut short."""
    outcome: str
    """What the call returned or raised, or that it was still waiting."""
    repeats: int = 1
    """How often the rank made this call with the same outcome, as it does when it polls."""


class Recovery(msgspec.Struct, kw_only=True):
    """The faults of a run, and how your program went on after them."""

    faults: list[StruckFault] = msgspec.field(default_factory=list)
    """The faults that have happened, in the order of time."""
    crashed_ranks: list[int] = msgspec.field(default_factory=list)
    """The ranks that have crashed and not come back."""
    seconds: float | None = None
    """The time from the start of the last fault to the end of the job. It is None if the run
    failed, or if no fault happened.
    """
    store_ended: str | None = None
    """A sentence, if the store has ended because the rank that hosted it had returned."""
    last_calls: list[RecentCall] = msgspec.field(default_factory=list)
    """If a run of up to 64 ranks failed, the last calls of each rank, in the order of time."""
    shared_globals: list[str] = msgspec.field(default_factory=list)
    """Only in results up to 0.9.0, whose ranks shared the globals of your modules."""
