"""Answers in a few sentences which function of a real library will dominate at the target."""

import re

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.answer import Statement, closing_statements, render_answer
from emucoll.harness.results.analysis.growth_terms import QUADRATIC
from emucoll.harness.results.storage import REPORT_FILE
from emucoll.harness.scaling.profile.answer import (
    describe_growth,
    describe_sizes,
    explanation_statements,
)
from emucoll.harness.scaling.profile.findings import fastest_growing
from emucoll.harness.scaling.profile.known_bottlenecks import RING_CHECK
from emucoll.harness.scaling.profile.library.report import next_commands
from emucoll.harness.scaling.profile.schema import Finding, Prediction, ProfileResult

_RING_CHECK_FUNCTION = "ncclBuildRings"


def render_short_library_profile(result: ProfileResult) -> str:
    """Return the answer for a terminal."""
    spec, library, prediction = result.spec, result.library, result.prediction
    assert spec and library and prediction, "a failed run leaves nothing to summarize"
    statements = []
    if result.verdict is not None:
        statements += describe_bottleneck(result, result.verdict, spec.target)
    channels = f" with {pluralize(library.channels, 'channel')}" if library.channels else ""
    ran = f"One real rank ran NCCL {library.version}{channels}, at {describe_sizes(spec)}."
    note = (
        f"The times leave out the network, the root, the GPU, and any code that runs only above "
        f"{max(spec.n):,} ranks. A loop can also be slower once its data has left the cache."
    )
    statements += [
        Statement("time", _describe_prediction(prediction, result.held_out)),
        Statement("ran", ran),
        Statement("note", note),
        *closing_statements(result, spec.out, REPORT_FILE),
    ]
    for index, (purpose, command) in enumerate(next_commands(result).items()):
        statements.append(Statement("" if index else "next", f"{purpose}, run:"))
        statements.append(Statement("", command, is_command=True))
    return render_answer(result, statements)


def describe_bottleneck(result: ProfileResult, verdict: Finding, target: int) -> list[Statement]:
    """Return which function or timer dominates at the target, and what helps."""
    text = f"At {target:,} ranks, the bottleneck is {_name(verdict)}"
    if caller := re.search(r", called by (.+?), (?:grows|does not grow)", verdict.text):
        text += f", which {caller[1]} calls"
    statements = [Statement("verdict", f"{text}. {_describe_amount(verdict)}")]
    if (verdict.function, verdict.law) == (_RING_CHECK_FUNCTION, QUADRATIC):
        statements += explanation_statements(RING_CHECK.fix)
    # The timers divide the same CPU time in another way, so they do not compete with functions.
    is_timer = verdict.function is None
    rivals = [finding for finding in result.findings if (finding.function is None) == is_timer]
    if (rival := fastest_growing(rivals)) is not None:
        text = f"In a large enough job, the bottleneck will instead be {_name(rival)}."
        statements.append(Statement("later", f"{text} {_describe_amount(rival)}"))
    return statements


def _name(finding: Finding) -> str:
    if finding.function is None:
        return f"the code within NCCL's timer {finding.phase}"
    return f"the function {finding.function}"


def _describe_amount(finding: Finding) -> str:
    return (
        f"Its CPU time {describe_growth(finding)}, and reaches "
        f"{format_duration(finding.at_target)} at the target (projected), which is "
        f"{finding.share_at_target:.0%} of a rank's total."
    )


def _describe_prediction(prediction: Prediction, held_out: Prediction | None) -> str:
    text = (
        f"A rank needs {format_duration(prediction.cpu_s)} of CPU time in total (projected; "
        f"between {format_duration(prediction.low_s)} and {format_duration(prediction.high_s)})."
    )
    if held_out is None or not held_out.measured_s:
        return text
    return (
        f"{text} As a test, emucoll projected {held_out.n:,} ranks from the smaller sizes. That "
        f"gave {format_duration(held_out.cpu_s)}, and the measured time was "
        f"{format_duration(held_out.measured_s)}."
    )
