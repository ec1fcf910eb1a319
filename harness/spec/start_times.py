"""The random start times of ranks, sampled from a skew.

A rank's start depends only on the seed and the rank's number, not on how ranks are spread over
workers.
"""

import random

from emucoll.harness.spec.skew import LateRanks, NormalSkew, StartSkew, UniformSkew


def start_delay_s(skew: StartSkew | None, rank: int, seed: int) -> float:
    """Return how many seconds after the start barrier `rank` starts."""
    match skew:
        case None:
            return 0.0
        case LateRanks(late_s=late_s):
            return late_s.get(rank, 0.0)
        case UniformSkew(high_s=high_s):
            return _rank_rng(seed, rank).uniform(0.0, high_s)
        case NormalSkew(mean_s=mean_s, deviation_s=deviation_s):
            return max(0.0, _rank_rng(seed, rank).gauss(mean_s, deviation_s))


def _rank_rng(seed: int, rank: int) -> random.Random:
    """Return a generator for one rank alone, so that its start does not depend on its worker."""
    return random.Random(f"start-skew {seed} {rank}")
