"""Ctrl-C and SIGTERM, whenever they come: exit 130, soon, with a document, and nothing left."""

import asyncio
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from emucoll.harness import api
from emucoll.harness.runtime.tcp.controller import Controller
from tests.cli.command import Commands, Ended, Running, send
from tests.cli.test_faults import GATHERING, LONG_ALLGATHER, LONG_FORMATION, forming, gathering
from tests.repositories import write

SOON_S = 4.0
"""Less than the time after which a process that does not stop is killed."""

BOTH = (signal.SIGINT, signal.SIGINT)
Moment = Callable[[Running], bool]


def importing(running: Running) -> bool:
    """Is the command still importing what it needs?"""
    return "numpy" in Path(f"/proc/{running.process.pid}/maps").read_text()


def starting(running: Running) -> bool:
    """Has it started a process of its run, beside the one that forks them, but not all?"""
    return len(running.processes()) > 2


@pytest.mark.ci
@pytest.mark.alone
@pytest.mark.parametrize(
    ("signals", "flags", "moment", "doing"),
    [
        ((signal.SIGINT,), ("-np", 64), importing, "interrupted"),
        (BOTH, ("-np", 64), importing, "interrupted"),
        ((signal.SIGTERM,), ("-np", 64), importing, "interrupted"),
        ((signal.SIGINT,), ("-np", 64, "--workers", 48), starting, "the processes were starting"),
        (BOTH, ("-np", 64, "--workers", 48), starting, "the processes were starting"),
        ((signal.SIGINT,), LONG_FORMATION, forming, "the ring was forming"),
        ((signal.SIGTERM,), LONG_FORMATION, forming, "the ring was forming"),
        ((signal.SIGINT,), LONG_ALLGATHER, gathering, GATHERING),
        (BOTH, LONG_ALLGATHER, gathering, GATHERING),
    ],
)
def test_a_signal_ends_a_run_soon_in_every_stage(
    emucoll: Commands,
    signals: tuple[signal.Signals, ...],
    flags: tuple[object, ...],
    moment: Moment,
    doing: str,
) -> None:
    with emucoll.start("run", *flags, "--json") as running:
        running.until(lambda: moment(running))
        for number in signals:
            send(running.process.pid, number)
        began = time.monotonic()
        ended = running.end()
        assert time.monotonic() - began < SOON_S
    assert ended.exit_code == 130
    assert ended.error["what"].startswith("interrupted")
    assert re.search(doing, ended.error["what"])
    assert "Traceback" not in ended.err


@pytest.mark.ci
def test_interrupted_as_soon_as_the_processes_are_known(emucoll: Commands) -> None:
    with emucoll.start("run", *LONG_FORMATION) as running:
        running.published_pids()
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert ended.exit_code == 130
    assert "FAILED: interrupted while" in ended.err
    assert "FAILED: interrupted while" in ended.out.decode()


def test_one_that_comes_while_an_object_is_finalized_counts() -> None:
    """Python reports an exception there, and goes on."""
    code = (
        "import os, signal, sys, time\n"
        "from emucoll.harness.cli import commands, main\n"
        "class Finalized:\n"
        "    def __del__(self):\n"
        "        os.kill(os.getpid(), signal.SIGINT)\n"
        "commands.run_command = lambda: [Finalized() and None, time.sleep(90)]\n"
        "main.main()\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60)
    assert done.returncode == 130


@pytest.mark.ci
def test_one_that_comes_during_an_import_waits_for_its_end(
    emucoll: Commands, tmp_path: Path
) -> None:
    """Half an import can't be done again, and what tells of the end may need it."""
    (tmp_path / "slow.py").write_text(
        "import os, signal\n"
        "os.kill(os.getpid(), signal.SIGINT)\n"
        "import json.tool\n"
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "open('imported', 'w').close()\n"
    )
    flags = ("-np", 4, "--formation", "slow:TcpStoreRing", "--start-skew", "ranks:1=30s")
    direct = {"EMUCOLL_DIRECT": str(tmp_path)}
    with emucoll.start("run", *flags, "--json", cwd=tmp_path, env=direct) as running:
        ended = running.end()
    assert (tmp_path / "imported").exists()
    assert (ended.exit_code, ended.document["schema"]) == (130, "emucoll.run/1")
    assert "Traceback" not in ended.err


AWKWARD_MOMENTS = {
    "deferred by an import, and then postponed": """
def run_command():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    import interrupting
    with postpone_signals():
        signal.sigwait([signal.SIGALRM])
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
        signal.raise_signal(signal.SIGALRM)
    sys.exit(0)
""",
    "as a redirection ends": """
def run_command():
    with contextlib.redirect_stdout(sys.stderr):
        interrupt_at(contextlib.redirect_stdout.__exit__)
""",
    "before the controller's first step": """
def run_command():
    interrupt_at(asyncio.Handle._run)
    run_controller(lambda: asyncio.sleep(0))
""",
}
INTERRUPTED_COMMAND = """
import asyncio, contextlib, signal, sys
from emucoll.harness.cli import commands, main
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.runtime.processes.supervisor import run_controller

def interrupt_at(function):
    def on_event(frame, event, argument):
        if frame.f_code is function.__code__:
            sys.setprofile(None)
            signal.raise_signal(signal.SIGINT)
    sys.setprofile(on_event)

commands.run_command = run_command
main.main()
"""


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("moment", AWKWARD_MOMENTS)
def test_a_signal_at_an_awkward_moment_gives_a_document(moment: str, tmp_path: Path) -> None:
    (tmp_path / "interrupting.py").write_text("import signal; signal.raise_signal(signal.SIGINT)")
    command = sys.executable, "-c", AWKWARD_MOMENTS[moment] + INTERRUPTED_COMMAND, "run", "--json"
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60)
    ended = Ended(done.returncode, done.stdout, done.stderr.decode())
    assert (ended.exit_code, ended.err) == (130, "")
    assert ended.error["what"].startswith("interrupted")


@pytest.mark.ci
def test_doctor_interrupted(emucoll: Commands) -> None:
    with emucoll.start("doctor", "-np", 64, "--json") as running:
        running.until(lambda: importing(running))
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert (ended.exit_code, ended.document["schema"]) == (130, "emucoll.doctor/1")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("heard", [True, False])
def test_interrupted_when_a_run_is_over_what_it_is_part_of_ends(
    monkeypatch: pytest.MonkeyPatch, heard: bool
) -> None:
    """The run has nobody left to interrupt; a sweep would go on with its next. Its event loop may
    still hear of the signal, or not.
    """
    run = Controller._supervise

    async def interrupted(self: Controller, deadline_s: float) -> None:
        await run(self, deadline_s)
        signal.raise_signal(signal.SIGINT)
        while heard and not self.interrupted_late:
            await asyncio.sleep(0.001)

    monkeypatch.setattr(Controller, "_supervise", interrupted)
    with pytest.raises(KeyboardInterrupt):
        api.run(api.Spec(nranks=2))


def contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


@pytest.mark.parametrize(
    ("line", "signalled_call"),
    [
        ("run -np 2 --world virtual --cluster ethernet-64", 1),
        ("run -np 2 --world virtual --cluster ethernet-64 --repeat 3", 2),
        pytest.param("profile --target 4096", 1, marks=pytest.mark.ci),
    ],
)
def test_an_earlier_result_outlasts_an_interrupted_command(
    emucoll: Commands, tmp_path: Path, line: str, signalled_call: int
) -> None:
    (tmp_path / "mine.py").write_text(
        "import ctypes, os, signal\n"
        "def main(store, rank, world_size):\n"
        "    if rank == 0:\n"
        "        with open('direct/calls', 'a') as file:\n"
        "            file.write('x')\n"
        f"        if os.path.getsize('direct/calls') == {signalled_call}:\n"
        "            ctypes.CDLL(None).kill(os.getpid(), signal.SIGINT)\n"
        "    for _ in range(2000):\n"
        "        store.add('count', 1)\n"
    )
    names = ("result.json", "report.html", "target.svg", "largest-run/result.json", "notes.txt")
    write(tmp_path / "out", dict.fromkeys(names, '{"schema": "emucoll.run/1"}'))
    earlier = contents(tmp_path / "out")
    (tmp_path / "direct").mkdir()
    options = {"cwd": tmp_path, "env": {"EMUCOLL_DIRECT": "direct"}}
    ended = emucoll(*line.split(), "--program", "mine:main", "--out", "out", **options)
    assert ended.exit_code == 130, ended.err
    assert "keeps its earlier result" in ended.err
    now = contents(tmp_path / "out")
    assert {name: now[name] for name in now if not name.startswith("interrupted/")} == earlier
