"""Bottlenecks that were planted are what `emucoll profile` names first, with their entity and law;
without one it finds none.

The studies `planted-bottlenecks` and `published-bottlenecks` run all cases at their full size.
"""

import os
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import tests.planted
from emucoll.harness.scaling.profile import known_bottlenecks as causes
from tests.cli.command import Commands

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

PLANTED = Path(tests.planted.__file__).parent
SMALL, MIDDLE, LARGE = "16,32,64,128,256", "32,64,128,256,512", "128,256,512,1024,2048"


class Case(NamedTuple):
    """What is planted, and what has to be said of it."""

    name: str
    sizes: str
    what: tuple[object, ...]
    entity: str
    phase: str
    resource: str
    laws: set[str]
    server: str | None = None
    target: int = 98_304
    known: str | tuple[str, ...] | None = None
    """How the cause begins."""


def profiled(folder: Path, *arguments: object, **popen: Any) -> dict[str, Any]:
    flags = ("--steps", 16, "--no-sample", "--json")
    with Commands(folder).start("profile", *arguments, *flags, **popen) as running:
        ended = running.end(1700)
    assert ended.exit_code == 0, ended.err
    assert ended.document["findings"][0] == ended.document["verdict"]
    return ended.document


def formation(name: str, allgather: str = "ring") -> tuple[object, ...]:
    return ("--formation", f"bottlenecks:{name}", "--allgather", allgather)


CASES = (
    Case("nested-ring-check", LARGE, ("--plan", "bottlenecks:NestedRingCheck", "--channels", 32),
         "rank", "allgathers.ring_check", "cpu", {"n²"}, known=causes.RING_CHECK.cause),
    Case("slow-root", LARGE, ("--formation", "nccl-root", "--allgather", "ring"),
         "root", "serve", "wait", {"n"}, server="slow-root", known=causes.ONE_ROOT.cause),
    Case("fixed-stagger", MIDDLE, formation("FixedStagger"),
         "rank", "bootstrap.delay", "wait", {"n"}, known=causes.STAGGER.cause),
    Case("hot-key", MIDDLE, formation("HotKey"),
         "store", "serve", "cpu or wait", {"n"},  # a fast machine's store waits for its link
         known=causes.HOT_KEY.cause),
    Case("small-backlog", LARGE, formation("SmallBacklog"),
         "rank", "bootstrap.hello", "wait", {"constant", "log n", "none fits"}, target=8192,
         known=causes.BACKLOG.cause),
    Case("scanning-store", "512,896,1280,1664,2048",
         ("--formation", "tcpstore", "--allgather", "ring", "--driver", "python"),
         "store", "serve", "cpu", {"n²", "n² log n"}, server="scanning-store",
         known=(causes.STORE.cause, causes.SCANNED_STORE.cause)),
    # Below 128 ranks the loop's constant and linear costs outweigh its quadratic one.
    Case("busy-polling", "128,256,512,768,1024", formation("BusyPolling"),
         "rank", "bootstrap.poll", "cpu", {"n²", "n² log n"}),
    Case("connection-per-message", SMALL, formation("ConnectionPerMessage"),
         "rank", "all", "connections", {"n²"}, known=causes.CONNECTIONS.cause),
    Case("result-per-rank", MIDDLE, formation("ResultPerRank"),
         "rank", "all", "memory", {"n²"}, known=causes.MEMORY.cause),
    Case("slow-rank", SMALL, formation("SlowRank"),
         "rank 7", "bootstrap.create", "wait", {"constant"}),
    Case("full-mesh", MIDDLE, formation("FullMesh"),
         "rank", "all", "connections", {"n²"}, known=causes.CONNECTIONS.cause),
    Case("store-barrier", MIDDLE, formation("StoreBarrier"),
         "store", "serve", "cpu", {"n", "n²", "none fits"}, known=causes.POLLED_KEY.cause),
)  # fmt: skip
PLANTED_CASES = {case.name: case for case in CASES}


def assert_is_named_first(case: Case, folder: Path) -> None:
    paths = [str(PLANTED / "servers"), *filter(None, [os.environ.get("PYTHONPATH")])]
    env = {"PYTHONPATH": os.pathsep.join(paths)}
    if case.server is not None:
        env["PLANTED"] = case.server
    sizes = ("-np", case.sizes, "--target", case.target, "--repeat", 2)
    verdict = profiled(folder, *case.what, *sizes, cwd=PLANTED, env=env)["verdict"]
    assert (verdict["entity"], verdict["phase"]) == (case.entity, case.phase), verdict["text"]
    assert verdict["resource"] in case.resource.split(" or "), verdict["text"]
    assert set(verdict["laws"]) & case.laws, verdict["text"]
    if case.known is not None:
        assert verdict["cause"].startswith(case.known)


@pytest.mark.parametrize("name", ["fixed-stagger", "hot-key"])
def test_a_planted_bottleneck_is_named_first_at_4096_ranks(name: str, tmp_path: Path) -> None:
    """These dominate early. Simulating a user's formation with 98,304 ranks takes minutes."""
    assert_is_named_first(PLANTED_CASES[name]._replace(sizes=SMALL, target=4096), tmp_path)


class Release(NamedTuple):
    """What a plan is known for, at 98,304 ranks."""

    plan: str
    channels: int
    phase: str
    text: str
    fastest: str | None
    """The phase of what grows faster than that."""


RELEASES = {
    "stagger": Release("nccl-2.22.3", 16, "bootstrap.delay", "98.3 s", "allgathers.ring_check"),
    "ring-check": Release("nccl-2.22.3", 64, "allgathers.ring_check", "nested loops", None),
    "step-chain": Release("nccl-2.30.7", 16, "AllGathers", causes.RING_STEPS, "rest.same_process"),
}


def assert_has_published_bottleneck(known: Release, folder: Path) -> None:
    sizes = ("-np", "256,512,1024,2048,4096", "--target", 98_304, "--repeat", 1)
    document = profiled(folder, "--plan", known.plan, "--channels", known.channels, *sizes)
    verdict, fastest = document["verdict"], document["fastest_growing"]
    assert (verdict["entity"], verdict["phase"]) == ("rank", known.phase), verdict["text"]
    assert known.text in verdict["text"]
    if known.fastest is None:
        assert fastest is None
    else:
        assert (fastest["phase"], fastest["law"]) == (known.fastest, "n²"), fastest["text"]


def test_without_a_planted_bottleneck_the_allgathers_dominate(tmp_path: Path) -> None:
    sizes = ("-np", MIDDLE, "--target", 98_304, "--repeat", 2)
    verdict = profiled(tmp_path, "--plan", "ncclx", *sizes)["verdict"]
    assert (verdict["entity"], verdict["phase"]) == ("rank", "AllGathers"), verdict["text"]
    assert verdict["cause"] == causes.RING_STEPS
