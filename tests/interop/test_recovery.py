"""The faults that the search finds in torchrun and NVRx, and one of them with real processes."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.interop.fetch import FetchError, fetch_nvrx, fetch_safetensors, fetch_torch
from tests.interop.test_torch import emucoll, torch_path

__all__ = ["emucoll", "torch_path"]  # fixtures
pytestmark = pytest.mark.timeout(1800)


def document_of(emucoll: Commands, environment: dict[str, str], *arguments: object) -> Any:
    with emucoll.start(*arguments, "--json", env=environment, cwd=CHECKOUT) as running:
        return running.end(within_s=1500).document


@pytest.mark.ci
def test_a_replaced_node_waits_for_the_master_in_vain(emucoll: Commands, torch_path) -> None:
    document = document_of(
        emucoll,
        torch_path,
        *("run", "-np", 3, "--program", "examples.elastic_job:main", "--ranks-per-host", 1),
        *(
            "--world",
            "virtual",
            "--cluster",
            "h100-roce-98k",
            "--inject",
            "rank=1:crash@8s,back=1s",
        ),
    )
    calls = {call["rank"]: call["call"] for call in document["recovery"]["last_calls"]}
    assert document["error"]["code"] == "timeout"
    assert calls[1] == "get('torch.rendezvous.job.1/MASTER_ADDR')"


@pytest.mark.full
def test_the_search_finds_both_faults_of_torchrun(emucoll: Commands, torch_path) -> None:
    options = ("--program", "examples.elastic_job:main", "-np", 3, "--seeds", 0, "--back", "1s")
    violations = document_of(emucoll, torch_path, "ft", "fuzz", *options, "--budget", "20min")[
        "violations"
    ]
    evidence = [violation["error"]["evidence"] for violation in violations]
    assert any("nodes disagree on the master" in text for text in evidence)
    calls = (call for violation in violations for call in violation["recovery"]["last_calls"])
    waits = {
        (call["restarts"], call["call"]) for call in calls if "returned" not in call["outcome"]
    }
    assert (1, "get('torch.rendezvous.job.1/MASTER_ADDR')") in waits


WORKER = """
import os, pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
(folder / f"trains-{os.environ['GROUP_RANK']}").touch()
while not (folder / "peer-is-gone").exists():
    time.sleep(0.1)
sys.exit(1)
"""


@contextmanager
def real_agent(node: int, port: int, log: Path, environment: dict[str, str]) -> Iterator[Any]:
    options = ["--nnodes=2", "--max-restarts=5", "--rdzv-backend=c10d", "--rdzv-id=job"]
    options += [f"--rdzv-endpoint=127.0.0.1:{port}", f"--local-addr=127.0.0.{node + 1}"]
    options += [f"--rdzv-conf=is_host={int(node == 0)},read_timeout=30"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "worker.py", log.parent]
    environment = {**os.environ, **environment, "TMPDIR": str(log.parent)}
    with log.open("w") as file:
        agent = subprocess.Popen(command, cwd=log.parent, env=environment, stdout=file, stderr=file)
    try:
        yield agent
    finally:
        kill_node(agent)


def kill_node(agent: subprocess.Popen[bytes]) -> None:
    if agent.poll() is None:
        agent.send_signal(signal.SIGSTOP)  # so that it starts no further worker
        for worker in psutil.Process(agent.pid).children():
            with suppress(psutil.NoSuchProcess):
                worker.kill()
        agent.kill()
    agent.wait()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.full
def test_real_agents_fail_in_the_same_way(torch_path, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(WORKER)
    with socket.socket() as holder, ExitStack() as stack:
        # The agent can listen on this port, but no other test gets it on any address.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", 0))
        port = holder.getsockname()[1]

        def start(node: int, name: str) -> Any:
            return stack.enter_context(real_agent(node, port, tmp_path / name, torch_path))

        survivor, victim = start(0, "survivor.log"), start(1, "victim.log")
        wait_until(lambda: len(list(tmp_path.glob("trains-*"))) == 2)
        kill_node(victim)
        (tmp_path / "peer-is-gone").touch()
        replacement = start(1, "replacement.log")
        assert (survivor.wait(300), replacement.wait(300)) == (1, 1)
    assert "role_info/1" in (tmp_path / "survivor.log").read_text()
    assert "get(RendezvousStoreInfo.MASTER_ADDR_KEY)" in (tmp_path / "replacement.log").read_text()


def nvrx_environment(folder: Path, is_fixed: bool) -> dict[str, str]:
    """NVRx checks whether a round is open, and then opens it. The fix does that in one call."""
    nvrx, needs = fetch_nvrx()
    if is_fixed:
        nvrx = shutil.copytree(nvrx, folder / "fixed")
        file = nvrx / "nvidia_resiliency_ext/fault_tolerance/ft_rendezvous_barrier.py"
        source = file.read_text()
        for key in ("self.round_done_key", "next_round_done_key"):
            source = source.replace(f'store.set({key}, "0"', f'store.compare_set({key}, "", "0"')
        file.write_text(source)
    return {"PYTHONPATH": f"{fetch_torch()}:{nvrx}:{needs}"}


@pytest.mark.full
@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_pause_reopens_nvrxs_round_until_that_is_fixed(
    emucoll: Commands, tmp_path: Path, is_fixed: bool
) -> None:
    """The study `nvrx-search` tries all pauses."""
    try:
        environment = nvrx_environment(tmp_path, is_fixed)
    except FetchError as error:
        pytest.skip(str(error))
    job = "-np", 4, "--program", "examples.nvrx_job:main", "--ranks-per-host", 1
    pause = "--inject", "rank=1:pause@ft_rendezvous_barrier.py:665,back=5s"
    document = document_of(emucoll, environment, "run", *job, "--world", "virtual", *pause)
    assert document["ok"] if is_fixed else "RendezvousClosedError" in document["error"]["what"]


HOSTED = """
import os, time
from datetime import timedelta
from torch.distributed import TCPStore
def main(_, rank, world_size):
    time.sleep(5 * rank + 20 * int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = TCPStore(*address, is_master=rank == 0, timeout=timedelta(seconds=3))
    store.add("calls", 1)
    time.sleep(10)
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("faults", "is_ok"),
    [
        pytest.param(["rank=1:pause@add,back=10s"], False, marks=pytest.mark.ci),
        pytest.param(["rank=0:crash@1s,back=1s"], False, marks=pytest.mark.full),
        pytest.param(
            ["rank=0:crash@1s,back=1s", "rank=1:pause@1s,back=25s"], True, marks=pytest.mark.ci
        ),
    ],
)
def test_a_store_lives_only_while_its_rank_has_it_open(
    emucoll: Commands, torch_path, tmp_path: Path, faults: list[str], is_ok: bool
) -> None:
    (tmp_path / "hosted.py").write_text(HOSTED)
    document = document_of(
        emucoll,
        {"PYTHONPATH": f"{torch_path['PYTHONPATH']}:{tmp_path}"},
        *("run", "-np", 2, "--program", "hosted:main", "--world", "virtual"),
        *("--cluster", "h100-roce-98k", *(f"--inject={fault}" for fault in faults)),
    )
    assert document["ok"] if is_ok else "DistNetworkError" in document["error"]["what"]


SERVERS = """
import os
from datetime import timedelta
from torch.distributed import DistNetworkError, PrefixStore, TCPStore

def open_store(is_master, **options):
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    return TCPStore(*address, is_master=is_master, timeout=timedelta(seconds=2), **options)

def attempt(name, function):
    try:
        function()
        print("outcome:", name, "works")
    except DistNetworkError:
        print("outcome:", name, "fails")

def main(_, rank, world_size):
    if rank:
        return
    server, client = open_store(True), open_store(False)
    attempt("a second master", lambda: open_store(True))
    view, clone = PrefixStore("view", server), server.clone()
    del server
    attempt("a view", lambda: [client.add("n", 1) for _ in range(2)])
    del view
    attempt("only a clone", lambda: [client.add("n", 1) for _ in range(2)])
    first, second = (open_store(True, multi_tenant=True) for _ in range(2))
    del first
    attempt("the second tenant", lambda: [second.add("n", 1) for _ in range(2)])

def anything(returned):
    pass
"""


def outcomes_in(output: str) -> list[str]:
    return [line.partition("outcome: ")[2] for line in output.splitlines() if "outcome: " in line]


@pytest.mark.full
def test_a_server_lives_as_long_as_pytorchs(emucoll: Commands, torch_path, tmp_path: Path) -> None:
    (tmp_path / "servers.py").write_text(SERVERS)
    environment = {"PYTHONPATH": f"{torch_path['PYTHONPATH']}:{tmp_path}"}
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(unused.getsockname()[1])}
    command = [sys.executable, "-c", "import servers; servers.main(None, 0, 1)"]
    real = subprocess.run(
        command, env=environment | address, capture_output=True, text=True, check=True
    )
    emulated = emucoll(
        *("run", "-np", 2, "--program", "servers:main", "--invariant", "servers:anything"),
        *("--world", "virtual", "--cluster", "h100-roce-98k"),
        env=environment,
        cwd=CHECKOUT,
    )
    assert emulated.exit_code == 0, emulated.err
    assert outcomes_in(emulated.err) == outcomes_in(real.stdout)
    assert [outcome.split()[-1] for outcome in outcomes_in(real.stdout)] == ["fails", "works"] * 2


SAVING = """
import os, numpy
from safetensors.numpy import load_file, save_file

def main(store, rank, world_size):
    if rank == 0:
        if os.path.exists("model.safetensors"):
            load_file("model.safetensors")
        save_file({"weight": numpy.ones(100)}, "model.safetensors", metadata={"step": "1"})
"""


@pytest.mark.full
@pytest.mark.parametrize(("version", "writes_in_place"), [("0.7.0", True), ("0.8.0", False)])
def test_a_save_of_safetensors_is_torn_if_the_library_writes_in_place(
    emucoll: Commands, tmp_path: Path, version: str, writes_in_place: bool
) -> None:
    try:
        environment = {"PYTHONPATH": f"{fetch_safetensors(version)}:{CHECKOUT}"}
    except FetchError as error:
        pytest.skip(str(error))
    (folder := tmp_path / "job").mkdir()
    (folder / "saving.py").write_text(SAVING)
    save = [sys.executable, "-c", "import saving; saving.main(None, 0, 1)"]
    subprocess.run(save, env=environment, cwd=folder, check=True)
    os.link(folder / "model.safetensors", tmp_path / "first")
    subprocess.run(save, env=environment, cwd=folder, check=True)
    assert (folder / "model.safetensors").samefile(tmp_path / "first") == writes_in_place

    search = ("ft", "fuzz", "--program", "saving:main", "-np", 2, "--seeds", 0)
    assert emucoll(*search, env=environment, cwd=folder).exit_code == writes_in_place
