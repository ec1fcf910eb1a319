"""`emucoll compare` of runs and sweeps: what has no noise at once, the rest by statistics."""

import shutil
from pathlib import Path

import pytest

from emucoll.errors import ErrorCode
from tests.cli.command import Commands
from tests.cli.in_process import in_process


@pytest.fixture(scope="module")
def sweep(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Five runs of each of two sizes."""
    folder = tmp_path_factory.mktemp("sweep")
    flags = "-np", "4,8", "--allgather", "ring", "--repeat", 5, "--out", folder / "kept"
    assert Commands(folder)("sweep", *flags).exit_code == 0
    return folder / "kept"


@pytest.mark.full
def test_one_more_message_is_reported_as_worse(
    emucoll: Commands, sweep: Path, tmp_path: Path
) -> None:
    """One that a user's own formation sends, at every rank."""
    (tmp_path / "chatty.py").write_text(
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "from emucoll.formation.store_client import StoreClient\n"
        "class Chatty(TcpStoreRing):\n"
        "    async def form(self, rank, job):\n"
        "        client = await StoreClient.open(rank, job)\n"
        "        await client.add(b'count', 1)\n"
        "        client.close()\n"
        "        return await super().form(rank, job)\n"
    )
    flags = "--formation", "chatty:Chatty", "--allgather", "ring", "--repeat", 5, "--out", "chatty"
    assert emucoll("sweep", "-np", "4,8", *flags, cwd=tmp_path).exit_code == 0
    markdown = tmp_path / "change.md"
    told = emucoll(
        "compare", sweep, tmp_path / "chatty", "--markdown", markdown, "--json", cwd=tmp_path
    )
    assert told.exit_code == 0
    rows = {(row["metric"], row["nranks"]): row for row in told.document["rows"]}
    requests = rows["ranks.requests", 8]
    assert (requests["base"], requests["candidate"], requests["verdict"]) == (5 * 8, 8 * 8, "worse")
    assert rows["ranks.connections", 4]["verdict"] == "worse"
    assert rows["wrong", 4]["verdict"] == rows["transfers", 8]["verdict"] == "same"
    assert told.document["rows"][0]["verdict"] == "worse"
    assert "| ranks.requests | tcpstore ring → chatty:Chatty ring | 8 | 40 | 64 | 1.6 |" in (
        markdown.read_text()
    )
    text = emucoll("compare", sweep, tmp_path / "chatty").out.decode()
    assert "# +  ranks.connections" in text


@pytest.mark.full
def test_a_run_does_not_differ_from_itself(sweep: Path) -> None:
    told = in_process("compare", sweep, sweep, "--json").document
    assert {row["verdict"] for row in told["rows"]} <= {"same", "noise"}
    run = next((sweep / "runs").iterdir())
    told = in_process("compare", run, run, "--json")
    assert "have only 1 run" in told.warnings["few-runs"]


def test_one_simulated_run_decides_a_comparison(tmp_path: Path) -> None:
    """There is no noise in it."""
    flags = "--world", "virtual", "--cluster", "ethernet-64", "--out", tmp_path / "run"
    assert in_process("run", "-np", 8, *flags).exit_code == 0
    told = in_process("compare", tmp_path / "run", tmp_path / "run", "--json")
    assert {row["verdict"] for row in told.document["rows"]} == {"same"}
    assert "few-runs" not in told.warnings


@pytest.mark.ci
def test_nothing_in_common(emucoll: Commands, sweep: Path, tmp_path: Path) -> None:
    assert emucoll("run", "-np", 5, "--plan", "ncclx", "--out", tmp_path / "other").exit_code == 0
    told = emucoll("compare", sweep, tmp_path / "other", "--json")
    assert told.exit_code == 4
    assert told.error["code"] == ErrorCode.NOTHING_TO_COMPARE
    assert "ncclx with 5 ranks" in told.error["evidence"]


def test_an_unfinished_sweep_can_be_compared(sweep: Path, tmp_path: Path) -> None:
    shutil.copytree(sweep, tmp_path / "cut")
    (tmp_path / "cut" / "result.json").unlink()
    for operands in ((sweep, tmp_path / "cut"), (tmp_path / "cut", sweep)):
        told = in_process("compare", *operands, "--json")
        assert told.exit_code == 2
        assert "cut' is a sweep that has not finished" in told.error["what"]
        assert "with --resume" in told.error["evidence"]


def test_seconds_of_another_machine_are_left_out(sweep: Path, tmp_path: Path) -> None:
    moved = tmp_path / "moved.json"
    text = (sweep / "result.json").read_text()
    moved.write_text(text.replace('"loop": "', '"loop": "another '))
    told = in_process("compare", sweep, moved, "--json")
    assert "--force to compare them" in told.warnings["other-machine"]
    assert "total_s" not in {row["metric"] for row in told.document["rows"]}
    assert "ranks.messages" in {row["metric"] for row in told.document["rows"]}
    forced = in_process("compare", sweep, moved, "--force", "--json").document
    assert "total_s" in {row["metric"] for row in forced["rows"]}
