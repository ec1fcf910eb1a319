"""The skew of ranks: how much later than others they start, because of schedulers, image pulls and
slow hosts.

This module has data only. `emucoll.harness.spec.start_times` samples the times.
"""

from collections.abc import Iterator

import msgspec

from emucoll.harness.spec.numbers import MAX_RANKS_PER_RANGE


class UniformSkew(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="uniform"):
    """Each rank starts late by a random time between 0 and `high_s`."""

    high_s: float


class NormalSkew(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="normal"):
    """Each rank starts late by a normally distributed time. A negative time counts as 0."""

    mean_s: float
    deviation_s: float


class LateRanks(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="ranks"):
    """Only certain ranks start late. In a fault-tolerant job, the numbers refer to replicas."""

    late_s: dict[int, float]
    """The delay of each late rank, by rank."""

    def __hash__(self) -> int:
        """Hash the ranks and their seconds: specs are keys of dictionaries, and a dict has no
        hash.
        """
        return hash(frozenset(self.late_s.items()))


StartSkew = UniformSkew | NormalSkew | LateRanks


def last_start_s(skew: StartSkew | None) -> tuple[float, float]:
    """Return a lower bound and an estimate of when the last rank starts, in seconds."""
    match skew:
        case None:
            return 0.0, 0.0
        case UniformSkew(high_s=high_s):
            return 0.0, high_s
        case NormalSkew(mean_s=mean_s, deviation_s=deviation_s):
            return 0.0, mean_s + 3 * deviation_s  # hardly any rank is later than three sigma
        case LateRanks(late_s=late_s):
            return max(late_s.values()), max(late_s.values())


def expected_last_start_s(skew: StartSkew, nranks: int) -> float:
    """Return when the last of `nranks` ranks starts, on average over seeds."""
    match skew:
        case UniformSkew(high_s=high_s):
            return high_s * nranks / (nranks + 1)
        case NormalSkew(mean_s=mean_s, deviation_s=deviation_s):
            return mean_s + deviation_s * normal_score(nranks, nranks)
        case LateRanks(late_s=late_s):
            return max(late_s.values())


def normal_score(place: int, count: int) -> float:
    """Return the expected value of the sample at `place`, from 1, among `count` sorted samples of
    the standard normal distribution (Blom's approximation).
    """
    from statistics import NormalDist  # every worker imports this module, and few need this

    return NormalDist().inv_cdf((place - 0.375) / (count + 0.25))


def format_skew(skew: StartSkew) -> str:
    """Return the skew as the command line takes it."""
    match skew:
        case UniformSkew(high_s=high_s):
            return f"uniform:{high_s:g}s"
        case NormalSkew(mean_s=mean_s, deviation_s=deviation_s):
            return f"normal:{mean_s:g}s:{deviation_s:g}s"
        case LateRanks(late_s=late_s):
            return "ranks:" + ",".join(_format_delays(late_s))


def _format_delays(late_s: dict[int, float]) -> Iterator[str]:
    """Yield `9=1s` for a rank, and `0-7=20s` for consecutive ranks that are equally late."""
    ranges: list[range] = []
    for rank, delay_s in late_s.items():
        last = ranges[-1] if ranges else range(0)
        if 0 < len(last) < MAX_RANKS_PER_RANGE and (rank, delay_s) == (last.stop, late_s[last[0]]):
            ranges[-1] = range(last.start, rank + 1)
        else:
            ranges.append(range(rank, rank + 1))
    for ranks in ranges:
        name = str(ranks[0]) if len(ranks) == 1 else f"{ranks[0]}-{ranks[-1]}"
        yield f"{name}={late_s[ranks[0]]:g}s"
