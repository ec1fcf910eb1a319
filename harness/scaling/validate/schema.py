"""Has moved to `emucoll.harness.scaling.validate_schema`."""

from emucoll.harness.scaling.validate_schema import (
    Basis,
    PublishedPhase,
    PublishedRatio,
    PublishedRow,
    RatioPoint,
    ValidatedPoint,
    ValidateResult,
)

__all__ = [
    "Basis",
    "PublishedPhase",
    "PublishedRatio",
    "PublishedRow",
    "RatioPoint",
    "ValidatedPoint",
    "ValidateResult",
]
