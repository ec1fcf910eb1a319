"""Formats the scores of `emucoll lab` as text."""

from collections import Counter

from emucoll.harness.diagnosis.lab.schema import LabResult, Trial
from emucoll.harness.report.model import Row, Table
from emucoll.harness.report.terminal import render_text

_LEGEND = (
    "right: exactly the ranks, or no hang in a healthy job. wrong: another rank as certain, or a "
    "hang in a healthy job. partly: some of the ranks. unsure: none as certain. includes: the "
    "ranks were among those named. The jobs are scripted, and tidier than real ones."
)


def render_lab(result: LabResult) -> str:
    """Return the text for stdout, with a row of data for each detector and set of files."""
    head = ("detector", "set", "jobs", *result.scores[0].outcomes, "includes")
    rows: list[Row] = [
        (score.detector, score.set, score.jobs, *score.outcomes.values(), score.includes)
        for score in result.scores
    ]
    # The first two columns hold words, the others numbers.
    scores = Table(head, rows, text_columns=2, is_data=True)
    return render_text(scores, _kinds_table(result.trials), _first_mistakes(result.trials), _LEGEND)


def _kinds_table(trials: list[Trial]) -> Table | None:
    """Return how often each detector was right, by kind of job, when it was given all files."""
    trials = [trial for trial in trials if trial.set == "whole"]
    jobs = Counter((trial.kind, trial.detector) for trial in trials)
    right = Counter((trial.kind, trial.detector) for trial in trials if trial.outcome == "right")
    detectors = dict.fromkeys(trial.detector for trial in trials)
    rows = [
        [kind, *(f"{right[kind, detector]}/{jobs[kind, detector]}" for detector in detectors)]
        for kind in sorted({trial.kind for trial in trials})
    ]
    return Table(("right, with all files", *detectors), rows).unless_empty()


def _first_mistakes(trials: list[Trial]) -> list[str]:
    """Return a sentence about each detector's first wrong answer, and its first failure."""
    # In reverse order, the first trial with a key is the one that stays in the dict.
    first = {(trial.detector, trial.outcome): trial for trial in reversed(trials)}
    return [
        f"{trial.detector}, {trial.outcome}: {trial.named or 'a hang'}; it was {trial.kind} "
        f"{trial.expected}. To keep that job: emucoll lab --sets {trial.set} --seed {trial.seed} "
        f"--seeds 1 -np {trial.nranks} --out DIR"
        for trial in first.values()
        if trial.outcome in ("wrong", "failed")
    ]
