"""`emucoll profile --library` with Debian's NCCL and the real perf."""

import json
import os
import shutil
import signal
import tomllib
from pathlib import Path

import pytest

from emucoll import api
from emucoll.harness.runtime.library.build import prepare
from emucoll.harness.scaling.profile.samplers import Perf
from emucoll.harness.scaling.profile.schema import Finding
from tests.cli.command import Commands, Running, send
from tests.real_nccl import compile_shared, debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
needs_perf = pytest.mark.skipif(Perf.find() is None, reason="perf is missing")
SMALL = "-np", "64..1024", "--target", 8192, "--repeat", 1
WRAPPER = """
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
struct id { char bytes[128]; };
__attribute__((noinline)) static void planted(long n) { %s }
int ncclCommInitRank(void **comm, int nranks, struct id id, int rank) {
  planted(nranks);
  int (*next)(void **, int, struct id, int) = dlsym(RTLD_NEXT, "ncclCommInitRank");
  return next(comm, nranks, id, rank);
}
"""
CUBIC_LOOP = """
  unsigned long product = 3;
  for (long left = n * n * n / 4; left > 0; left--) {
    product *= product;
    __asm__ volatile("" : "+r"(product));
  }
"""
"""It stays in registers. A counter in memory runs twice as fast in some processes as in others."""


def nccl_with(statement: str, folder: Path) -> Path:
    """Return a library that runs this C statement about `n` ranks, and then is NCCL 2.22.3."""
    nccl = prepare(str(debian_nccl())).library
    source = WRAPPER % statement
    return compile_shared(source, folder / "libmine.so", "-g", "-Wl,--no-as-needed", nccl)


@pytest.mark.full
@needs_perf
def test_the_ring_check_is_named_and_plotted_and_its_plan_saved(tmp_path: Path) -> None:
    emucoll, out, plan = Commands(tmp_path), tmp_path / "out", tmp_path / "new" / "plan.toml"
    # Most of a small run's CPU goes to the real ranks of the sample hosts, so these are small.
    # The default repeats stay, because a busy machine can halve the loop's speed in one run.
    sizes = "512..8192", "--ranks-per-host", 2
    channels = {"NCCL_MIN_NCHANNELS": "16"}  # as on a host of 8 GPUs
    with emucoll.start(
        "profile", "--library", debian_nccl(), "-np", *sizes, "--target", 98304,
        "--out", out, "--save-plan", plan, "--json", env=channels,
    ) as running:  # fmt: skip
        document = running.end(within_s=800).document
    verdict, prediction = document["verdict"], document["prediction"]
    assert (verdict["function"], verdict["law"]) == ("ncclBuildRings", "n²")
    assert (document["library"]["version"], document["library"]["channels"]) == ("2.22.3", 16)
    assert verdict["at_target"] < prediction["cpu_s"]
    assert prediction["low_s"] < prediction["cpu_s"] < prediction["high_s"]
    # perf and NCCL's own clock agree: the ring check runs within the timer of the AllGathers.
    largest = {row["function"] or row["phase"]: row["values"][-1] for row in document["figures"]}
    assert 0.2 < largest["ncclBuildRings"] / largest["allgathers"] < 1.1
    page = (out / "report.html").read_text()
    assert "the whole job" in page and 'data-name="rank"' in page and "ncclTopoPostset" in page
    assert "ncclBuildRings" in (out / "rank.svg").read_text()
    assert "Init timings" in (out / "largest-run" / "nccl-logs" / "rank-1.log").read_text()
    gathers = tomllib.loads(plan.read_text())["allgathers"]
    assert [gather["record_bytes"] for gather in gathers] == [28, 28, 8, 104, 1228]
    assert emucoll("report", out, "--json").document["missing"] == []
    simulated = emucoll(
        "run", "-np", 256, "--plan", plan, "--world", "virtual", "--cluster", "h100-roce-98k",
        "--json",
    )  # fmt: skip
    assert simulated.document["ok"]
    projected = emucoll(
        "project", "--plan", plan, "-np", 1024, "--cluster", "h100-roce-98k", "--json"
    )
    assert projected.document["plans"][0]["total_s"] > 0


def verdict_on_cubic_loop(folder: Path) -> Finding:
    library = nccl_with(CUBIC_LOOP, folder)
    result = api.profile(np="128,256,512,768,1024", target=8192, library=library, repeat=2)
    assert result.verdict is not None, result.error and result.error.evidence
    return result.verdict


@pytest.mark.full
@pytest.mark.alone
@needs_perf
def test_a_planted_loop_is_named(tmp_path: Path) -> None:
    """The study `measured-growth` judges its growth."""
    assert verdict_on_cubic_loop(tmp_path).function == "planted"


@pytest.mark.full
def test_without_perf_there_are_timers_and_a_remedy(tmp_path: Path) -> None:
    (tools := tmp_path / "bin").mkdir()
    for tool in ("nm", "cc", "ld", "as"):
        (tools / tool).symlink_to(shutil.which(tool) or tool)
    prepare(str(debian_nccl()))
    # In smaller jobs each timer shows a few milliseconds, so that noise decides which one leads.
    # At a target this near, the same timer leads whichever growth its noisy times suggest.
    sizes = "-np", "512..8192", "--ranks-per-host", 2, "--target", 16384
    with Commands(tmp_path).start(
        "profile", "--library", debian_nccl(), *sizes, "--json", "--out", tmp_path / "out",
        env={"PATH": str(tools), "NCCL_MIN_NCHANNELS": "16"},
    ) as running:  # fmt: skip
        ended = running.end(within_s=800)
    assert "install linux-perf" in ended.warnings["not-sampled"]
    assert ended.document["verdict"]["phase"] == "allgathers"  # the timer around the ring check
    assert "allgathers" in ended.document["library"]["timers"]
    assert ended.document["prediction"]["sum_of"] == "timers"
    assert "install linux-perf" in (tmp_path / "out" / "report.html").read_text()


@pytest.mark.full
def test_a_failing_run_gives_its_error_and_no_figure(tmp_path: Path) -> None:
    library, out = nccl_with("if (n == 128) abort();", tmp_path), tmp_path / "out"
    emucoll, plan = Commands(tmp_path), tmp_path / "plan.toml"
    with emucoll.start(
        "profile", "--library", library, *SMALL, "--out", out, "--save-plan", plan, "--json"
    ) as running:
        ended = running.end(within_s=800)
    assert ended.error["what"].startswith("at 128 ranks: ") and "Aborted" in ended.error["what"]
    for document in (ended.document, json.loads((out / "result.json").read_bytes())):
        assert not any(document[key] for key in ("figures", "prediction", "library"))
    assert not plan.exists()
    assert emucoll("report", out).exit_code == 0
    assert "Aborted" in (out / "report.html").read_text()


def perf_is_running(running: Running) -> bool:
    names = (os.path.realpath(f"/proc/{pid}/exe") for pid in running.processes())
    return any(os.path.basename(name).startswith("perf") for name in names)


@pytest.mark.full
@needs_perf
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_signal_leaves_no_perf_and_no_file(tmp_path: Path, number: signal.Signals) -> None:
    waiting = tmp_path / "waiting"
    library = nccl_with(f'if (n == 64) {{ symlink("/", "{waiting}"); pause(); }}', tmp_path)
    with Commands(tmp_path).start("profile", "--library", library, *SMALL, "--json") as running:
        running.until(waiting.is_symlink)
        assert perf_is_running(running)
        send(running.process.pid, number)
        if number == signal.SIGINT:
            assert running.end().exit_code == 130
        running.nothing_left(within_s=60)
