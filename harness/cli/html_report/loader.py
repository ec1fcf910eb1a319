"""Loads the contents of a directory that a report is made of. Raises UsageError for what is missing
or damaged.
"""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TypeAlias

import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import printable
from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.resilience.ft.schema import FtResult
from emucoll.harness.results.codec import decode, schema_of
from emucoll.harness.results.forward_compatibility import unknown_keys, writer_release
from emucoll.harness.results.recording import Recording, load_recording
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import (
    RECORDING_FILE,
    RESULT_FILE,
    RUN_FOLDER,
)
from emucoll.harness.scaling.gallery.schema import GalleryResult
from emucoll.harness.scaling.history.store import ENTRY_FILE
from emucoll.harness.scaling.profile.critical_path import critical_path_of_run
from emucoll.harness.scaling.profile.samples import Samples, load_samples
from emucoll.harness.scaling.profile.schema import PathSegment, ProfileResult
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.sweep.schema import SweepResult
from emucoll.harness.spec.run import INT_MAX

Result: TypeAlias = RunResult | ProfileResult
MultiSizeResult: TypeAlias = ProjectResult | SweepResult | EttResult | GalleryResult
"""Results over many sizes, which a report shows as a chart over n."""
AnyResult: TypeAlias = Result | FtResult | MultiSizeResult
_REPORTABLE: dict[str, type[AnyResult]] = {
    each.schema: each
    for each in (
        RunResult,
        ProfileResult,
        FtResult,
        ProjectResult,
        SweepResult,
        EttResult,
        GalleryResult,
    )
}
"""The types of results that a report can be about, by schema."""
_MADE_BY = "emucoll run … --out {0} writes one, and so do emucoll profile and emucoll ft run"


@dataclass(frozen=True)
class Material:
    """The contents of a directory that `emucoll run` or `profile` wrote. What is not there is
    None.
    """

    directory: str
    result: Result
    run: RunResult | None = None
    """The run that the report shows: the result itself, or a run of a profile's largest size."""
    recording: Recording | None = None
    """The recording of `run`."""
    samples: Samples | None = None

    @cached_property
    def path(self) -> list[PathSegment]:
        """Return the critical path: of a profile's target, or of a run. Raises UsageError where the
        run used a plan of the user's own that is not found from here.
        """
        if isinstance(self.result, ProfileResult):
            return self.result.critical_path
        if self.recording is None or self.result.spec is None:
            return []
        full = {
            role
            for queue in self.result.full_queues
            for role in ("root", "store")
            if role in queue.who.split()
        }
        return critical_path_of_run(self.result.spec, self.recording, full)

    @property
    def command(self) -> str:
        """Return the command that writes such a directory again, as text for users."""
        name = "profile" if isinstance(self.result, ProfileResult) else "run"
        return _command(
            name, "DIR" if Path(self.directory, ENTRY_FILE).exists() else self.directory
        )


@dataclass(frozen=True)
class JobMaterial:
    """The contents of a directory that `emucoll ft run` wrote."""

    directory: str
    result: FtResult

    @property
    def command(self) -> str:
        """Return the command that writes such a directory again, as text for users."""
        return _command("ft run", self.directory)


def _command(name: str, directory: str) -> str:
    """Return the command `name` with --out `directory`, as text for users."""
    return f"emucoll {name} … --out {printable(directory).rstrip('/') or '/'}"


@dataclass(frozen=True)
class SizesMaterial:
    """The contents of a directory that `emucoll project`, `sweep` or `ett` wrote."""

    directory: str
    result: MultiSizeResult


def unknown_parts(directory: str, result: AnyResult) -> list[Missing]:
    """Return the parts of the result that a newer release wrote and this release does not know."""
    data = (Path(directory) / RESULT_FILE).read_bytes()
    return [
        Missing(
            what=name,
            why="this release of emucoll does not know it",
            next=f"{writer_release(result)}, which wrote it, shows it",
        )
        for name in unknown_keys(data, type(result))
    ]


def load_material(directory: str) -> Material | JobMaterial | SizesMaterial:
    """Load what a command wrote to `directory`. Raises UsageError where it is missing, damaged, or
    written by a command that has no report.
    """
    result, run, at = _load_result(directory), None, directory
    if isinstance(result, FtResult):
        return JobMaterial(directory, result)
    if isinstance(result, MultiSizeResult):
        return SizesMaterial(directory, result)
    if isinstance(result, RunResult):
        run = result
    elif (Path(directory) / RUN_FOLDER / RESULT_FILE).is_file():
        at = str(Path(directory) / RUN_FOLDER)
        of_largest = _load_result(at)
        run = of_largest if isinstance(of_largest, RunResult) else None
    try:
        recording, samples = load_recording(at), load_samples(directory)
        if recording is not None:
            nranks = None if run is None else run.nranks
            _check_recording(recording, nranks or INT_MAX, Path(at) / RECORDING_FILE)
    except UsageError as error:
        raise UsageError(
            f"{error}\n{_MADE_BY.format(printable(directory))}; or remove that file, for a report "
            "without it"
        ) from error
    return Material(directory, result, run, recording, samples)


def _check_recording(recording: Recording, nranks: int, path: Path) -> None:
    """Check that the recording's arrays fit each other and the result. Raises UsageError."""
    columns = (recording.rank, recording.phase, recording.begin, recording.end)
    alike = {each.shape for each in columns} == {recording.rank.shape} and recording.rank.ndim == 1
    if not alike or (
        len(recording.rank)
        and not (
            recording.phase.max() < len(recording.names)
            and 0 <= recording.rank.min() <= recording.rank.max() < nranks
            and np.isfinite(recording.begin).all()
            and np.isfinite(recording.end).all()
        )
    ):
        raise UsageError(f"cannot read {path}: its arrays do not belong together")


def _load_result(directory: str) -> AnyResult:
    """Load result.json from a directory. Raises UsageError with the commands that write one."""
    path, name = Path(directory), printable(directory)
    made_by = _MADE_BY.format(name)
    try:
        if not path.is_dir():
            what = "is no directory" if path.exists() else "is not there"
            raise UsageError(f"{name} {what}: {made_by}")
        data = (path / RESULT_FILE).read_bytes()
    except FileNotFoundError:
        there = sorted(each.name for each in path.iterdir())
        what = f"it holds {printable(', '.join(there[:8]))}" if there else "it is empty"
        raise UsageError(f"{name} has no {RESULT_FILE} ({what}): {made_by}") from None
    except (OSError, ValueError) as error:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        raise UsageError(f"cannot read {name}/{RESULT_FILE}: {reason}") from None
    try:
        schema = schema_of(data)
    except UsageError as error:
        raise UsageError(
            f"{name}/{RESULT_FILE} is cut or is no result of emucoll ({error.__cause__}): {made_by}"
        ) from None
    if schema in _REPORTABLE:
        return _decode_result(data, _REPORTABLE[schema], name)
    raise UsageError(
        f"{name} holds {printable(schema)}: expected {' or '.join(_REPORTABLE)}, as this version's "
        "commands write with --out"
    )


def _decode_result(data: bytes, expected: type[AnyResult], name: str) -> AnyResult:
    """Decode a result of type `expected`. Raises UsageError where fields are missing or wrong."""
    try:
        return decode(data, expected)
    except UsageError as error:
        raise UsageError(
            f"{name}/{RESULT_FILE} lacks what this version of emucoll writes ({error}): "
            f"{_MADE_BY.format(name)}"
        ) from error
