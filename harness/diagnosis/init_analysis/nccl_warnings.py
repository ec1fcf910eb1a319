"""Explains the warnings that NCCL prints (WARN lines and similar ones): what they mean, and what to
do about them.

Many warnings only report that another rank has failed, so each has a relevance: look at a cause
before its consequences.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from emucoll.harness.diagnosis.init_analysis.communicators import LoggedWarning
from emucoll.harness.diagnosis.init_analysis.naming import join_sentences
from emucoll.harness.diagnosis.init_analysis.unexpected_clients import identify_client
from emucoll.harness.diagnosis.nccl_logs.records import Warn
from emucoll.harness.diagnosis.signatures import shipped_signatures


class Relevance(IntEnum):
    """How a warning relates to the failure of a job, the most relevant first."""

    CAUSE = 0
    """The warning names the cause of a failure."""
    UNKNOWN = 1
    """The warning's meaning is not known here."""
    CONSEQUENCE = 2
    """The warning is about the failure of another rank."""
    UNEXPECTED_CLIENT = 3
    """The warning is about a connection from a program that is no rank. NCCL closes it and goes
    on.
    """


@dataclass(frozen=True, slots=True)
class Meaning:
    """What a warning means (None if that is not known), and what to do about it."""

    explanation: str | None
    advice: str
    relevance: Relevance


AFTER_INIT = "This came after Init COMPLETE, so the initialization did not fail."
_CAUSE_ROLES = ("failed", "killed", "mismatch", "network")
"""The roles of the signatures that name the cause of a failure."""
_MAGIC = re.compile(r"magic (?:0x)?(?P<hex>[0-9a-f]{1,16})\b")
"""Matches the magic number in a warning about an unexpected connection. If a line has several, the
first one is what NCCL received.
"""


def interpret_warning(warn: Warn) -> Meaning:
    """Return what a warning means, by the table of signatures."""
    # NCCL prints a wrong magic number if a program that is no rank has connected to it.
    if (magic := _MAGIC.search(warn.text)) is not None:
        protocol, sender = identify_client(int(magic["hex"], 16))
        advice = (
            "Keep that client away from the job's ports. NCCL drops the connection and continues."
        )
        explanation = f"{protocol} reached one of NCCL's sockets, probably from {sender}"
        return Meaning(explanation, advice, Relevance.UNEXPECTED_CLIENT)
    known = shipped_signatures().recognize(warn.text, True)
    if known is not None and (advice_by_table := known.signature.next) is not None:
        is_cause = known.signature.role in _CAUSE_ROLES
        explanation_by_table = None if known.cause in warn.text else known.cause
        relevance = Relevance.CAUSE if is_cause else Relevance.CONSEQUENCE
        return Meaning(explanation_by_table, advice_by_table, relevance)
    relevance = Relevance.CAUSE if warn.level == "FATAL" else Relevance.UNKNOWN
    return Meaning(None, "Read the preceding lines in the log of this process.", relevance)


def most_relevant_warning(warns: Iterable[Warn]) -> Warn | None:
    """Return the first of the warnings that best explain why a process failed, if there is any."""
    # The lowest value is the most relevant: a cause comes before its consequences.
    return min(warns, key=lambda warn: interpret_warning(warn).relevance, default=None)


def explain_warning(warn: Warn) -> str:
    """Return the text of a warning, followed by its meaning in brackets if that is known."""
    explanation = interpret_warning(warn).explanation
    return warn.text if explanation is None else f"{warn.text} [{explanation}]"


def format_warnings(warnings: Iterable[LoggedWarning]) -> list[str]:
    """Return warnings as sentences."""
    sentences = []
    for warning in warnings:
        warn = warning.warn
        location = "" if warn.where is None else f" at {warn.where}"
        times = f" ({warning.times} times)" if warning.times > 1 else ""
        process = f"{warn.origin.host or 'process'}:{warn.origin.pid}"
        sentence = f"{warn.level} from {process}{location}{times}: {explain_warning(warn)}"
        sentences.append(join_sentences(sentence, AFTER_INIT if warning.after_init else None))
    return sentences
