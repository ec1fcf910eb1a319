"""Requests that could not end in reasonable time are refused before any work is done."""

from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT
from tests.cli.in_process import in_process

THOUSAND = ",".join(map(str, range(28, 1028)))
VIRTUAL = "--world", "virtual"


@pytest.fixture
def huge_cluster(tmp_path: Path) -> Path:
    text = (CHECKOUT / "profiles/clusters/ethernet-64.toml").read_text()
    file = tmp_path / "huge.toml"
    file.write_text(text.replace("hosts = { value = 8,", "hosts = { value = 125000000,", 1))
    return file


@pytest.mark.parametrize(
    "command",
    [
        ("project", "--plan", "nccl-2.27.7", "--draws", 0),
        ("run", *VIRTUAL),
        ("sweep", *VIRTUAL),
        ("gallery", "gloo"),
        ("ett", "--plan", "nccl-2.27.7", "--failures-per-1000-node-days", 6.5),
    ],
)
def test_too_many_simulated_ranks_are_refused(
    huge_cluster: Path, command: tuple[object, ...]
) -> None:
    ended = in_process(*command, "-np", "1e9", "--cluster", huge_cluster, "--json")
    assert ended.exit_code == 2
    assert "at most 33,554,432 ranks" in ended.error["what"]


def test_too_many_runs_are_refused(tmp_path: Path) -> None:
    """In the files no single table is too large."""
    table = f"[[runs]]\nnp = [{THOUSAND}]\nrecord-bytes = {list(range(28, 128))}\n"
    sweep, check = tmp_path / "sweep.toml", tmp_path / "check.toml"
    sweep.write_text(table)
    check.write_text(3 * table + '[[gates]]\nexact = "messages"\n')
    for command, count in (
        (("sweep", "-np", THOUSAND, "--record-bytes", THOUSAND), "1000000 specs"),
        (("sweep", sweep, "--repeat", 2), "100000 specs × 2 repeats"),
        (("check", check), "300000 specs"),
    ):
        ended = in_process(*command, "--json")
        assert ended.exit_code == 2
        assert f"{count}: expected at most 100000 runs" in ended.error["what"]


def test_records_that_exceed_the_memory_are_refused(huge_cluster: Path) -> None:
    sizes = "-np", 100_000, "--record-bytes", "2e9", "--steps", 1  # 200 TB
    ended = in_process("run", *sizes, *VIRTUAL, "--cluster", huge_cluster, "--json")
    assert ended.exit_code == 2
    assert "GiB of memory" in ended.error["what"]
