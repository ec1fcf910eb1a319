"""The JSON of `emucoll gallery` (emucoll.gallery/1): each story's published times and emucoll's, in
seconds.
"""

from typing import ClassVar, Literal

import msgspec

from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.validate_schema import Basis


class GallerySpec(msgspec.Struct, frozen=True, kw_only=True):
    """Which stories to replay, and how."""

    name: str | None = None
    """A story, or `all`. None lists the stories."""
    n: tuple[int, ...] = ()
    """The sizes; none for the published ones."""
    cluster: str = "h100-roce-98k"
    draws: int = 20
    seed: int = 1
    out: str | None = None


class Point(msgspec.Struct, frozen=True):
    """The times at one size, before and after the change that a story is about."""

    n: int
    before_s: float
    after_s: float | None = None


class ReplayedPoint(Point, frozen=True, kw_only=True):
    """emucoll's times, with the interval that holds 90 % of the samples or repeats."""

    before_low_s: float | None = None
    before_high_s: float | None = None
    after_low_s: float | None = None
    after_high_s: float | None = None
    misses: list[str] = []
    """Those of `before`, `after` and `ratio` that are far from what was published."""


class StoryResult(msgspec.Struct, frozen=True, kw_only=True):
    """A story with its published times. `own` has emucoll's times, if it was replayed."""

    name: str
    title: str
    source: str
    mechanism: str
    replay: str
    """What stands for the published setting, and what is left out."""
    command: str
    """A command with which to vary it."""
    kind: Literal["measured", "projected"] = "projected"
    """Whether emucoll's times were measured on this machine or projected."""
    basis: Basis | None = None
    """Whether the times were predicted or reconstructed. None in results that were stored without
    it.
    """
    based_on: str | None = None
    """The inputs from which they were predicted or reconstructed, in words."""
    published: list[Point]
    own: list[ReplayedPoint] = []


class GalleryResult(Document, kw_only=True, tag="emucoll.gallery/1"):
    """Published stories beside their replays."""

    schema: ClassVar[str] = "emucoll.gallery/1"

    spec: GallerySpec | None = None  # type: ignore[assignment]
    stories: list[StoryResult] = msgspec.field(default_factory=list)
