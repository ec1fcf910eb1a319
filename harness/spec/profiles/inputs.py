"""The inputs of a calculation: numbers, each with its origin."""

from typing import Literal, TypeAlias

import msgspec

Origin: TypeAlias = Literal["flag", "profile", "default", "calculated", "measured"]
"""The kinds of origins."""


class Input(msgspec.Struct, frozen=True, kw_only=True):
    """One input of a calculation, and where its value came from."""

    name: str
    value: float
    low: float | None = None
    """The lower end of the value's range. It is None if the value has no range."""
    high: float | None = None
    """The upper end of the value's range."""
    unit: str | None = None
    origin: Origin
    """Where the value came from. `flag` means an option, and `profile` means a cluster file or a
    training profile.
    """
    because: str
    """The source, the assumption or the calculation behind the value."""
