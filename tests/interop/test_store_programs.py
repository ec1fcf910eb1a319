"""A program's store beside PyTorch's, and PyTorch's own start-up code as programs."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.interop.test_torch import emucoll, run_torch, torch_path

__all__ = ["emucoll", "torch_path"]  # fixtures
pytestmark = [pytest.mark.ci, pytest.mark.timeout(1800)]

SESSION = Path(__file__).with_name("store_session.py")
VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")
MAX_BYTES_PER_RANK = 24 * 1024
Session = dict[str, Any]


@pytest.fixture(
    scope="module", params=["virtual", pytest.param("sockets torch", marks=pytest.mark.full)]
)
def session(
    request: pytest.FixtureRequest,
    torch_path: dict[str, str],
    tmp_path_factory: pytest.TempPathFactory,
) -> Session:
    folder = tmp_path_factory.mktemp("session")
    environment = {
        "PYTHONPATH": f"{CHECKOUT}:{torch_path['PYTHONPATH']}",
        "OUTCOMES": str(folder / "outcomes.json"),
        "EMUCOLL_DIRECT": str(folder),
    }
    worlds = request.param.split()
    run_torch(SESSION, environment, folder / "session.json", *worlds, timeout_s=1500)
    return json.loads((folder / "session.json").read_text())


def run_program(
    emucoll: Commands, environment: dict[str, str], program: str, *flags: object, **popen: Any
) -> dict[str, Any]:
    arguments = ("run", "--program", program, *flags, "--json")
    with emucoll.start(*arguments, env=environment, **popen) as running:
        document = running.end(within_s=1500).document
    assert document["ok"], document["error"]
    return document


def calls_of(calls: list[dict[str, Any]], operation: str, count: str = "calls") -> int:
    return sum(call[count] for call in calls if call["operation"] == operation)


@pytest.mark.full
def test_the_cases_reach_pytorchs_store(session: Session) -> None:
    """A mistake in a case would raise the same exception on both sides."""
    raised = {text.split()[1] for text in session["real"].values() if text.startswith("raises")}
    assert {name.rpartition(".")[2] for name in raised} == {
        *("DistStoreError", "QueueEmptyError", "DistNetworkError"),
        *("TypeError", "ValueError", "AttributeError", "RuntimeError", "NotImplementedError"),
    }


def test_every_call_has_the_outcome_that_it_has_in_pytorch(session: Session) -> None:
    for world, outcomes in session["programs"].items():
        assert outcomes == session["real"], world


@pytest.mark.full
@pytest.mark.parametrize("session", ["virtual"], indirect=True)
def test_torch_may_be_imported_inside_main(
    session: Session, emucoll: Commands, torch_path: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "late.py").write_text(
        "def main(store, rank, world_size):\n"
        "    from tests.interop import store_calls\n"
        "    store_calls.main(store, rank, world_size)\n"
    )
    outcomes = tmp_path / "outcomes.json"
    environment = {
        "PYTHONPATH": f"{CHECKOUT}:{torch_path['PYTHONPATH']}",
        "OUTCOMES": str(outcomes),
        "EMUCOLL_DIRECT": str(outcomes.parent),
    }
    run_program(emucoll, environment, "late:main", "-np", 1, *VIRTUAL, cwd=tmp_path)
    assert json.loads(outcomes.read_text()) == session["real"]


def test_a_refusal_names_the_call_the_rank_and_the_line(session: Session) -> None:
    for name, refusal in session["refusals"].items():
        error = refusal["error"]
        assert (refusal["exit_code"], error["rank"]) == (1, 1), name
        assert "cannot be emulated" in error["evidence"]
        assert refusal["expected"] in error["evidence"]
        assert f"store_refusals.py:{refusal['line']} " in error["evidence"]


@pytest.mark.full
def test_a_refusal_over_sockets(emucoll: Commands, torch_path: dict[str, str]) -> None:
    flags = ("-np", 2, "--workers", 1, "--program", "tests.interop.store_refusals:main", "--json")
    with emucoll.start("run", *flags, env=torch_path | {"REFUSED": "function"}) as running:
        ended = running.end()
    assert (ended.exit_code, ended.error["rank"]) == (1, 1)
    assert "handing a store to a C++ function" in ended.error["evidence"]


HANDS_OVER_A_SOCKET = """
import os, socket
from torch.distributed import TCPStore

def main(_store, rank, world_size):
    address, fd = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), None
    if rank == 0:
        listener = socket.socket()
        listener.bind(address)
        listener.listen()
        fd = listener.fileno()
    store = TCPStore(*address, world_size, rank == 0, use_libuv=False, master_listen_fd=fd)
    store.set(str(rank), str(rank))
    assert [int(store.get(str(peer))) for peer in range(world_size)] == list(range(world_size))
"""


@pytest.mark.full
@pytest.mark.parametrize("world", [("--workers", 1), VIRTUAL], ids=["sockets", "virtual"])
def test_a_store_on_a_bound_socket_as_in_vllm(
    emucoll: Commands, torch_path: dict[str, str], tmp_path: Path, world: tuple[object, ...]
) -> None:
    (tmp_path / "stateless.py").write_text(HANDS_OVER_A_SOCKET)
    document = run_program(emucoll, torch_path, "stateless:main", "-np", 3, *world, cwd=tmp_path)
    assert calls_of(document["program"]["calls"], "socket") == 0


def test_pytorch_works_as_before_after_the_runs(session: Session) -> None:
    assert session["real afterwards"] == session["real"]
    assert session["classes are restored"]
    assert session["sum with gloo"] == 3.0


def test_the_barrier_makes_the_requests_of_real_processes(session: Session) -> None:
    real = session["real barrier"]
    assert len(real) == 2 * 8 + 1
    sent_bytes = sum(len(bytes.fromhex(request)) for request in real)
    for world, counts in session["barrier"].items():
        assert counts == [len(real), len(real), sent_bytes], world
    if "sockets" in session["barrier"]:
        assert session["emulated barrier"] == real


def test_the_rendezvous_of_nodes_that_share_a_host(session: Session) -> None:
    """The example itself asserts that the ranks differ, with one `add` for each node."""
    assert calls_of(session["rendezvous"], "add") == 8


@pytest.mark.full
@pytest.mark.parametrize("store", ["builtin", "torch"])
def test_the_rendezvous_over_sockets(
    emucoll: Commands, torch_path: dict[str, str], store: str
) -> None:
    flags = ("-np", 6, "--ranks-per-host", 1, "--workers", 2, "--store", store)
    document = run_program(emucoll, torch_path, "examples.torchrun_rendezvous:main", *flags)
    assert calls_of(document["program"]["calls"], "add") == 6


@pytest.mark.full
@pytest.mark.parametrize("is_charged", [False, True])
def test_the_rendezvous_of_96_nodes(
    emucoll: Commands, torch_path: dict[str, str], is_charged: bool
) -> None:
    flags = ("-np", 96, "--ranks-per-host", 1, *VIRTUAL, *["--charge-cpu"] * is_charged)
    document = run_program(emucoll, torch_path, "examples.torchrun_rendezvous:main", *flags)
    calls = document["program"]["calls"]
    assert calls_of(calls, "add") == 96
    # Each node sets the initial state and joins. It loses races only while its own code takes time.
    assert (calls_of(calls, "compare_set") > 4 * 96) is is_charged


@pytest.mark.full
@pytest.mark.parametrize(
    ("n", "world"), [(10_000, ("--workers", 2)), (98_304, VIRTUAL)], ids=["sockets", "virtual"]
)
def test_the_barrier_at_scale(
    emucoll: Commands, torch_path: dict[str, str], n: int, world: tuple[object, ...]
) -> None:
    small, large = (
        run_program(emucoll, torch_path, "examples.elastic_barrier:main", "-np", size, *world)
        for size in (8, n)
    )
    assert large["work"]["store"]["requests"] == 2 * n + 1
    part = "simulation" if world is VIRTUAL else "memory"
    bytes_per_rank = (large[part]["peak_rss_bytes"] - small[part]["peak_rss_bytes"]) / (n - 8)
    print(f"{bytes_per_rank / 1024:.1f} KiB a rank")
    assert 0 < bytes_per_rank <= MAX_BYTES_PER_RANK
