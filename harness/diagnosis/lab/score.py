"""Generates the lab's jobs one after another, and scores the detectors on each."""

import tempfile
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import get_args

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.init_analysis.naming import format_ranges, rank_ranges
from emucoll.harness.diagnosis.lab.cases import RANKS_UNIT, damage_files, job_size, sample_job
from emucoll.harness.diagnosis.lab.detectors import Detection, check_detector, run_detector
from emucoll.harness.diagnosis.lab.schema import SETS, LabResult, LabSpec, Outcome, Score, Trial
from emucoll.harness.runtime.artifacts.folder import (
    answer_file,
    make_empty_folder,
    render_files,
    write_files,
)
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.spec.suggestions import unknown_name_error

MAX_SEEDS, MAX_RANKS, MAX_TIMEOUT_S = 100_000, 131_072, 86_400


def run_lab(spec: LabSpec, progress: Callable[[float], None] = lambda _: None) -> LabResult:
    """Run each detector on each job of `spec`, and return the trials and scores. `progress` gets
    the share that is done. Raises UsageError.
    """
    _validate(spec)
    if spec.out is not None:
        make_empty_folder(spec.out, "--out")
    trials: list[Trial] = []
    jobs = list(product(range(spec.seed, spec.seed + spec.seeds), spec.sets))
    for number, (seed, set_name) in enumerate(jobs):
        progress(number / len(jobs))
        trials += _run_trials(spec, set_name, seed)
    pairs = product(spec.detectors, spec.sets)
    scores = [_score(trials, detector, name) for detector, name in pairs]
    return LabResult(
        kind="simulated", spec=spec, seed=spec.seed, ok=True, scores=scores, trials=trials
    )


def _score(all_trials: list[Trial], detector: str, set_name: str) -> Score:
    """Count the outcomes of one detector on one set of jobs."""
    trials = [trial for trial in all_trials if (trial.detector, trial.set) == (detector, set_name)]
    counts = {name: sum(trial.outcome == name for trial in trials) for name in get_args(Outcome)}
    # Count the trials in which all right ranks were among those that the detector named.
    includes = sum(trial.includes for trial in trials)
    return Score(
        detector=detector, set=set_name, jobs=len(trials), outcomes=counts, includes=includes
    )


def _validate(spec: LabSpec) -> None:
    """Raise UsageError if an option of `emucoll lab` is invalid."""
    if not 1 <= spec.seeds <= MAX_SEEDS:
        raise UsageError(f"--seeds is {spec.seeds}: expected 1 to {MAX_SEEDS}")
    if not 0 < spec.timeout_s <= MAX_TIMEOUT_S:
        raise UsageError(f"--timeout is {spec.timeout_s:g} s: expected above 0, and at most a day")
    for nranks in spec.n:
        if nranks % RANKS_UNIT or not 0 < nranks <= MAX_RANKS:
            raise UsageError(
                f"-np {nranks}: expected a multiple of {RANKS_UNIT}, up to {MAX_RANKS}"
            )
    for name in spec.sets:
        if name not in SETS:
            raise unknown_name_error("set", name, SETS)
    if len(set(spec.detectors)) < len(spec.detectors):
        raise UsageError("--detector names one twice: expected each once")
    for detector in spec.detectors:
        check_detector(detector)


def _run_trials(spec: LabSpec, set_name: str, seed: int) -> Iterator[Trial]:
    """Write the files of one job, and yield each detector's trial on it. The answer and the
    folder's final name are added only afterwards, so that no detector can see them.
    """
    snapshot, answer = sample_job(set_name, seed, job_size(seed, spec.n))
    with tempfile.TemporaryDirectory(prefix="emucoll-lab-", dir=spec.out) as scratch:
        folder, files = Path(scratch, "job"), render_files(snapshot)
        write_files(folder, damage_files(files, seed) if set_name == "damaged" else files)
        for detector in spec.detectors:
            try:
                detection = run_detector(detector, folder, spec.timeout_s)
                outcome = _grade(detection, answer)
                named = format_ranges(rank_ranges(detection.named))
                includes = answer.verdict == "hang" and detection.named.issuperset(answer.ranks)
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


def _grade(detection: Detection, answer: Answer) -> Outcome:
    """Compare a detector's result with the known answer. Naming an innocent rank is wrong only if
    the detector was certain of it.
    """
    if answer.verdict != "hang":
        return "wrong" if detection.hangs else "right"
    if detection.named == set(answer.ranks):
        return "right"
    if detection.certain - set(answer.ranks):
        return "wrong"
    return "partly" if detection.certain else "unsure"
