"""Processes that print their tracebacks at the same moment are each counted once."""

from collections.abc import Sequence
from itertools import chain, zip_longest
from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import blamed, diagnose_lines, root_cause, traceback

FAILED = "command terminated with exit code 1"
CLOSED = "[gloo/transport/tcp/pair.cc:5] Connection closed by peer [10.0.0.7]:99"


def writes(name: str, message: str) -> list[str]:
    """Return a traceback in the pieces in which unbuffered Python writes it."""
    return [
        "Traceback (most recent call last):\n",
        *('  File "/job/run.py", line 9, in <module>\n', "    ", "main()", "\n"),
        *('  File "/job/run.py", line 4, in main\n', "    ", f'raise {name}("{message}")', "\n"),
        *(name, ": " if message else "", message, "\n"),
    ]


def by_lines(pieces: list[str]) -> list[str]:
    return "".join(pieces).splitlines(keepends=True)


def in_turns(processes: Sequence[list[str]]) -> str:
    return "".join(chain.from_iterable(zip_longest(*processes, fillvalue="")))


@pytest.mark.parametrize("count", [2, 5, 24])
@pytest.mark.parametrize("whole_lines", [True, False])
def test_processes_that_write_in_turns(count: int, whole_lines: bool, tmp_path: Path) -> None:
    pieces = writes("LookupError", "no such tokenizer")
    text = in_turns([by_lines(pieces) if whole_lines else pieces] * count)
    result = diagnose_lines(tmp_path, text, FAILED)
    assert result.summary == f"{count} processes: LookupError: no such tokenizer."


@pytest.mark.parametrize("lag", range(1, 13))
def test_a_process_that_lags_behind_another(lag: int, tmp_path: Path) -> None:
    pieces = writes("LookupError", "no such tokenizer")
    text = "".join(pieces) + in_turns([pieces, [""] * lag + pieces])
    result = diagnose_lines(tmp_path, text, FAILED)
    assert result.summary == "3 processes: LookupError: no such tokenizer."


@pytest.mark.parametrize(("name", "message"), [("OSError", "no index"), ("AssertionError", "")])
def test_the_victims_do_not_absorb_the_cause(name: str, message: str, tmp_path: Path) -> None:
    victim = by_lines(writes("RuntimeError", CLOSED))
    text = in_turns([victim, by_lines(writes(name, message)), victim, victim])
    summary = diagnose_lines(tmp_path, text, FAILED).summary or ""
    assert summary.startswith(f"A process of unknown rank: {name}")


def test_the_launchers_one_rank_does_not_stand_for_all(tmp_path: Path) -> None:
    text = in_turns([writes("LookupError", "no such tokenizer")] * 4)
    result = diagnose_lines(tmp_path, "world_size=4", text, root_cause(2, 1))
    assert (blamed(result), result.culprits[0].certain) == (("crash", [0, 1, 2, 3]), False)


@pytest.mark.parametrize("between", ["", " "])
def test_labelled_exceptions_in_one_line(between: str, tmp_path: Path) -> None:
    frames = (traceback(rank, "").rpartition("\n")[0] for rank in (1, 4, 6))
    line = between.join(f"[rank{rank}]: OSError: no index" for rank in (1, 4, 6))
    assert blamed(diagnose_lines(tmp_path, frames, line)) == ("crash", [1, 4, 6])


@pytest.mark.parametrize(("between", "subject"), [([], "3 processes"), (["batch halved"], "A ")])
def test_copies_at_the_end_of_an_excerpt(between: list[str], subject: str, tmp_path: Path) -> None:
    error = traceback(None, "RuntimeError: CUDA out of memory.", function="forward")
    result = diagnose_lines(tmp_path, error, between, error, between, error)
    assert (result.summary or "").startswith(subject)


def test_an_exception_that_cites_another_is_not_cut(tmp_path: Path) -> None:
    error = "Exception: the loader raised ShardException: no index"
    assert diagnose_lines(tmp_path, traceback(2, error)).culprits[0].cause == error
