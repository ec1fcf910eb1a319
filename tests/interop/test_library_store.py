"""What NCCLX needs of `--library`: a store, threads and further libraries. A small library of our
own stands for it here, and `test_ncclx.py` runs the real one.
"""

import subprocess
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cli.conftest import emucoll as emucoll
from tests.interop.test_library_changes import Runs
from tests.repositories import commit, write
from tests.small_nccl import BUILD_COMMAND, SOURCES, build_small_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
CLUSTER = "h100-roce-98k"


def build_further_library(folder: Path, function: str = "furtherFunction") -> None:
    command = "cc", "-shared", "-fPIC", "-xc", "-", "-o", folder / "libfurther.so"
    subprocess.run(command, input=f"int {function}(void) {{ return 0; }}", text=True, check=True)


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("small-ncclx")
    build_further_library(folder)
    return build_small_nccl(folder, "-DAS_NCCLX")


@pytest.fixture(autouse=True)
def variables(library: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EMUCOLL_LINK", f"-L{library.parent} -lfurther")
    monkeypatch.setenv("NCCL_FASTINIT_MODE", "ring_hybrid")


@pytest.fixture
def run(emucoll: Commands, library: Path) -> Runs:
    return Runs(emucoll, library)


def test_the_verdict_names_ncclx_and_its_store(emucoll: Commands, library: Path) -> None:
    options = "--library", library, "--real", "bootstrap", "-np", 8
    text = emucoll("run", *options, env={"SMALL_NCCL": "store"}).out.decode()
    text = " ".join(text.replace("#", "").split())
    assert "ranks of NCCLX 2.99.0" in text
    assert "8 ranks and a store" in text
    assert "served 40 requests" in text
    assert "The root" not in text


@pytest.mark.full
@pytest.mark.parametrize("cluster", [CLUSTER, f"{CLUSTER}+store_read=180us"])
def test_the_store_and_two_threads_take_as_long_as_emulated_ranks(
    emucoll: Commands, run: Runs, cluster: str
) -> None:
    real = run("store two-threads", 512, "--cluster", cluster).document
    algorithms = "--formation", "tcpstore", "--allgather", "ring-bidir-headerless"
    options = "--world", "virtual", "--cluster", cluster, "--record-bytes", 16, "--json"
    ours = emucoll("run", "-np", 512, *algorithms, *options).document
    assert real["formation"]["seconds"] == pytest.approx(ours["formation"]["seconds"], rel=0.02)
    assert real["total_s"] == pytest.approx(ours["total_s"], rel=0.02)
    # Three round trips to the store come before the steps of the ring.
    assert real["library"]["bootstrap"]["chain"] == 6 + 256


def test_threads_share_the_bandwidth_of_their_rank(run: Runs) -> None:
    cluster = f"{CLUSTER}+bandwidth=10MB"
    options = "--ranks-per-host", 5, "--record-bytes", 32768, "--cluster", cluster
    one, two = (run(changes, 65, *options).document for changes in ("store", "store two-threads"))
    assert two["total_s"] == pytest.approx(one["total_s"], rel=0.05)


def test_only_threads_that_exist_at_once_are_limited(run: Runs) -> None:
    assert run("store brief-threads", 64).exit_code == 0
    leaked = run("store brief-threads leaked", 64)
    assert (leaked.exit_code, leaked.error["code"]) == (2, "cannot-emulate")


def test_failures_behind_threads_name_their_rank(run: Runs) -> None:
    hang = run("store two-threads stalls", 128).error
    assert (hang["code"], hang["rank"]) == ("hang", 125)
    assert "pass_on" in hang["evidence"]
    crash = run("store two-threads", 128, "--inject", "rank=5:crash@11ms").error
    assert (crash["code"], crash["rank"]) == ("library-error", 5)


def test_the_warnings_in_a_long_log_are_all_counted(run: Runs) -> None:
    ended = run("store long-log", 256, "--allgather", "none")
    assert "on 256 processes: every rank says this" in ended.warnings["nccl-warning"]


@pytest.mark.parametrize("real", ["all", "one"])
def test_a_mode_without_a_store_is_refused(run: Runs, real: str) -> None:
    ended = run("store", 32, real=real)
    assert (ended.exit_code, ended.error["code"]) == (2, "unsupported-option")
    assert "Use --real bootstrap" in ended.error["what"]


@pytest.mark.parametrize("real", ["all", pytest.param("bootstrap", marks=pytest.mark.full)])
def test_a_further_library_that_is_named_and_then_changed(
    run: Runs, real: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NCCL_FASTINIT_MODE")
    monkeypatch.setenv("EMUCOLL_LINK", f"-L {tmp_path} -lfurther")
    build_further_library(tmp_path)
    assert run("", 2, real=real).document["library"]["name"] == "NCCLX"
    build_further_library(tmp_path, "anotherFunction")
    ended = run("", 2, real=real)
    assert ended.exit_code == 2
    assert "furtherFunction" in str(ended.error)


@pytest.mark.parametrize(("value", "cause"), [("", "furtherFunction"), ("'", "quotation")])
def test_an_archive_that_lacks_a_library(
    run: Runs, value: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EMUCOLL_LINK", value)
    ended = run("store", 2)
    assert ended.exit_code == 2
    assert cause in str(ended.error)
    assert "EMUCOLL_LINK" in str(ended.error)


def test_a_profile_finds_the_store(emucoll: Commands, library: Path) -> None:
    options = "--real", "bootstrap", "--allgather", "none", "-np", "64..1024", "--repeat", 1
    changes = {"SMALL_NCCL": "store"}
    result = emucoll("profile", "--library", library, *options, "--json", env=changes).document
    assert result["verdict"]["entity"] == "store"
    figures = {figure["phase"]: figure for figure in result["figures"]}
    assert {figure["entity"] for figure in result["figures"]} == {"store"}
    assert figures["requests"]["at_target"] == pytest.approx(5 * 98304)


@pytest.mark.full
@pytest.mark.parametrize("change", ["harmless", "all-keys"])
def test_the_default_check(emucoll: Commands, tmp_path: Path, change: str) -> None:
    def script(changes: str) -> str:
        return f"FLAGS='-DAS_NCCLX -DCHANGES=\"store,{changes}\"'\n{BUILD_COMMAND}"

    sources = {source.name: source.read_text() for source in SOURCES.glob("*.c")}
    top = tmp_path / "repository"
    commit(top, {**sources, "b.sh": script(""), ".gitignore": "*.[oa]"})
    write(top, {"b.sh": script(change)})
    options = "--library", "small.a", "--build", "sh b.sh", "--base", "HEAD", "--target", 32768
    with emucoll.start("check", *options, "--json", cwd=top) as running:
        result = running.end(850).document
    if change == "harmless":
        assert (result["verdict"], result["evidence"]["largest_n"]) == ("pass", 32768)
        assert "Nothing after the bootstrap was checked." in result["evidence"]["verified"]
    else:
        assert (result["verdict"], result["evidence"]["largest_n"]) == ("fail", 1001)
        failed = {gate["metric"] for gate in result["gates"] if gate["verdict"] == "fail"}
        assert "library.chain" in failed
