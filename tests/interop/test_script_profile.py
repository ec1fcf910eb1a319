"""`profile --script` with the real PyTorch: planted costs, and two that PyTorch itself has."""

from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT
from tests.interop.fetch import fetch_torch
from tests.interop.script_runs import Scripts

PLANTED = """
def differ(a, b):
    return abs(a - b) > min(a, b)
def check(ranks):
    for a in ranks:
        for b in ranks:
            differ(a, b)
check(range(n))
tables = []
for _ in range(50):
    sum(range(200_000))
    tables.append(b"x" * (400 * n))
buffer = torch.empty(n, 1024, device="cuda")
"""
"""With the preamble, the loop is at lines 8 and 9, and the allocations are at 14 and 15.

The memory that grows before the first sample notices it is charged to the sampled line, so the
allocating loop has to last for many samples. The memory is then read every 0.1 ms, and each
allocation has to outlast that on a fast processor too.
"""


@pytest.fixture
def scripts(tmp_path: Path) -> Scripts:
    return Scripts(tmp_path)


def source_in_torch(location: str) -> str:
    file, _, line = location.rpartition(":")
    return (fetch_torch() / file).read_text().splitlines()[int(line) - 1].strip()


@pytest.mark.ci
@pytest.mark.alone  # under load, the samples may blame the helper instead of the loop
def test_planted_time_and_memory_are_named(scripts: Scripts) -> None:
    # Two sizes must show a growth. In small jobs, the tables fit into memory that imports freed.
    options = ("-np", "512,2048,4096", "--real-ranks", "0", "--out", "out")
    ended = scripts.command("profile", "--script", scripts.write(PLANTED), *options)
    result = ended.document
    assert ended.exit_code == 0 and result["script"]["real_ranks"] == [0]
    assert result["verdict"]["location"] in ("train.py:8", "train.py:9")
    assert result["verdict"]["law"] == "n²"
    assert result["verdict"]["callers"] == ["train.py:10 in <module>"]
    first = {finding["resource"]: finding for finding in reversed(result["findings"])}
    assert first["memory"]["location"] == "train.py:14"
    assert first["memory"]["at_target"] == pytest.approx(50 * 400 * 98_304, rel=0.3)
    assert first["gpu-memory"]["location"] == "train.py:15"
    assert first["gpu-memory"]["at_target"] == pytest.approx(4096 * 98_304, rel=0.01)
    assert "check (train.py:" in (scripts.folder / "out/target.svg").read_text()
    assert (scripts.folder / "out/report.html").exists()


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_script_that_fails_at_every_size_gives_its_error(scripts: Scripts) -> None:
    script = scripts.write("raise ValueError('no configuration')")
    ended = scripts.command("profile", "--script", script, "--target", 64)
    assert ended.exit_code == 1 and ended.document["verdict"] is None
    assert "no configuration" in ended.document["error"]["what"]


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_size_that_does_not_fit_is_skipped(scripts: Scripts) -> None:
    script = scripts.write("assert n % 3 == 0")
    ended = scripts.command("profile", "--script", script, "--target", 1536)
    assert ended.exit_code == 0 and ended.document["spec"]["n"][-1] == 1536
    assert "size-skipped" in [warning["code"] for warning in ended.document["warnings"]]


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_quadratic_validation_of_a_checkpoint(scripts: Scripts) -> None:
    script = CHECKOUT / "examples/save_checkpoint.py"
    (scripts.folder / "saved").mkdir()
    direct = {"env": scripts.environment() | {"EMUCOLL_DIRECT": "saved"}}
    ended = scripts.command("profile", "--script", script, "--", "saved", **direct)
    verdict = ended.document["verdict"]
    assert verdict["location"].startswith("torch/distributed/checkpoint/default_planner.py:")
    assert (verdict["caller"], verdict["law"]) == ("_validate_global_plan", "n²")
    assert "save_checkpoint.py:" in verdict["user_location"]
    assert sum(file.stat().st_size for file in (scripts.folder / "saved").iterdir()) < 200 << 20


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_tuple_of_all_ranks_for_each_parameter(scripts: Scripts) -> None:
    script = CHECKOUT / "examples/hybrid_shards.py"
    # The default sizes depend on how many runs this machine makes within the time limit.
    sizes = "-np", "2048..16384", "--repeat", 1
    verdict = scripts.command("profile", "--script", script, *sizes).document["verdict"]
    assert (verdict["resource"], verdict["law"]) == ("memory", "n")
    assert "_flatten_rank_map = tuple(" in source_in_torch(verdict["location"])
    # Each of 384 tuples has a pointer and an integer of 32 bytes for each rank.
    assert verdict["at_target"] == pytest.approx(384 * 40 * 98_304, rel=0.2)


@pytest.mark.full
def test_files_at_every_step_outweigh_a_longer_start(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    script = scripts.write("""
        dist.barrier()
        for step in range(2):
            for _ in range(20): os.path.exists("stop")
    """)
    document = scripts.command("profile", "--script", script, "-np", "512..4096").document
    verdict = document["verdict"]
    assert (verdict["location"], verdict["resource"]) == ("train.py:6", "storage")
    assert document["step_location"] == "train.py:6"
    assert document["step_at_target_s"] == pytest.approx(20 * 98_304 / 192_000, rel=0.2)
