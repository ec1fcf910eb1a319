"""The short answer for a terminal: five labelled lines, then the warnings that change how their
numbers are read. The details of a failure come before them.
"""

import shlex
import shutil
import textwrap
from collections.abc import Sequence
from statistics import median

from msgspec.structs import replace

from emucoll.harness.formatting import pluralize, printable, short_seconds
from emucoll.harness.report.failure import render_failure
from emucoll.harness.results.phases import largest_phase
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import Document, RunResult, RunWarning
from emucoll.harness.runtime.report import describe_spread
from emucoll.plans.steps import REST

UNKNOWN = "not known: it did not come to its end"
_LABEL_COLUMNS = 9


def render_short(
    result: Document,
    *,
    worked: str,
    ran: str,
    time: str,
    longest: str,
    kept_as: str | None = None,
    caveats: Sequence[RunWarning] = (),
) -> str:
    """Return the short answer of any command. `worked` is said if it did. `kept_as` is its id in
    the history, and `caveats` are warnings beside the result's own.
    """
    error, details = result.error, ""
    if error is not None:
        if error.stacks is not None:  # they have the waiting ranks in fewer lines
            result = replace(result, error=replace(error, waiting=[]))
        details = render_failure(result) + "\n"
    rows = [
        ("OK", worked) if error is None else ("FAILED", error.what),
        ("ran", ran),
        ("time", time),
        ("longest", longest),
        ("more", _where_more_is(result, kept_as)),
    ]
    lines = [f"{label:{_LABEL_COLUMNS}}{printable(text)}" for label, text in rows]
    for warning in (*caveats, *result.warnings):
        lines += textwrap.wrap(
            printable(f"{'WARNING':{_LABEL_COLUMNS}}{warning.code}: {warning.text}"),
            max(40, shutil.get_terminal_size().columns),
            subsequent_indent=" " * _LABEL_COLUMNS,
            break_long_words=False,
            break_on_hyphens=False,
        )
    return details + "".join(f"{line}\n" for line in lines)


def _where_more_is(result: Document, kept_as: str | None) -> str:
    """Return how to see all tables and the report."""
    out = result.spec.out if result.spec is not None and is_saved(result) else None
    tables = "-v" if kept_as is None else f"-v, or emucoll show {kept_as}"
    source = out or kept_as
    page = (
        "--out DIR, then emucoll report DIR"
        if source is None
        else f"emucoll report {shlex.quote(source)}"
    )
    return f"tables: {tables}; a page: {page}"


def render_short_run(result: RunResult, kept_as: str | None) -> str:
    """Return the short answer of `emucoll run`."""
    spec = result.spec
    assert spec is not None, "a run that has begun has a spec"
    where = f"in virtual time on {spec.cluster}" if spec.cluster else "over real sockets"
    if result.hosts:
        where += f" on {pluralize(len(result.hosts), 'host')}"
    blocks = sum(each.transfers or 0 for each in result.allgathers if each.wrong is not None)
    verified = f"{pluralize(blocks, 'block')} arrived, every byte right"
    return render_short(
        result,
        worked=f"all ranks are up; {verified if blocks else 'no block was verified'}",
        ran=f"{pluralize(spec.nranks, 'rank')}, {spec.label}, {where}",
        time=_describe_time(result),
        longest=_describe_longest(result),
        kept_as=kept_as,
        caveats=_caveats(result),
    )


def _describe_time(result: RunResult) -> str:
    """Return the run's time and kind, with its spread or else with the formation's part."""
    if result.total_s is None:
        return UNKNOWN
    if len(totals := [each.total_s for each in result.repeats]) > 1:
        return f"{short_seconds(median(totals))} ({result.kind}), {describe_spread(totals)}"
    text = f"{short_seconds(result.total_s)} ({result.kind})"
    if result.formation is not None and result.formation.seconds is not None:
        text += f"; the ring had formed after {short_seconds(result.formation.seconds)}"
    return text


def _describe_longest(result: RunResult) -> str:
    """Return the largest phase, and its share."""
    phase = largest_phase(result)
    if phase is None or phase.mean_s is None or not result.mean_total_s:
        return UNKNOWN
    share = phase.mean_s / result.mean_total_s
    name = "the time in no phase (rest)" if phase.name == REST else phase.name
    return f"{name}: {short_seconds(phase.mean_s)} in the mean, {share:.0%} of a rank's time"


def _caveats(result: RunResult) -> list[RunWarning]:
    """Return as warnings what the tables say beside their numbers."""
    texts = {}
    if result.saturated:
        texts["saturated"] = (
            "emucoll's own CPU was the limit; counts carry over to a cluster, seconds do not"
        )
    if any(gather.flow == "cut-through" for gather in result.allgathers):
        texts["cut-through"] = (
            "blocks travel merged, which NCCL's do not; --allgather ring has the cost of each step"
        )
    if result.charged_s and result.kind == "measured":
        texts["charged"] = (
            f"{short_seconds(result.charged_s)} of local work were timed on one rank; the "
            "others waited as long"
        )
    return [RunWarning(code=code, text=text) for code, text in texts.items()]
