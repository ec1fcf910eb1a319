"""`emucoll ft run`: what it prints, its documents, how it ends, and what it refuses."""

import json
import signal
from pathlib import Path

import pytest

from tests.cli.command import Commands, send
from tests.cli.in_process import in_process, refusal

SMALL = ("--replicas", 3, "--ranks-per-replica", 2, "--step-time", "50ms")
QUICK = ("--heartbeat-timeout", "300ms", "--collective-timeout", "5s")
VIRTUAL = ("--world", "virtual")


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("--heartbeat-timeout", "9s", "--collective-timeout", "3s"), "(9s) must be shorter"),
        (("--min-replicas", 4), "--replicas is only 3"),
        (("--inject", "replica=3:kill@1s"), "there is no replica 3, only 0 to 2"),
        (("--inject", "replica=1:kill"), "expected a fault such as replica=1:kill@5s,back=3s"),
        (("--inject", "replica=1:mute@1s"), "cannot drop packets on real sockets"),
        (("--start-skew", "ranks:7=1s"), "there are only replicas 0 to 2"),
        (("--heal-bandwidth", "0"), "--heal-bandwidth"),
        (("--join-timeout", "0s"), "expected more than 0 s"),
        (("--quorum-timeout", "0s"), "expected more than 0 s"),
        (("--join-timeout", "1s,2s"), "these lists make 2 jobs"),
        (("--policy", "stric"), "did you mean 'strict'"),
        (("--coordinator", "torchft"), "expected builtin or torchft:PATH"),
        (("--coordinator", "torchft:x", *VIRTUAL), "is a real process"),
        (("--cluster", "ethernet-64"), "needs --world virtual"),
        (("--plan", "ncclx"), "Over real sockets, give the initialization time"),
        (("--plan", "ncclx", "--init", "3s", *VIRTUAL), "not both"),
    ],
)
def test_what_cannot_be_is_refused(flags: tuple[object, ...], says: str) -> None:
    assert says in refusal("ft", "run", *SMALL, "--steps", 3, *flags)


@pytest.mark.parametrize(
    ("command", "schema"), [("run", "ft"), ("fuzz", "ft-fuzz"), ("torchft", "ft-coordinator")]
)
def test_each_command_fails_with_its_own_document(command: str, schema: str) -> None:
    refused = in_process("ft", command, "--jsn", "--json")
    assert (refused.exit_code, refused.document["schema"]) == (2, f"emucoll.{schema}/1")


def test_a_path_without_a_lighthouse_is_refused(tmp_path: Path) -> None:
    refused = in_process("ft", "run", *SMALL, "--steps", 3, "--coordinator", f"torchft:{tmp_path}")
    assert refused.exit_code == 2
    assert str(tmp_path) in refused.err.replace("\n", "")


def test_a_replica_is_killed_and_returns(emucoll: Commands, tmp_path: Path) -> None:
    out = tmp_path / "job"
    job = (*SMALL, *QUICK, "--steps", 30, "--inject", "replica=1:kill@300ms,back=200ms")
    ended = emucoll("ft", "run", *job, "--out", out, "--json")
    assert ended.exit_code == 0, ended.out
    result = ended.document
    assert (result["kind"], result["steps"]) == ("measured", 30)
    assert (result["wrong"], result["broken"], result["states_equal"]) == (0, [], True)
    assert sum(result["parts"].values()) == pytest.approx(result["wall_s"], abs=1e-9)
    [failure] = result["failures"]
    assert failure["replica"] == 1
    assert failure["stall_s"] == pytest.approx(sum(failure["parts"].values()), abs=1e-9)
    assert json.loads((out / "result.json").read_bytes()) == result


def test_a_job_that_loses_everybody_needs_a_checkpoint() -> None:
    kills = [
        word
        for replica in range(3)
        for word in ("--inject", f"replica={replica}:kill@step7,back=100ms")
    ]
    job = (*SMALL, *QUICK, "--steps", 12, *kills, *VIRTUAL)
    lost = in_process("ft", "run", *job, "--json")
    assert lost.exit_code == 3
    assert lost.error["what"]
    kept = in_process("ft", "run", *job, "--checkpoint-every", 5, "--json").document
    [restore] = kept["restores"]
    assert (restore["to_step"], restore["lost_steps"]) == (5, 2)
    assert kept["steps"] == 12


def test_a_pipe_gets_a_row_for_each_failure_and_ends_with_the_verdict() -> None:
    job = (*SMALL, *QUICK, "--steps", 30, "--inject", "replica=1:kill@300ms,back=200ms", *VIRTUAL)
    lines = in_process("ft", "run", *job).out.decode().splitlines()
    [row] = [line.split() for line in lines if not line.startswith("#")]
    assert (row[:3], len(row)) == (["1", "0.300", "0.500"], 10)
    verdict = lines[len(lines) - lines[::-1].index("#") :]
    assert verdict[0].startswith("# OK ")


def test_replicas_that_train_apart_are_named() -> None:
    late = "ranks:2=170ms,3=170ms,4=170ms"
    job = (
        *("--replicas", 5, "--ranks-per-replica", 2, "--min-replicas", 2, "--steps", 12),
        *("--step-time", "300ms", "--join-timeout", "30ms", "--start-skew", late, *VIRTUAL),
    )
    apart = in_process("ft", "run", *job)
    assert apart.exit_code == 1
    assert b"trained together from different states" in apart.out
    together = in_process("ft", "run", *job, "--join-timeout", "1s", "--json")
    assert together.document["divergence"] is None


def test_a_fault_that_never_happened_is_reported() -> None:
    late = ("--inject", "replica=1:kill@step20", "--inject", "replica=2:kill@1h")
    warnings = in_process("ft", "run", *SMALL, "--steps", 5, *late, *VIRTUAL, "--json").warnings
    assert "replicas 1 and 2 " in warnings["fault-missed"]


def test_ctrl_c_ends_every_process(emucoll: Commands) -> None:
    with emucoll.start("ft", "run", *SMALL, "--steps", 10_000) as running:
        running.until(lambda: len(running.processes()) > 4)
        send(running.process.pid, signal.SIGINT)
        assert running.end().exit_code == 130


@pytest.mark.ci
def test_a_closed_terminal_leaves_no_checkpoint(emucoll: Commands, tmp_path: Path) -> None:
    with emucoll.start("ft", "run", *SMALL, "--steps", 10_000, "--checkpoint-every", 1) as running:
        running.until(lambda: any(tmp_path.glob("*/tmp/*/checkpoint.npz")))
        send(running.process.pid, signal.SIGHUP)
        assert running.end().exit_code == 130
    assert not any(tmp_path.rglob("checkpoint.npz"))


def test_a_comparison_prints_the_sentences_of_its_json() -> None:
    job = (*SMALL, *QUICK, "--steps", 12, "--spares", "0,1", "--inject", "replica=1:kill@100ms")
    result = in_process("ft", "run", *job, *VIRTUAL, "--json").document
    printed = in_process("ft", "run", *job, *VIRTUAL).out.decode()
    assert sum(not line.startswith("#") for line in printed.splitlines()) == 2
    assert {warning["code"] for warning in result["warnings"]} == {"not-recovered"}
    text = " ".join(printed.replace("#", "").split())
    assert all(warning["text"] in text for warning in result["warnings"])
    assert all(bound["because"] in text for bound in result["musts"])


@pytest.mark.full
def test_each_value_of_a_list_is_simulated() -> None:
    job = (
        *("--replicas", "4,8", "--spares", "0,1", "--ranks-per-replica", 2, "--steps", 14),
        *("--step-time", "20s", "--heartbeat-timeout", "5s", "--collective-timeout", "600s"),
        *("--inject", "replica=1:kill@50s,back=60s", "--gpus", 98_304, *VIRTUAL),
    )
    result = in_process("ft", "run", *job, "--json").document
    choices = [(row["replicas"], row["spares"]) for row in result["rows"]]
    assert choices == [(4, 0), (4, 1), (8, 0), (8, 1)]
    assert all(0 < row["ett"] < 1 and row["states_equal"] for row in result["rows"])
    hours = [row["gpu_hours"] for row in result["rows"]]
    assert result["best"] == hours.index(min(hours))
    assert {must["timeout"] for must in result["musts"]} == {
        "--join-timeout",
        "--heartbeat-timeout",
        "--collective-timeout",
        "--quorum-timeout",
    }


@pytest.mark.parametrize(
    "cost",
    [("--failures-per-1000-node-days", 0), ("--failures-per-1000-node-days", "nan"), ("--gpus", 0)],
)
def test_impossible_costs_are_refused(cost: tuple[str, object]) -> None:
    refused = in_process("ft", "run", *SMALL, "--steps", 3, "--spares", "0,1", *cost, *VIRTUAL)
    assert refused.exit_code == 2
    assert cost[0] in refused.err
    assert f"{cost[1]}" in refused.err
    assert "expected" in refused.err


@pytest.mark.parametrize("flag", ["--failures-per-1000-node-days", "--gpus"])
def test_costs_of_one_choice_are_refused_rather_than_ignored(flag: str) -> None:
    refused = in_process("ft", "run", *SMALL, "--steps", 3, flag, 0)
    assert refused.exit_code == 2
    assert f"{flag} 0 applies only when several choices" in refused.err


@pytest.mark.full
def test_a_returning_replica_initializes_by_a_plan() -> None:
    """And takes longer for it, by as much as `emucoll project` says."""
    job = (
        *("--replicas", 2, "--ranks-per-replica", 64, "--steps", 4, "--step-time", "20s"),
        *("--gradient-elements", 3, "--inject", "replica=1:kill@30s,back=5s", *VIRTUAL),
    )
    bare, planned = (
        in_process("ft", "run", *job, *flags, "--json").document
        for flags in ((), ("--plan", "nccl-2.28.9"))
    )
    took_s = planned["spec"]["init_s"]
    assert took_s > 0
    later_s = planned["failures"][0]["back_s"] - bare["failures"][0]["back_s"]
    assert later_s == pytest.approx(took_s, rel=0.01)


@pytest.mark.ci
def test_a_state_that_crosses_the_wrong_network() -> None:
    """torchft issue 329: of 948 s from the fault to the recovery, 800 s went into a state that took
    the Ethernet.
    """
    job = (
        *("--replicas", 2, "--ranks-per-replica", 8, "--min-replicas", 1, "--steps", 12),
        *("--step-time", "20s", "--collective-timeout", "1000s", "--init", "120s"),
        *("--inject", "replica=1:kill@30s,back=10s", "--state-size", "100GB", *VIRTUAL),
    )
    slow = in_process("ft", "run", *job, "--heal-bandwidth", "125MB/s", "--json").document
    [failure] = slow["failures"]
    assert failure["parts"]["heal"] == pytest.approx(800, rel=0.01)
    assert failure["out_s"] == pytest.approx(948, rel=0.03)
    fast = in_process("ft", "run", *job, "--heal-bandwidth", "5GB/s", "--json").document
    assert fast["failures"][0]["parts"]["heal"] == pytest.approx(20, rel=0.05)


@pytest.mark.full
def test_what_isolation_is_worth_at_98304_gpus(emucoll: Commands, tmp_path: Path) -> None:
    """FT-HSDP (arXiv 2602.00277): with a failure every 18 minutes 44 % of the time trains, and with
    12 replicas 80 %. That is for a stall of 180 s and a replica that is out for 600 s.

    In this job the step that ends at 20 s is lost, and its repetition is computed while the others
    wait for the heartbeat timeout, which ends at 190 s. So the stall is 170 s, and then 21 steps
    lack one replica of 12. The paper's formula gives 81 % for that.
    """
    out = tmp_path / "job"
    patience = [word for name in ("join", "heartbeat") for word in (f"--{name}-timeout", "180s")]
    job = (
        *("--replicas", 12, "--ranks-per-replica", 2, "--steps", 60, "--step-time", "20s"),
        *("--inject", "replica=1:kill@10s,back=550s", *patience),
        *("--collective-timeout", "10min", "--quorum-timeout", "10min"),
    )
    assert emucoll("ft", "run", *job, *VIRTUAL, "--out", out).exit_code == 0
    often = ("-n", 98_304, "--failures-per-1000-node-days", 6.51, "--monte-carlo", 0, "--json")
    [apart] = emucoll("ett", *often, "--recovery", out).document["points"]
    [all_stop] = emucoll("ett", *often, "--restart", "10min").document["points"]
    assert apart["first_order"] == pytest.approx(1 - (170 + 21 * 20 / 12) / (18 * 60), abs=0.001)
    assert all_stop["first_order"] == pytest.approx(0.44, abs=0.01)
