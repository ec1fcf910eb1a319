"""The short answer on a terminal, repeats, doubling series, and a formation alone."""

import json
from pathlib import Path

import pytest

from emucoll.api import UsageError, specs
from emucoll.harness.spec.numbers import parse_counts
from tests.cli.command import Commands

LABELS = ["ran", "time", "longest", "more"]
VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")


def labelled(shown: bytes) -> list[list[str]]:
    """Return label and text of the lines that begin something."""
    return [line.split(None, 1) for line in shown.decode().splitlines() if line[:1].strip()]


def test_five_lines_and_then_the_warnings(emucoll: Commands) -> None:
    lines = labelled(emucoll.on_terminal("run", "-np", 16, "--start-window", 3, "--workers", 2).out)
    assert [label for label, _ in lines[:5]] == ["OK", *LABELS]
    assert "240 blocks" in lines[0][1] and "16 ranks" in lines[1][1] and "measured" in lines[2][1]
    assert {label for label, _ in lines[5:]} == {"WARNING"}
    assert {text.partition(":")[0] for _, text in lines[5:]} >= {"start-window", "cut-through"}


def test_verbose_has_the_tables(emucoll: Commands) -> None:
    assert b"# Out of bounds values : 0 OK" in emucoll.on_terminal("run", "-np", 4, "-v").out


def test_a_failure_keeps_its_cause_and_remedy(emucoll: Commands) -> None:
    ended = emucoll.on_terminal("run", "-np", 8, "--inject", "rank=3:never-start", *VIRTUAL)
    assert [label for label, _ in labelled(ended.out)[-5:]] == ["FAILED", *LABELS]
    assert all(word in ended.out for word in (b"cause: injected", b"next: ", b"where ranks are"))


def test_a_fault_tolerant_job(emucoll: Commands) -> None:
    job = ("--replicas", 3, "--ranks-per-replica", 2, "--steps", 9, "--inject", "replica=1:kill@1s")
    lines = dict(labelled(emucoll.on_terminal("ft", "run", *job, *VIRTUAL).out)[:5])
    assert list(lines) == ["OK", *LABELS]
    assert "simulated" in lines["time"] and "replica 1, most of it: detect" in lines["longest"]


def test_the_profile_of_a_formation_alone(emucoll: Commands) -> None:
    sizes = ("-np", "4..64", "--target", 128, "--repeat", 1, "--no-sample")
    lines = dict(labelled(emucoll.on_terminal("profile", *sizes, "--allgather", "none").out)[:5])
    assert list(lines) == ["OK", *LABELS]
    assert "tcpstore alone" in lines["ran"] and "bootstrap.ring" not in lines["longest"]


@pytest.mark.parametrize("world", [(), VIRTUAL], ids=["loopback", "virtual"])
def test_a_formation_alone_verifies_nothing(emucoll: Commands, world: tuple[str, ...]) -> None:
    ended = emucoll("run", "-np", 8, "--allgather", "none", *world, "--json")
    result = ended.document
    assert (result["allgathers"], result["wrong"], result["work"]["ranks"]["messages"]) == (
        [],
        None,
        48,
    )
    assert "not-verified" in ended.warnings


def test_repeats(emucoll: Commands, tmp_path: Path) -> None:
    ended = emucoll("run", "-np", 4, "--repeat", 3, "--warmup", 1, "--out", tmp_path / "out")
    kept = json.loads((tmp_path / "out" / "result.json").read_text())
    low, middle, high = sorted(each["total_s"] for each in kept["repeats"])
    assert ended.err.count("process ids") == 4
    assert f"total {middle:.4g} s, median of 3: {low:.3g} to {high:.3g} s" in ended.out.decode()
    assert kept["total_s"] == kept["repeats"][-1]["total_s"]
    assert "--repeat is 0" in emucoll("run", "-np", 4, "--repeat", 0).err


def test_doubling_series() -> None:
    assert parse_counts("128..2048") == (128, 256, 512, 1024, 2048)
    assert parse_counts("3, 16K .. 96K") == (3, 16384, 32768, 65536, 98304)
    assert [each.nranks for each in specs(np="4..16")] == [4, 8, 16]
    assert [each.record_bytes for each in specs(np=4, record_bytes="512..1KiB")] == [512, 1024]


@pytest.mark.parametrize("text", ["0..8", "8..4", "4..", "..4", "2..4..8", "-4..8", "4..16,8"])
def test_what_is_no_series(text: str) -> None:
    with pytest.raises(UsageError):
        parse_counts(text)
