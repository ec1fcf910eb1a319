"""Builds the report of `emucoll lab`: the detectors' scores, and their first mistakes."""

from collections import Counter
from collections.abc import Iterator

from emucoll.harness.diagnosis.lab.schema import SCRIPTED_SETS, LabResult, Score, Trial
from emucoll.harness.formatting import as_sentence, pluralize
from emucoll.harness.report.model import Notes, Report, Row, Section, Statement, Table, labelled

_COLUMNS = (
    ("right", "The detector named exactly the faulty ranks, or found no hang in a healthy job."),
    ("partly", "It was certain of some faulty ranks, but its list was not exactly right."),
    ("unsure", "It was certain of no rank."),
    ("wrong", "It was certain of an innocent rank, or reported a hang in a healthy job."),
    ("failed", "The detector itself failed."),
    ("includes", "All faulty ranks were among those that it named."),
)
_REAL_NOTE = "In a healthy real job, it also counts as wrong to call a rank late."
_SCRIPTED_LIMITS = "The files of scripted jobs are tidier than those of real jobs."


def build_report(result: LabResult) -> Report:
    """Return the report, with a row of data for each detector and set of files. Scripted and real
    jobs have sections of their own.
    """
    scripted = [score for score in result.scores if score.kind == "simulated"]
    real = [score for score in result.scores if score.kind == "measured"]
    sections = []
    if scripted:
        whole = [trial for trial in result.trials if trial.set == "whole"]
        tables = [_scores_table(scripted, is_real=False), _kinds_table(whole)]
        sections.append(Section("scripted", "Scripted jobs", tables))
    if real:
        failures = (
            [trial for trial in result.trials if trial.set == set_name and trial.expected]
            for set_name in dict.fromkeys(score.set for score in real)
        )
        tables = [_scores_table(real, is_real=True), *map(_kinds_table, failures)]
        sections.append(Section("real", "Real jobs", tables))
    legend = [Notes(_COLUMNS), _REAL_NOTE if real else None]
    return Report(
        result=result,
        title="Scores of hang detectors",
        verdict=[*labelled("score", _describe_totals(result.trials)), *_first_mistakes(result)],
        sections=[*sections, Section("legend", "What the columns count", [legend])],
        limits=_SCRIPTED_LIMITS if scripted else None,
    )


def _scores_table(scores: list[Score], *, is_real: bool) -> Table:
    words = ("detector", "real set", "files") if is_real else ("detector", "set")
    rows: list[Row] = [
        (
            *(score.detector, score.set, score.view)[: len(words)],
            *(score.jobs, *score.outcomes.values(), score.includes),
        )
        for score in scores
    ]
    head = (*words, "jobs", *scores[0].outcomes, "includes")
    return Table(head, rows, text_columns=len(words), is_data=True)


def _kinds_table(trials: list[Trial]) -> Table | None:
    """Return how often each detector was right, by kind of job and by the files that it got."""
    if not trials:
        return None
    has_views = len({trial.view for trial in trials}) > 1
    jobs: Counter[tuple[str, str]] = Counter()
    right: Counter[tuple[str, str]] = Counter()
    for trial in trials:
        column = f"{trial.detector}, {trial.view}" if has_views else trial.detector
        jobs[trial.kind, column] += 1
        right[trial.kind, column] += trial.outcome == "right"
    columns = dict.fromkeys(column for _, column in jobs)
    rows = [
        [kind, *(f"{right[kind, column]}/{jobs[kind, column]}" for column in columns)]
        for kind in sorted({trial.kind for trial in trials})
    ]
    caption = f"Right answers in the set `{trials[0].set}`, by kind of fault"
    return Table(("fault", *columns), rows, caption=caption)


def _describe_totals(trials: list[Trial]) -> Iterator[str]:
    """Yield a sentence about each detector's outcomes over all sets."""
    for detector in dict.fromkeys(trial.detector for trial in trials):
        counts = Counter(trial.outcome for trial in trials if trial.detector == detector)
        text = (
            f"`{detector}` was right in {counts['right']:,} of "
            f"{pluralize(counts.total(), 'trial')}, and wrong in {counts['wrong']:,}."
        )
        yield text + (f" It failed in {counts['failed']:,}." if counts["failed"] else "")


def _first_mistakes(result: LabResult) -> Iterator[Statement]:
    """Yield each detector's first wrong answer and its first failure, with how to get the job."""
    # In reverse order, the first trial with a key is the one that stays in the dict.
    first = {(trial.detector, trial.outcome): trial for trial in reversed(result.trials)}
    for trial in first.values():
        job = f"the job `{trial.kind}` (faulty ranks: {trial.expected or 'none'})"
        if trial.outcome == "wrong":
            answer = f"named the ranks {trial.named}" if trial.named else "reported a hang"
            yield Statement("wrong", f"`{trial.detector}` {answer} in {job}.")
        elif trial.outcome == "failed":
            text = f"`{trial.detector}` failed on {job}. {as_sentence(trial.named)}"
            yield Statement("failed", text)
        else:
            continue
        yield Statement("", _how_to_get(trial, result), has_path=True)


def _how_to_get(trial: Trial, result: LabResult) -> str:
    """Return where the job of a trial is, or the command that makes it again."""
    command = f"emucoll lab --sets {trial.set} --seed {trial.seed} --seeds 1"
    if trial.set in SCRIPTED_SETS:
        return f"To save that job, run `{command} -np {trial.nranks} --out DIR`."
    if result.spec is not None and (folder := result.spec.kept or result.spec.out):
        return f"That job is in {folder}/{trial.set}-{trial.seed}."
    return f"To repeat and save that job, run `{command} --out DIR`."
