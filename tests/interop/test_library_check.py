"""`check`, `compare` and `sweep` with a real NCCL.

The user's repository has no Python. Its `build` command compiles a wrapper around Debian's NCCL,
and a change to that wrapper stands for a change to NCCL.
"""

import shutil
import subprocess
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from emucoll.errors import UsageError
from emucoll.harness import api
from emucoll.harness.plugin import Emucoll
from emucoll.harness.runtime.library import build
from tests.cli.command import CHECKOUT, Commands, Ended
from tests.real_nccl import debian_nccl
from tests.repositories import commit, write

PATIENCE_S = 600.0
pytestmark = [pytest.mark.ci, pytest.mark.timeout(PATIENCE_S)]
WRAPPER = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

struct id { char bytes[128]; };
int cudaMalloc(void **memory, size_t bytes);

static double cpu_s(void) {
  struct timespec now;
  clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
  return now.tv_sec + now.tv_nsec * 1e-9;
}

int ncclCommInitRank(void **comm, int nranks, struct id id, int rank) {
  int (*next)(void **, int, struct id, int) = dlsym(RTLD_NEXT, "ncclCommInitRank");
  double began_s = cpu_s();
  int result = next(comm, nranks, id, rank);
  double took_s = cpu_s() - began_s;
  /* the change */
  return result;
}
"""
SLOWER = "while (cpu_s() < began_s + 1.3 * took_s) continue;"
QUADRATIC = """
  volatile unsigned hash = 1;
  for (int first = 0; first < nranks; first++)
    for (int second = 0; second < nranks; second++)
      for (int channel = 0; channel < 8; channel++) hash = hash % 1000003 * 31 + second;
"""
"""A loop over channels and pairs of ranks, like NCCL's own check of its rings."""
GPU_BUFFER = "void *buffer; cudaMalloc(&buffer, 4 << 20);"
HOST_BUFFER = "static void *volatile buffer; memset(buffer = malloc(4 << 20), 1, 4 << 20);"

RUNS = """
[[runs]]
np = {sizes}
real = "one"
ranks-per-host = 2
library = "build/libnccl.so"
build = "sh build.sh"
"""
COUNTS = """
[[gates]]
exact = [
    "messages", "bytes", "connections", "library.channels", "library.allgathers",
    "library.record_bytes", "library.gpu_calls", "library.device_bytes",
]
"""
CPU = """
[[gates]]
time = "library.cpu_s"
above-base = "15%"
"""
MEMORY = """
[[gates]]
time = "library.peak_rss_bytes"
above-base = "2%"
"""
GROWTH = """
[[gates]]
law = "library.cpu_s"
at-most = "{allowed}"
"""
SMALL = RUNS.format(sizes=128) + COUNTS
FIVE_SIZES = RUNS.format(sizes='"256..4096"')
WHOLE = "repeat = 30\n" + FIVE_SIZES + COUNTS + CPU + MEMORY + GROWTH.format(allowed="n^2")
"""NCCL 2.22.3 has loops over all pairs of ranks, such as that in `ncclBuildRings`."""


def make_repository(folder: Path) -> Path:
    """Create the user's repository, with its one commit."""
    nccl = build.prepare(str(debian_nccl())).library
    link = f"cc -shared -fPIC -O1 -o build/libnccl.so init.c -Wl,--no-as-needed {nccl} -ldl"
    files = {"init.c": WRAPPER, "build.sh": f"mkdir -p build && {link}\n", ".gitignore": "build/\n"}
    commit(folder, {**files, "small.toml": SMALL, "whole.toml": WHOLE})
    return folder


@pytest.fixture
def top(tmp_path: Path) -> Path:
    return make_repository(tmp_path / "nccl")


def change(top: Path, code: str) -> None:
    write(top, {"init.c": WRAPPER.replace("/* the change */", code)})


def build_in(top: Path) -> Path:
    subprocess.run(["sh", "build.sh"], cwd=top, check=True)
    return top / "build" / "libnccl.so"


class User:
    """Runs commands in the repository, and fails if one leaves a process or a file."""

    def __init__(self, top: Path) -> None:
        self._top, self._commands = top, Commands(top.parent)

    def __call__(self, *arguments: object, **variables: str) -> Ended:
        with self._commands.start(*arguments, cwd=self._top, env=variables) as running:
            return running.end(PATIENCE_S)


@pytest.fixture
def user(top: Path) -> User:
    return User(top)


def not_passed(ended: Ended) -> dict[tuple[str, str], dict[str, Any]]:
    """Return the gates that have not passed, by kind and metric."""
    gates = ended.document["gates"]
    return {(gate["kind"], gate["metric"]): gate for gate in gates if gate["verdict"] != "pass"}


def test_a_loop_and_a_gpu_buffer_fail_exactly_their_gates(user: User, top: Path) -> None:
    write(top, {"small.toml": RUNS.format(sizes=2048) + COUNTS + CPU})
    change(top, QUADRATIC + GPU_BUFFER)
    reports = "--junit", top / "junit.xml", "--markdown", top / "check.md"
    ended = user("check", "small.toml", "--base", "HEAD", "--json", *reports)
    assert ended.exit_code == 1
    more = {key[1]: gate["candidate"] - gate["base"] for key, gate in not_passed(ended).items()}
    assert more.pop("library.cpu_s") > 0
    assert more == {"library.gpu_calls": 1, "library.device_bytes": 4 << 20}
    assert ended.warnings.keys() == {"dirty"}
    own = ["build/libnccl.so"]
    assert ended.document["loaded"] == {"base": own, "candidate": own}
    assert len(ElementTree.parse(top / "junit.xml").findall("*/failure")) == 3
    assert "| library.gpu_calls |" in (top / "check.md").read_text()


@pytest.mark.full
def test_a_candidate_that_is_30_percent_slower_fails(user: User, top: Path) -> None:
    change(top, SLOWER)
    ended = user("check", "whole.toml", "--base", "HEAD", "--json")
    assert ended.exit_code == 1
    assert not_passed(ended).keys() == {("time", "library.cpu_s")}


@pytest.mark.full
def test_a_planted_quadratic_loop_fails_without_a_base(user: User, top: Path) -> None:
    write(top, {"growth.toml": FIVE_SIZES + GROWTH.format(allowed="n log n")})
    change(top, QUADRATIC)
    ended = user("check", "growth.toml", "--json")
    assert (ended.exit_code, ended.document["base"]) == (1, None)
    assert not_passed(ended).keys() == {("law", "library.cpu_s")}


def assert_unchanged_library_passes(user: User) -> None:
    ended = user("check", "whole.toml", "--base", "HEAD", "--json")
    assert (ended.exit_code, not_passed(ended)) == (0, {})
    assert {gate["kind"] for gate in ended.document["gates"]} == {"exact", "time", "law"}
    assert "same-library" in ended.warnings


@pytest.mark.full
def test_an_unchanged_library_passes(user: User) -> None:
    """The study `unchanged-library` repeats this."""
    assert_unchanged_library_passes(user)


@pytest.mark.full
def test_against_a_baseline(user: User, top: Path) -> None:
    assert user("check", "small.toml", "--update").exit_code == 0
    fewer = user("check", "small.toml", "--json", NCCL_MAX_NCHANNELS="2")
    assert fewer.exit_code == 0
    assert "NCCL_MAX_NCHANNELS" in fewer.warnings["other-variables"]
    assert "same-library" in fewer.warnings
    change(top, GPU_BUFFER)
    result = user("check", "small.toml", "--json")
    assert (result.exit_code, result.warnings.keys()) == (1, {"dirty"})


@pytest.mark.full
def test_a_crash_fails_the_candidate_and_rejects_the_base(user: User, top: Path) -> None:
    change(top, "abort();")
    crashed = user("check", "small.toml", "--base", "HEAD", "--json")
    assert (crashed.exit_code, "crashed" in crashed.error["evidence"]) == (1, True)
    # The message about a file that is no NCCL resembles that about a feature which the base lacks.
    script = (top / "build.sh").read_text()
    commit(top, {"build.sh": "mkdir -p build && cc -shared -xc /dev/null -o build/libnccl.so"})
    write(top, {"build.sh": script, "init.c": WRAPPER})
    refused = user("check", "small.toml", "--base", "HEAD", "--json")
    assert (refused.exit_code, "it is not NCCL" in refused.error["what"]) == (2, True)


@pytest.mark.full
def test_a_misspelled_timer_is_not_passed_over(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = '[[gates]]\ntime = ["library.cpu_s", "library.timers.allgather"]\nat-most = "1s"\n'
    write(top, {"typo.toml": RUNS.format(sizes=128) + gate})
    monkeypatch.chdir(top)
    with pytest.raises(UsageError, match=r"did you mean 'library\.timers\.allgathers'"):
        api.check("typo.toml")


@pytest.mark.full
def test_debians_nccl_fails_no_gate_of_the_example(user: User, top: Path) -> None:
    """With so few repeats, noise may leave gates on CPU open."""
    text = (CHECKOUT / "examples" / "nccl-check" / "premerge.toml").read_text()
    script = f"#!/bin/sh\nmkdir -p build/lib && cp {debian_nccl()} build/lib\n"
    cheaper = text.replace('"1024..16384"', '"256..4096"\nranks-per-host = 2')
    write(top, {"checks/premerge.toml": f"repeat = 4\n{cheaper}", "ci/build-library.sh": script})
    (top / "ci" / "build-library.sh").chmod(0o755)
    commit(top, {})
    ended = user("check", "checks/premerge.toml", "--base", "HEAD", "--json")
    assert ended.exit_code in (0, 4)
    for (_, metric), gate in not_passed(ended).items():
        assert metric.startswith(("library.cpu_s", "library.timers.", "root.cpu_s")), gate


@pytest.mark.full
def test_two_revisions_are_built_and_compared(user: User, top: Path) -> None:
    change(top, GPU_BUFFER + "{" + HOST_BUFFER + "}")
    commit(top, {})
    ended = user("compare", "HEAD~", "HEAD", "--runs", "small.toml", "--repeat", 6, "--json")
    verdicts = {row["metric"]: row["verdict"] for row in ended.document["rows"]}
    assert verdicts["library.device_bytes"] == verdicts["library.peak_rss_bytes"] == "worse"
    assert verdicts["ranks.messages"] == verdicts["library.channels"] == "same"


@pytest.mark.full
def test_a_sweep_of_two_libraries_resumes_only_with_the_same_builds(user: User, top: Path) -> None:
    shutil.copytree(build_in(top).parent, top / "old")
    change(top, GPU_BUFFER)
    build_in(top)
    libraries = "--library", "old/libnccl.so,build/libnccl.so", "--ranks-per-host", 2
    sweep = "sweep", "-np", 128, *libraries, "--resume"
    text = user(*sweep).out.decode()
    assert "# old: NCCL 2.22.3" in text
    assert text.index("  old real one ") < text.index("  build real one ")
    listed = user("runs", "--json").document["runs"]
    assert {run["library"] for run in listed} == {"old/libnccl.so", "build/libnccl.so"}
    refused = user(*sweep, "--json", NCCL_MAX_NCHANNELS="2")
    assert (refused.exit_code, "NCCL_MAX_NCHANNELS" in refused.error["what"]) == (2, True)
    change(top, SLOWER)
    build_in(top)
    refused = user(*sweep, "--json")
    assert refused.exit_code == 2
    assert "another build of build/libnccl.so" in refused.error["what"]


@pytest.mark.full
def test_sweeps_across_the_switch_of_real_are_two_series(top: Path) -> None:
    def sweep(library: Path) -> api.SweepResult:
        specs = api.specs(np=[4, 8, 128, 256], library=library, ranks_per_host=2)
        return api.sweep(specs, out=top / f"out-{library.name}")

    change(top, GPU_BUFFER)
    old, new = sweep(debian_nccl()), sweep(build_in(top))
    assert "real-switch" in {warning.code for warning in new.warnings}
    sizes = {law.of: law.sizes for law in new.laws if law.metric == "library.timers.allgathers"}
    assert sizes == {"libnccl.so real all": [4, 8], "libnccl.so real one": [128, 256]}
    with pytest.raises(UsageError, match="cannot fit the growth"):
        api.law("ranks.messages", new.points)
    compared = api.compare(old, new)
    assert "apart" not in {warning.code for warning in compared.warnings}  # only counts differ
    rows = [row for row in compared.rows if row.metric == "library.gpu_calls"]
    assert {row.nranks: row.verdict for row in rows} == dict.fromkeys([4, 8, 128, 256], "worse")


@pytest.mark.full
def test_a_sweep_repeats_failed_runs_and_ends_at_a_rebuild(top: Path) -> None:
    specs = api.specs(np=128, library=top / "build" / "libnccl.so", ranks_per_host=2)
    with pytest.raises(UsageError, match="no such file"):
        api.sweep(specs, out=top / "out")
    change(top, "abort();")
    build_in(top)
    assert not api.sweep(specs, out=top / "out").ok
    change(top, "")
    build_in(top)
    assert api.sweep(specs, out=top / "out", resume=True).ok

    change(top, GPU_BUFFER)

    def rebuild(_stage: str, _share: float, _detail: str) -> None:
        build_in(top)

    with pytest.raises(UsageError, match="another build"):
        api.sweep(specs, out=top / "out", repeat=2, resume=True, progress=rebuild)
    assert len(list(top.glob("out/runs/*/result.json"))) == 1


@pytest.mark.full
def test_the_history_has_the_librarys_commit_and_variables(user: User, top: Path) -> None:
    """The runs start outside the library's repository."""
    history = {"EMUCOLL_HISTORY": "on", "EMUCOLL_STATE": str(top.parent / "state")}
    elsewhere = Commands(top.parent / "elsewhere")
    for variables in ({}, {"NCCL_MAX_NCHANNELS": "2"}):
        run = "run", "-np", 2, "--library", build_in(top)
        assert elsewhere(*run, cwd=top.parent, env=history | variables).exit_code == 0
    assert "libnccl.so real all" in user("runs", **history).out.decode()
    shown = user("show", "last", **history).out.decode()
    assert "NCCL 2.22.3" in shown and "2 real ranks" in shown
    plain, limited = user("history", "library.channels", "--json", **history).document["series"]
    assert plain["repository"] == str(top)
    assert "NCCL_MAX_NCHANNELS=2" in limited["name"]
    assert limited["points"][0]["value"] == 2


@pytest.mark.full
def test_the_plugin_fits_a_librarys_growth() -> None:
    emucoll = Emucoll()
    runs = emucoll.runs(np="128..2048", library=debian_nccl(), real="one", ranks_per_host=2)
    assert emucoll.law("library.gpu_calls", runs).law == "n"
    assert emucoll.law("library.channels", runs).law == "constant"
