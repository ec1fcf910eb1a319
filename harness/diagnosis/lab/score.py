"""Makes the lab's jobs one after another, and scores the detectors on each."""

import tempfile
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import get_args

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.init_analysis.naming import format_ranges, rank_ranges
from emucoll.harness.diagnosis.lab.cases import RANKS_UNIT, damaged, draw_job, size_of
from emucoll.harness.diagnosis.lab.detectors import Opinion, ask, check_detector
from emucoll.harness.diagnosis.lab.schema import SETS, LabResult, LabSpec, Outcome, Score, Trial
from emucoll.harness.runtime.artifacts.folder import (
    answer_file,
    files_of,
    make_empty_folder,
    write_files,
)
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.spec.suggestions import unknown_name_error

MAX_SEEDS, MAX_RANKS, MAX_TIMEOUT_S = 100_000, 131_072, 86_400


def run_lab(spec: LabSpec, progress: Callable[[float], None] = lambda _: None) -> LabResult:
    """Return the scores. Raises UsageError."""
    _check(spec)
    if spec.out is not None:
        make_empty_folder(spec.out, "--out")
    trials: list[Trial] = []
    jobs = list(product(range(spec.seed, spec.seed + spec.seeds), spec.sets))
    for number, (seed, set_name) in enumerate(jobs):
        progress(number / len(jobs))
        trials += _try_job(spec, set_name, seed)
    scores = []
    for detector, set_name in product(spec.detectors, spec.sets):
        own = [each for each in trials if (each.detector, each.set) == (detector, set_name)]
        outcomes = {name: sum(each.outcome == name for each in own) for name in get_args(Outcome)}
        includes = sum(each.includes for each in own)
        scores.append(
            Score(
                detector=detector, set=set_name, jobs=len(own), outcomes=outcomes, includes=includes
            )
        )
    return LabResult(
        kind="simulated", spec=spec, seed=spec.seed, ok=True, scores=scores, trials=trials
    )


def _check(spec: LabSpec) -> None:
    if not 1 <= spec.seeds <= MAX_SEEDS:
        raise UsageError(f"--seeds is {spec.seeds}: expected 1 to {MAX_SEEDS}")
    if not 0 < spec.timeout_s <= MAX_TIMEOUT_S:
        raise UsageError(f"--timeout is {spec.timeout_s:g} s: expected above 0, and at most a day")
    for n in spec.n:
        if n % RANKS_UNIT or not 0 < n <= MAX_RANKS:
            raise UsageError(f"-np {n}: expected a multiple of {RANKS_UNIT}, up to {MAX_RANKS}")
    for name in spec.sets:
        if name not in SETS:
            raise unknown_name_error("set", name, SETS)
    if len(set(spec.detectors)) < len(spec.detectors):
        raise UsageError("--detector names one twice: expected each once")
    for detector in spec.detectors:
        check_detector(detector)


def _try_job(spec: LabSpec, set_name: str, seed: int) -> Iterator[Trial]:
    """Yield each detector's trial. While they look, neither a file nor the folder's name tells the
    answer.
    """
    scene, answer = draw_job(set_name, seed, size_of(seed, spec.n))
    with tempfile.TemporaryDirectory(prefix="emucoll-lab-", dir=spec.out) as scratch:
        folder, files = Path(scratch, "job"), files_of(scene)
        write_files(folder, damaged(files, seed) if set_name == "damaged" else files)
        for detector in spec.detectors:
            try:
                opinion = ask(detector, folder, spec.timeout_s)
                outcome, named = (
                    judge(opinion, answer),
                    format_ranges(rank_ranges(sorted(opinion.named))),
                )
                includes = answer.verdict == "hang" and opinion.named.issuperset(answer.ranks)
            except HarnessError as error:
                outcome, named, includes = "failed", str(error)[:300], False
            yield Trial(
                detector=detector,
                set=set_name,
                seed=seed,
                nranks=answer.nranks,
                kind=answer.what,
                outcome=outcome,
                includes=includes,
                expected=format_ranges(rank_ranges(answer.ranks)),
                named=named,
            )
        if spec.out is not None:
            write_files(folder, [answer_file(answer)])
            folder.rename(Path(spec.out, f"{set_name}-{seed}"))


def judge(opinion: Opinion, answer: Answer) -> Outcome:
    """Return what an opinion is worth."""
    if answer.verdict != "hang":
        return "wrong" if opinion.hangs else "right"
    if opinion.named == set(answer.ranks):
        return "right"
    if opinion.certain - set(answer.ranks):
        return "wrong"
    return "partly" if opinion.certain else "unsure"
