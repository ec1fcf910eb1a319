"""Ranks findings, whether they are about a plan, a program or a library."""

from collections.abc import Iterable, Sequence
from operator import itemgetter

from emucoll.harness.scaling.profile.schema import Finding

MIN_FINDING_SHARE = 0.01
"""The share of the time at the target below which nothing is a finding."""
MAX_EXPONENT_DIFFERENCE = 0.05
"""The difference below which two exponents count as equal."""


def worst_first(weighted: Iterable[tuple[float, Finding]]) -> list[Finding]:
    """Return the findings by descending weight."""
    return [finding for _, finding in sorted(weighted, key=itemgetter(0), reverse=True)]


def fastest_growing(findings: Sequence[Finding]) -> Finding | None:
    """Return the finding that will overtake the worst one at some larger size; None if none clearly
    will. `findings` are sorted, the worst first.
    """
    if not findings or findings[0].exponent is None:
        return None
    worst = findings[0]
    highest = max(finding.exponent for finding in findings if finding.exponent is not None)
    # Of the findings with nearly the highest exponent, the first is the largest.
    fastest = next(
        finding
        for finding in findings
        if finding.exponent is not None and finding.exponent > highest - MAX_EXPONENT_DIFFERENCE
    )
    assert fastest.low is not None and worst.high is not None  # the bounds of their exponents
    # It clearly grows faster only if the ranges of the two exponents do not overlap.
    return fastest if fastest is not worst and fastest.low > worst.high else None
