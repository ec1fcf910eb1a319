"""Describes what happened before a job ended: earlier attempts, and errors that it survived."""

from emucoll.harness.diagnosis.diagnose.events import Event
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.report import format_place, shorten
from emucoll.harness.diagnosis.diagnose.rules.order import apply_rules
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import as_sentence, pluralize

_MAX_QUOTE_CHARACTERS = 160


def quote(line: SourceLine) -> str:
    """Return a line with its place, short enough for a sentence."""
    return f"{format_place(line)}: {shorten(line.text, _MAX_QUOTE_CHARACTERS)}"


def describe_history(evidence: Evidence) -> list[str]:
    """Return sentences about the first and the last of the earlier attempts, and about the first
    error that the job survived.
    """
    attempts, sentences = evidence.earlier_attempts, []
    if len(attempts) == 1:
        sentences.append(f"The job was restarted after an earlier attempt{_ending(attempts[0])}")
    elif attempts:
        sentences.append(
            f"The job was restarted {len(attempts):,} times. The first attempt"
            f"{_ending(attempts[0])}"
        )
        sentences.append(f"The attempt before the last{_ending(attempts[-1])}")
    if survived := evidence.survived:
        count = (
            "an error" if len(survived) == 1 else f"{pluralize(len(survived), 'error')}, the first"
        )
        sentences.append(as_sentence(f"The job survived {count} at {quote(survived[0])}"))
    return sentences


def describe_uncertainty(evidence: Evidence) -> list[str]:
    """Return sentences about signs that a failure did not end the job, although none proves it."""
    if finish := evidence.finish_notice:
        return [f"Training itself has finished, according to {format_place(finish)}."]
    if evidence.has_steps_after_failure:
        return ["Training steps follow. Either they were buffered, or the job was restarted."]
    if evidence.lacks_final_report:
        return ["torchrun's final report is missing, so it may have restarted the ranks."]
    return []


def _ending(events: list[Event]) -> str:
    """Return the rest of a sentence about an attempt: where it ended, and why."""
    attempt = Evidence()
    attempt.events = events
    attempt.complete(lambda _: None)
    if not (findings := apply_rules(attempt)):
        return " failed."
    first = findings[0]
    subject = format_ranks(first.ranks) if first.ranks else first.subject
    place = f" at {format_place(first.lines[0])}" if first.lines else ""
    return f" ended{place}. {as_sentence(first.describe(subject) if subject else first.evidence)}"
