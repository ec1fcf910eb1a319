import re
from pathlib import Path

import msgspec
import pytest

from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.terminal import align
from emucoll.harness.report.text import render_full
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.schema import (
    Formation,
    RunError,
    RunResult,
    RunWarning,
    Waiting,
    WrongBlock,
)
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.spec.run import Spec
from tests.unit.report.text.results import failed_run, gather, phase, whole_run

GOLDEN = Path(__file__).parent / "golden"


def render_run(result: RunResult) -> str:
    return render_full(build_report(result))


def words_of(result: RunResult) -> str:
    return " ".join(render_run(result).replace("#", " ").split())


@pytest.mark.parametrize(
    ("name", "result"), [("run.txt", whole_run()), ("failure.txt", failed_run())]
)
def test_the_table_matches_the_golden_file(name: str, result: RunResult) -> None:
    assert render_run(result) == (GOLDEN / name).read_text(encoding="utf-8")


def rows(text: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines() if not line.startswith("#")]


def test_rows_parse_as_nccl_tests_output() -> None:
    text = render_run(whole_run())
    [row] = rows(text)
    assert row == [
        *("2752512", "28", "uint8", "none", "-1"),
        *("38800000", "7.09e-05", "7.09e-05", "0"),
        *("ring-pipelined", "98303"),
    ]
    assert re.search(
        r"^# +size +count +type +redop +root +time +algbw +busbw +#wrong", text, re.MULTILINE
    )
    assert re.search(r"^# +\(B\) +\(elements\) +\(us\) +\(GB/s\) +\(GB/s\)$", text, re.MULTILINE)


def test_a_part_of_the_steps_is_marked_in_its_row_and_in_words() -> None:
    result = msgspec.structs.replace(whole_run(), allgathers=[gather("ring", 256, 0.5)])
    text = render_run(result)
    [row] = rows(text)
    assert row[0] == str(257 * 28)
    assert row[-4:] == ["ring", "256", "of", "98303"]
    assert "ran only 256 of the AllGather's 98,303 steps" in words_of(result)


def test_all_of_the_steps_are_not_marked() -> None:
    assert " of 98303" not in render_run(whole_run())
    steps_unknown = gather("ring", 256, 0.5, of_steps=None)
    assert "--steps" not in render_run(
        msgspec.structs.replace(whole_run(), allgathers=[steps_unknown])
    )


@pytest.mark.parametrize(
    ("seconds", "time"),
    [(38.8, "38800000"), (0.0123456, "12346"), (0.0012345, "1234.5"), (12.346e-6, "12.35")],
)
def test_times_have_the_precision_of_nccl_tests(seconds: float, time: str) -> None:
    result = msgspec.structs.replace(whole_run(), allgathers=[gather("ring", 98303, seconds)])
    assert rows(render_run(result))[0][5] == time


def test_wrong_blocks_fail_the_table_and_are_named() -> None:
    result = msgspec.structs.replace(
        whole_run(),
        ok=False,
        exit_code=1,
        wrong=3,
        allgathers=[gather("ring", 98303, 1.0, wrong=3)],
        wrong_blocks=[WrongBlock(rank=8, block=7, what="byte 0 is 0x7f, expected 0x80")],
    )
    text = render_run(result)
    assert rows(text)[0][8] == "3"
    assert "# Out of bounds values : 3 FAILED" in text
    assert "# WRONG block 7 at rank 8: byte 0 is 0x7f, expected 0x80" in text
    assert "# and 2 more wrong blocks" in text
    assert "\n# FAILED\n" in text
    assert "\n# OK " not in text


def test_what_was_not_verified_is_not_called_right() -> None:
    result = msgspec.structs.replace(
        whole_run(), wrong=None, allgathers=[gather("ring", 98303, 1.0, wrong=None)]
    )
    assert rows(render_run(result))[0][8] == "N/A"
    assert "# Out of bounds values : N/A, nothing was verified" in render_run(result)


def test_phases_lie_beneath_what_they_are_within_and_admission_outside_the_sum() -> None:
    lines = render_run(whole_run()).splitlines()
    start = next(number for number, line in enumerate(lines) if line.startswith("# phase"))
    names = [line[2:22].rstrip() for line in lines[start + 2 : start + 8]]
    assert names == [
        "bootstrap",
        "  bootstrap.ring",
        "allgathers",
        "rest",
        "mean total",
        "(outside) admission",
    ]


def test_cyclically_nested_phases_terminate() -> None:
    circle = [phase("a", 1.0), phase("a", 1.0, within="a"), phase("b", 1.0, within="b")]
    assert "# a " in render_run(msgspec.structs.replace(whole_run(), phases=circle))


def test_no_control_character_reaches_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    nasty = "\x1b[31m\x07\r\x9b2J\u202e\udcff"
    result = msgspec.structs.replace(
        failed_run(),
        spec=Spec(nranks=8, formation=nasty, out=nasty, root=nasty),
        formation=Formation(name=nasty),
        error=RunError(what=nasty, evidence=nasty, phase=nasty, peer=nasty, waiting=[]),
        warnings=[RunWarning(code="x", text=nasty)],
        wrong_blocks=[WrongBlock(rank=1, block=None, what=nasty)],
        phases=[phase(nasty, 1.0)],
        allgathers=[gather(nasty, 3, 1.0, note=nasty)],
    )
    for text in (render_run(result), render_failure(result)):
        assert all(character.isprintable() or character == "\n" for character in text)
        text.encode()


def test_many_waiting_ranks_are_counted() -> None:
    waiting = [Waiting(rank=rank, for_=rank + 1) for rank in range(98303)]
    error = RunError(what="stuck", waiting=waiting)
    text = render_run(msgspec.structs.replace(failed_run(), error=error))
    assert "rank 0 waits for rank 1" in text
    assert "and 98283 more" in text
    assert len(text) < 10_000


def test_a_failure_alone_is_for_stderr() -> None:
    text = render_failure(failure_result("no formation is called 'x'", next="use tcpstore"))
    assert text == "FAILED: no formation is called 'x'\n  next: use tcpstore\n"
    assert render_failure(whole_run()) == ""


def test_a_failure_without_a_spec_has_nothing_but_its_error() -> None:
    assert render_run(failure_result("nothing ran")) == "FAILED: nothing ran\n"


@pytest.mark.parametrize("result", [whole_run(), failed_run()])
def test_every_line_but_the_data_is_a_comment_of_100_columns(result: RunResult) -> None:
    text = render_run(result)
    assert text.endswith("\n")
    for line in text.splitlines():
        assert line.startswith(("#", "  ")), line
        assert len(line) <= 110, line
        assert line == line.rstrip()


def test_the_report_says_where_the_result_is() -> None:
    assert "saved in out/demo. For an HTML report" in words_of(whole_run())
    assert "Add --out DIR to save the result" in words_of(failed_run())
    in_history = render_full(build_report(failed_run(), history_id="1234abcd"))
    assert "`emucoll show 1234abcd`" in in_history and "`emucoll report 1234abcd`" in in_history


def test_measured_times_are_not_passed_off_as_a_clusters() -> None:
    caveat = "A cluster has the same counts but different times"
    assert caveat in words_of(whole_run())
    assert "kept all CPUs busy" in words_of(whole_run())
    quiet = words_of(msgspec.structs.replace(whole_run(), saturated=False))
    assert caveat in quiet and "kept all CPUs busy" not in quiet


def test_columns_are_as_wide_as_their_cells() -> None:
    assert align([("a", "bb"), ("ccc", "d")]) == ["# a    bb", "# ccc   d"]
