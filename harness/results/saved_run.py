"""Loads a saved run with all its spans, for the commands that examine a run afterwards.

Missing files, and files that do not belong together, raise a UsageError with advice.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.harness.results.file_names import RESULT_FILE, RUN_FOLDER
from emucoll.harness.results.recording import load_recording
from emucoll.harness.results.saving import recover_directory
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.results.storage import load
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.text_files import is_file, is_folder
from emucoll.harness.spec.workloads import workload_of

_EXPECTED_DIRECTORY = "expected the directory that emucoll run --out wrote"


@dataclass(frozen=True)
class RecordedRun:
    """A run with all its spans."""

    result: RunResult
    spec: Spec
    recording: Recording
    ranks: list[int]
    """The ranks that ran in this run, ascending: all except external ranks."""
    totals: npt.NDArray[np.float64]
    """The total time of each of `ranks`, in seconds."""


def load_recorded(directory: str) -> RecordedRun:
    """Load the run that `emucoll run --out DIR` saved in `directory`. Raises UsageError."""
    if not is_folder(directory):
        raise UsageError(f"--from {directory}: there is no such directory; {_EXPECTED_DIRECTORY}")
    recover_directory(directory)
    try:
        result, times = load(directory)
    except UsageError as error:
        # `emucoll profile` saves its largest run in a subfolder, which the user may have meant.
        largest_run = Path(directory) / RUN_FOLDER
        if is_file(largest_run / RESULT_FILE):
            raise UsageError(
                f"--from {directory}: this directory holds a profile. Its largest run is in "
                f"{largest_run}"
            ) from error
        raise UsageError(f"--from {directory}: {error}; {_EXPECTED_DIRECTORY}") from error
    recording = load_recording(directory)
    if recording is None:
        raise UsageError(
            f"--from {directory}: the run has no recording, because {explain_no_recording(result)}."
        )
    spec, totals = result.spec, times.get("total", np.empty(0))  # each rank's total seconds
    # External ranks were run by other programs, and have recorded nothing.
    ranks = [] if spec is None else sorted(set(range(spec.nranks)) - set(spec.external_ranks))
    if spec is None or len(totals) != spec.nranks or not ranks:
        raise UsageError(
            f"--from {directory}: its files do not belong together. Run again with --out."
        )
    return RecordedRun(result, spec, recording, ranks, totals[ranks])


def check_ranks_recorded(run: RecordedRun, requested: Sequence[int]) -> None:
    """Raise UsageError if a `requested` rank does not exist or was an external program."""
    for rank in requested:
        if rank >= run.spec.nranks:
            raise UsageError(
                f"--ranks: there is no rank {rank}, expected 0 to {run.spec.nranks - 1}"
            )
        if rank in run.spec.external_ranks:
            raise UsageError(
                f"--ranks: rank {rank} was an external program, so nothing was recorded for it. "
                "Leave it out."
            )


def explain_no_recording(result: RunResult) -> str:
    """Return the reason why a run has no recording, and how to get one."""
    if result.spec is not None and (reason := workload_of(result.spec).why_not_traced):
        return reason
    if result.spec is not None and not result.spec.record:
        return "it was made with --no-record. Run again without that option"
    if result.error is not None:
        return "it failed, and failed runs are not recorded"
    if result.spec is not None and result.spec.out is None:
        return "it was made without --out. Run again with that option"
    return "the file is missing, or an older emucoll did not write it. Run again with --out"
