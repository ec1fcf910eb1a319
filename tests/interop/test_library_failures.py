"""A real NCCL that crashes, hangs or misbehaves, and what is left after any end of a run.

Faults are planted by a preloaded object that wraps `ncclCommInitRank` or `send`.
"""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.runtime.library.build import prepare
from tests.cli.command import Commands, Ended
from tests.cli.conftest import emucoll as emucoll
from tests.interop.fetch import FetchError, fetch_nccl
from tests.real_nccl import compile_shared, debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]
ALL_REAL = ("-np", 4, "--ranks-per-host", 2)
ONE_REAL = ("-np", 200, "--ranks-per-host", 2)
WRAPPER = """
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

struct id { char bytes[128]; };
static int nranks, rank;

__attribute__((noinline)) static void planted_before(void) { %(before)s }
__attribute__((noinline)) static void planted_after(void) { %(after)s }

int ncclCommInitRank(void **comm, int size, struct id id, int own) {
  int (*next)(void **, int, struct id, int) = dlsym(RTLD_NEXT, "ncclCommInitRank");
  nranks = size, rank = own;
  planted_before();
  int result = next(comm, size, id, own);
  planted_after();
  return result;
}

/* `record` is the data of the number-th message of 1,228 bytes, which the last AllGather has. */
ssize_t send(int fd, const void *data, size_t size, int flags) {
  ssize_t (*next)(int, const void *, size_t, int) = dlsym(RTLD_NEXT, "send");
  static int number;
  if (size != 1228) return next(fd, data, size, flags);
  int record[1228 / 4];
  memcpy(record, data, size);
  number++;
  %(on_record)s
  return next(fd, record, size, flags);
}
"""
WITHOUT_NAMESPACES = (
    *("unshare", "--user", "--map-root-user", "sh", "-ec"),
    'for kind in user net; do echo 0 >/proc/sys/user/max_${kind}_namespaces; done; exec "$@"',
    "sh",
)
"""Runs a command in a user namespace of its own, within which no further one can be made."""


def planted(folder: Path, before: str = "", after: str = "", on_record: str = "") -> dict[str, str]:
    source = WRAPPER % {"before": before, "after": after, "on_record": on_record}
    return {"LD_PRELOAD": str(compile_shared(source, folder / "planted.so"))}


def failed(emucoll: Commands, exit_code: int, *arguments: object, **popen: Any) -> dict[str, Any]:
    return error_of(
        emucoll("run", "--library", debian_nccl(), *arguments, "--json", **popen), exit_code
    )


def error_of(ended: Ended, exit_code: int) -> dict[str, Any]:
    """Return the error of a run that has failed, and so has no figure."""
    result = ended.document
    assert ended.exit_code == exit_code, result["error"]
    assert (result["library"], result["total_s"], result["phases"]) == (None, None, [])
    return ended.error


def test_a_crash_is_reported_with_its_stack(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, before='if (rank == 2) puts("last words"), *(volatile int *)0 = 1;')
    error = failed(emucoll, 1, *ALL_REAL, "--out", tmp_path / "out", env=env)
    assert (error["rank"], error["phase"]) == (2, "ncclCommInitRank")
    assert "Segmentation fault" in error["what"]
    assert "last words" in error["evidence"] and "planted_before" in error["evidence"]
    assert "last words" in (tmp_path / "out" / "nccl-logs" / "rank-2.log").read_text()


@pytest.mark.full
def test_a_rank_that_hangs_is_told_from_those_that_wait(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, before="while (rank == 3) pause();")
    error = failed(emucoll, 3, *ALL_REAL, "--deadline", "15s", env=env)
    assert error["rank"] == 3 and "planted_before" in error["evidence"]


@pytest.mark.full
def test_stacks_of_a_hanging_run_are_where_the_answer_says(
    emucoll: Commands, tmp_path: Path
) -> None:
    marker, out = tmp_path / "hangs", tmp_path / "out"
    env = planted(tmp_path, before=f'while (rank == 3) fopen("{marker}", "w"), pause();')
    with emucoll.start(
        "run", "--library", debian_nccl(), *ALL_REAL, "--out", out, env=env
    ) as running:
        running.until(marker.exists)
        answer = emucoll("stacks", running.process.pid).out.decode()
        assert "real library is under way" in answer and "no rank" not in answer
        assert "3" in json.loads((out / "pids.json").read_text())["ranks"]
        running.process.send_signal(signal.SIGINT)
        running.end()
    assert "planted_before" in (out / "nccl-logs" / "rank-3.log").read_text()


@pytest.mark.full
def test_a_sweep_is_not_resumed_after_an_edit_of_a_file_that_nccl_reads(
    emucoll: Commands, tmp_path: Path
) -> None:
    settings = tmp_path / "mine.conf"
    settings.write_text("NCCL_MAX_NCHANNELS=2\n")
    sweep = "sweep", "--library", debian_nccl(), *ALL_REAL, "--out", tmp_path / "out", "--resume"
    env = {"NCCL_CONF_FILE": str(settings)}
    assert emucoll(*sweep, env=env).exit_code == 0
    settings.write_text("NCCL_MAX_NCHANNELS=4\n")
    assert "mine.conf has changed" in emucoll(*sweep, "--json", env=env).error["what"]


@pytest.mark.full
def test_a_rank_that_never_starts(emucoll: Commands, tmp_path: Path) -> None:
    """With a newer NCCL, since 2.22.3 logs nothing of a communicator before its ring has formed."""
    flags = ("--inject", "rank=2:never-start", "--deadline", "15s", "--out", tmp_path / "out")
    error = error_of(
        emucoll("run", *ALL_REAL, "--library", debian_nccl("sid"), *flags, "--json"), 3
    )
    diagnosis = json.loads(emucoll("diagnose", tmp_path / "out" / "nccl-logs", "--json").out)
    [culprit] = diagnosis["culprits"]
    assert culprit["ranks"] == [2] and "root" not in culprit["what"]
    # The others wait within NCCL, whose hidden functions have their C++ names.
    assert error["rank"] == 2 and "bootstrapInit (" in error["evidence"]


def test_an_error_comes_with_nccls_warning(emucoll: Commands) -> None:
    error = failed(emucoll, 1, *ALL_REAL, env={"NCCL_NET": "absent"})
    assert "ncclInvalidUsage" in error["what"] and "network absent not found" in error["cause"]


def test_what_the_real_rank_passes_on_is_verified(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, on_record="if (number == 150) record[300] ^= 1;")
    error = failed(emucoll, 1, *ONE_REAL, env=env)
    # It sends its own record first, that of rank 1, and then goes backwards round the ring.
    assert error["cause"] == f"the 1228-byte record of rank {1 - 149 + 200} differs in byte 1200"


@pytest.mark.full
def test_a_field_that_does_not_grow_evenly(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, on_record="if (number == 1) record[300] = rank / 2 * (rank / 2);")
    error = failed(emucoll, 2, *ONE_REAL, env=env)
    for fact in ("AllGather 5", "byte 1200 of the 1228-byte record", "is 0, 1 and 4"):
        assert fact in error["cause"]
    assert "--real all" in error["next"]


@pytest.mark.full
def test_a_rank_that_connects_to_other_hosts(emucoll: Commands) -> None:
    error = failed(emucoll, 2, *ONE_REAL, env={"NCCL_RUNTIME_CONNECT": "0"})
    assert "connects to ranks on other hosts" in error["cause"] and "--real all" in error["next"]


def test_a_build_with_the_closed_runtime_is_refused(emucoll: Commands) -> None:
    try:
        from_pypi = fetch_nccl("2.22.3")
    except FetchError as reason:
        pytest.skip(str(reason))
    error = error_of(emucoll("run", "-np", 16, "--library", from_pypi, "--json"), 2)
    assert "closed CUDA runtime" in error["what"] and "libnccl_static.a" in error["what"]


@pytest.mark.full
def test_a_shared_library_that_links_cuda_dynamically(emucoll: Commands, tmp_path: Path) -> None:
    """As NCCL's own build makes it: its imports have the version of a libcudart.so.12, which is not
    on this machine.
    """
    linked = prepare(str(debian_nccl()))
    imports = subprocess.check_output(["nm", "-DPu", linked.library], text=True).splitlines()
    names = [line.split()[0] for line in imports if "cuda" in line]
    (versions := tmp_path / "versions").write_text("libcudart.so.12 { global: *; };")
    runtime = compile_shared(
        "".join(f"void {name}(void) {{}}\n" for name in names),
        tmp_path / "libcudart.so",
        f"-Wl,-soname,libcudart.so.12,--version-script={versions}",
    )
    api = ("ncclGetVersion", "ncclGetUniqueId", "ncclCommInitRank")
    wanted = [f"-Wl,--undefined={name}" for name in api]
    inputs = ("-Wl,--no-as-needed", runtime, debian_nccl(), "-l:libstdc++.so.6", "-lm")
    library = compile_shared("", tmp_path / "libnccl.so.2", *wanted, *inputs)
    runtime.unlink()
    result = emucoll("run", *ALL_REAL, "--library", library, "--json").document
    assert result["library"]["version"] == "2.22.3"
    library.unlink()  # 240 MB


ENDS = {"success": 0, "ctrl-c": 130, "rank killed": 3, "deadline": 3, "command killed": -9}


@pytest.mark.sampled
@pytest.mark.parametrize("is_isolated", [pytest.param(True, marks=pytest.mark.full), False])
@pytest.mark.parametrize(
    "end", [pytest.param(e, marks=pytest.mark.full) if e == "deadline" else e for e in ENDS]
)
def test_nothing_is_left(emucoll: Commands, end: str, is_isolated: bool, tmp_path: Path) -> None:
    """Rank 1 makes shared memory as NCCL does, says so in a file, and stays in its call."""
    prefix = () if is_isolated else WITHOUT_NAMESPACES
    if not shutil.which("unshare") or subprocess.run([*prefix, "true"]).returncode:
        pytest.skip("it needs user namespaces")
    marker = tmp_path / "made"
    after = f"""
        if (rank != 1) return;
        char path[] = "/dev/shm/nccl-XXXXXX";
        if (mkstemp(path) < 0 || symlink(path, "{marker}") != 0) abort();
        while ({int(end != "success")}) pause();
    """
    flags = ("--library", debian_nccl(), "--deadline", 8 if end == "deadline" else 300, "--json")
    flags += ("--out", tmp_path / "out")
    env = planted(tmp_path, after=after)
    with emucoll.start("run", *ALL_REAL, *flags, env=env, prefix=prefix) as running:
        if end != "success":
            running.until(marker.is_symlink)
            assert marker.exists() is not is_isolated
        if end == "ctrl-c":
            running.process.send_signal(signal.SIGINT)
        elif end == "rank killed":
            os.kill(running.published_pids()["rank 1"], signal.SIGKILL)
        elif end == "command killed":
            running.process.kill()
            running.nothing_left(within_s=30)
        ended = running.end()
    assert ended.exit_code == ENDS[end], ended.err
    assert marker.is_symlink() and not marker.exists()
    if end in ("ctrl-c", "deadline"):
        assert "planted_after" in (tmp_path / "out" / "nccl-logs" / "rank-1.log").read_text()
    if end == "rank killed":
        assert error_of(ended, 3)["rank"] == 1
    if end == "success":
        codes = [warning["code"] for warning in json.loads(ended.out)["warnings"]]
        assert codes == ([] if is_isolated else ["not-isolated"])
