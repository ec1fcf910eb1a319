"""When `--real one` fails, small runs tell a fault of the library from a limit of emucoll."""

from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cli.conftest import emucoll as emucoll
from tests.interop.test_library_failures import ONE_REAL, error_of, failed, planted
from tests.real_nccl import compile_shared, debian_nccl
from tests.repositories import commit
from tests.small_nccl import BUILD_COMMAND, SOURCES, build_small_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]
VERIFIED_RACK = """
  int rack = (rank - (number - 1) + nranks) % nranks / 64;
  if (number == 1) record[300] = rack;
  if (record[300] != rack) abort();
"""
LONGER_CHECK_IN = """
#include <dlfcn.h>
#include <sys/socket.h>

/* Appends 8 bytes to the message of 64 bytes with which a rank of NCCL 2.22 checks in. */
ssize_t send(int fd, const void *data, size_t size, int flags) {
  ssize_t (*next)(int, const void *, size_t, int) = dlsym(RTLD_NEXT, "send");
  static int calls;
  if (++calls < 8 && size == 4 && *(int *)data == 64) return next(fd, &(int){72}, 4, flags);
  ssize_t sent = next(fd, data, size, flags);
  if (calls < 8 && size == 64) next(fd, &(long){0}, 8, flags);
  return sent;
}
"""
WITHOUT_PEERS = "int ncclCommInitRank(void) { return 0; }"


@pytest.mark.full
def test_another_protocol_is_not_a_failure(emucoll: Commands, tmp_path: Path) -> None:
    library = build_small_nccl(tmp_path)
    error = error_of(emucoll("run", "--library", library, *ONE_REAL, "--json"), 2)
    assert error["code"] == "cannot-impersonate"
    assert "initializes with 8 real ranks" in error["cause"] and "--real bootstrap" in error["next"]


def test_a_crash_with_all_ranks_real_is_the_librarys(emucoll: Commands, tmp_path: Path) -> None:
    error = failed(emucoll, 1, *ONE_REAL, env=planted(tmp_path, after="if (rank == 1) abort();"))
    assert error["code"] == "library-crashed" and "--real all -np 8" in error["next"]


@pytest.mark.full
@pytest.mark.parametrize("rank", [0, 5, 199])
def test_any_rank_can_be_the_real_one(emucoll: Commands, tmp_path: Path, rank: int) -> None:
    command = "run", "--library", debian_nccl(), *ONE_REAL, "--real-ranks", rank, "--json"
    result = emucoll(*command, "--groups", "tp=2,dp=100", "--out", tmp_path / "out").document
    assert result["wrong"] == 0
    [log] = (tmp_path / "out" / "nccl-logs").iterdir()
    assert f"rank {rank} nRanks 200 nNodes 100 localRanks 2 localRank {rank % 2}" in log.read_text()


def test_a_bug_of_the_last_ranks_shows_only_on_them(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, after="if (rank > 6 && rank == nranks - 1) abort();")
    assert emucoll("run", "--library", debian_nccl(), *ONE_REAL, env=env).exit_code == 0
    error = failed(emucoll, 1, *ONE_REAL, "--real-ranks", 199, env=env)
    assert (error["rank"], error["code"]) == (199, "library-crashed")
    assert "--real all -np 8" in error["next"]
    assert "bootstrap" not in error["next"]


def test_a_check_that_runs_out_of_time_does_not_pass(emucoll: Commands, tmp_path: Path) -> None:
    top = tmp_path / "nccl"
    commit(top, {source.name: source.read_text() for source in SOURCES.glob("*.c")})
    command = "check", "--library", "small.a", "--build", BUILD_COMMAND, "--base", "HEAD"
    ended = emucoll(*command, "--deadline", "3ms", "--json", cwd=top)
    assert ended.exit_code == 4
    assert any("left no time" in (gate["note"] or "") for gate in ended.document["gates"])


@pytest.mark.full
def test_a_crash_only_at_scale_stays_undecided(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, before="if (nranks > 500) abort();")
    error = failed(emucoll, 1, "-np", 1000, "--ranks-per-host", 2, env=env)
    assert "cannot tell" in error["next"]


@pytest.mark.full
def test_the_last_host_clears_the_impersonation(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, after="if (rank > 500) abort();")
    options = "-np", 1000, "--ranks-per-host", 2, "--real-ranks", 999
    assert "impersonation is not the cause" in failed(emucoll, 1, *options, env=env)["next"]


@pytest.mark.full
def test_a_field_that_changes_on_a_late_host_leaves_it_undecided(
    emucoll: Commands, tmp_path: Path
) -> None:
    own_pod = "if (number == 1) record[300] = rank / 512;"
    env = planted(tmp_path, on_record=own_pod, after="if (rank > 512) abort();")
    options = "-np", 1000, "--ranks-per-host", 2, "--real-ranks", 999
    assert "byte 1200 of the records" in failed(emucoll, 1, *options, env=env)["next"]


@pytest.mark.full
def test_the_last_rank_does_not_wait_for_its_turn_at_the_root(emucoll: Commands) -> None:
    """NCCL 2.22.3 would sleep for 12 s, which looks like a hang. The number of hosts is odd."""
    options = "-np", 12002, "--ranks-per-host", 2, "--real-ranks", 12001
    ended = emucoll("run", "--library", debian_nccl(), *options, "--json")
    assert (ended.exit_code, ended.warnings) == (0, {})
    assert "looking for the cause" not in ended.err


@pytest.mark.full
def test_a_field_that_receivers_verify(emucoll: Commands, tmp_path: Path) -> None:
    error = failed(emucoll, 2, *ONE_REAL, env=planted(tmp_path, on_record=VERIFIED_RACK))
    assert "initializes with 66 real ranks" in error["cause"]


@pytest.mark.full
def test_a_hang_among_impersonated_ranks_ends_early(emucoll: Commands, tmp_path: Path) -> None:
    hang = """while (rank == 1 && *getenv("EMUCOLL_STANDIN_IMPERSONATING") == '1') pause();"""
    error = failed(emucoll, 2, *ONE_REAL, env=planted(tmp_path, before=hang))
    assert "did nothing for" in error["cause"]


@pytest.mark.full
def test_a_long_sleep_is_not_a_hang(emucoll: Commands, tmp_path: Path) -> None:
    env = planted(tmp_path, before="if (nranks == 200) sleep(14);")
    with emucoll.start("run", "--library", debian_nccl(), *ONE_REAL, env=env) as running:
        assert running.end(500).exit_code == 0


@pytest.mark.full
def test_a_longer_check_in_is_answered(emucoll: Commands, tmp_path: Path) -> None:
    env = {"LD_PRELOAD": str(compile_shared(LONGER_CHECK_IN, tmp_path / "longer.so"))}
    command = "run", "--library", debian_nccl(), *ONE_REAL, "--json"
    usual, longer = (emucoll(*command, env=each).document for each in ({}, env))
    assert longer["wrong"] == 0
    assert longer["work"]["ranks"]["bytes"] == usual["work"]["ranks"]["bytes"] + 8


def test_a_library_that_ignores_the_impersonator(emucoll: Commands, tmp_path: Path) -> None:
    env = {"LD_PRELOAD": str(compile_shared(WITHOUT_PEERS, tmp_path / "alone.so"))}
    assert "without an AllGather" in failed(emucoll, 2, *ONE_REAL, env=env)["cause"]


@pytest.mark.full
def test_a_library_that_needs_a_store(emucoll: Commands, tmp_path: Path) -> None:
    command = "run", "--library", build_small_nccl(tmp_path), *ONE_REAL, "--json"
    assert "TCPStore" in error_of(emucoll(*command, env={"SMALL_NCCL": "store"}), 2)["cause"]


def test_counts_of_another_protocol_are_left_out(emucoll: Commands, tmp_path: Path) -> None:
    ended = emucoll("run", "--library", build_small_nccl(tmp_path), "-np", 4, "--json")
    assert ended.document["work"]["ranks"]["messages"] is None
    assert {"other-framing", "other-allgathers"} <= ended.warnings.keys()


@pytest.mark.full
@pytest.mark.parametrize(
    ("sizes", "warning"), [("99", "other-framing"), ("16, 32, 64", "other-allgathers")]
)
def test_traffic_beside_the_ring_is_not_miscounted(
    emucoll: Commands, tmp_path: Path, sizes: str, warning: str
) -> None:
    """Each rank sends NCCL's hello and messages of up to 64 bytes, whatever their lengths say."""
    after = f"""
        struct {{ short family, port; char ip[12]; }} address = {{AF_INET, 0, {{127, 0, 0, 1}}}};
        int listener = socket(AF_INET, SOCK_STREAM, 0), fd = socket(AF_INET, SOCK_STREAM, 0);
        socklen_t size = sizeof address;
        bind(listener, (void *)&address, size), listen(listener, 1);
        getsockname(listener, (void *)&address, &size), connect(fd, (void *)&address, size);
        send(fd, (int[]){{0, 0, 1}}, 12, 0);
        for (int *length = (int[]){{{sizes}, 0}}; *length; length++)
          send(fd, (int[17]){{*length}}, 4 + (*length < 64 ? *length : 64), 0);
        close(fd);
    """
    command = "run", "--library", debian_nccl(), "-np", 2, "--json"
    ended = emucoll(*command, env=planted(tmp_path, after=after))
    assert warning in ended.warnings and ended.document["library"]["allgathers"] == []
    assert (ended.document["work"]["ranks"]["messages"] is None) == (warning == "other-framing")


@pytest.mark.full
def test_the_default_gates_skip_what_cannot_be_impersonated(tmp_path: Path) -> None:
    top = tmp_path / "nccl"
    commit(top, {source.name: source.read_text() for source in SOURCES.glob("*.c")})
    command = "check", "--library", "small.a", "--build", BUILD_COMMAND, "--base", "HEAD", "--json"
    options = "--inconclusive", "pass", "--max-np", 4096
    with Commands(tmp_path).start(*command, *options, cwd=top) as running:
        ended = running.end(550)
    assert ended.exit_code == 0, ended.error
    skipped = " ".join(ended.document["not_checked"])
    assert all(f"'{name}'" in skipped for name in ("at scale", "several roots"))
    assert {"bootstrap", "root"} <= {gate["of"] for gate in ended.document["gates"]}
