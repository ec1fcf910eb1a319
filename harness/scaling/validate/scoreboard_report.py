"""Builds the scoreboard in the report of `emucoll validate --published`."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_seconds, pluralize
from emucoll.harness.report.model import Block, Notes, Section, Statement, Table
from emucoll.harness.scaling.project.published import TOLERANCE
from emucoll.harness.scaling.validate_schema import ScoredFigure, ScoredJob, ScoreSummary

_LEGEND = Notes(
    [
        (
            "MISS",
            f"The projection is off by more than a factor of {TOLERANCE}, even after allowing for "
            "the log's rounding.",
        ),
        ("left out", "The plan has no such phase."),
        ("unresolved", "The real time is too short for the log to show, or is only a bound."),
    ]
)
_INTRODUCTION = (
    "These tables compare every real time that we know with its projection. No fitted constant is "
    "added. In the phases topo and connections, a plan includes only the work of the CPU."
)
_WORD_BY_VERDICT = {"miss": "MISS", "left-out": "left out"}
_SIGN_BY_BOUND = {None: "", "below": "< ", "above": "> "}


def scoreboard_verdict(jobs: Sequence[ScoredJob]) -> list[Statement]:
    """Say how many of the real times the model comes close to."""
    judged = [figure for job in jobs for figure in job.figures if figure.verdict in ("ok", "miss")]
    close = [figure for figure in judged if figure.verdict == "ok"]
    blind, blind_and_close = (
        sum(figure.basis == "predicted" for figure in figures) for figures in (judged, close)
    )
    text = (
        f"The projection is within a factor of {TOLERANCE} for {len(close)} of "
        f"{pluralize(len(judged), 'published time')}. Counting only the times that were not known "
        f"when the model's inputs were chosen, it is that close for {blind_and_close} of {blind}."
    )
    return [Statement("accuracy", text)]


def scoreboard_section(jobs: Sequence[ScoredJob], summaries: Sequence[ScoreSummary]) -> Section:
    """Return a table and the sources for each group of jobs, then the bases, then the summary."""
    # Many figures share a basis, so the tables refer to its explanation by number.
    bases = dict.fromkeys(
        figure.based_on for job in jobs for figure in job.figures if figure.verdict != "left-out"
    )
    numbers = {based_on: number for number, based_on in enumerate(bases, start=1)}
    parts: list[Block] = [[_INTRODUCTION, _LEGEND]]
    for group in dict.fromkeys(job.group for job in jobs):
        members = [job for job in jobs if job.group == group]
        head = ("job", "n", "phase", "real", "projected", "projected\n÷ real", "verdict", "basis")
        rows = [
            (job.name, job.n, *_figure_cells(figure, numbers))
            for job in members
            for figure in job.figures
        ]
        words = ("phase", "verdict", "basis")
        table = Table(head, rows, caption=f"Category: {group}", extra_text_columns=words)
        parts.append([table, *dict.fromkeys(map(_describe_job, members))])
    parts.append([f"[{number}] {based_on}" for based_on, number in numbers.items()])
    return Section("scoreboard", "Scoreboard", [*parts, _summary_table(summaries)])


def _figure_cells(figure: ScoredFigure, numbers: dict[str, int]) -> tuple[str | None, ...]:
    is_left_out = figure.verdict == "left-out"
    return (
        figure.phase,
        _SIGN_BY_BOUND[figure.bound] + format_seconds(figure.real_s),
        format_seconds(figure.projected_s),
        _format_ratio(figure.ratio),
        _WORD_BY_VERDICT.get(figure.verdict, figure.verdict),
        None if is_left_out else f"{figure.basis} [{numbers[figure.based_on]}]",
    )


def _describe_job(job: ScoredJob) -> str:
    model = f"It is simulated {f'as {job.plan} ' if job.plan else ''}on {job.cluster}"
    if job.ranks_per_host is not None:
        model += f", with {pluralize(job.ranks_per_host, 'rank')} per host"
    return f"{job.name} is from {job.source}. {model}. Assumptions: {job.guess}"


def _summary_table(summaries: Sequence[ScoreSummary]) -> Table:
    head = ("category", "phase", "times", "predicted", "misses", "left out")
    rows = [
        (
            *(row.group, row.phase, row.figures, row.predicted, row.misses, row.left_out),
            *map(_format_ratio, (row.median, row.lowest, row.highest)),
        )
        for row in summaries
    ]
    caption = "Summary by phase. The last three columns are the projected time divided by the real."
    return Table((*head, "median", "lowest", "highest"), rows, text_columns=2, caption=caption)


def _format_ratio(ratio: float | None) -> str | None:
    if ratio is None:
        return None
    return f"{ratio:.2f}" if ratio >= 0.1 else f"{ratio:.2g}"
