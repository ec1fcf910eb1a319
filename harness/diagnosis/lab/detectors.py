"""Asks a detector about a folder: emucoll's own, PyTorch's analyzer, or a user's command."""

import importlib
import importlib.util
import logging
import os
import re
import shlex
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from emucoll.harness.runtime.artifacts.flight_recorder import DUMP_PREFIX
from emucoll.harness.runtime.artifacts.folder import DUMPS
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.spec.user_text import quoted

OURS, TORCH = "emucoll", "torch"
_FOLDER = "{folder}"
_BLAMED_BY_TORCH = re.compile(r"(?:missing ranks: \{|Culprit rank )(\d+(?:, \d+)*)")
_DOUBTED_BY_TORCH = re.compile(r"missed FR dumps from ranks \(\{([\d, ]+)")
_RANKS = re.compile(r"(\d{1,6})(?:-(\d{1,6}))?(\?)?", re.ASCII)


class Opinion(NamedTuple):
    """What a detector says of a job."""

    hangs: bool
    named: set[int]
    certain: set[int]


def check_detector(detector: str) -> None:
    """Raise UsageError for a detector that cannot be started."""
    if detector == TORCH and importlib.util.find_spec("torch") is None:
        raise UsageError("--detector torch needs PyTorch here: pip install torch==2.13.0")
    if detector in (OURS, TORCH):
        return
    with suppress(ValueError, IndexError):  # an open quote, or no word
        if shutil.which(shlex.split(detector)[0]):
            return
    raise UsageError(
        f"--detector {quoted(detector)}: expected {OURS}, {TORCH}, or a command that exists"
    )


def ask(detector: str, folder: Path, timeout_s: float) -> Opinion:
    """Return a detector's opinion. Raises HarnessError if it fails."""
    if detector == TORCH:
        return _ask_torch(folder)
    if detector != OURS:
        return _ask_command(detector, folder, timeout_s)
    result = diagnose([str(folder)])
    culprits = result.culprits if result.verdict == "hang" else []
    return Opinion(
        result.verdict == "hang",
        {rank for each in culprits for rank in each.ranks},
        {rank for each in culprits if each.certain for rank in each.ranks},
    )


def _ask_torch(folder: Path) -> Opinion:
    """Take the ranks that `fr_trace --allow-incomplete-ranks` calls missing or culprits. It runs
    what a pickle names, so it gets no dump but those that the lab has just written.
    """
    told: list[logging.LogRecord] = []
    logger = logging.getLogger("Flight Recorder")

    def keep(record: logging.LogRecord) -> bool:
        told.append(record)
        return False

    logger.addFilter(keep)
    try:
        with pause_gc():  # the analyzer turns it off for good
            analyzer = importlib.import_module("torch.distributed.flight_recorder.fr_trace")
            words = [str(folder / DUMPS), "--prefix", DUMP_PREFIX, "--allow-incomplete-ranks"]
            arguments = analyzer.JobConfig().parse_args(words)
            details, version = analyzer.read_dir(arguments)
            analyzer.build_db(details, arguments, version)
    except Exception as error:  # it has no errors of its own
        raise HarnessError(f"{type(error).__name__}: {error}") from None
    finally:
        logger.removeFilter(keep)
    certain = _ranks_in(told, _BLAMED_BY_TORCH)
    named = certain | _ranks_in(told, _DOUBTED_BY_TORCH)
    return Opinion(bool(named), named, certain)


def _ranks_in(records: list[logging.LogRecord], pattern: re.Pattern[str]) -> set[int]:
    found = (text for each in records for text in pattern.findall(each.getMessage()))
    return {int(rank) for text in found for rank in text.split(",")}


def _ask_command(command: str, folder: Path, timeout_s: float) -> Opinion:
    """Run a command whose last line has ranks as in `3 8-15 20?`; `?` marks a doubt."""
    words = shlex.split(command) + [_FOLDER] * (_FOLDER not in command)
    words = [word.replace(_FOLDER, str(folder)) for word in words]
    pipe = subprocess.PIPE
    try:
        with subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=pipe,
            stderr=pipe,
            errors="replace",
            process_group=0,
        ) as process:
            try:
                out, err = process.communicate(timeout=timeout_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    except subprocess.TimeoutExpired:
        raise HarnessError(f"no answer within {timeout_s:g} s") from None
    except OSError as error:
        raise HarnessError(f"cannot be started: {error.strerror}") from None
    line = out.strip().rpartition("\n")[2]
    if process.returncode and not line:
        raise HarnessError(f"exit code {process.returncode}: {err.strip()[-200:]}")
    named: set[int] = set()
    certain: set[int] = set()
    for word in re.findall(r"[^\s,;\[\]]+", line):
        if (match := _RANKS.fullmatch(word)) is None:
            raise HarnessError(f"printed {quoted(line)}: expected ranks, as in 3 8-15 20?")
        ranks = range(int(match[1]), int(match[2] or match[1]) + 1)
        named.update(ranks)
        certain.update(() if match[3] else ranks)
    return Opinion(bool(named), named, certain)
