"""`emucoll export`: what it writes, its document, bad input."""

import re
from pathlib import Path

import numpy as np
import pytest

from emucoll.errors import UsageError
from emucoll.harness.cli.export import choose_format, export
from tests.cli.command import Commands
from tests.cli.in_process import in_process
from tests.unit.report.html.traces import Loaded


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a run over TCP, with a root."""
    folder = tmp_path_factory.mktemp("kept")
    flags = ("-np", 24, "--formation", "nccl-root", "--workers", 2)
    ran = Commands(folder)("run", *flags, "--out", folder / "run", "--json")
    assert ran.document["ok"]
    return folder / "run"


def test_a_schedule_is_written_to_stdout_or_a_file(tmp_path: Path) -> None:
    flags = ("--goal", "-np", 8, "--allgather", "ring-bidir")
    shown = in_process("export", *flags)
    assert (shown.exit_code, shown.err) == (0, "")
    assert shown.out.startswith(b"num_ranks 8\n\nrank 0 {\nl1: send 4b to 1 tag 1\n")
    document = in_process("export", *flags, "--out", tmp_path / "ring.goal", "--json").document
    assert (tmp_path / "ring.goal").read_bytes() == shown.out
    assert document["schema"] == "emucoll.export/1"
    assert (document["messages"], document["bytes"]) == (8 * 14, 8 * 7 * (4 + 120))
    assert shown.out.count(b": send ") == document["messages"]


def test_a_run_is_exported_for_perfetto(kept: Path, tmp_path: Path) -> None:
    flags = ("--perfetto", tmp_path / "new" / "all.pftrace", "--from", kept)
    document = in_process("export", *flags, "--ranks", "0-23", "--json").document
    assert (document["form"], document["kind"], document["nranks"]) == ("perfetto", "measured", 24)
    assert document["spec"]["formation"] == "nccl-root"
    assert [each["rank"] for each in document["ranks"]] == list(range(24))
    trace = Loaded((tmp_path / "new" / "all.pftrace").read_bytes())
    with np.load(kept / "ranks.npz") as ranks:
        totals = ranks["total"]
    slowest = trace.named(document["ranks"][totals.argmax()]["name"])
    assert "slowest" in slowest.name
    for each in document["ranks"]:
        slices = trace.named(each["name"]).slices
        assert len(slices) == each["spans"]
        [whole] = [one for one in slices if one.name == "bootstrap"]
        [waiting] = [one for one in slices if one.name == "bootstrap.recv"]
        assert waiting.parent is whole
        assert waiting.details["peer"] == (each["rank"] + 1) % 24
    with np.load(kept / "recording.npz") as recording:
        series = dict(recording)
    accepted = series["series.root.connections"]
    rates = trace.children("root")["connections"].values
    assert list(document["counters"]) == ["root", "worker 0", "worker 1"]
    assert list(trace.children("root")) == [*document["counters"]["root"], "root 0"]
    assert document["servers"] == [{"name": "root 0", "spans": 48}]
    answered = trace.children("root")["root 0"].slices
    assert {each.details["peer"] for each in answered if each.name == "answer"} == set(range(24))
    times = [*(at / 1e9 for at, _ in rates), series["series.root.t"][-1]]
    last = [rate * s for (_, rate), s in zip(rates[1:], np.diff(times)[1:], strict=True)]
    assert sum(last) == pytest.approx(accepted[-1] - accepted[-len(rates)], rel=1e-3)


def test_notable_ranks_are_selected_for_a_trace(kept: Path, tmp_path: Path) -> None:
    file = tmp_path / "some.pftrace"
    shown = in_process("export", "--perfetto", file, "--from", kept)
    assert (shown.exit_code, shown.err) == (0, "")
    lines = shown.out.decode().splitlines()
    named = [line.rpartition(":")[0] for line in lines if line.startswith("rank ")]
    threads = [each for each in Loaded(file.read_bytes()).tracks.values() if each.slices]
    assert [each.name for each in threads] == ["run (measured)", *named, "root 0"]
    for note in ("slowest", "median", "fastest", "leader of host 2"):
        assert sum(note in name for name in named) == 1
    again = in_process("export", "--perfetto", tmp_path / "again", "--from", kept)
    assert again.exit_code == 0
    assert (tmp_path / "again").read_bytes() == file.read_bytes()


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ((), "Give --goal, or --perfetto FILE --from DIR"),
        (("--goal", "--perfetto", "x"), "Give one of the two"),
        (("--goal",), "Add -np N"),
        (("--goal", "-np", "8", "--from", "x"), "--from applies to --perfetto, not to --goal"),
        (("--perfetto", "x"), "Add --from DIR"),
        (("--perfetto", "x", "--from", "y", "--out", "z"), "--out applies to --goal"),
        (("--perfetto", "x", "--from", "y", "-np", "8"), "-np applies to --goal"),
    ],
)
def test_flags_that_do_not_go_together(flags: tuple[str, ...], says: str) -> None:
    with pytest.raises(UsageError, match=re.escape(says)):
        choose_format(export.make_context("export", [*flags]).params)


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("-np", 8), "Give --goal, or --perfetto FILE --from DIR"),
        (("--goal", "-np", 0), "-np is 0"),
        (("--goal", "-np", 8, "--allgather", "rign"), "did you mean 'ring'?"),
        (("--goal", "-np", 8, "--allgather", "bruck"), "bruck is not a ring that runs in lockstep"),
        (("--goal", "-np", 8, "--out", "/none/x"), "--out /none/x: No such file"),
    ],
)
def test_invalid_exports_are_refused(flags: tuple[object, ...], says: str) -> None:
    refused = in_process("export", *flags)
    assert (refused.exit_code, refused.out) == (2, b"")
    assert says in " ".join(refused.err.split())


def test_a_schedule_and_a_document_do_not_share_stdout() -> None:
    assert "both go to stdout" in in_process("export", "--goal", "-np", 2, "--json").error["what"]


def test_invalid_ranks_and_paths_are_refused(kept: Path, tmp_path: Path) -> None:
    file = tmp_path / "trace"
    error = in_process(
        "export", "--perfetto", file, "--from", kept, "--ranks", "0,24", "--json"
    ).error
    assert error["what"] == "--ranks: there is no rank 24, expected 0 to 23"
    assert not file.exists()
    within = kept / "result.json" / "trace"
    error = in_process("export", "--perfetto", within, "--from", kept, "--json").error
    assert "choose another place with --perfetto" in error["what"]
    error = in_process("export", "--perfetto", tmp_path, "--from", kept, "--json").error
    assert "it is a folder" in error["what"]
    error = in_process("export", "--perfetto", file, "--from", tmp_path, "--json").error
    assert "expected the directory that emucoll run --out wrote" in error["what"]
