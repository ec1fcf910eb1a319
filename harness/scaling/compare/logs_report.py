"""Formats the analysis of NCCL logs as text: the problems first, then each communicator's phases,
beside those of an emulated run if there is one.
"""

from collections import Counter
from collections.abc import Sequence
from statistics import median

from msgspec.structs import asdict

from emucoll.harness.diagnosis.diagnose.report import finding_rows, row_paragraphs
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogPhase
from emucoll.harness.formatting import format_or_dash, printable
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.model import Indented, Part, Table
from emucoll.harness.report.terminal import WIDTH, render_text
from emucoll.harness.scaling.compare.schema import CompareResult, RankRow, Row

MAX_COMMUNICATORS, _MAX_PROBLEMS, _MAX_RANKS, _MAX_FILE_NAMES = 8, 5, 16, 4
"""How many of each the text lists. The JSON has all of them."""


def render_compare(result: CompareResult) -> str:
    """Return the whole comparison as text for stdout."""
    parts = _problem_parts(result)
    if result.ranks:  # two jobs are compared rank by rank
        parts += [_two_jobs_phases_table(result), _two_jobs_ranks_table(result.ranks)]
    else:
        parts.append(_describe_operands(result))
    for communicator in _communicators_to_show(result):
        parts += [
            _describe_communicator(communicator),
            _phases_table(communicator.phases) if communicator.phases else "no timings",
            _run_table([row for row in result.rows if row.communicator == communicator.index]),
            [f"- {finding}" for finding in communicator.findings],
        ]
    if (omitted := len(result.communicators) - MAX_COMMUNICATORS) > 0:
        parts.append(f"and {omitted} more communicators (--json lists them all)")
    return render_text(*parts, result.findings, warning_notes(result), failure_lines(result))


def _problem_parts(result: CompareResult) -> list[Part]:
    """Return the finding of `diagnose` and each problem of the initializations with the advice on
    it, or the summary if there is no problem.
    """
    parts: list[Part] = []
    given_advice = None
    if result.diagnosis is not None and result.diagnosis.outcome != "healthy":
        diagnosis = DiagnoseResult(ok=True, summary=result.summary, **asdict(result.diagnosis))
        # Comment lines keep to the width here, so the quoted lines of the logs are wrapped, too.
        rows = [row._replace(has_path=False) for row in finding_rows(diagnosis)]
        parts.append(row_paragraphs(rows, prefix="# "))
        given_advice = diagnosis.next
    elif not result.troubles:
        return [result.summary]
    for problem in result.troubles[:_MAX_PROBLEMS]:
        text = "" if problem.next == given_advice else f"next: {problem.next}"
        parts.append([problem.what, Indented(text, "#   ", "#     ", WIDTH)])
    if (omitted := len(result.troubles) - _MAX_PROBLEMS) > 0:
        parts.append(f"and {omitted} more troubles (--json lists them all)")
    return parts


def _two_jobs_phases_table(result: CompareResult) -> Table:
    """Return each phase's mean time in two real jobs."""
    base, candidate = result.operands[0].names  # both jobs' logs are described as one operand
    caption = f"two jobs, base {base} and candidate {candidate}: a rank's mean time to initialize"
    caption += " (for a hang in a later collective, see emucoll diagnose)"
    rows = []
    for row in result.rows:
        numbers = (format_or_dash(number, ".4g") for number in (row.base, row.candidate, row.ratio))
        rows.append((row.metric, *numbers, row.verdict))
    return Table(("phase", "base (s)", "candidate (s)", "ratio", "verdict"), rows, caption=caption)


def _two_jobs_ranks_table(ranks: Sequence[RankRow]) -> Table:
    """Return a table of the ranks whose change in initialization time between two jobs is least
    like the others'. This finds a late rank too: it takes no longer itself, while all others wait
    for it.
    """
    change_s = {rank: (rank.candidate_s or 0.0) - (rank.base_s or 0.0) for rank in ranks}
    median_s = median(change_s.values())
    note_counts = Counter(rank.note for rank in ranks)

    def most_unusual_first(rank: RankRow) -> tuple[int, float]:
        # A rare note, such as "did not finish", comes first; then the distance from the median.
        return note_counts[rank.note], -abs(change_s[rank] - median_s)

    rows = []
    for rank in sorted(change_s, key=most_unusual_first)[:_MAX_RANKS]:
        times = (format_or_dash(seconds, ".4g") for seconds in (rank.base_s, rank.candidate_s))
        rows.append((rank.rank, *times, rank.note or rank.phase))
    caption = "ranks, those first whose change is least like the others' (--json has all)"
    return Table(("rank", "base (s)", "candidate (s)", "differs most in"), rows, caption=caption)


def _communicators_to_show(result: CompareResult) -> list[LogCommunicator]:
    """Return the communicators to show: first those with problems, then those that are compared
    with the run, then others.
    """
    with_problems = {problem.communicator for problem in result.troubles}
    compared = {row.communicator for row in result.rows}

    def priority(communicator: LogCommunicator) -> tuple[bool, bool]:
        # False sorts before True.
        return communicator.index not in with_problems, communicator.index not in compared

    return sorted(result.communicators, key=priority)[:MAX_COMMUNICATORS]


def _describe_operands(result: CompareResult) -> list[str]:
    """Return sentences about what is compared, and which NCCL versions wrote the logs."""
    sentences = []
    for operand in result.operands:
        kind = "run" if operand.kind == "run" else "NCCL logs"
        names = ", ".join(map(printable, operand.names[:_MAX_FILE_NAMES]))
        if (omitted := len(operand.names) - _MAX_FILE_NAMES) > 0:
            names += f" and {omitted} more"
        sentences.append(f"{operand.role} {kind} {names}: {operand.text}")
    versions = [
        f"{version} ({count} process{'es' if count > 1 else ''})"
        for version, count in result.versions.items()
    ]
    return [*sentences, f"versions {', '.join(versions)}"] if versions else sentences


def _describe_communicator(communicator: LogCommunicator) -> str:
    """Return the line that introduces a communicator: its name, its parent and its ranks."""
    words = [f"communicator {communicator.index}:"]
    words += filter(None, (communicator.function, communicator.comm_id))
    if communicator.is_split:
        parent = "an unseen one" if communicator.parent is None else communicator.parent
        words.append(f"child of {parent}")
        if communicator.child_count is not None:
            words.append(f"count {communicator.child_count}")
        if communicator.color is not None:
            words.append(f"color {communicator.color}")
    if communicator.generation:  # how often the job was restarted with the same id
        words.append(f"generation {communicator.generation}")
    # A rank is "seen" if the logs have a line of it.
    ranks = f"nranks {communicator.nranks}, {communicator.seen} seen, {communicator.unseen} unseen"
    if communicator.nranks is None:
        ranks = f"of unknown size, {communicator.seen} seen"
    if communicator.incomplete:
        ranks += f", {communicator.incomplete} incomplete"
    if communicator.nodes is not None:
        ranks += f", {communicator.nodes} node{'s' if communicator.nodes > 1 else ''}"
    if communicator.slowest_rank is not None:
        ranks += f", slowest rank {communicator.slowest_rank}"
    return " ".join([*words, ranks])


def _phases_table(phases: Sequence[LogPhase]) -> Table:
    """Return the statistics of a communicator's phases over its ranks."""
    statistics = ("mean\n(s)", "p50\n(s)", "p99\n(s)", "max\n(s)")
    rows = []
    for phase in phases:
        # The nested phases are NCCL's "Bootstrap timings", which it logs with six decimals.
        indent, digits = ("", ".3f") if phase.within is None else ("  ", ".6f")
        times = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s)
        seconds = (format(time, digits) for time in times)
        # The phase's share of the mean total, and the range of that share over single ranks.
        shares = format_or_dash(phase.share, ".1%"), _share_range(phase.share_min, phase.share_max)
        rows.append((indent + phase.name, phase.ranks, *seconds, phase.max_rank, *shares))
    return Table(("phase", "ranks", *statistics, "of rank", "share", "by rank"), rows)


def _share_range(low: float | None, high: float | None) -> str | None:
    """Format a range of shares as `10.0%-12.5%`, or as one number if both ends are equal."""
    if low is None or high is None:
        return None
    return f"{low:.1%}" if low == high else f"{low:.1%}-{high:.1%}"


def _run_table(phases: Sequence[Row]) -> Part:
    """Return the emulated run's phases (the base) beside the real communicator's (candidate)."""
    head = ("beside the run", "emulated\n(s)", "share", "real\n(s)", "share", "ratio", "verdict")
    rows = []
    for phase in phases:
        name = f"  {phase.metric}" if "." in phase.metric else phase.metric  # indent a sub-phase
        digits = ".6f" if phase.metric.startswith("bootstrap") else ".3f"  # as NCCL logs them
        emulated = format_or_dash(phase.base, digits), format_or_dash(phase.base_share, ".1%")
        real = format_or_dash(phase.candidate, digits), format_or_dash(phase.candidate_share, ".1%")
        ratio = format_or_dash(phase.ratio, ".3g")
        # Phases that the run lacks share one footnote below, instead of a note each.
        note = phase.note if phase.note and phase.base is not None else ""
        rows.append((name, *emulated, *real, ratio, phase.verdict, note))
    table = Table((*head, "note"), rows, extra_text_columns=("note",)).unless_empty()
    if any(phase.base is None for phase in phases):
        return [table, "emulated -: the run has no such phase"]
    return table
