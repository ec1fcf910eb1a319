"""The processes of a run, and the one from which they are forked."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO

import psutil
import pytest

from emucoll.errors import HarnessError
from emucoll.harness import api
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime.processes.children import FORK_SERVER_NAME, Launcher, Process
from emucoll.harness.runtime.tcp.loopback import run

NOBODY = "tcp://127.0.0.1:1"


def script(folder: Path, text: str) -> str:
    """A Python that does this first."""
    path = folder / "python"
    path.write_text(text.format(python=sys.executable))
    path.chmod(0o755)
    return str(path)


async def start(launcher: Launcher, *names: str, endpoint: str = NOBODY) -> list[Process]:
    """One after another, as the controller does it."""
    return [await launcher.start(name, endpoint, "token") for name in names]


async def end(launcher: Launcher, processes: Iterable[Process]) -> None:
    """Whatever came of them."""
    for process in processes:
        process.kill()
        await process.wait_or_kill(60)
    launcher.close()


@pytest.mark.parametrize(
    ("python", "message"),
    [
        ("/no/python", "the processes of the run could not be started: No such file"),
        ("/bin/false", "store could not be started: the fork server exited with code 1"),
    ],
)
def test_a_failed_start_gives_the_reason(
    monkeypatch: pytest.MonkeyPatch, python: str, message: str
) -> None:
    monkeypatch.setattr(sys, "executable", python)
    with pytest.raises(HarnessError, match=message):
        asyncio.run(started_and_ended("store", "worker 0"))


async def started_and_ended(*names: str) -> None:
    launcher = Launcher()
    try:
        await end(launcher, await start(launcher, *names))
    finally:
        launcher.close()


@pytest.mark.ci
def test_exit_codes_are_reported() -> None:
    assert asyncio.run(codes_of_signals()) == (-signal.SIGKILL, -signal.SIGTERM)


async def codes_of_signals() -> tuple[int, int]:
    """Of a store that was killed, and of a worker that was ended."""
    launcher = Launcher()
    with socket.create_server(("127.0.0.1", 0)) as silent:  # refused, they would end by themselves
        endpoint = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        store, worker = await start(launcher, "store", "worker 0", endpoint=endpoint)
        store.kill()
        os.kill(worker.pid, signal.SIGTERM)
        assert await store.wait_or_kill(60) and await worker.wait_or_kill(60)
    launcher.close()
    return await store.wait(), await worker.wait()


@pytest.mark.ci
def test_one_more_can_be_started_while_others_run() -> None:
    asyncio.run(one_more())


async def one_more() -> None:
    launcher = Launcher()
    store, lost = await start(launcher, "store", "worker 0")
    lost.kill()
    assert await lost.wait_or_kill(60)
    (again,) = await start(launcher, "worker 0")
    assert again.pid != lost.pid
    assert psutil.Process(again.pid).parent() == psutil.Process(store.pid).parent()
    await end(launcher, [store, again])


@pytest.mark.full
def test_processes_are_killed_when_the_fork_server_is_lost() -> None:
    code, alive = asyncio.run(lost())
    assert (code, alive) == (-signal.SIGKILL, [])


async def lost() -> tuple[int, list[psutil.Process]]:
    """A worker's exit code, and who is left."""
    launcher = Launcher()
    (worker,) = await start(launcher, "worker 0")
    process = psutil.Process(worker.pid)
    process.parent().kill()
    assert await worker.wait_or_kill(60)
    assert launcher.lost is not None
    assert launcher.lost.process == FORK_SERVER_NAME
    launcher.close()
    return await worker.wait(), psutil.wait_procs([process], timeout=60)[1]


def test_start_fails_after_the_fork_server_is_lost() -> None:
    with pytest.raises(HarnessError, match="the fork server was ended by SIGKILL"):
        asyncio.run(one_more_when_it_has_gone())


async def one_more_when_it_has_gone() -> None:
    launcher = Launcher()
    (first,) = await start(launcher, "worker 0")
    try:
        forking = psutil.Process(first.pid).parent()
        assert forking is not None
        forking.kill()
        await first.wait()
        async with asyncio.timeout(60):
            await launcher.start("worker 1", NOBODY, "token")
    finally:
        await end(launcher, [first])


def test_a_cancelled_start_leaves_no_process() -> None:
    asyncio.run(cancel_a_start())


async def cancel_a_start() -> None:
    launcher = Launcher()
    starting = asyncio.create_task(start(launcher, "store"))
    while launcher._fork_server is None:
        await asyncio.sleep(0)
    launcher.cancel_start()
    with pytest.raises(HarnessError, match=r"store could not be started"):
        await starting
    assert not psutil.pid_exists(launcher._fork_server.pid)
    launcher.close()


@pytest.mark.ci
def test_closing_the_launcher_kills_its_processes() -> None:
    pids = asyncio.run(abandoned())
    assert not any(map(psutil.pid_exists, pids))


async def abandoned() -> list[int]:
    """Those that had been forked."""
    launcher = Launcher()
    processes = await start(launcher, "store", *(f"worker {index}" for index in range(20)))
    launcher.close()
    for process in processes:
        process.record_exit(-signal.SIGKILL)
        await process.wait_or_kill(60)
    return [process.pid for process in processes]


LATE = """#!{python}
import runpy, socket, sys, time
class Late(socket.socket):
    forked = 0
    def sendall(self, data):
        Late.forked += data.startswith(b"forked")
        if Late.forked == 3:
            time.sleep(0.5)
        super().sendall(data)
socket.socket = Late
sys.argv = sys.argv[3:]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""


@pytest.mark.full
def test_a_run_is_not_over_before_its_processes_are_known(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The last worker's process id is told so late that all ranks could be done long before."""
    monkeypatch.setattr(sys, "executable", script(tmp_path, LATE))
    spec = api.spec(np=8, allgather="ring", workers=2, deadline="30s")
    known: list[dict[str, int]] = []
    result = run(spec, Silent(), known.append)
    assert (result.error, result.ok) == (None, True)
    assert [list(pids) for pids in known] == [["store", "worker 0", "worker 1"]]


FEW = """#!{python}
import errno, os, runpy, sys
left, fork = [1, 2], os.fork
def fork_a_few():
    if not left:
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    left.pop()
    return fork()
os.fork = fork_a_few
sys.argv = sys.argv[3:]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""


def test_too_many_processes_leave_none_and_say_why(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sys, "executable", script(tmp_path, FEW))
    pids: dict[str, int] = {}
    monkeypatch.setattr(Process, "__init__", recording_pids(pids))
    result = api.run(api.spec(np=8, workers=2))
    assert result.error is not None
    message = "worker 1 could not be started: Resource temporarily unavailable"
    assert message in result.error.what
    assert list(pids) == ["store", "worker 0"]
    assert not any(map(psutil.pid_exists, pids.values()))


def recording_pids(pids: dict[str, int]) -> Callable[[Process, str, int, IO[bytes]], None]:
    """What makes a Process, and notes its id."""
    make = Process.__init__

    def noted(self: Process, name: str, pid: int, log: IO[bytes]) -> None:
        pids[name] = pid
        make(self, name, pid, log)

    return noted
