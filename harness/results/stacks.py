"""Where unfinished ranks are, grouped by place in the code. This module only defines data."""

import msgspec


class Place(msgspec.Struct, kw_only=True):
    """A line of code, and the ranks that wait in it. Ranks that have not started have a phase and
    no line.
    """

    phase: str
    ranks: list[int] = []
    file: str | None = None
    line: int | None = None
    function: str | None = None
    code: str | None = None
    """The text of the line."""
    call: str | None = None
    """The function that the line waits for, such as `Channel.recv`."""
    callers: tuple[str, ...] = ()
    """The lines of the user's code that led here, the innermost first."""
    variables: dict[str, str] = {}
    """The local variables of the first rank that are whole numbers, in the user's code."""
    is_users: bool = False
    """True if the line is in the user's own code."""
    blocks_worker: bool = False
    """True if the rank computes or sleeps here without `await`, so that no other rank of its worker
    can run.
    """


class Stacks(msgspec.Struct, frozen=True, kw_only=True):
    """Where all unfinished ranks of a run are at one moment."""

    places: list[Place] = []
    """The user's code first, and among equals the place with the fewest ranks."""
    cycle: list[int] = []
    """Ranks in the user's code of which each waits for the next, and the last for the first."""
    cycle_is_guessed: bool = False
    """True if the cycle rests on taking the last number in a store's key for the rank that sets
    it.
    """
    variables: dict[int, dict[str, str]] = {}
    """The local variables of the cycle's first ranks, as in `Place`."""
    silent: list[str] = []
    """The workers that did not answer."""
