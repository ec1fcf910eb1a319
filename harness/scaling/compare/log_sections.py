"""Builds the sections of a comparison that are about NCCL's logs: each communicator's phases,
beside those of an emulated run or of another job if there is one.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median

from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogPhase
from emucoll.harness.formatting import format_or_dash, pluralize
from emucoll.harness.report.model import Block, Section, Table
from emucoll.harness.scaling.compare.schema import CompareResult, RankRow, Row

MAX_COMMUNICATORS, _MAX_RANKS = 8, 16
"""How many of each the report lists. The JSON has all of them."""


def log_sections(result: CompareResult) -> Iterator[Section]:
    """Yield the sections. None of them has any content if the result is not about logs."""
    if result.ranks:
        tables = [_two_jobs_phases_table(result.rows), _two_jobs_ranks_table(result.ranks)]
        yield Section("jobs", "Initialization times of both jobs", tables)
    for communicator in _communicators_to_show(result):
        index = communicator.index
        blocks: list[Block] = [
            _describe_communicator(communicator),
            _phases_table(communicator.phases),
            _run_table([row for row in result.rows if row.communicator == index]),
            [f"- {finding}" for finding in communicator.findings],
        ]
        yield Section(f"communicator-{index}", f"Communicator {index}", blocks)
    if (omitted := len(result.communicators) - MAX_COMMUNICATORS) > 0:
        text = f"--json lists {pluralize(omitted, 'more communicator')}."
        yield Section("more-communicators", "Other communicators", [text])
    yield Section("nccl-warnings", "NCCL's warnings", [result.findings])


def _two_jobs_phases_table(phases: Sequence[Row]) -> Table:
    """Return each phase's mean time in two real jobs."""
    caption = "Mean time per rank. To find a hang in a later collective, use `emucoll diagnose`."
    rows = []
    for row in phases:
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
    caption = "Ranks whose time changed most unusually come first. --json lists all ranks."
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


def _describe_communicator(communicator: LogCommunicator) -> str:
    """Return the paragraph that introduces a communicator: its origin and its ranks."""
    size = "an unknown number of ranks"
    if communicator.nranks is not None:
        size = pluralize(communicator.nranks, "rank")
    if communicator.nodes is not None:
        size += f" on {pluralize(communicator.nodes, 'node')}"
    comm_id = f"the commId {communicator.comm_id} and " if communicator.comm_id else ""
    sentences = [f"It has {comm_id}{size}."]
    if communicator.function:
        sentences.append(f"{communicator.function} created it.")
    if communicator.is_split:
        parent = f"communicator {communicator.parent}"
        if communicator.parent is None:
            parent = "not in the logs"
        numbers = {"child count": communicator.child_count, "color": communicator.color}
        known = ", ".join(f"{name} {value}" for name, value in numbers.items() if value is not None)
        sentences.append(f"Its parent is {parent}{f' ({known})' if known else ''}.")
    if communicator.generation:
        sentences.append(f"It belongs to restart {communicator.generation} of the job.")
    unfinished = f", of which {communicator.incomplete} did not finish"
    seen = pluralize(communicator.seen, "rank") + (unfinished if communicator.incomplete else "")
    sentences.append(f"The logs show {seen}.")
    if communicator.slowest_rank is not None:
        sentences.append(f"Rank {communicator.slowest_rank} took longest.")
    if not communicator.phases:
        sentences.append("There are no timings.")
    return " ".join(sentences)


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
    return Table(("phase", "ranks", *statistics, "max at\nrank", "share", "share\nper rank"), rows)


def _share_range(low: float | None, high: float | None) -> str | None:
    """Format a range of shares as `10.0%-12.5%`, or as one number if both ends are equal."""
    if low is None or high is None:
        return None
    return f"{low:.1%}" if low == high else f"{low:.1%}-{high:.1%}"


def _run_table(phases: Sequence[Row]) -> Block:
    """Return the emulated run's phases (the base) beside the real communicator's (candidate)."""
    head = ("phase", "emulated\n(s)", "share", "real\n(s)", "share", "ratio", "verdict")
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
    caption = "The emulated run (base) and the real job (candidate)"
    table = Table((*head, "note"), rows, caption=caption, extra_text_columns=("note",))
    if any(phase.base is None for phase in phases):
        return [table, "A dash under `emulated` means that the run has no such phase."]
    return table
