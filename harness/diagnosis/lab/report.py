"""Renders the lab's scores as text."""

from collections import Counter

from emucoll.harness.diagnosis.lab.schema import LabResult
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment

_LEGEND = (
    "right: exactly the ranks, or no hang in a healthy job. wrong: another rank as certain, or a "
    "hang in a healthy job. partly: some of the ranks. unsure: none as certain. includes: the "
    "ranks were among those named. The jobs are scripted, and tidier than real ones."
)


def render_lab(result: LabResult) -> str:
    """Return the text for stdout."""
    rows = [["detector", "set", "jobs", *result.scores[0].outcomes, "includes"]]
    for each in result.scores:
        rows.append(
            [
                each.detector,
                each.set,
                *map(str, (each.jobs, *each.outcomes.values(), each.includes)),
            ]
        )
    head, *scores = align(rows, left=2)
    scores = [head, *(f" {line[1:]}" for line in scores)]
    return join_blocks(
        [scores, _kinds_table(result), _first_mistakes(result), wrap_comment(_LEGEND)]
    )


def _kinds_table(result: LabResult) -> list[str]:
    whole = [each for each in result.trials if each.set == "whole"]
    jobs = Counter((each.kind, each.detector) for each in whole)
    right = Counter((each.kind, each.detector) for each in whole if each.outcome == "right")
    detectors = dict.fromkeys(each.detector for each in whole)
    rows = [
        [kind, *(f"{right[kind, each]}/{jobs[kind, each]}" for each in detectors)]
        for kind in sorted({each.kind for each in whole})
    ]
    return align([["right, with all files", *detectors], *rows]) if rows else []


def _first_mistakes(result: LabResult) -> list[str]:
    """Return a sentence about each detector's first wrong answer, and its first failure."""
    first = {(each.detector, each.outcome): each for each in reversed(result.trials)}
    return [
        line
        for each in first.values()
        if each.outcome in ("wrong", "failed")
        for line in wrap_comment(
            f"{each.detector}, {each.outcome}: {each.named or 'a hang'}; it was {each.kind} "
            f"{each.expected}. To keep that job: emucoll lab --sets {each.set} --seed {each.seed} "
            f"--seeds 1 -np {each.nranks} --out DIR"
        )
    ]
