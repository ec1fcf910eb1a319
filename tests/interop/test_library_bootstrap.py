"""`run --real bootstrap` with Debian's builds of NCCL. Expected values come from the same library
over real sockets, from emucoll's own formations, or from NCCL's source.
"""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Commands, Ended, send
from tests.cli.conftest import emucoll as emucoll
from tests.real_nccl import compile_shared, debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
SUITES = ["trixie", pytest.param("sid", marks=pytest.mark.full)]
COUNT_UNTIL_PEER_INFO = """
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>

static long bytes, connections;
static int is_counting = 1;

ssize_t send(int fd, const void *data, size_t size, int flags) {
  ssize_t (*next)(int, const void *, size_t, int) = dlsym(RTLD_NEXT, "send");
  ssize_t sent = next(fd, data, size, flags);
  if (sent > 0) bytes += sent;
  return sent;
}

int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
  __typeof__(connect) *next = dlsym(RTLD_NEXT, "connect");
  connections++;
  return next(fd, address, size);
}

/* The first thing that NCCL does after its bootstrap is to describe its rank in fillInfo. */
int stat(const char *path, void *status) {
  int (*next)(const char *, void *) = dlsym(RTLD_NEXT, "stat");
  if (is_counting && connections && !__builtin_strcmp(path, "/dev/shm")) {
    is_counting = 0;
    printf("BOOTSTRAP %ld %ld\\n", bytes, connections);
  }
  return next(path, status);
}
"""
"""Counts in a real process what it sends until its bootstrap is over."""


def run(emucoll: Commands, *arguments: object, suite: str = "trixie") -> Ended:
    command = "run", "--library", debian_nccl(suite), "--real", "bootstrap", *arguments, "--json"
    return emucoll(*command)


def traffic(result: dict[str, Any], role: str = "ranks") -> tuple[int, int]:
    return result["work"][role]["bytes"], result["work"][role]["connections"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("suite", "nranks", "roots"),
    [
        ("trixie", 16, 1),
        pytest.param("trixie", 64, 1, marks=pytest.mark.full),
        pytest.param("sid", 64, 1, marks=pytest.mark.full),
        pytest.param("sid", 16, 3, marks=pytest.mark.full),
    ],
)
def test_traffic_equals_that_of_real_processes(
    emucoll: Commands, tmp_path: Path, suite: str, nranks: int, roots: int
) -> None:
    counter = compile_shared(COUNT_UNTIL_PEER_INFO, tmp_path / "count.so")
    options = "-np", nranks, "--roots", roots
    command = "run", "--library", debian_nccl(suite), *options, "--out", tmp_path / "out", "--json"
    real = emucoll(*command, env={"LD_PRELOAD": str(counter)}).document
    counted = [
        line.split()[1:]
        for log in (tmp_path / "out" / "nccl-logs").iterdir()
        for line in log.read_text().splitlines()
        if line.startswith("BOOTSTRAP")
    ]
    assert len(counted) == nranks
    result = run(emucoll, *options, suite=suite).document
    assert traffic(result) == tuple(sum(map(int, column)) for column in zip(*counted, strict=True))
    assert traffic(result, "root") == traffic(real, "root")
    assert (result["library"]["real_ranks"], result["wrong"]) == (nranks, 0)


@pytest.mark.full
def test_traffic_equals_that_of_emucolls_own_bootstrap(emucoll: Commands) -> None:
    own = "--formation nccl-root --allgather ring-bidir --record-bytes 120 --world virtual"
    expected = emucoll("run", "-np", 4096, *own.split(), "--cluster", "h100-roce-98k", "--json")
    assert traffic(run(emucoll, "-np", 4096, suite="sid").document) == traffic(expected.document)


def test_one_way_rings_and_the_stagger_of_2_22(emucoll: Commands, tmp_path: Path) -> None:
    n = 1024
    result = run(emucoll, "-np", n, "--record-bytes", 100, "--out", tmp_path / "out").document
    bootstrap = result["library"]["bootstrap"]
    gathered = [(table["record_bytes"], table["verified_ranks"]) for table in bootstrap["tables"]]
    assert gathered == [(28, n), (28, n), (8, n), (100, n)]
    # In each step a rank sends a length, and the record once its neighbour's length has come.
    assert 0 <= bootstrap["chain"] - 4 * 2 * (n - 1) < 8
    assert bootstrap["root_descriptors"] == 2  # its listener, and one connection at a time
    # Rank r sleeps for r ms before it checks in.
    assert 1.023 < result["formation"]["seconds"] < result["total_s"]
    assert (result["kind"], result["warnings"]) == ("simulated", [])
    assert json.loads((tmp_path / "out" / "result.json").read_text()) == result
    assert emucoll("report", tmp_path / "out").exit_code == 0


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
@pytest.mark.parametrize("nranks", [8192, 98304])
def test_forming_the_ring(emucoll: Commands, suite: str, nranks: int) -> None:
    result = run(emucoll, "-np", nranks, "--allgather", "none", suite=suite).document
    # A rank connects to the root and to its neighbour, and the root connects to each rank.
    assert (traffic(result)[1], traffic(result, "root")[1]) == (2 * nranks, nranks)
    assert result["simulation"]["peak_rss_bytes"] < 8 << 30
    assert result["wrong"] is None and result["library"]["bootstrap"]["is_ring_verified"]


@pytest.mark.full
@pytest.mark.parametrize("suite", ["trixie", "sid"])
def test_no_false_alarm_where_other_blocks_are_a_multiple_of_the_ranks(
    emucoll: Commands, suite: str
) -> None:
    ended = run(emucoll, "-np", 8192, suite=suite)
    assert (ended.document["wrong"], ended.warnings) == (0, {})
    assert "million messages, which will take" in ended.err


@pytest.mark.full
@pytest.mark.parametrize(
    ("suite", "record_bytes", "overflows"),
    [("sid", 2_200_000, True), ("sid", 2_000_000, False), ("trixie", 2_200_000, False)],
)
def test_overflow_of_the_two_way_ring(
    emucoll: Commands, suite: str, record_bytes: int, overflows: bool
) -> None:
    ended = run(emucoll, "-np", 1000, "--record-bytes", record_bytes, suite=suite)
    assert ended.exit_code == overflows
    if overflows:
        assert "overflows a 32-bit int" in ended.error["cause"]
        assert ended.error["rank"] == 2**31 // record_bytes + 1


def test_a_rank_that_never_starts_and_one_that_is_late(emucoll: Commands) -> None:
    error = run(emucoll, "-np", 256, "--inject", "rank=7:never-start").error
    assert (error["code"], error["rank"]) == ("hang", 7)
    assert "255 ranks wait for a connection" in error["evidence"]
    assert "bootstrapRoot" in error["evidence"]
    assert 60 < run(emucoll, "-np", 256, "--start-skew", "ranks:7=60s").document["total_s"] < 61


def test_a_full_accept_queue_costs_a_second(emucoll: Commands) -> None:
    """Up to 128 ranks check in at once, and Linux repeats a dropped SYN after 1 s."""
    result = run(emucoll, "-np", 128, "--cluster", "h100-roce-98k+somaxconn=100").document
    (queue,) = result["full_queues"]
    assert (queue["who"], queue["backlog"]) == ("root", 100)
    assert 0 < queue["dropped_syns"] <= 128 - 101
    assert 1 < result["formation"]["seconds"] < 2


def test_the_clusters_limits_apply_only_to_the_users_job(emucoll: Commands) -> None:
    """8 ranks fit into a queue of 8, but those of the preliminary runs would not."""
    assert run(emucoll, "-np", 8, "--cluster", "h100-roce-98k+somaxconn=8+nofile=6").exit_code == 0
    error = run(emucoll, "-np", 8, "--cluster", "h100-roce-98k+nofile=4").error
    assert f"rank {error['rank']} has reached the cluster's limit of 4" in error["cause"]
    assert "preliminary" not in error["what"]


@pytest.mark.full
def test_profile_of_a_stagger_that_begins_above_256_ranks(emucoll: Commands) -> None:
    options = "--real", "bootstrap", "-np", "128..2048", "--allgather", "none", "--repeat", 1
    result = emucoll("profile", "--library", debian_nccl("sid"), *options, "--json").document
    (sleep,) = (figure for figure in result["figures"] if figure["phase"] == "sleep")
    assert (sleep["law"], sleep["at_target"]) == ("n", pytest.approx(98304 / 7000, rel=0.02))
    (bar,) = (stack for stack in result["stacks_at_target"] if stack["frames"][0] == "sleep")
    assert bar["seconds"] == sleep["at_target"]


def test_refusals(emucoll: Commands, tmp_path: Path) -> None:
    error = run(emucoll, "-np", 16, "--roots", 2).error
    assert (error["code"], "2.23" in error["what"]) == ("unsupported-option", True)
    assert run(emucoll, "-np", 16, "--allgather", "ring").error["code"] == "unsupported-option"
    too_large = run(emucoll, "-np", 98304, "--record-bytes", "1GiB").error
    assert too_large["code"] == "does-not-fit"
    shared = compile_shared("int ncclCommInitRank;", tmp_path / "libnccl.so")
    refused = emucoll("run", "-np", 16, "--library", shared, "--real", "bootstrap", "--json")
    assert (refused.exit_code, "static archive" in refused.error["what"]) == (2, True)


def test_ctrl_c_leaves_nothing_behind(emucoll: Commands) -> None:
    command = "run", "-np", 16384, "--library", debian_nccl(), "--real", "bootstrap", "--json"
    with emucoll.start(*command) as running:
        running.until(lambda: "will take" in running.err and len(running.processes()) > 1)
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert (ended.exit_code, json.loads(ended.out)["ok"]) == (130, False)
