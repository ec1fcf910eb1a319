"""`--exercise` finds faults of a real NCCL that its initialization does not show."""

from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cli.conftest import emucoll as emucoll
from tests.real_nccl import compile_shared, debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(300)]
JOB = "-np", 4, "--ranks-per-host", 2, "--json"
REVERSED_TIES = """
#include <dlfcn.h>

int ncclCommSplit(void *parent, int color, int key, void **child, void *config) {
  int (*next)(void *, int, int, void **, void *) = dlsym(RTLD_NEXT, "ncclCommSplit");
  int rank, (*get_rank)(void *, int *) = dlsym(RTLD_NEXT, "ncclCommUserRank");
  get_rank(parent, &rank);
  return next(parent, color, 100 * (key + 1) - rank, child, config);
}
"""
WRONG_PEER = """
#include <dlfcn.h>

int ncclRecv(void *data, long count, int type, int peer, void *comm, void *stream) {
  int (*next)(void *, long, int, int, void *, void *) = dlsym(RTLD_NEXT, "ncclRecv");
  return next(data, count, type, peer + 1, comm, stream);
}
"""


@pytest.mark.full
def test_the_ranks_connect_without_changing_the_figures(emucoll: Commands, tmp_path: Path) -> None:
    plain = emucoll("run", "--library", debian_nccl(), *JOB)
    used = emucoll("run", "--library", debian_nccl(), *JOB, "--exercise", "--out", tmp_path / "out")
    assert (used.exit_code, used.warnings) == (0, plain.warnings)
    assert used.document["library"]["device_bytes"] == plain.document["library"]["device_bytes"]
    log = (tmp_path / "out" / "nccl-logs" / "rank-0.log").read_text()
    assert "Destroy COMPLETE" in log
    assert all(f"{peer} -> 0[0] [receive] via NET" in log for peer in ("2[0]", "3[1]"))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fault", "text"),
    [
        pytest.param(REVERSED_TIES, "it is rank 1 of 4 in a split", id="ties"),
        pytest.param(WRONG_PEER, "ncclSend and ncclRecv returned ncclInvalidArgument", id="peer"),
    ],
)
def test_a_fault_after_the_initialization(
    emucoll: Commands, tmp_path: Path, fault: str, text: str
) -> None:
    env = {"LD_PRELOAD": str(compile_shared(fault, tmp_path / "planted.so"))}
    ended = emucoll("run", "--library", debian_nccl(), *JOB, "--exercise", env=env)
    assert ended.exit_code == 1 and text in ended.error["what"]
