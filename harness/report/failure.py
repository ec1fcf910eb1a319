"""Formats the reason of a failed run as lines: what happened, where, the evidence, the cause, what
to do next, and which rank waits for which.

These lines end the table on stdout; a command that fails before it has a table prints them on
stderr. Control characters in text that came from a peer or the command line are escaped, so that
none reaches the terminal.
"""

import textwrap

from emucoll.harness.formatting import printable
from emucoll.harness.report.stacks import stack_lines
from emucoll.harness.results.schema import Document, RunError, RunResult
from emucoll.harness.results.stacks import Stacks

_MAX_WAITING_SHOWN = 20
"""The number of waiting ranks that are listed; further ranks are only counted, and listed in the
JSON.
"""

_WIDTH = 100
"""The columns of a line."""


def render_failure(result: Document) -> str:
    """Return the failure alone, with where ranks wait, for people; an empty string if the run did
    not fail.
    """
    text = "".join(f"{line}\n" for line in failure_lines(result, comment=""))
    return text + render_stacks(None if result.error is None else result.error.stacks, "  ")


def render_stacks(stacks: Stacks | None, indent: str = "") -> str:
    """Return where ranks wait, with a heading; an empty string for None."""
    if stacks is None:
        return ""
    lines = ["where ranks are:", *(f"  {printable(line)}" for line in stack_lines(stacks))]
    return "".join(f"{indent}{line}\n" for line in lines)


def failure_lines(result: Document, comment: str = "# ") -> list[str]:
    """Return the lines that describe the wrong blocks and the failure, each behind the prefix
    `comment`; an empty list if the run is ok.
    """
    lines = _wrong_block_lines(result) if isinstance(result, RunResult) else []
    if (error := result.error) is not None:
        lines += [
            *_labelled_lines("FAILED", error.what),
            *_detail_lines(error),
            *_waiting_lines(error),
        ]
    elif not result.ok:
        lines.append("FAILED")
    return [f"{comment}{line}" for line in lines]


def _wrong_block_lines(result: RunResult) -> list[str]:
    """Return a line for each wrong block that the result lists."""
    lines = []
    for wrong in result.wrong_blocks:
        block = "" if wrong.block is None else f", block {wrong.block}"
        lines.append(printable(f"WRONG rank {wrong.rank}{block}: {wrong.what}"))
    more = (result.wrong or 0) - len(lines)
    if lines and more > 0:
        lines.append(f"and {more} more wrong blocks")
    return lines


def _detail_lines(error: RunError) -> list[str]:
    """Return where the error happened, its evidence, its cause and what to do next, as lines."""
    lines = []
    places = {
        "rank": error.rank,
        "phase": error.phase,
        "peer": error.peer,
        "worker": error.worker,
        "host": error.host,
    }
    where = ", ".join(f"{name} {value}" for name, value in places.items() if value is not None)
    for label, text in (
        ("where", where or None),
        ("evidence", error.evidence),
        ("cause", error.cause),
        ("next", error.next),
    ):
        if text is not None:
            lines += _labelled_lines(f"  {label}", text)
    return lines


def _waiting_lines(error: RunError) -> list[str]:
    """Return a line for each waiting rank, with the peer that it waits for."""
    if not error.waiting:
        return []
    lines = ["  who waits for whom:"]
    for waiting in error.waiting[:_MAX_WAITING_SHOWN]:
        whom = f"rank {waiting.for_}" if isinstance(waiting.for_, int) else waiting.for_
        phase = "" if waiting.phase is None else f" in {waiting.phase}"
        lines.append(
            printable(f"    rank {waiting.rank}{phase} waits for {whom or 'what it did not say'}")
        )
    if (more := len(error.waiting) - _MAX_WAITING_SHOWN) > 0:
        lines.append(f"    and {more} more (--json lists them all)")
    return lines


def _labelled_lines(label: str, text: str) -> list[str]:
    """Return `label: text`, wrapped, with the lines of `text` (those of a traceback, for example)
    kept apart.
    """
    lines = []
    for line in text.splitlines() or [""]:
        indented = printable(line.replace("\t", "    "))
        lines += textwrap.wrap(
            indented, _WIDTH - 12, break_long_words=False, break_on_hyphens=False
        ) or [""]
    first, *rest = lines
    margin = " " * (len(label) + 2)
    return [f"{label}: {first}", *(f"{margin}{line}".rstrip() for line in rest)]
