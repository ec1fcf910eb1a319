"""Classifies the arguments of `emucoll compare`, by their content and never by their names.

A JSON file of emucoll is a result, and a directory with a result.json stands for that result. Any
other file may be an NCCL log, and any other directory holds such files. An argument that cannot be
read or compared is a UsageError.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.results.codec import decode, from_json, read_schema_name
from emucoll.harness.results.file_names import RANKS_FILE, RESULT_FILE
from emucoll.harness.results.saving import recover_directory
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.scaling.sweep.schema import SweepResult
from emucoll.harness.scaling.sweep.store import INDEX_FILE

MAX_RESULT_BYTES = 64 * 2**20
"""The highest size of a result in bytes. Results are far smaller, so a longer file that begins with
a brace is a log.
"""


@dataclass(frozen=True, slots=True)
class LogOperands:
    """The arguments of a comparison with logs: at most one run, and log files."""

    run: RunResult | None
    """The run that the logs are compared with; None to describe the logs alone."""
    run_name: str | None
    """The run's argument as the user gave it."""
    names: list[str]
    """The files and folders with logs, as the user gave them."""


@dataclass(frozen=True, slots=True)
class Runs:
    """One side of a comparison of runs: a single run, or all runs of a sweep."""

    name: str
    points: list[RunResult]
    is_sweep: bool


@dataclass(frozen=True, slots=True)
class Pair:
    """The two sides of a comparison of runs."""

    base: Runs
    candidate: Runs
    in_pairs: bool = False
    """True if the runs of both sides were made in pairs, at the same time."""
    warnings: tuple[RunWarning, ...] = ()
    """What was noticed while the runs were made."""
    difference_svg: str | None = None
    """The flame graph of two revisions, if it was asked for and could be drawn."""


def classify_operands(names: list[str]) -> LogOperands | Pair:
    """Find out from their content what the arguments of `emucoll compare` are: two results (runs or
    sweeps), or NCCL logs with at most one run in front. Raises UsageError if they cannot be
    compared.
    """
    if len(names) == 2:
        base, candidate = (load_runs(name) for name in names)
        if base is not None and candidate is not None:
            return Pair(base, candidate)
        if base is not None and base.is_sweep:
            raise UsageError(
                f"{names[0]!r} is a sweep, but logs can be compared only with a single run. The "
                "sweep's directory `runs` has one for each of its runs."
            )
    return _classify_log_operands(names)


def _classify_log_operands(names: list[str]) -> LogOperands:
    """Split arguments into the run, which may only come first, and the files and folders with
    logs. Raises UsageError for a sweep, a misplaced run, or a run without logs.
    """
    run: RunResult | None = None
    run_name = None
    log_names = []
    for number, name in enumerate(names):
        result = _load_result(Path(name))
        if isinstance(result, SweepResult):
            raise UsageError(
                f"{name!r} is a sweep, which can be compared only with another sweep or with a run"
            )
        if result is None:  # no result of emucoll, so a log or a directory of logs
            log_names.append(name)
        elif number == 0:
            run, run_name = result, name
        else:
            raise _misplaced_run_error(name, run_name)
    if run is not None and not log_names:
        raise UsageError(
            f"{run_name!r} is a run, but there is nothing to compare it with\nAdd a second "
            "result, or logs that NCCL wrote with NCCL_DEBUG=INFO: emucoll compare RESULT LOG…"
        )
    return LogOperands(run, run_name, log_names)


def load_runs(name: str) -> Runs | None:
    """Return the runs that an argument holds, or None if it holds no result."""
    result = _load_result(Path(name))
    if isinstance(result, SweepResult):
        return Runs(name, result.points, is_sweep=True)
    return None if result is None else Runs(name, [result], is_sweep=False)


def _load_result(path: Path) -> RunResult | SweepResult | None:
    """Return the result of a run or sweep that a file or directory holds, or None if it holds none
    and so may be NCCL logs. Raises UsageError if the path cannot be read, or holds a broken result
    or JSON of another emucoll command.
    """
    recover_directory(path)
    try:
        file = path / RESULT_FILE if path.is_dir() else path
        # A sweep writes its index as it goes, and its result only at the end.
        if path.is_dir() and not file.exists() and (path / INDEX_FILE).exists():
            text = f"{str(path)!r} is a sweep that has not finished"
            raise UsageError(f"{text}\nTo finish it, run the same `emucoll sweep` with --resume.")
        # A path that does not exist goes on to open(), which reports it.
        is_directory = file is not path
        if not file.is_file() and (is_directory or file.exists()):
            return None  # a directory of logs, or a pipe, which can be read only once
        # Other programs write a result.json beside their logs, too.
        is_surely_result = any((path / name).exists() for name in (RANKS_FILE, INDEX_FILE))
        with file.open("rb") as stream:
            # A log may be huge, so read on only if the file begins like JSON.
            start = stream.read(64).lstrip()
            if not start.startswith(b"{") and not is_surely_result:
                return None
            data = start + stream.read(MAX_RESULT_BYTES)
    except FileNotFoundError:
        raise UsageError(_missing_path_message(path)) from None
    except (OSError, ValueError) as error:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        raise UsageError(f"cannot read {str(path)!r}: {reason}") from error
    try:
        schema = read_schema_name(data)
    except UsageError:
        if is_surely_result or _RESULT_START.match(data):
            text = f"{str(path)!r} looks like a result of emucoll, but is truncated or corrupt"
            raise UsageError(text) from None
        return None  # a log may begin with a brace
    if schema not in (RunResult.schema, SweepResult.schema):
        raise UsageError(
            f"{str(path)!r} has the schema {schema}, which cannot be compared\nExpected "
            f"{RunResult.schema} or {SweepResult.schema}, as written by `emucoll run` and "
            "`emucoll sweep`."
        )
    try:
        return decode(data, SweepResult) if schema == SweepResult.schema else from_json(data)
    except UsageError as error:
        raise UsageError(f"{str(file)!r}: {error}") from error


_RESULT_START = re.compile(rb'\{\s*"schema"\s*:\s*"emucoll\.')
"""Matches the beginning of any JSON that emucoll writes."""


def _missing_path_message(path: Path) -> str:
    """Return the error message for a path that does not exist."""
    name = str(path)
    text = f"there is no file or directory {name!r}"
    # A bare word may be a mistyped branch or commit.
    if "/" not in name and "." not in name:
        text += "\nTo compare git revisions, pass two that exist in this repository."
        text += " To compare runs, save them with --out DIR. Their ids are not accepted."
    return text


def _misplaced_run_error(name: str, run_name: str | None) -> UsageError:
    """Return the error for a run `name` that is not the first argument. `run_name` is the first
    argument if that is a run too, and None if it is a log.
    """
    if run_name is None:
        return UsageError(
            f"{name!r} is a run, but comes after the logs\nPut the run first: emucoll compare "
            "RESULT LOG…"
        )
    return UsageError(
        f"{run_name!r} and {name!r} are both runs, but there are more arguments\nPass either two "
        "runs, or one run and logs."
    )
