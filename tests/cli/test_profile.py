"""`emucoll profile`: planted bottlenecks are named first, what cannot be profiled is refused."""

import json
import signal
from pathlib import Path

import pytest

from emucoll.harness.scaling.profile.known_bottlenecks import STAGGER
from tests.cli.command import CHECKOUT, Commands, send
from tests.cli.in_process import in_process
from tests.unit.report.html.test_page import run_in
from tests.unit.report.text.results import whole_run

SIZES = "-np", "16,32,64,128,256"
FLAGS = *SIZES, "--repeat", 1, "--steps", 4, "--no-sample", "--json"


def fails_where(condition: str, folder: Path) -> None:
    """Write a formation that raises there: `fails:Fails`. Only real runs have a TcpClock."""
    (folder / "fails.py").write_text(
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "from emucoll.net.tcp import TcpClock\n"
        "class Fails(TcpStoreRing):\n"
        "    async def form(self, rank, job):\n"
        f"        if {condition}:\n"
        "            raise ValueError('no')\n"
        "        return await super().form(rank, job)\n"
    )


@pytest.mark.full
def test_output_and_page_name_the_stagger_and_its_line(emucoll: Commands, tmp_path: Path) -> None:
    told = emucoll(
        "profile", "--plan", "nccl-2.22.3", "-np", "8,16,32,64,132", "--target", 256, "--repeat", 1,
        "--steps", 2, "--no-sample", "--out", tmp_path / "kept",
    )  # fmt: skip
    assert told.exit_code == 0
    text = told.out.decode()
    assert "# verdict  At 256 ranks, the bottleneck is the time that a rank waits in the" in text
    assert (tmp_path / "kept" / "result.json").exists()
    page = tmp_path / "kept" / "report.html"
    assert f"The HTML report is {page}. The report has the flame graph." in text
    assert "132 ranks on this machine. Its AllGathers were cut to 2 steps." in page.read_text()
    assert "emucoll profile --plan nccl-2.22.3 -np 8,16,32,64,132" in page.read_text()
    assert STAGGER.cause in page.read_text()
    rows = [line for line in text.splitlines() if line and not line.startswith("#")]
    assert rows[0].split()[:2] == ["rank", "bootstrap.delay"]
    kept = json.loads((tmp_path / "kept" / "result.json").read_bytes())
    place, _, name = kept["verdict"]["location"].partition(" in ")
    file, _, line = place.rpartition(":")
    assert (file, name) == ("emucoll/formation/nccl.py", "NcclRoot.form")
    assert "bootstrap.delay" in (CHECKOUT / file).read_text().splitlines()[int(line) - 1]


@pytest.mark.ci
def test_virtual_time_alone_answers_where_sizes_are_too_few(emucoll: Commands) -> None:
    flags = ("--plan", "nccl-2.22.3", "-np", "8,16", "--target", 256, "--repeat", 1, "--steps", 2)
    document = emucoll("profile", *flags, "--no-sample", "--json").document
    assert document["verdict"]["phase"] == "bootstrap.delay"
    assert "too-few-sizes" in [each["code"] for each in document["warnings"]]


@pytest.mark.full
def test_process_groups_are_run_and_projected(emucoll: Commands, tmp_path: Path) -> None:
    job = ("--plan", "pytorch-2.15", "--groups", "megatron-0.19:tp=2,pp=2", "--target", 32)
    ended = emucoll("profile", *job, "-np", "4,8", "--repeat", 1, "--no-sample", "--out", tmp_path)
    assert ended.exit_code == 0, ended.err
    assert "# groups   The process groups take " in ended.out.decode()
    assert "Their largest cost is " in (tmp_path / "report.html").read_text()
    figures = json.loads((tmp_path / "result.json").read_bytes())["figures"]
    measured = {figure["phase"] for figure in figures if figure["kind"] == "measured"}
    assert [phase for phase in measured if phase.startswith("groups")] == ["groups"]


@pytest.mark.full
def test_a_users_loop_is_charged_at_its_measured_time(emucoll: Commands, tmp_path: Path) -> None:
    """Each of its iterations is a thousand of what a cluster charges."""
    (tmp_path / "own.py").write_text(
        "from dataclasses import replace\n"
        "import numpy as np\n"
        "from emucoll.plans import PLANS\n"
        "from emucoll.plans.local import LocalWork\n"
        "from emucoll.plans.steps import Local\n"
        "def pairs(count, seen, rank):\n"
        "    value = np.uint64(rank + 1)\n"
        "    for _ in range(count[0] * 1000):\n"
        "        value ^= value << np.uint64(13)\n"
        "        value ^= value >> np.uint64(7)\n"
        "    seen[0] = value\n"
        "    return 0\n"
        "def data(extent):\n"
        "    return np.array([extent.nranks ** 2]), np.zeros(1, dtype=np.uint64)\n"
        "work = LocalWork('pairs', 'own', lambda extent: extent.nranks ** 2, data, pairs)\n"
        "ncclx = PLANS['ncclx']\n"
        "plan = replace(ncclx, name='own', steps=(*ncclx.steps, Local('rest.pairs', work)))\n"
    )
    sizes = ("-np", "8,16", "--target", 1024, "--repeat", 1, "--steps", 4)
    flags = ("--plan", "own:plan", *sizes, "--no-sample", "--json")
    told = emucoll("profile", *flags, cwd=tmp_path).document
    verdict = told["verdict"]
    assert (verdict["phase"], verdict["law"], verdict["kind"]) == ("rest.pairs", "n²", "simulated")
    (timed,) = [each for each in told["inputs"] if each["origin"] == "measured"]
    assert timed["name"] == "loops.pairs"
    assert timed["value"] > 100 * 0.7e-9
    assert verdict["at_target"] == pytest.approx(1024**2 * timed["value"], rel=0.01)


def test_what_does_not_fit_is_refused_before_anything_is_lost(tmp_path: Path) -> None:
    (tmp_path / "result.json").touch()
    sizes = ("-np", "16,32,64,128,2000000", "--target", 4_000_000)
    refused = in_process("profile", *sizes, "--cluster", "ideal", "--out", tmp_path, "--json")
    assert refused.exit_code == 2, refused.error
    assert (tmp_path / "result.json").is_file()


@pytest.mark.full
def test_what_was_measured_is_told_when_virtual_time_fails(
    emucoll: Commands, tmp_path: Path
) -> None:
    fails_where("job.nranks == 512", tmp_path)
    flags = ("--formation", "fails:Fails", "-np", "4,8,12,16,24", "--target", 512, "--repeat", 1)
    failed = emucoll("profile", *flags, "--no-sample", "--out", "kept", cwd=tmp_path)
    assert failed.exit_code == 1
    assert "ValueError: no" in failed.err
    text = failed.out.decode()
    assert "# verdict  No bottleneck was identified." in text
    assert "measured" in text
    kept = json.loads((tmp_path / "kept" / "result.json").read_bytes())
    assert {"cpu", "memory", "connections"} <= {each["resource"] for each in kept["figures"]}
    assert (tmp_path / "kept" / "report.html").is_file()


@pytest.mark.full
def test_virtual_time_answers_when_a_run_failed(emucoll: Commands, tmp_path: Path) -> None:
    fails_where("job.nranks == 24 and isinstance(rank.clock, TcpClock)", tmp_path)
    flags = ("--formation", "fails:Fails", "-np", "4,8,12,16,24", "--target", 512, "--repeat", 1)
    failed = emucoll("profile", *flags, "--out", "kept", cwd=tmp_path)
    assert failed.exit_code == 1
    assert "emucoll tried to run fails:Fails" in failed.out.decode()
    told = json.loads((tmp_path / "kept" / "result.json").read_bytes())
    assert "at 24 ranks" in told["error"]["what"]
    assert not told["ok"]
    assert told["verdict"]["kind"] == "simulated"
    assert told["critical_path"]
    assert {tuple(each["sizes"]) for each in told["figures"] if each["kind"] == "measured"} == {
        (4, 8, 12, 16)
    }
    (warning,) = [each for each in told["warnings"] if each["code"] == "run-failed"]
    assert "4, 8, 12, 16 ranks" in warning["text"]
    assert (tmp_path / "kept" / "report.html").is_file()


@pytest.mark.full
@pytest.mark.parametrize("n", [24, 512])
def test_an_interrupted_profile_reports_its_measurements(
    emucoll: Commands, tmp_path: Path, n: int
) -> None:
    """In the last of its runs, and in virtual time."""
    (tmp_path / "lasts.py").write_text(
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "import asyncio, pathlib, time\n"
        "class Lasts(TcpStoreRing):\n"
        "    async def form(self, rank, job):\n"
        f"        if job.nranks == {n} and rank.rank == 0:\n"
        f"            pathlib.Path('direct/there').touch()\n"
        f"            {'await asyncio' if n == 24 else 'time'}.sleep(600)\n"
        "        return await super().form(rank, job)\n"
    )
    flags = ("--formation", "lasts:Lasts", "-np", "4,8,12,16,24", "--target", 512, "--repeat", 1)
    (direct := tmp_path / "direct").mkdir()
    env = {"EMUCOLL_DIRECT": str(direct)}
    with emucoll.start(
        "profile", *flags, "--no-sample", "--json", cwd=tmp_path, env=env
    ) as running:
        running.until((direct / "there").exists)
        send(running.process.pid, signal.SIGINT)
        ended = running.end(60)
    assert ended.exit_code == 130
    assert ended.error["what"].startswith("interrupted")
    assert ended.document["kind"] == "measured"
    sizes = {tuple(each["sizes"]) for each in ended.document["figures"]}
    assert ((4, 8, 12, 16) if n == 24 else (4, 8, 12, 16, 24)) in sizes


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("-np", "16", "--target", 512), "has 1 size, but a profile needs 2 to 32"),
        (("-np", "1,2,4,8,16", "--target", 512), "-np is 1: expected 2 to"),
        (("-np", "16,16,32,64,128", "--target", 512), "16 is named twice"),
        ((*SIZES, "--target", 128), "--target is 128: expected 256 to"),
        ((*SIZES, "--target", 99_999_999), "--target 99999999: h100-roce-98k has only 12288"),
        ((*SIZES, "--target", 512, "--repeat", 0), "--repeat is 0: expected 1 to 100"),
        ((*SIZES, "--target", 512, "--steps", 0), "--steps is 0: expected 1"),
        ((*SIZES, "--target", 512, "--plan", "nccl-2.21"), "nccl-2.22.3"),
        ((*SIZES, "--target", 512, "--formation", "tcpstor"), "tcpstore"),
        (
            (*SIZES, "--target", 512, "--plan", "ncclx", "--allgather", "ring"),
            "has its own formation",
        ),
        ((*SIZES, "--target", 512, "--cluster", "moon"), "moon"),
        ((*SIZES, "--target", 200000), "200000"),
        ((*SIZES, "--target", 512, "--out", "/dev/null/x"), "/dev/null/x"),
    ],
)
def test_what_cannot_be_profiled_is_refused(
    tmp_path: Path, flags: tuple[object, ...], says: str
) -> None:
    """And what an earlier one has kept stays."""
    (tmp_path / "result.json").touch()
    out = () if "--out" in flags else ("--out", tmp_path)
    refused = in_process("profile", *flags, *out, "--json")
    assert (tmp_path / "result.json").is_file()
    assert refused.exit_code == 2
    assert refused.document["schema"] == "emucoll.profile/1"
    assert says in refused.error["what"]


@pytest.mark.full
def test_a_run_that_fails_is_told_and_kept(emucoll: Commands, tmp_path: Path) -> None:
    """And nothing of an earlier one in its place."""
    fails_where("isinstance(rank.clock, TcpClock)", tmp_path)
    run_in(tmp_path / "kept" / "largest-run", whole_run())
    flags = ("--formation", "fails:Fails", "--target", 512, "--out", "kept")
    failed = emucoll("profile", *flags, *FLAGS, cwd=tmp_path)
    assert failed.exit_code == 1
    assert "ValueError: no" in failed.error["evidence"]
    reported = emucoll("report", tmp_path / "kept", "--json", cwd=tmp_path).document
    assert reported["sections"] == ["verdict", "target", "time", "path", "environment"]
    assert json.loads((tmp_path / "kept" / "result.json").read_bytes())["environment"]
    page = (tmp_path / "kept" / "report.html").read_text()
    assert "ValueError: no" in page
