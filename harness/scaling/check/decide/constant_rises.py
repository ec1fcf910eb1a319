"""Lets the time at the target decide about work that has risen by a constant for each rank.

A longer key or one more request can be far more than 10 % of a small program's work, and still cost
nothing that anybody would notice. The limits of a cluster are enforced in the run of the target.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.harness.results.metrics import JOB_TOTALS
from emucoll.harness.scaling.check.decide.comparisons import Comparison
from emucoll.harness.scaling.check.decide.endings import is_broken_run
from emucoll.harness.scaling.check.schema import GateResult

_HARMLESS = "The rise does not grow with the job, and costs no noticeable time at the target."


def judge_constant_rises(
    comparisons: Sequence[Comparison], at_target: Sequence[GateResult]
) -> list[GateResult]:
    """Return the gates of those comparisons that show a constant rise."""
    if any(map(is_broken_run, at_target)):
        return []  # they are another matter
    # The time of one server says nothing about the others, or about collectives.
    times = {
        gate.verdict for gate in at_target if gate.unit == "s" and gate.metric not in JOB_TOTALS
    }
    rises = [
        replace(comparison.result, rule="constant-rise")
        for comparison in comparisons
        if comparison.is_constant_rise and not comparison.to_repeat
    ]
    if times == {"pass"}:
        passed = {"verdict": "pass", "note": _HARMLESS, "location": None, "command": None}
        return [replace(rise, **passed) for rise in rises]
    verdict = "inconclusive" if times and "fail" not in times else "fail"
    return [replace(rise, verdict=verdict) for rise in rises]
