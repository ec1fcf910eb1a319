"""The inputs of a calculation: numbers, each with its origin."""

from typing import Literal, TypeAlias

import msgspec

Origin: TypeAlias = Literal["flag", "profile", "default", "calculated", "measured"]
"""The kinds of origins."""


class Input(msgspec.Struct, frozen=True, kw_only=True):
    """One input of a calculation, and its origin."""

    name: str
    value: float
    low: float | None = None
    high: float | None = None
    """The range of the value according to the profile; None if it gives no range."""
    unit: str | None = None
    origin: Origin
    because: str
    """The reason for the value: the flag, the profile's source or assumption, the calculation, or
    what was measured.
    """
