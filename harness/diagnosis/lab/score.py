"""Makes the lab's jobs one after another, and scores the detectors on each."""

import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import get_args

import msgspec

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.init_analysis.naming import format_ranges, rank_ranges
from emucoll.harness.diagnosis.lab import torchrun_jobs
from emucoll.harness.diagnosis.lab.cases import RANKS_UNIT, damage_files, job_size, sample_job
from emucoll.harness.diagnosis.lab.detectors import Detection, check_detector, run_detector
from emucoll.harness.diagnosis.lab.nccl_jobs import NCCL_SETS
from emucoll.harness.diagnosis.lab.real_sets import RealSet
from emucoll.harness.diagnosis.lab.schema import (
    ALL_FILES,
    SCRIPTED_SETS,
    LabResult,
    LabSpec,
    Outcome,
    Score,
    Trial,
)
from emucoll.harness.runtime.artifacts.folder import (
    ANSWER_FILE,
    answer_file,
    make_empty_folder,
    render_files,
    write_files,
)
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.harness.spec.user_text import quoted

MAX_SEEDS, MAX_RANKS, MAX_TIMEOUT_S = 100_000, 131_072, 86_400
REAL_SETS: dict[str, RealSet] = {
    "torchrun": torchrun_jobs.FAILING_JOBS,
    "torchrun-healthy": torchrun_jobs.HEALTHY_JOBS,
    **NCCL_SETS,
}
_SETS = (*SCRIPTED_SETS, *REAL_SETS)


def run_lab(spec: LabSpec, progress: Callable[[float], None] = lambda _: None) -> LabResult:
    """Run each detector on each job of `spec`, and return the trials and scores. `progress` gets
    the share that is done. Raises UsageError, or HarnessError if a real job cannot be made.
    """
    _validate(spec)
    if spec.kept is None:
        jobs = list(product(range(spec.seed, spec.seed + spec.seeds), spec.sets))
        for name in spec.sets:
            if name in REAL_SETS:
                REAL_SETS[name].check(spec)
    else:
        jobs = _list_kept_jobs(spec.kept)
    if spec.out is not None:
        make_empty_folder(spec.out, "--out")
    trials: list[Trial] = []
    for number, (seed, set_name) in enumerate(jobs):
        progress(number / len(jobs))
        trials += _run_job(spec, set_name, seed)
    scores = [
        _score(trials, detector, set_name, view)
        for detector in spec.detectors
        for set_name in dict.fromkeys(set_name for _, set_name in jobs)
        for view in _views(set_name)
    ]
    kinds = {score.kind for score in scores}
    kind = kinds.pop() if len(kinds) == 1 else None
    return LabResult(kind=kind, spec=spec, seed=jobs[0][0], ok=True, scores=scores, trials=trials)


def _views(set_name: str) -> Mapping[str, tuple[str, ...]]:
    return REAL_SETS[set_name].views if set_name in REAL_SETS else {ALL_FILES: ("*",)}


def _score(all_trials: list[Trial], detector: str, set_name: str, view: str) -> Score:
    """Count the outcomes of one detector on one view of a set of jobs."""
    key = (detector, set_name, view)
    trials = [trial for trial in all_trials if (trial.detector, trial.set, trial.view) == key]
    counts = {name: sum(trial.outcome == name for trial in trials) for name in get_args(Outcome)}
    return Score(
        detector=detector,
        set=set_name,
        view=view,
        kind="measured" if set_name in REAL_SETS else "simulated",
        jobs=len(trials),
        outcomes=counts,
        includes=sum(trial.includes for trial in trials),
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
        if name not in _SETS:
            raise unknown_name_error("set", name, _SETS)
    if len(set(spec.detectors)) < len(spec.detectors):
        raise UsageError("the same --detector is given twice")
    for detector in spec.detectors:
        check_detector(detector)
    only_scoring = LabSpec(kept=spec.kept, detectors=spec.detectors, timeout_s=spec.timeout_s)
    if spec.kept is not None and spec != only_scoring:
        raise UsageError(
            "--kept scores the saved jobs and creates no new ones, so it can be combined only "
            "with --detector and --timeout"
        )


def _list_kept_jobs(folder: str) -> list[tuple[int, str]]:
    """Return the seed and the set of each job that `--out` has kept in `folder`."""
    jobs = [
        (int(seed), set_name)
        for set_name in _SETS
        for answer in Path(folder).glob(f"{set_name}-*/{ANSWER_FILE}")
        if (seed := answer.parent.name.removeprefix(f"{set_name}-")).isdecimal()
    ]
    if not jobs:
        raise UsageError(
            f"--kept {quoted(folder)} has no jobs: expected a folder that `emucoll lab --out` wrote"
        )
    return sorted(jobs, key=lambda job: (_SETS.index(job[1]), job[0]))


def _read_answer(path: Path) -> Answer:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Answer)
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(f"--kept: cannot read {quoted(str(path))}: {error}") from None


def _make_job(spec: LabSpec, set_name: str, seed: int, folder: Path) -> Answer:
    """Write the files of a job into the new `folder`, and return its answer."""
    if set_name in REAL_SETS:
        folder.mkdir()
        return REAL_SETS[set_name].run_job(spec, seed, folder)
    snapshot, answer = sample_job(set_name, seed, job_size(seed, spec.n))
    files = render_files(snapshot)
    write_files(folder, damage_files(files, seed) if set_name == "damaged" else files)
    return answer


def _run_job(spec: LabSpec, set_name: str, seed: int) -> Iterator[Trial]:
    """Make or find one job, and yield each detector's trial on each of its views. Detectors get a
    folder that has neither the answer nor the job's name.
    """
    name = f"{set_name}-{seed}"
    with tempfile.TemporaryDirectory(prefix="emucoll-lab-", dir=spec.out) as scratch:
        if spec.kept is None:
            folder = Path(scratch, "job")
            answer = _make_job(spec, set_name, seed, folder)
        else:
            folder = Path(spec.kept, name)
            answer = _read_answer(folder / ANSWER_FILE)
        for view, patterns in _views(set_name).items():
            # A new job is shown as it is, since a large one has a hundred thousand files to copy.
            shown = folder
            if spec.kept is not None or patterns != ("*",):
                shown = Path(scratch, view, "job")
                _copy_view(folder, patterns, shown)
            for detector in spec.detectors:
                outcome, named, includes = _try_detector(spec, detector, set_name, shown, answer)
                yield Trial(
                    detector=detector,
                    set=set_name,
                    view=view,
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
            folder.rename(Path(spec.out, name))


def _copy_view(folder: Path, patterns: tuple[str, ...], target: Path) -> None:
    """Copy what matches `patterns` in `folder`, except the answer, into the new folder `target`."""
    paths = {path for pattern in patterns for path in folder.glob(pattern)}
    try:
        for path in paths - {folder / ANSWER_FILE}:
            copy = target / path.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if path.is_dir() else shutil.copy2)(path, copy)
        target.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"cannot copy the job {quoted(str(folder))}: {error}") from None


def _try_detector(
    spec: LabSpec, detector: str, set_name: str, folder: Path, answer: Answer
) -> tuple[Outcome, str, bool]:
    """Return the `outcome`, `named` and `includes` of a trial."""
    try:
        detection = run_detector(detector, folder, spec.timeout_s)
    except HarnessError as error:
        return "failed", str(error)[:300], False
    includes = answer.verdict == "hang" and detection.named.issuperset(answer.ranks)
    outcome = _grade(detection, answer, is_real=set_name in REAL_SETS)
    named = detection.named or (detection.other if outcome == "wrong" else None) or ()
    return outcome, format_ranges(rank_ranges(named)), includes


def _grade(detection: Detection, answer: Answer, *, is_real: bool) -> Outcome:
    """Compare a detector's result with the known answer. Naming an innocent rank is wrong only if
    the detector was certain of it.
    """
    if answer.verdict != "hang":
        # Real ranks never arrive at the same time, and that is no reason to name one.
        is_needless = is_real and answer.verdict == "healthy" and detection.other is not None
        return "wrong" if detection.hangs or is_needless else "right"
    if detection.named == set(answer.ranks):
        return "right"
    if detection.certain - set(answer.ranks):
        return "wrong"
    return "partly" if detection.certain else "unsure"
