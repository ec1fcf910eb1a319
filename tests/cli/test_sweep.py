"""`emucoll sweep`, `runs` and `show`: every run is kept once, whatever ends the sweep."""

import json
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from emucoll.harness.results.failures import failure_result
from emucoll.harness.scaling.sweep.store import RunLibrary
from emucoll.harness.spec.run import Spec
from tests.cli.command import CHECKOUT, Commands, Ended
from tests.cli.in_process import in_process
from tests.noise import least

GRID = "-np", "2,5", "--formation", "tcpstore,nccl-root", "--allgather", "ring", "--repeat", 2


def kept(directory: Path) -> dict[str, float]:
    """By id, when each run's result was written."""
    return {each.parent.name: each.stat().st_mtime for each in directory.glob("runs/*/result.json")}


@pytest.fixture(scope="module")
def swept(emucoll_once: Commands, tmp_path_factory: pytest.TempPathFactory) -> tuple[Ended, Path]:
    """The whole grid, and where it is kept: tests only read there."""
    out = tmp_path_factory.mktemp("swept") / "kept"
    return emucoll_once("sweep", *GRID, "--out", out, "--json"), out


@pytest.mark.full
def test_every_combination_is_run_and_found_again(swept: tuple[Ended, Path]) -> None:
    told, out = swept
    assert told.exit_code == 0
    points = [(each["nranks"], each["spec"]["formation"]) for each in told.document["points"]]
    assert points == 2 * [(2, "tcpstore"), (2, "nccl-root"), (5, "tcpstore"), (5, "nccl-root")]
    messages = next(
        each
        for each in told.document["laws"]
        if (each["of"], each["metric"]) == ("tcpstore ring", "ranks.messages")
    )
    assert messages["sizes"] == [2, 5]
    assert messages["values"] == [6 * 2 + 2 * 2 * 1, 6 * 5 + 2 * 5 * 4]
    assert (out / "sweep.html").stat().st_size > 1000
    listed = in_process("runs", "--in", out, "-np", 5, "--formation", "tcpstore", "--json").document
    assert (len(listed["runs"]), listed["of"]) == (2, 8)
    run = listed["runs"][0]
    shown = in_process("show", run["id"], "--in", out, "--json").document
    assert (shown["schema"], shown["nranks"]) == ("emucoll.run/1", 5)
    assert shown["total_s"] == run["total_s"]
    assert in_process("runs", "--in", out, "--failed").out.endswith(
        f"# 0 of 8 runs in {out}\n".encode()
    )


@pytest.mark.full
def test_formations_and_plans_share_a_table_before_that_of_programs(tmp_path: Path) -> None:
    runs = '[[runs]]\nnp = [4, 2]\nworld = "virtual"\ncluster = "ethernet-64"\n{}\n'
    program = "tests.planted.startups:neighbour"
    workloads = (f'program = "{program}"', 'formation = "tcpstore"', 'plan = "ncclx"')
    (tmp_path / "grid.toml").write_text("".join(map(runs.format, workloads)))
    lines = in_process("sweep", "grid.toml", cwd=tmp_path).out.decode().splitlines()
    rows = [line.split()[0] for line in lines if not line.startswith("#")]
    assert rows == [*2 * ["ncclx"], *2 * ["tcpstore"], *2 * [program]]
    assert sum(line.startswith("# workload ") for line in lines) == 2
    assert any(line.startswith("# OK ") for line in lines)


@pytest.mark.full
def test_more_sizes(emucoll: Commands, tmp_path: Path) -> None:
    """A result is of what its command names, and says what else is kept."""
    flags = "--allgather", "ring", "--out", tmp_path / "kept", "--resume", "--json"
    assert emucoll("sweep", "-np", "2,3", *flags).exit_code == 0
    alone = emucoll("sweep", "-np", 5, *flags)
    assert [each["nranks"] for each in alone.document["points"]] == [5]
    assert "also has 2 other runs" in alone.warnings["others-kept"]
    whole = emucoll("sweep", "-np", "2,3,5", *flags)
    assert len(whole.document["points"]) == 3
    assert "others-kept" not in whole.warnings


@pytest.mark.full
def test_a_sweep_file_equals_its_flags(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "grid.toml").write_text(
        'repeat = 2\n[[runs]]\nnp = 2\nallgather = "ring"\nrecord-bytes = ["8", "1KiB"]\n'
        'world = "virtual"\ncluster = "ethernet-64"\n'
        '[[runs]]\nnp = 4\nplan = "ncclx"\nsteps = 1\n'
    )
    told = emucoll("sweep", tmp_path / "grid.toml", "--out", tmp_path / "kept", "--json").document
    ran = [
        (each["nranks"], each["spec"]["plan"], each["spec"]["record_bytes"])
        for each in told["points"]
    ]
    assert ran == 2 * [
        (2, None, 8),
        (2, None, 1024),
        (4, "ncclx", None),
    ]


@pytest.mark.parametrize(("flags", "seed"), [((), 7), (("--seed", 1), 1)])
def test_the_command_lines_seed_replaces_the_files(
    tmp_path: Path, flags: tuple[object, ...], seed: int
) -> None:
    (tmp_path / "grid.toml").write_text(
        'seed = 7\n[[runs]]\nnp = 2\nworld = "virtual"\ncluster = "ethernet-64"\n'
    )
    assert in_process("sweep", "grid.toml", *flags, "--json", cwd=tmp_path).document["seed"] == seed


@pytest.mark.full
def test_a_killed_sweep_resumes(emucoll: Commands, tmp_path: Path) -> None:
    """None is lost, and none run twice."""
    repeat = 6
    out, count = tmp_path / "kept", 4 * repeat
    command = "sweep", *GRID[:-1], repeat, "--out", out, "--resume"
    before: dict[str, float] = {}
    for kill in (1, 2, 3):
        with emucoll.start(*command) as running:
            running.until(lambda kill=kill: len(kept(out)) >= kill * count // 4)  # type: ignore[misc]
            running.process.send_signal(signal.SIGKILL)
            running.process.wait()
        assert len(kept(out)) < count
        assert before.items() <= kept(out).items()
        before = kept(out)
    told = emucoll(*command, "--json")
    assert told.exit_code == 0
    assert len(told.document["points"]) == len(kept(out)) == count
    assert before.items() <= kept(out).items()
    listed = emucoll("runs", "--in", out, "--json").document
    assert {each["id"] for each in listed["runs"]} == set(kept(out))
    assert listed["of"] == count


@pytest.mark.full
def test_interrupted_it_says_how_to_go_on(emucoll: Commands, tmp_path: Path) -> None:
    out = tmp_path / "kept"
    with emucoll.start("sweep", *GRID, "--repeat", 100, "--out", out, "--json") as running:
        running.until(lambda: len(kept(out)) >= 2)
        running.process.send_signal(signal.SIGINT)
        told = running.end()
    assert told.exit_code == 130
    assert told.document["schema"] == "emucoll.sweep/1"
    assert f"saved {len(kept(out))} runs" in told.error["what"]
    assert "--resume" in told.error["next"]


@pytest.mark.full
def test_a_failed_run_does_not_stop_the_sweep(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "raises.py").write_text(
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "class Raises(TcpStoreRing):\n"
        "    async def form(self, rank, job):\n"
        "        raise ValueError('no')\n"
    )
    flags = "--formation", "raises:Raises,tcpstore", "--allgather", "ring", "--out", "kept"
    told = emucoll("sweep", "-np", "2,3", *flags, "--json", cwd=tmp_path)
    assert told.exit_code == 1
    assert "2 of 4 runs failed" in told.error["what"]
    assert "emucoll show raises_Raises-ring-2-" in told.error["next"]
    assert [each["ok"] for each in told.document["points"]] == [False, True, False, True]
    failed = emucoll("runs", "--in", tmp_path / "kept", "--failed", "--json").document["runs"]
    assert {each["formation"] for each in failed} == {"raises:Raises"}
    text = emucoll("sweep", "-np", "2,3", *flags, "--resume", cwd=tmp_path)
    assert text.exit_code == 1
    assert b"0/1" in text.out


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ((), "-np is missing"),
        (("-np", "2,2"), "2 is named twice"),
        (("-np", "2", "--repeat", 0), "--repeat is 0: expected 1"),
        (("-np", "2", "--formation", "tcpstor"), "tcpstore"),
        (("-np", "2", "--plan", "ncclx", "--allgather", "ring"), "its own"),
        (("-np", "2", "--out", "/dev/null/x"), "/dev/null/x"),
        (("grid.toml", "-np", "2"), "cannot be combined with a sweep file"),
        (("missing.toml",), "missing.toml: No such file"),
        (("grid.toml",), "grid.toml: run 1: unknown key 'form': did you mean 'formation'?"),
        (("other.toml",), "unknown key 'repeats': did you mean 'repeat'?"),
        (("value.toml",), "value.toml: run 1: "),
    ],
)
def test_invalid_options_are_refused(tmp_path: Path, flags: tuple[object, ...], says: str) -> None:
    (tmp_path / "grid.toml").write_text('[[runs]]\nnp = 2\nform = "tcpstore"\n')
    (tmp_path / "other.toml").write_text("repeats = 2\n[[runs]]\nnp = 2\n")
    (tmp_path / "value.toml").write_text('[[runs]]\nnp = "many"\n')
    refused = in_process("sweep", *flags, "--json", cwd=tmp_path)
    assert refused.exit_code == 2
    assert refused.document["schema"] == "emucoll.sweep/1"
    assert says in refused.error["what"]


def test_an_option_that_virtual_time_rejects_is_a_usage_error(tmp_path: Path) -> None:
    simulated = "--world", "virtual", "--cluster", "ethernet-64"
    refused = in_process("sweep", "-np", "2,4", *simulated, "--workers", 2, "--json", cwd=tmp_path)
    assert refused.exit_code == 2
    assert "--workers needs real processes" in refused.error["what"]
    assert kept(tmp_path / "out" / "sweep") == {}


def test_a_stored_sweep_is_not_overwritten(swept: tuple[Ended, Path]) -> None:
    _, out = swept
    before = kept(out)
    refused = in_process("sweep", *GRID, "--out", out, "--json")
    assert refused.exit_code == 2
    assert "already contains 8 runs. Add --resume" in refused.error["what"]
    assert kept(out) == before
    assert (out / "result.json").is_file()


def test_an_index_of_an_earlier_release_takes_runs_of_a_library(tmp_path: Path) -> None:
    shutil.copy(CHECKOUT / "tests" / "released" / "98e21c2" / "sweep" / "index.sqlite", tmp_path)
    stored = RunLibrary(str(tmp_path))
    before, count = stored.find({})
    failed = failure_result("no", spec=Spec(nranks=8, library="lib.so", real="all"))
    stored.add_to_index({"new": (1, failed)})
    assert stored.find({"ok": [True]}) == (before, count + 1)
    assert [run.library for run in stored.find({"ok": [False]})[0]] == ["lib.so"]


def test_a_folder_without_stored_runs_is_refused(tmp_path: Path) -> None:
    for command in (("runs",), ("show", "x")):
        refused = in_process(*command, "--in", tmp_path / "none", "--json")
        assert refused.exit_code == 2
        assert "contains no saved runs" in refused.error["what"]
    assert not (tmp_path / "none").exists()


@pytest.mark.ci
@pytest.mark.alone
def test_ten_thousand_runs_are_searched_as_fast_as_a_hundred(
    emucoll: Commands, tmp_path: Path
) -> None:
    """The times are those that a user waits, so each command is a new process and not a fork."""
    for count in (100, 10_000):
        results = {
            f"run-{number}": (1, failure_result("no", spec=Spec(nranks=1 + number % 100)))
            for number in range(count)
        }
        RunLibrary(str(tmp_path / str(count))).add_to_index(results)

    def seconds(count: int) -> float:
        began = time.monotonic()
        with emucoll.start("runs", "--in", tmp_path / str(count), "-np", 7, "--json") as running:
            listed = running.end()
        assert len(json.loads(listed.out)["runs"]) == count // 100
        return time.monotonic() - began

    assert least(lambda: seconds(10_000) / seconds(100), 1.5) < 1.5


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """It holds a few runs."""
    disk = tmp_path / "disk"
    disk.mkdir()
    command = "mount", "-t", "tmpfs", "-o", "size=128k", "tmpfs", str(disk)
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip("only root may mount a small disk")
    try:
        yield disk
    finally:
        subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.ci
def test_a_full_disk_leaves_whole_runs(emucoll: Commands, small_disk: Path) -> None:
    """Nothing half-written counts, and there is a way to go on."""
    simulated = "--world", "virtual", "--cluster", "ethernet-64"
    command = "sweep", *GRID[:-1], 6, *simulated, "--out", small_disk, "--resume", "--json"
    full = emucoll(*command)
    assert full.exit_code == 2
    assert re.search("No space left on device|disk is full", full.error["what"])
    assert "The saved runs are intact" in full.error["what"]
    before = kept(small_disk)
    assert 0 < len(before) < 24
    assert all(RunLibrary(str(small_disk)).load(each).ok for each in before)
    larger = "mount", "-o", "remount,size=64m", str(small_disk)
    subprocess.run(larger, check=True)
    told = emucoll(*command)
    assert told.exit_code == 0
    assert len(told.document["points"]) == len(kept(small_disk)) == 24
    assert before.items() <= kept(small_disk).items()
