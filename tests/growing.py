"""Series whose true growth is known, and the scores of a fitter on them.

A series belongs to a family: a single law such as `n log n`, or a shape that is no single law. The
growing term's share at the largest size is drawn from 30 to 99 %, and the rest is a constant.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.curves import Curve
from emucoll.harness.results.analysis.growth import MEASURED, fit_growth

Floats = npt.NDArray[np.float64]
SIZES = (
    (64, 128, 256, 512, 1024),
    (128, 256, 512, 1024, 2048),
    (64, 128, 256, 512, 1024, 2048),
    (64, 256, 512, 1024, 2048),
    (96, 192, 384, 768, 1536, 3072),
    (64, 128, 256, 512, 1024, 2048, 4096),
    (256, 512, 1024, 2048, 4096),
)
TARGET = 65_536
CONSTANT = "constant"
LAWS: dict[str, Callable[[Floats], Floats]] = {
    CONSTANT: np.ones_like,
    "log n": np.log2,
    "n": lambda n: n,
    "n log n": lambda n: n * np.log2(n),
    "n²": lambda n: n**2,
    "n² log n": lambda n: n**2 * np.log2(n),
}
POWER, STEP, TWO_TERMS = "n^1.5", "step", "two terms"
KINDS = dict.fromkeys(LAWS, 6) | {POWER: 8, STEP: 8, TWO_TERMS: 8}
"""The number of series of each family that Extra-P gets, too."""
FAMILIES = dict.fromkeys(
    (
        *KINDS,
        "n³",
        "any power",
        "small faster term",
        "three terms",
        "less a constant",
        "threshold",
        "zero below a threshold",
        "threshold at the last size",
    ),
    8,
)
_PAIRS = (("n", "n²"), ("log n", "n²"), ("log n", "n"), ("n log n", "n²"))
_WHOLE_POWERS = (CONSTANT, "n", "n²", "n³")
NOISES = {"no noise": (1, 0.0), "5 % noise": (5, 0.05), "15 % noise": (3, 0.15)}
"""The repeats of each size and the noise of each, as the study uses them."""


@dataclass(frozen=True)
class Series:
    """What was measured, and what is true."""

    kind: str
    sizes: tuple[int, ...]
    samples: list[list[float]]
    leading: str | None
    """The term that grows fastest; None for a fractional power."""
    exponent: float | None
    """The exponent of the growing part over these sizes, if that part is a single term."""
    at_target: float

    @property
    def by_size(self) -> dict[int, list[float]]:
        return dict(zip(self.sizes, self.samples, strict=True))


def series(
    seed: int,
    times: int = 1,
    repeats: int = 5,
    noise: float = 0.05,
    kinds: Mapping[str, int] = KINDS,
) -> Iterator[Series]:
    """Yield `times` as many series as `kinds` says, all drawn from `seed`."""
    draws = np.random.default_rng(seed)
    for kind, count in kinds.items():
        for index in range(count * times):
            sizes = SIZES[int(draws.integers(len(SIZES)))]
            values, leading, exponent = _truth(kind, index, sizes, draws)
            values *= 10 ** draws.uniform(-6, 3)
            factors = 1 + noise * draws.standard_normal((len(sizes), repeats))
            samples = (values[:-1, None] * np.maximum(factors, noise)).tolist()
            yield Series(kind, sizes, samples, leading, exponent, float(values[-1]))


def slope(law: str, sizes: tuple[int, ...]) -> float:
    """Return the exponent of a law between the smallest and the largest size."""
    first, last = LAWS[law](np.array([sizes[0], sizes[-1]], dtype=float))
    return float(np.log(last / first) / np.log(sizes[-1] / sizes[0]))


def _truth(
    kind: str, index: int, sizes: tuple[int, ...], draws: np.random.Generator
) -> tuple[Floats, str | None, float | None]:
    """Return the values at all sizes and at `TARGET`, the leading term, and the exponent."""
    n = np.array([*sizes, TARGET], dtype=float)
    x, share = n / sizes[-1], draws.uniform(0.3, 0.99)

    def term(law: str) -> Floats:
        return LAWS[law](n) / LAWS[law](n)[-2]

    if kind in LAWS:
        return 1 - share + share * term(kind), kind, slope(kind, sizes)
    if kind == POWER:
        return 1 - share + share * x**1.5, None, 1.5
    if kind == STEP:
        ratio = np.exp(draws.uniform(np.log(1.5), np.log(5)))
        is_above = n >= sizes[draws.integers(1, len(sizes))]
        return x ** (index % 2) * np.where(is_above, ratio, 1.0), _WHOLE_POWERS[index % 2], None
    if kind == TWO_TERMS:
        slower, faster = _PAIRS[index % len(_PAIRS)]
        return (1 - share) * term(slower) + share * term(faster), faster, None
    if kind == "n³":
        return 1 - share + share * x**3, kind, 3.0
    if kind == "any power":
        power = index % 3 + draws.uniform(0.25, 0.75)
        return 1 - share + share * x**power, None, power
    power = 1 + index % 2
    if kind == "small faster term":
        small = np.exp(draws.uniform(np.log(0.01), np.log(0.3)))
        return (1 - small) * x**power + small * x ** (power + 1), _WHOLE_POWERS[power + 1], None
    if kind == "three terms":
        constant = draws.uniform(0.1, 0.9)
        return (1 - share) * (constant + (1 - constant) * x) + share * x**2, "n²", None
    if kind == "less a constant":
        return x**power - share * x[0] ** power * 0.9, _WHOLE_POWERS[power], None
    # In the remaining families, a faster term begins at some size.
    first_above = sizes[draws.integers(1, len(sizes) - 1)]
    if kind == "threshold at the last size":
        first_above = sizes[-1]
    below = 0.0 if kind == "zero below a threshold" else (1 - share) * x ** (power - 1)
    return below + share * x**power * (n >= first_above), _WHOLE_POWERS[power], None


class Answer(NamedTuple):
    """What a fitter says of a series."""

    law: str
    exponent: float | None
    at_target: float | None
    is_supported: bool
    range: tuple[float, float] | None = None


def names_growth(truth: Series, answer: Answer) -> bool:
    """Return whether the answer has the fastest term, or a fractional power within 0.15."""
    if truth.leading is not None:
        return answer.law == truth.leading
    assert truth.exponent is not None
    if answer.law in (*LAWS, "n³") or answer.exponent is None:
        return False
    return abs(answer.exponent - truth.exponent) <= 0.15


def as_answer(growth: Curve) -> Answer:
    low, value, high, is_supported = growth.estimate(TARGET)
    return Answer(growth.law, growth.order.power, value, is_supported, (low, high))


def our_answer(truth: Series, noise: float) -> Answer:
    return as_answer(fit_growth(truth.by_size, MEASURED if noise else None, TARGET))


def is_right(truth: Series, growth: Curve) -> bool:
    return names_growth(truth, as_answer(growth))


def is_among(truth: Series, growth: Curve) -> bool:
    """Return whether any of the laws that are printed together is right."""
    answers = (Answer(order.law, order.power, None, True) for order in growth.orders)
    return any(names_growth(truth, answer) for answer in answers)


def is_covered(truth: Series, growth: Curve) -> bool:
    """Return whether the interval has the true exponent."""
    if truth.exponent is None or growth.exponent is None:
        return False
    return growth.exponent.low <= truth.exponent <= growth.exponent.high


def is_within(factor: float, truth: Series, answer: Answer) -> bool:
    value = answer.at_target
    return value is not None and truth.at_target / factor <= value <= truth.at_target * factor


def score(
    fit: Callable[[Series, float], Answer], seed: int, noise: str, times: int = 1
) -> dict[tuple[str, str], float]:
    """Return a fitter's rates by family and score. `fit` gets a series and its noise."""
    repeats, deviation = NOISES[noise]
    outcomes: dict[tuple[str, str], list[bool]] = defaultdict(list)
    for truth in series(seed, times, repeats, deviation, FAMILIES):
        answer = fit(truth, deviation)
        scores = {
            "growth": names_growth(truth, answer),
            "value": is_within(2, truth, answer),
            "supported": answer.is_supported,
            "misleading": answer.is_supported and not is_within(3, truth, answer),
        }
        if answer.range is not None:
            low, high = answer.range
            scores["range"] = low * (1 - 1e-6) <= truth.at_target <= high * (1 + 1e-6)
        for name, outcome in scores.items():
            outcomes[truth.kind, name].append(outcome)
    return {key: float(np.mean(values)) for key, values in outcomes.items()}
