"""Random delay that messages have beyond their latency: a mean, and a distribution around it."""

import math
import random
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.harness.spec.suggestions import suggest_name

SHAPES = ("exponential", "lognormal", "uniform")
"""The names of the distributions."""
SIGMA = 1.0
"""The standard deviation of the lognormal distribution's logarithm. With it, one message in a
hundred takes at least six times the mean.
"""
Delays: TypeAlias = npt.NDArray[np.float64]
"""Delays in seconds."""


@dataclass(frozen=True)
class Jitter:
    """A distribution of extra delays in seconds, never below 0."""

    mean_s: float = 0.0
    shape: str = SHAPES[0]
    """The distribution: `exponential`; `lognormal`, with SIGMA; or `uniform`, from 0 to twice the
    mean.
    """

    def __post_init__(self) -> None:
        """Raise UsageError for an unknown distribution."""
        if self.shape not in SHAPES:
            raise UsageError(
                f"there is no jitter distribution {self.shape!r}: "
                f"{suggest_name(self.shape, SHAPES)}"
            )

    def __bool__(self) -> bool:
        """Return whether there is any delay."""
        return self.mean_s > 0

    def draw(self, rng: random.Random) -> float:
        """Sample one message's extra delay."""
        if self.shape == "lognormal":
            return rng.lognormvariate(self._lognormal_mu, SIGMA)
        if self.shape == "uniform":
            return rng.uniform(0.0, 2 * self.mean_s)
        return rng.expovariate(1 / self.mean_s)

    def draw_many(self, rng: np.random.Generator, count: int) -> Delays:
        """Sample the extra delays of many messages, shape (count,)."""
        if self.shape == "lognormal":
            return rng.lognormal(self._lognormal_mu, SIGMA, count)
        if self.shape == "uniform":
            return rng.uniform(0.0, 2 * self.mean_s, count)
        return rng.exponential(self.mean_s, count)

    @property
    def _lognormal_mu(self) -> float:
        """The parameter mu with which lognormal delays have the mean `mean_s`."""
        # A lognormal distribution has the mean exp(mu + sigma² / 2).
        return math.log(self.mean_s) - SIGMA**2 / 2
