"""The short answer on a terminal, repeats, doubling series, and a formation alone."""

import json
import sys
from pathlib import Path
from statistics import stdev

import pytest

from emucoll.api import UsageError, specs
from emucoll.harness.formatting import format_duration
from emucoll.harness.spec.numbers import parse_counts
from tests.cli.command import Commands
from tests.cli.test_answers import by_label
from tests.screen import run_on_terminal

VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")
JOB = ("--ranks-per-replica", 2, "--steps", 9, "--inject", "replica=1:kill@1s", *VIRTUAL)


def answer_of(emucoll: Commands, *arguments: object, **popen: Path) -> dict[str, str]:
    return by_label(emucoll.on_terminal(*arguments, **popen).out.decode())


@pytest.mark.ci
@pytest.mark.parametrize(
    "nranks", [8, *(pytest.param(n, marks=pytest.mark.full) for n in (256, 4096))]
)
def test_the_first_run_has_no_warning_and_no_process_ids(nranks: int) -> None:
    screen = run_on_terminal([sys.executable, "-m", "emucoll", "run", "-np", str(nranks)], 100)
    answer = by_label(screen.text)
    assert list(answer) == ["OK", "ran", "time", "longest", "note", "more"]
    assert f"{nranks * (nranks - 1):,} blocks" in answer["OK"] and "(measured)" in answer["time"]
    assert "this machine's CPUs" in answer["note"] and "--allgather ring" in answer["note"]
    assert len(screen.text.strip().splitlines()) <= 8


@pytest.mark.full
def test_the_verdict_says_that_only_some_steps_ran(emucoll: Commands) -> None:
    answer = answer_of(emucoll, "run", "-np", 16, "--steps", 3, "--start-window", 3, "--workers", 2)
    assert "only 3 of the AllGather's 15 steps" in answer["OK"] and "48 blocks" in answer["OK"]
    assert "connect at once" in answer["note"] and "WARNING" not in answer


@pytest.mark.ci
def test_verbose_has_the_tables_and_the_process_ids() -> None:
    shown = run_on_terminal([sys.executable, "-m", "emucoll", "run", "-np", "4", "-v"], 100).text
    assert "# Out of bounds values : 0 OK" in shown and "process ids: " in shown


@pytest.mark.ci
def test_a_failure_keeps_its_cause_and_remedy(emucoll: Commands) -> None:
    ended = emucoll.on_terminal("run", "-np", 8, "--inject", "rank=3:never-start", *VIRTUAL)
    assert list(by_label(ended.out.decode()))[-3:] == ["FAILED", "ran", "more"]
    assert all(word in ended.out for word in (b"was injected", b"next: ", b"where the ranks are"))


@pytest.mark.ci
def test_a_program_has_its_busiest_line(emucoll: Commands) -> None:
    program = ("--program", "examples.find_neighbours:main")
    busiest = answer_of(emucoll, "run", "-np", 8, *program, *VIRTUAL)["busiest"]
    assert "find_neighbours.py:13" in busiest and "get there 64 times" in busiest


@pytest.mark.ci
def test_a_fault_tolerant_job(emucoll: Commands) -> None:
    answer = answer_of(emucoll, "ft", "run", "--replicas", 3, *JOB)
    assert "9 steps despite 1 failure" in answer["OK"] and "(simulated)" in answer["time"]
    assert "replica 1 " in answer["stall"] and "to count as dead" in answer["stall"]


@pytest.mark.ci
def test_the_best_choice_is_named_by_its_options(emucoll: Commands) -> None:
    choices = ("--replicas", 3, "--heartbeat-timeout", "5s,1s")
    answer = answer_of(emucoll, "ft", "run", *choices, *JOB)
    assert "row 2, with --heartbeat-timeout 1s." in answer["verdict"]
    assert answer["timeouts"].count("must exceed") == 4


@pytest.mark.full
def test_a_formation_can_be_profiled_without_an_allgather(emucoll: Commands) -> None:
    sizes = ("-np", "4..64", "--target", 128, "--repeat", 1, "--no-sample")
    answer = answer_of(emucoll, "profile", *sizes, "--allgather", "none")
    assert answer["verdict"].startswith("At 128 ranks, the bottleneck is ")
    assert "tcpstore alone" in answer["ran"] and "bootstrap.ring" not in answer["verdict"]


@pytest.mark.parametrize("world", [(), VIRTUAL], ids=["loopback", "virtual"])
def test_a_formation_alone_verifies_no_block(emucoll: Commands, world: tuple[str, ...]) -> None:
    ended = emucoll("run", "-np", 8, "--allgather", "none", *world, "--json")
    result = ended.document
    assert (result["allgathers"], result["wrong"], result["work"]["ranks"]["messages"]) == (
        [],
        None,
        48,
    )
    assert "not-verified" not in ended.warnings


@pytest.mark.ci
def test_repeats(emucoll: Commands, tmp_path: Path) -> None:
    ended = emucoll("run", "-np", 4, "--repeat", 3, "--warmup", 1, "--out", tmp_path / "out")
    kept = json.loads((tmp_path / "out" / "result.json").read_text())
    low, middle, high = sorted(each["total_s"] for each in kept["repeats"])
    assert ended.err.count("process ids") == 4
    shown = " ".join(ended.out.decode().replace("#", "").split())
    times = (middle, low, high, stdev([low, middle, high]), kept["total_s"])
    assert f"whole run {' '.join(map(format_duration, times))} formation" in shown
    assert f"The time was {format_duration(middle)} (measured). That is the median of 3" in shown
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


@pytest.mark.ci
def test_a_best_choice_below_its_own_bound_is_pointed_out(emucoll: Commands) -> None:
    job = ("--replicas", 3, "--ranks-per-replica", 1, "--steps", 4, "--step-time", "8s")
    pause = ("--inject", "replica=1:pause@10s,back=3s", "--heartbeat-timeout", "1s,2s")
    ended = emucoll.on_terminal("ft", "run", "--world", "virtual", *job, *pause)
    answer = " ".join(ended.out.decode().split())
    assert "Even so, raise --heartbeat-timeout above the bound" in answer
    assert "--heartbeat-timeout must exceed 3s" in answer
