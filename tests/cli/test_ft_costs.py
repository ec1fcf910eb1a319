"""What `ft run`, its table of choices and `ett --recovery` say that a failure costs."""

import json
import re
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cli.in_process import in_process

VIRTUAL = ("ft", "run", "--world", "virtual", "--ranks-per-replica", 2, "--json")
LARGE = ("-n", 98_304, "--failures-per-1000-node-days", 6.5, "--monte-carlo", 0, "--json")
MTBF_S = 1000 * 86_400 / (6.5 * 98_304 / 8)


@pytest.mark.ci
def test_the_shorter_stall_is_recommended() -> None:
    """The replica is back before it counts as dead, and the others wait for that all the same."""
    job = ("--replicas", 4, "--steps", 50, "--inject", "replica=1:kill@1s,back=4.8s")
    table = in_process(*VIRTUAL, *job, "--heartbeat-timeout", "1s,5s", "--gpus", 98_304).document
    assert [row["stall_s"] for row in table["rows"]] == pytest.approx([1, 5], abs=0.15)
    assert [row["thrown_out"] for row in table["rows"]] == [0, 0]
    assert table["best"] == 0
    assert table["rows"][1]["ett"] == pytest.approx(1 - 5 / MTBF_S, abs=2e-4)


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "warning"),
    [
        (("--join-timeout", "5s"), "drops 5 of 12 replicas in every step"),
        (("--join-timeout", "30s"), None),
        (("--join-timeout", "30s", "--spares", 2), None),
    ],
)
def test_one_job_has_one_effective_training_time(
    tmp_path: Path, options: tuple[object, ...], warning: str | None
) -> None:
    job = (
        *("--replicas", 12, "--ranks-per-replica", 4, "--steps", 14, "--step-time", "20s"),
        *("--inject", "replica=1:kill@50s,back=60s", *options),
    )
    alone = in_process(*VIRTUAL, *job, "--out", tmp_path / "job")
    table = in_process(*VIRTUAL, *job, "--collective-timeout", "60s,61s", "--gpus", 98_304)
    projected = in_process("ett", *LARGE, "--recovery", tmp_path / "job")
    [point] = projected.document["points"]
    assert point["ett"] == pytest.approx(table.document["rows"][0]["ett"], rel=1e-9)
    for answer in (alone, table, projected):
        assert ("replicas-dropped" in answer.warnings) == (warning is not None)
        assert (warning or "") in answer.warnings.get("replicas-dropped", "")
    if "--spares" not in options:  # a failure costs what the job took beyond its productive time
        lost_s = alone.document["wall_s"] - alone.document["parts"]["productive"]
        assert point["first_order"] == pytest.approx(1 - lost_s / MTBF_S, abs=1e-4)


@pytest.mark.ci
def test_a_toy_job_does_not_replace_the_restart_of_a_real_one(tmp_path: Path) -> None:
    job = ("--replicas", 4, "--steps", 40, "--inject", "replica=1:kill@1s,back=4s")
    assert in_process(*VIRTUAL, *job, "--out", tmp_path / "job").exit_code == 0
    llama = ("ett", "--profile", "llama3-16k", "--monte-carlo", 0, "--json")
    [plain] = in_process(*llama).document["points"]
    measured = in_process(*llama, "--recovery", tmp_path / "job")
    [point] = measured.document["points"]
    assert point["without_isolation"]["ett"] == plain["ett"]
    assert point["ett"] > plain["ett"]
    assert re.search(
        r"stalls the other replicas for \S+ s instead of 180 s",
        measured.warnings["recovery-replaces"],
    )


def test_a_result_with_the_old_accounting_is_read_with_a_warning(tmp_path: Path) -> None:
    job = ("--replicas", 4, "--steps", 60, "--inject", "replica=1:kill@1s,back=8s")
    result = in_process(*VIRTUAL, *job, "--out", tmp_path).document
    current = in_process("ett", *LARGE, "--recovery", tmp_path)
    del result["evictions"], result["failures"][0]["degraded_s"]
    (tmp_path / "result.json").write_text(json.dumps(result))
    old = in_process("ett", *LARGE, "--recovery", tmp_path)
    assert old.warnings.keys() - current.warnings.keys() == {"old-accounting"}
    assert old.document["points"][0]["ett"] == pytest.approx(current.document["points"][0]["ett"])


def test_a_stall_of_zero_is_not_assumed_silently() -> None:
    isolated = ("ett", *LARGE, "--detection", "10min", "--isolation", 8)
    given = in_process(*isolated, "--stall", "10min")
    assert "no-stall" not in given.warnings
    assert f"{given.document['points'][0]['ett']:.4f}" in in_process(*isolated).warnings["no-stall"]


@pytest.mark.ci
def test_a_host_that_is_cut_off_in_both_directions_is_one_failure(tmp_path: Path) -> None:
    cut = [f"--inject=replica=1:{what}@5.5s,back=10s" for what in ("deaf", "mute")]
    job = (*VIRTUAL, "--replicas", 4, "--steps", 20, "--step-time", "1s", *cut)
    lost_s = in_process(*job).document["wall_s"] - 20
    table = in_process(*job, "--quorum-timeout", "50s,60s", "--out", tmp_path / "table").document
    assert table["rows"][0]["stall_s"] == pytest.approx(lost_s, abs=0.05)
    assert json.loads((tmp_path / "table" / "result.json").read_bytes()) == table


def test_healing_that_only_just_times_out_is_named() -> None:
    """The returned replica computes for 1 s, and then heals for 59.5 s."""
    job = (
        *("--replicas", 4, "--min-replicas", 4, "--steps", 8, "--step-time", "1s"),
        *("--inject", "replica=1:kill@5.5s,back=20s", "--state-size", "59.5GB"),
    )
    assert "Healing takes 59.5 s" in in_process(*VIRTUAL, *job).warnings["slow-healing"]
    assert not in_process(*VIRTUAL, *job, "--collective-timeout", "61s").warnings


def test_too_many_simulated_failures_are_refused() -> None:
    sizes = ",".join(map(str, range(1001, 2001)))
    refused = in_process("ett", "-n", sizes, "--monte-carlo", "1e8", "--json")
    assert refused.exit_code == 2
    assert "at most 10,000,000,000 failures in total" in refused.error["what"]


@pytest.mark.ci
def test_healing_that_outlasts_the_collective_timeout_is_named() -> None:
    job = (
        *("--replicas", 4, "--steps", 10, "--step-time", "2s", "--state-size", "100GB"),
        *("--inject", "replica=1:kill@3s,back=1s", "--deadline", "400s"),
    )
    failed = in_process(*VIRTUAL, *job)
    assert failed.exit_code == 3
    assert "Healing takes 100 s" in failed.error["cause"]
    assert failed.document["ett"] == pytest.approx(2 / 400, rel=0.01), "one step of 2 s was kept"
    assert failed.document["stall"]["restart"] == 0, "three replicas ran all the time"
    table = in_process(*VIRTUAL, *job, "--collective-timeout", "60s,120s").document
    assert [row["ett"] is None for row in table["rows"]] == [True, False]
    assert table["best"] == 1


WAITS_200_S = (
    *("--replicas", 2, "--min-replicas", 2, "--steps", 10, "--join-timeout", "120s"),
    *("--inject", "replica=1:kill@1s,back=200s"),
)


def test_a_replica_waits_for_a_view_as_long_as_torchft_does() -> None:
    """torchft's Manager has `quorum_timeout=timedelta(seconds=60)`."""
    failed = in_process(*VIRTUAL, *WAITS_200_S)
    assert failed.exit_code == 3
    assert "No quorum reached replica 0 within --quorum-timeout (60 s)" in failed.error["cause"]
    lost_s = [failure["at_s"] for failure in failed.document["failures"]]
    assert lost_s == pytest.approx([1, 61], abs=0.3)
    assert in_process(*VIRTUAL, *WAITS_200_S, "--policy", "strict").exit_code == 0
    table = in_process(*VIRTUAL, *WAITS_200_S, "--quorum-timeout", "60s,5min").document
    assert [(row["quorum_timeout_s"], row["error"] is None) for row in table["rows"]] == [
        (60, False),
        (300, True),
    ]
    assert table["best"] == 1


@pytest.mark.ci
def test_a_returning_replica_ends_if_a_step_outlasts_the_quorum_timeout() -> None:
    job = (
        *("--replicas", 4, "--steps", 5, "--step-time", "100s"),
        *("--inject", "replica=1:kill@10s,back=100s"),
    )
    survived = in_process(*VIRTUAL, *job)
    assert survived.exit_code == 0
    assert "No quorum reached replica 1" in survived.warnings["quorum-timeout"]
    assert in_process(*VIRTUAL, *job, "--join-timeout", "60s,61s").document["best"] is None


@pytest.mark.full
def test_the_quorum_timeout_applies_over_sockets(emucoll: Commands) -> None:
    job = (
        *("--replicas", 2, "--ranks-per-replica", 1, "--min-replicas", 2, "--steps", 50),
        *("--inject", "replica=1:kill@step2,back=1h", "--quorum-timeout", "2s", "--json"),
    )
    failed = emucoll("ft", "run", *job)
    assert failed.exit_code == 3
    assert "No quorum reached replica 0" in failed.error["cause"]


def test_two_incarnations_in_one_view_are_told_apart() -> None:
    kills = ("--inject", "replica=1:kill@1s,back=4s", "--inject", "replica=2:kill@1.1s,back=4s")
    printed = in_process(*VIRTUAL[:-1], "--replicas", 4, "--steps", 25, *kills).out
    assert b"  0 1.1 2 2.1 3  " in printed


def test_both_jobs_train_equally_long_at_the_break_even_restart_time() -> None:
    job = ("ett", *LARGE, "--checkpoint-write", "10s", "--isolation", 12, "--stall", "10min")
    [point] = in_process(*job, "--restart", "1min").document["points"]
    assert point["ett"] < point["without_isolation"]["ett"]
    [even] = in_process(*job, "--restart", f"{point['break_even_restart_s']}s").document["points"]
    assert even["ett"] == pytest.approx(even["without_isolation"]["ett"], abs=1e-3)


def test_a_short_stall_pays_off_without_any_restart_time() -> None:
    options = "--checkpoint-write", "10s", "--isolation", 12, "--stall", "1s", "--restart", "0s"
    [point] = in_process("ett", *LARGE, *options).document["points"]
    assert point["ett"] > point["without_isolation"]["ett"]
    text = in_process("ett", *(word for word in LARGE if word != "--json"), *options).out.decode()
    assert "pays off even if a restart takes no time" in re.sub(r"[\s#]+", " ", text)
