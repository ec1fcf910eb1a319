"""Accept queues that were full are named, with what bounds them."""

from dataclasses import replace
from pathlib import Path

import pytest

from emucoll.harness.results.schema import FullQueue, RunResult
from emucoll.harness.runtime.failure.accept_queues import add_full_queues, find_full_queue
from emucoll.harness.runtime.preflight.choose_layout import choose_layout
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.spec.profiles.clusters import Setting, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.machine import listen_overflows
from emucoll.sim.cost import Costs
from tests.unit.runtime.preflight.builders import TWO_CORES, tcpstore


@pytest.mark.parametrize(("formation", "who"), [("tcpstore", "store"), ("nccl-root", "root 0")])
def test_a_simulated_server_with_a_short_queue(formation: str, who: str) -> None:
    """Of 30 that ask at once 9 are let in, a second later 9 of 21, and so on."""
    spec = Spec(nranks=30, formation=formation, steps=1, world="virtual", cluster="given")
    costs = Costs(somaxconn=8)
    result = run_on_cluster(
        resolve(spec), Setting(hosts=sequential_hosts(30, 8), costs=costs, iteration_s=0.0)
    )
    assert result.ok
    assert result.full_queues == [FullQueue(who=who, backlog=8, dropped_syns=21 + 12 + 3)]
    told = {warning.code: warning.text for warning in result.warnings}["accept-queue-full"]
    assert f"{who} was full, so 36 SYNs" in told
    assert "limited to 8 by net.core.somaxconn" in told
    assert told.endswith("`sysctl -w net.core.somaxconn=30`.")


def test_a_queue_that_is_long_enough_is_not_mentioned() -> None:
    spec = Spec(nranks=30, steps=1, world="virtual", cluster="given")
    result = run_on_cluster(
        resolve(spec), Setting(hosts=sequential_hosts(30, 8), costs=Costs(), iteration_s=0.0)
    )
    assert result.full_queues == []
    assert "accept-queue-full" not in {warning.code for warning in result.warnings}


def test_a_rank_that_gives_up_at_a_full_queue() -> None:
    """30 ranks, of which one a second is let in: the last has no answer within 3 s."""
    spec = Spec(nranks=30, steps=1, world="virtual", cluster="given", deadline_s=3.0)
    costs = Costs(somaxconn=1)
    result = run_on_cluster(
        resolve(spec), Setting(hosts=sequential_hosts(30, 8), costs=costs, iteration_s=0.0)
    )
    assert result.error is not None
    assert result.error.cause is not None
    assert "The accept queue of the store was full" in result.error.cause
    assert "limited to 1 by" in result.error.cause
    assert result.error.next == "On the server's host, run `sysctl -w net.core.somaxconn=30`."


def test_no_sysctl_lengthens_a_queue_beyond_what_its_program_asks_for() -> None:
    result = RunResult(ok=True, exit_code=0, nranks=98_304)
    add_full_queues(result, [FullQueue(who="root 0", backlog=16_384, dropped_syns=70_000)])
    assert "sysctl" not in result.warnings[0].text
    assert "let fewer ranks connect at once" in result.warnings[0].text


def test_somaxconn_alone_limits_the_queue_of_a_store() -> None:
    result = RunResult(ok=True, exit_code=0, nranks=98_304)
    add_full_queues(result, [FullQueue(who="store", backlog=16_384, dropped_syns=70_000)])
    assert "sysctl -w net.core.somaxconn=98304" in result.warnings[0].text


def test_what_the_kernel_counts_is_read_by_name(tmp_path: Path) -> None:
    (tmp_path / "proc/net").mkdir(parents=True)
    netstat = tmp_path / "proc/net/netstat"
    netstat.write_text(
        "TcpExt: SyncookiesSent ListenOverflows ListenDrops\nTcpExt: 5 71 72\n"
        "IpExt: InNoRoutes\nIpExt: 9\n"
    )
    assert listen_overflows(tmp_path) == 71
    netstat.write_text("TcpExt: SyncookiesSent\nTcpExt: 5\n")
    assert listen_overflows(tmp_path) is None
    assert listen_overflows(tmp_path / "nothing") is None


def test_what_the_kernel_counted_is_the_servers_whose_queue_is_too_short() -> None:
    """Without one, others on this machine had a full queue, and not this run."""
    short, enough = (
        choose_layout(tcpstore(500), replace(TWO_CORES, somaxconn=somaxconn))
        for somaxconn in (64, 4096)
    )
    assert find_full_queue(short.warnings, 100, 140) == [
        FullQueue(who="store", backlog=64, dropped_syns=40)
    ]
    assert (
        find_full_queue(short.warnings, 100, 100)
        == find_full_queue(short.warnings, None, None)
        == []
    )
    assert find_full_queue(enough.warnings, 100, 140) == []
