"""Shows why a command failed, as text and on a page: what happened, where, the evidence, the cause,
what to do next, and which rank waits for which.

The lines come just before the verdict. A command that fails before it has a report prints them on
stderr.
"""

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import UNDECIDED
from emucoll.harness.formatting import pluralize, printable
from emucoll.harness.reflow import Reflowable
from emucoll.harness.report.model import Block, Indented, Labelled, Line, Table, Text
from emucoll.harness.report.stacks import stack_lines
from emucoll.harness.report.terminal import WIDTH, text_lines
from emucoll.harness.results.schema import Document, RunError, RunResult, Waiting
from emucoll.harness.results.stacks import Stacks

_MAX_WAITING_SHOWN = 20
"""The number of waiting ranks that are listed. The JSON lists all of them."""
_MAX_LABEL_WIDTH = len("  evidence: ")
"""The room that is left for the longest label."""
_UNDECIDED_CODES = (
    ErrorCode.TOO_NOISY,
    ErrorCode.NOTHING_TO_COMPARE,
    ErrorCode.NO_EVIDENCE,
    ErrorCode.NO_BOTTLENECK,
    ErrorCode.UNTIL_NOT_REACHED,
    ErrorCode.UNDECIDED,
)
_LIMIT_CODES = (ErrorCode.CANNOT_EMULATE, ErrorCode.CANNOT_IMPERSONATE, ErrorCode.NOT_EMULATED)
"""These limits of emucoll leave open whether the user's code is right, whatever the exit code."""


def failure_label(result: Document) -> str:
    """Return the heading of a result that is not ok. An undecided one must not blame the user."""
    if result.error is not None and result.error.code in _LIMIT_CODES:
        is_undecided = True
    elif isinstance(result, RunResult):  # no other document stores its exit code
        is_undecided = result.exit_code == UNDECIDED
    else:
        is_undecided = result.error is not None and result.error.code in _UNDECIDED_CODES
    return "UNCLEAR" if is_undecided else "FAILED"


def render_failure(result: Document) -> Reflowable:
    """Return the failure and the ranks' stacks as plain text; "" if the command did not fail."""
    part = failure_lines(result, prefix="")
    text = Reflowable(lambda width: "".join(f"{line}\n" for line in text_lines(part, width)))
    return text + render_stacks(None if result.error is None else result.error.stacks, indent="  ")


def render_stacks(stacks: Stacks | None, indent: str = "") -> str:
    """Return where in the code the ranks wait, under a heading; "" for None."""
    if stacks is None:
        return ""
    lines = ["where the ranks are:", *(f"  {printable(line)}" for line in stack_lines(stacks))]
    return "".join(f"{indent}{line}\n" for line in lines)


def failure_lines(result: Document, prefix: str = "# ") -> list[Block]:
    """Return the lines that describe a failure: the blocks that an AllGather delivered with wrong
    content, the error with its details, and the waiting ranks. There are none if the result is ok.
    """
    wrong_blocks = _wrong_block_lines(result) if isinstance(result, RunResult) else []
    lines: list[Block] = [Line(line, prefix) for line in wrong_blocks]
    if (error := result.error) is not None:
        lines += _labelled_lines(prefix, f"{failure_label(result)}: ", error.what)
        for label, text in _details(result, error).items():
            lines += _labelled_lines(prefix, f"  {label}: ", text)
        lines += [Line(f"  {line}", prefix) for line in error.traceback]
        lines += [Line(line, prefix) for line in _waiting_lines(error.waiting)]
    elif not result.ok:
        lines.append(Line(failure_label(result), prefix))
    return lines


def _details(result: Document, error: RunError) -> dict[str, str]:
    """Return what is known about the error, by label."""
    where = _describe_location(error, has_workers=result.kind != "simulated") or None
    details = {"where": where, "evidence": error.evidence, "cause": error.cause, "next": error.next}
    return {label: text for label, text in details.items() if text is not None}


def _describe_location(error: RunError, has_workers: bool) -> str:
    """Return where the error happened, such as `rank 7, phase bootstrap.ring, peer 6`."""
    values = {name: getattr(error, name) for name in ("rank", "phase", "peer", "worker", "host")}
    parts = {name: f"{name} {value}" for name, value in values.items() if value is not None}
    if not has_workers:
        parts.pop("worker", None)
    if error.rank is None:
        # Without a rank, the peer is the server that failed, and the phase is that of the run.
        if error.peer in ("root", "store"):
            parts["peer"] = f"the {error.peer}"
        if parts.pop("phase", None):
            parts["stage"] = f"during the run's stage '{error.phase}'"
    elif error.phase == "never-started":
        parts["rank"] += " (never started)"
        del parts["phase"]
    return ", ".join(parts.values())


def _wrong_block_lines(result: RunResult) -> list[str]:
    """Return a line for each block that an AllGather delivered with wrong content. A result lists
    only the first few of them, so a last line counts the rest.
    """
    lines = []
    for wrong in result.wrong_blocks:
        block = "data" if wrong.block is None else f"block {wrong.block}"
        lines.append(f"WRONG {block} at rank {wrong.rank}: {wrong.what}")
    unlisted = (result.wrong or 0) - len(lines)  # `wrong` counts all wrong blocks
    if lines and unlisted > 0:
        lines.append(f"and {pluralize(unlisted, 'more wrong block')}")
    return lines


def _waiting_lines(waiting_ranks: list[Waiting]) -> list[str]:
    """Return a line for each waiting rank, with the peer or server that it waits for."""
    lines = ["  who waits for whom:"] if waiting_ranks else []
    for waiting in waiting_ranks[:_MAX_WAITING_SHOWN]:
        # `for_` is the number of a rank, the name of a server, or None if it is not known.
        peer = f"rank {waiting.for_}" if isinstance(waiting.for_, int) else waiting.for_
        if peer in ("root", "store"):
            peer = f"the {peer}"
        phase = "" if waiting.phase is None else f" in {waiting.phase}"
        lines.append(f"    rank {waiting.rank}{phase} waits for {peer or 'an unknown peer'}")
    if (unlisted := len(waiting_ranks) - _MAX_WAITING_SHOWN) > 0:
        lines.append(f"    and {unlisted} more (--json lists them all)")
    return lines


def _labelled_lines(prefix: str, label: str, text: str) -> list[Block]:
    """Return `text` after its label. Line breaks in `text`, as in a traceback, are preserved."""
    margin = prefix + " " * len(label)
    pipe_width = len(margin) + WIDTH - _MAX_LABEL_WIDTH
    lines: list[Block] = []
    for line in text.replace("\t", "    ").splitlines() or [""]:
        if line.strip(" "):
            lines.append(Indented(line, margin if lines else prefix + label, margin, pipe_width))
        else:  # an empty paragraph would be left out
            lines.append(Line("" if lines else label, prefix))
    return lines


def failure_blocks(result: Document) -> list[Block]:
    """Return the paragraphs and tables of an HTML report that describe a failure: the error, the
    ranks' stacks, the waiting ranks, and the AllGather's blocks that arrived with wrong content.
    There are none if the result is ok.
    """
    error = result.error
    if error is None:
        return [] if result.ok else [Text(failure_label(result), look="bad")]
    details = [
        # Several lines are the output of a program, whose indentation matters.
        Labelled(label, [Text(text, "code" if "\n" in text else "plain")])
        for label, text in _details(result, error).items()
    ]
    wrong_blocks = result.wrong_blocks if isinstance(result, RunResult) else []
    wrong_rows = [(wrong.rank, wrong.block, wrong.what) for wrong in wrong_blocks]
    wrong_caption = "Wrong blocks, sorted by their distance from the sender"
    return [
        Labelled(failure_label(result), [Text(error.what, look="bad")]),
        *details,
        Text("\n".join(error.traceback), look="lines") if error.traceback else None,
        None if error.stacks is None else Text(render_stacks(error.stacks), look="lines"),
        _waiting_table(error.waiting).unless_empty(),
        Table(
            ("rank", "block", "what"), wrong_rows, text_columns=3, caption=wrong_caption
        ).unless_empty(),
    ]


def _waiting_table(waiting_ranks: list[Waiting]) -> Table:
    """Return a table of the waiting ranks, each with the peer or server that it waits for."""
    rows = [
        (waiting.rank, waiting.phase, "unknown" if waiting.for_ is None else waiting.for_)
        for waiting in waiting_ranks[:_MAX_WAITING_SHOWN]
    ]
    unlisted = len(waiting_ranks) - len(rows)
    caption = "Who waited for whom" + (f" (and {unlisted} more)" if unlisted else "")
    return Table(("rank", "phase", "waited for"), rows, text_columns=3, caption=caption)
