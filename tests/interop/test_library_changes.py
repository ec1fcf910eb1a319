"""`--real bootstrap` with other protocols than NCCL's, and with planted faults."""

import math
import re
import subprocess
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT, Commands, Ended
from tests.cli.conftest import emucoll as emucoll
from tests.repositories import commit, write
from tests.small_nccl import BUILD_COMMAND, SOURCES, build_small_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
SIZES = [1000, pytest.param(98304, marks=pytest.mark.full)]
ADDRESS_BYTES = 16


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_small_nccl(tmp_path_factory.mktemp("small-nccl"))


class Runs:
    def __init__(self, emucoll: Commands, library: Path) -> None:
        self._emucoll, self._library = emucoll, library

    def __call__(
        self, changes: str, nranks: int, *options: object, real: str = "bootstrap"
    ) -> Ended:
        """Run the library with these changes. The faults of a rank appear only at this size."""
        command = "run", "--library", self._library, "--real", real, "-np", nranks, *options
        variables = {"SMALL_NCCL": changes, "SMALL_NCCL_FROM": str(nranks)}
        return self._emucoll(*command, "--json", env=variables)


@pytest.fixture
def run(emucoll: Commands, library: Path) -> Runs:
    return Runs(emucoll, library)


@pytest.mark.parametrize("nranks", SIZES)
def test_a_formation_through_the_store_and_logarithmic_steps(run: Runs, nranks: int) -> None:
    ended = run("store log-steps", nranks, "--record-bytes", 8)
    result, steps = ended.document, math.ceil(math.log2(nranks - 1))
    assert (result["wrong"], ended.warnings) == (0, {})
    assert result["work"]["ranks"]["connections"] == nranks * (2 + steps)
    assert result["work"]["root"]["connections"] == 0
    # For each rank, its ping, the end of its wait and the value with its length.
    assert result["work"]["store"]["bytes"] == nranks * (4 + 1 + 8 + ADDRESS_BYTES)
    bootstrap = result["library"]["bootstrap"]
    assert [table["verified_ranks"] for table in bootstrap["tables"]] == [nranks, nranks]
    assert 2 * steps < bootstrap["chain"] < 8 * steps


@pytest.mark.sampled
@pytest.mark.parametrize("nranks", [40, *SIZES])
@pytest.mark.parametrize("fault", ["wrong-slot", "missing-step"])
def test_a_wrong_allgather_fails_with_its_rank(run: Runs, fault: str, nranks: int) -> None:
    ended = run(f"log-steps {fault}", nranks)
    assert (ended.exit_code, ended.error["code"]) == (1, "wrong-data")
    # The preliminary runs have 64 ranks, and fail if the fault is planted in them.
    assert ended.error["rank"] == max(nranks, 64) - 3


@pytest.mark.sampled
@pytest.mark.parametrize("options", [(), ("--allgather", "none")])
def test_several_closed_rings_fail_with_a_rank(run: Runs, options: tuple[str, ...]) -> None:
    assert run("pods", 96, *options).document["library"]["bootstrap"]["is_ring_verified"]
    ended = run("pods", 256, *options)
    assert (ended.exit_code, ended.error["code"]) == (1, "wrong-data")
    assert (ended.error["rank"], ended.error["peer"]) == (99, 0)


@pytest.mark.full
@pytest.mark.parametrize(
    ("change", "function"), [("root-scans", "scanCheckIns"), ("crash", "misbehave")]
)
def test_the_default_check_names_a_function(
    emucoll: Commands, tmp_path: Path, change: str, function: str
) -> None:
    sources = {source.name: source.read_text() for source in SOURCES.glob("*.c")}
    top = tmp_path / "repository"
    commit(top, {**sources, "b.sh": BUILD_COMMAND, ".gitignore": "*.[oa]"})
    write(top, {"b.sh": f"FLAGS='-DCHANGES=\"{change}\"'\n{BUILD_COMMAND}"})
    options = "--library", "small.a", "--build", "sh b.sh", "--base", "HEAD", "--json"
    with emucoll.start("check", *options, cwd=top, env={"SMALL_NCCL_FROM": "100"}) as running:
        gates = running.end(850).document["gates"]
    assert {gate["location"] for gate in gates if gate["verdict"] == "fail"} == {function}


@pytest.mark.full
def test_a_rank_of_16_bits_fails_only_above_65536(run: Runs) -> None:
    assert run("log-steps 16-bit-rank", 65536, "--allgather", "none").exit_code == 0
    error = run("log-steps 16-bit-rank", 98304).error
    assert "already checked in" in error["cause"]
    assert error["rank"] is not None


@pytest.mark.full
def test_sockets_and_clocks_behave_as_on_linux(run: Runs, tmp_path: Path) -> None:
    program = tmp_path / "probes"
    compile_it = "cc", "-DAS_PROGRAM", "-pthread", SOURCES / "socket_probes.c", "-o", program
    subprocess.run(compile_it, check=True)
    on_linux = subprocess.run([program], capture_output=True, text=True, check=True).stdout
    assert run("socket-probes", 2, "--out", tmp_path / "out").exit_code == 0
    [log] = (tmp_path / "out" / "nccl-logs").iterdir()
    assert log.read_text().splitlines() == on_linux.splitlines()
    assert "timed out" in on_linux
    assert "Connection reset by peer" in on_linux


def test_a_deadline_expires_only_for_a_dead_peer(run: Runs) -> None:
    nranks = 1000
    assert run("deadline log-steps", nranks).document["wrong"] == 0
    error = run("deadline log-steps", nranks, "--inject", "rank=5:never-start").error
    assert "the deadline has expired" in error["cause"]
    assert f"rank 5 never started, and {nranks - 1:,} of {nranks - 1:,} other" in error["what"]
    # The deadline is 60 s, and is noticed at most a sixteenth late.
    assert re.search(r"first to notice, after 6[0-3](\.\d)? s", error["evidence"])


def test_a_deadline_that_cannot_be_followed_gets_no_verdict(run: Runs) -> None:
    assert "loop-not-followed" in run("deadline rare-clock", 64).warnings
    assert run("deadline rare-clock", 64, "--inject", "rank=5:never-start").exit_code == 4


@pytest.mark.full
@pytest.mark.parametrize("real", ["all", "bootstrap"])
def test_what_nobody_defines_is_an_error_only_if_it_is_called(run: Runs, real: str) -> None:
    assert run("reads-table", 2, real=real).exit_code == 0
    for change, name in (("new-cuda", "cudaOfTomorrow"), ("calls-kernel", "ncclKernelOfTomorrow")):
        ended = run(change, 2, real=real)
        assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")
        assert f"called {name}, which" in ended.error["what"]


def test_a_late_rank_is_named(run: Runs) -> None:
    assert run("deadline", 256).warnings == {}
    late = run("deadline", 256, "--start-skew", "ranks:5=20s")
    assert "rank 5 first connected 20 s after all other ranks" in late.warnings["late-ranks"]
    assert run("deadline", 256, "--start-skew", "ranks:5=70s").exit_code == 1


def test_whether_the_other_ranks_notice_a_crash(run: Runs) -> None:
    before_ring, in_allgather = "rank=5:crash@1ms", "rank=5:crash@14ms"
    hang = run("", 64, "--inject", before_ring)
    assert (hang.exit_code, hang.error["code"], hang.error["rank"]) == (3, "hang", 5)
    by_deadline = run("deadline", 64, "--inject", before_ring).error
    assert "63 of 63 other ranks returned an error within 6" in by_deadline["what"]
    by_reset = run("", 64, "--inject", in_allgather).error
    assert (by_reset["code"], by_reset["waiting"]) == ("library-error", [])
    assert re.search(r"other ranks returned an error within \S+ [mµ]s", by_reset["what"])
    ignored = run("ignores-errors", 64, "--inject", in_allgather).error
    assert ignored["code"] == "wrong-data"
    assert "ignored an error" in ignored["cause"]
    assert "fault-too-late" in run("", 64, "--inject", "rank=5:crash@9s").warnings


def test_a_one_way_ring_doubles_the_chain(run: Runs) -> None:
    two_way, one_way = (run(changes, 256).document for changes in ("", "one-way"))
    assert one_way["work"]["ranks"] == two_way["work"]["ranks"]
    chains = [result["library"]["bootstrap"]["chain"] for result in (two_way, one_way)]
    assert chains[1] - chains[0] == 255 - 128


def test_the_roots_sleep_and_descriptors(run: Runs) -> None:
    result = run("root-sleeps root-leaks root-warns", 1000, "--allgather", "none")
    assert result.document["formation"]["seconds"] > 1000 * 0.005
    assert result.document["library"]["bootstrap"]["root_descriptors"] == 1000 + 2
    assert "root: the root has something to say" in result.warnings["nccl-warning"]
    limited = run("root-leaks", 1000, "--cluster", "h100-roce-98k+nofile=512")
    assert "root has reached the cluster's limit of 512" in limited.error["cause"]


def test_arrays_that_differ_between_ranks_are_not_shared(run: Runs) -> None:
    ended = run("scratch", 256, "--record-bytes", 8)
    tables = ended.document["library"]["bootstrap"]["tables"]
    assert [(table["verified_ranks"], table["is_received"]) for table in tables] == [
        (256, False)
    ] * 2
    refused = run("scratch", 98304)
    assert (refused.exit_code, refused.error["code"]) == (2, "does-not-fit")
    assert f"own copy of arrays with {ADDRESS_BYTES} bytes" in refused.error["what"]


def test_hangs_say_who_waits_for_whom(run: Runs) -> None:
    circle = run("deadlock", 16).error
    assert "16 processes wait for each other in a circle" in circle["cause"]
    assert [each["for"] for each in circle["waiting"]] == [*range(1, 16), 0]
    no_key = run("store wrong-key", 1000).error
    assert "rank 996 waits for a key of the store" in no_key["cause"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fault", "exit_code", "text", "function"),
    [
        ("crash", 1, "rank 4997 crashed (Segmentation fault)", "misbehave"),
        ("overflow", 1, "rank 4997 overflowed its stack", "recurse"),
        ("exit", 1, "rank 4997 exited with code 7", "misbehave"),
        pytest.param("spin", 3, "rank 4997 computed for", "misbehave", marks=pytest.mark.full),
        ("epoll", 2, "uses epoll, which --real bootstrap cannot emulate", ""),
    ],
)
def test_a_rank_that_misbehaves(
    run: Runs, fault: str, exit_code: int, text: str, function: str
) -> None:
    ended = run(f"log-steps {fault}", 5000)
    assert (ended.exit_code, text in ended.error["what"]) == (exit_code, True)
    assert function in (ended.error["evidence"] or "")


@pytest.mark.alone
def test_profile_names_the_roots_function_and_the_pattern_of_messages(
    emucoll: Commands, library: Path, tmp_path: Path
) -> None:
    options = "--real", "bootstrap", "-np", "2048..32768", "--repeat", 1, "--out", tmp_path / "out"
    changes = {"SMALL_NCCL": "root-scans root-leaks log-steps"}
    result = emucoll("profile", "--library", library, *options, "--json", env=changes).document
    verdict = result["verdict"]
    assert (verdict["entity"], verdict["function"]) == ("root", "scanCheckIns")
    figures = {figure["phase"]: figure for figure in result["figures"]}
    assert figures["descriptors"]["at_target"] == pytest.approx(98304, rel=0.01)
    assert figures["connections"]["law"] == "log n"
    assert figures["connections"]["at_target"] == pytest.approx(2 + math.log2(98304), rel=0.05)
    assert figures["sleep"]["at_target"] == pytest.approx(98304 * 100e-6, rel=0.01)
    assert "scanCheckIns" in (tmp_path / "out" / "report.html").read_text()


@pytest.mark.full
@pytest.mark.parametrize(
    ("change", "metric"),
    [
        ("root-warns", "library.warnings: the root has something to say"),
        ("", None),
        ("root-scans", "root.cpu_s"),
        ("root-leaks", "library.root_descriptors"),
        ("root-sleeps", "formation_s"),
        ("one-way", "library.chain"),
        ("powers-of-two", "failed"),
    ],
)
def test_the_example_of_a_check_file(
    emucoll: Commands, tmp_path: Path, change: str, metric: str | None
) -> None:
    """Only its runs of the bootstrap are kept, since this library has nothing else."""
    text = (CHECKOUT / "examples" / "nccl-check" / "premerge.toml").read_text()
    text = text.replace("build/lib/libnccl_static.a", "small.a").replace("ci/build-library", "sh b")
    text = re.sub(r'\n *"library\.(channels|gpu_calls)".*', "", text)
    tables = re.split(r"^(?=\[\[)", text, flags=re.M)
    kept = "".join(table for table in tables if not re.search('at scale|all ranks"', table))
    sources = {source.name: source.read_text() for source in SOURCES.glob("*.c")}
    top = tmp_path / "repository"
    commit(top, {**sources, "check.toml": kept, "b.sh": BUILD_COMMAND, ".gitignore": "*.[oa]"})
    write(top, {"b.sh": f"FLAGS='-DCHANGES=\"{change}\"'\n{BUILD_COMMAND}"})
    result = emucoll("check", "check.toml", "--base", "HEAD", "--json", cwd=top).document
    failed = {gate["metric"] for gate in result["gates"] if gate["verdict"] != "pass"}
    assert metric in failed if metric else not failed
    assert any("16,384 for the root" in sentence for sentence in result["not_checked"])
