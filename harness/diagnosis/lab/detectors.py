"""Runs a hang detector on a job's folder: emucoll's own, PyTorch's analyzer, or a user's
command.
"""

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
from subprocess import DEVNULL, PIPE
from typing import NamedTuple

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from emucoll.harness.runtime.artifacts.flight_recorder import DUMP_PREFIX
from emucoll.harness.runtime.artifacts.folder import DUMPS
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.spec.user_text import quoted

EMUCOLL, TORCH = "emucoll", "torch"
_FOLDER_PLACEHOLDER = "{folder}"
_BLAMED_BY_TORCH = re.compile(r"(?:missing ranks: \{|Culprit rank )(?P<ranks>\d+(?:, \d+)*)")
_MISSING_DUMPS = re.compile(r"missed FR dumps from ranks \(\{(?P<ranks>[\d, ]+)")
_RANKS = re.compile(r"(?P<first>\d{1,6})(?:-(?P<last>\d{1,6}))?(?P<uncertain>\?)?", re.ASCII)


class Detection(NamedTuple):
    """A detector's result: whether the job hangs, the ranks that it names, and those of which it is
    certain.
    """

    hangs: bool
    named: set[int]
    certain: set[int]
    other: set[int] | None = None
    """The ranks of culprits in a job that is said not to hang, such as late ones. None if there is
    no such culprit.
    """


def check_detector(detector: str) -> None:
    """Raise UsageError for a detector that cannot be started."""
    if detector == TORCH and importlib.util.find_spec("torch") is None:
        raise UsageError("--detector torch needs PyTorch. Install it with `pip install torch`.")
    if detector in (EMUCOLL, TORCH):
        return
    with suppress(ValueError, IndexError):  # an open quote, or no word
        if shutil.which(shlex.split(detector)[0]):
            return
    raise UsageError(
        f"--detector {quoted(detector)}: expected {EMUCOLL}, {TORCH}, or a command that exists"
    )


def run_detector(detector: str, folder: Path, timeout_s: float) -> Detection:
    """Return a detector's result for the job in `folder`. `timeout_s` applies only to a user's
    command. Raises HarnessError if the detector fails.
    """
    if detector == TORCH:
        return _run_torch_analyzer(folder)
    if detector != EMUCOLL:
        return _run_command(detector, folder, timeout_s)
    result = diagnose([str(folder)])
    named = {rank for culprit in result.culprits for rank in culprit.ranks}
    if result.verdict != "hang":
        other = named if result.culprits else None
        return Detection(hangs=False, named=set(), certain=set(), other=other)
    certain = {rank for culprit in result.culprits if culprit.certain for rank in culprit.ranks}
    return Detection(hangs=True, named=named, certain=certain)


def _run_torch_analyzer(folder: Path) -> Detection:
    """Run `fr_trace --allow-incomplete-ranks`, and take from its log the ranks that it calls
    missing or culprits. It unpickles without restriction, so give it only dumps that the lab wrote.
    """
    records: list[logging.LogRecord] = []
    logger = logging.getLogger("Flight Recorder")

    def capture(record: logging.LogRecord) -> bool:
        records.append(record)
        return False  # keeps the message from being printed

    logger.addFilter(capture)
    try:
        with pause_gc():  # restores the garbage collector, which the analyzer turns off
            analyzer = importlib.import_module("torch.distributed.flight_recorder.fr_trace")
            words = [str(folder / DUMPS), "--prefix", DUMP_PREFIX, "--allow-incomplete-ranks"]
            arguments = analyzer.JobConfig().parse_args(words)
            details, version = analyzer.read_dir(arguments)
            analyzer.build_db(details, arguments, version)
    except Exception as error:  # the analyzer has no exception type of its own
        raise HarnessError(f"{type(error).__name__}: {error}") from None
    finally:
        logger.removeFilter(capture)
    certain = _logged_ranks(records, _BLAMED_BY_TORCH)
    named = certain | _logged_ranks(records, _MISSING_DUMPS)
    return Detection(hangs=bool(named), named=named, certain=certain)


def _logged_ranks(records: list[logging.LogRecord], pattern: re.Pattern[str]) -> set[int]:
    """Return the ranks in the comma-separated lists that `pattern` captures in the messages."""
    lists = (text for record in records for text in pattern.findall(record.getMessage()))
    return {int(rank) for text in lists for rank in text.split(",")}


def _run_command(command: str, folder: Path, timeout_s: float) -> Detection:
    """Run a user's detector, and parse the last line of its output. The folder replaces `{folder}`
    in the command, or else is appended.
    """
    words = [word.replace(_FOLDER_PLACEHOLDER, str(folder)) for word in shlex.split(command)]
    if _FOLDER_PLACEHOLDER not in command:
        words.append(str(folder))
    try:
        with subprocess.Popen(
            words, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, errors="replace", process_group=0
        ) as process:
            try:
                out, err = process.communicate(timeout=timeout_s)
            finally:  # kill the whole process group, so that no child of the detector survives
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    except subprocess.TimeoutExpired:
        raise HarnessError(f"it gave no answer within {timeout_s:g} s") from None
    except OSError as error:
        raise HarnessError(f"it cannot be started: {error.strerror}") from None
    last_line = out.strip().rpartition("\n")[2]
    # A detector that has printed an answer may exit with any code.
    if process.returncode and not last_line:
        raise HarnessError(f"it exited with code {process.returncode}: {err.strip()[-200:]}")
    return _parse_ranks(last_line)


def _parse_ranks(line: str) -> Detection:
    """Parse a detector's output such as `3 8-15 20?`, in which `?` marks an uncertain rank."""
    named: set[int] = set()
    certain: set[int] = set()
    for word in re.findall(r"[^\s,;\[\]]+", line):
        if (match := _RANKS.fullmatch(word)) is None:
            raise HarnessError(
                f"it printed {quoted(line)} instead of a list of ranks such as `3 8-15 20?`"
            )
        ranks = range(int(match["first"]), int(match["last"] or match["first"]) + 1)
        named.update(ranks)
        certain.update(() if match["uncertain"] else ranks)
    return Detection(hangs=bool(named), named=named, certain=certain)
