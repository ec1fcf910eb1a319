"""The processes of a run are forked from its command, and have of that what they may have."""

import os
import signal
from pathlib import Path

import psutil
import pytest

from tests.cli.command import Commands, send
from tests.cli.test_faults import LONG_FORMATION

LOOKS = """
import os, random, sys
import numpy
from emucoll.formation.tcpstore import TcpStoreRing

class Looks(TcpStoreRing):
    async def form(self, rank, job):
        if rank.rank in (0, job.nranks - 1):
            heavy = {"scipy", "plotly", "jinja2"} & set(sys.modules)
            assert not heavy, f"loaded: {heavy}"
            assert "EMUCOLL_TOKEN" not in os.environ
            drawn = random.random(), numpy.random.random(), os.environ["MINE"], os.getcwd()
            with open(f"rank-{rank.rank}", "a") as file:
                print(*drawn, file=file)
        return await super().form(rank, job)
"""


@pytest.mark.full
@pytest.mark.parametrize("command", [("run",), ("sweep", "--repeat", 2, "--out", "swept")])
def test_workers_load_no_report_library_and_have_their_own_seeds(
    emucoll: Commands, tmp_path: Path, command: tuple[object, ...]
) -> None:
    (tmp_path / "sees.py").write_text(LOOKS)
    words = (*command, "-np", 4, "--formation", "sees:Looks", "--workers", 2, "--json")
    variables = {"MINE": "is here", "EMUCOLL_DIRECT": str(tmp_path)}
    with emucoll.start(*words, cwd=tmp_path, env=variables) as running:
        assert running.end().document["ok"]
    lines = [
        line for rank in (0, 3) for line in (tmp_path / f"rank-{rank}").read_text().splitlines()
    ]
    drawn = [number for line in lines for number in line.split()[:2]]
    assert len(set(drawn)) == len(drawn) == 2 * len(lines)
    assert {line.split(maxsplit=2)[2] for line in lines} == {f"is here {tmp_path}"}


NEVER_CLOSES = """
import os
from emucoll.formation.tcpstore import TcpStoreRing as Ring

log = open(f"{os.getpid()}.log", "w")
log.write("buffered")
"""


@pytest.mark.full
def test_a_file_that_a_users_module_never_closes_is_written(
    emucoll: Commands, tmp_path: Path
) -> None:
    """Without a user's module, processes end before the interpreter finalizes their objects."""
    (tmp_path / "logs.py").write_text(NEVER_CLOSES)
    options = {"cwd": tmp_path, "env": {"EMUCOLL_DIRECT": str(tmp_path)}}
    ended = emucoll("run", "-np", 4, "--formation", "logs:Ring", "--workers", 2, **options)
    assert ended.exit_code == 0, ended.err
    written = [file.read_text() for file in tmp_path.glob("*.log")]
    assert len(written) >= 3, "the command and both workers import it"
    assert set(written) == {"buffered"}


@pytest.mark.ci
def test_they_are_known_by_name_and_hold_nothing_of_the_commands(
    emucoll: Commands, tmp_path: Path
) -> None:
    with (tmp_path / "held").open("w") as held:
        held_on = {"pass_fds": [held.fileno()]}
        with emucoll.start("run", *LONG_FORMATION, **held_on) as running:
            pids = running.published_pids()
            command = psutil.Process(running.process.pid)
            (forking,) = command.children()
            assert {each.pid for each in forking.children()} == set(pids.values())
            running.until(lambda: all(comm(pid) == name for name, pid in pids.items()))
            holds = [pid for pid in running.processes() if has(pid, tmp_path / "held")]
            assert holds == [running.process.pid]
            groups = {os.getpgid(pid) for pid in running.processes()}
            assert len(groups) == len(pids) + 2
            assert len({os.getsid(pid) for pid in running.processes()}) == 1


def comm(pid: int) -> str:
    return Path(f"/proc/{pid}/comm").read_text().strip()


def has(pid: int, file: Path) -> bool:
    folder = Path(f"/proc/{pid}/fd")
    return any(os.path.realpath(each) == str(file) for each in folder.iterdir())


@pytest.mark.full
def test_where_there_are_threads_a_run_starts_an_interpreter(emucoll: Commands) -> None:
    """A fork would not take them along."""
    with emucoll.start("run", "-np", 4, "--json", env={"OPENBLAS_NUM_THREADS": "2"}) as running:
        assert running.end().document["ok"]


@pytest.mark.ci
def test_a_sweep_goes_on_when_what_forks_its_runs_was_killed(
    emucoll: Commands, tmp_path: Path
) -> None:
    """The run that it happens to fails; the next one starts an interpreter."""
    words = ("sweep", *LONG_FORMATION, "--repeat", 2, "--out", tmp_path / "swept", "--json")
    with emucoll.start(*words) as running:
        command = psutil.Process(running.process.pid)
        running.until(lambda: len(command.children(recursive=True)) > 2)
        (forking,) = command.children()
        send(forking.pid, signal.SIGKILL)
        running.until(lambda: any(map(is_interpreter, command.children())))
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert ended.exit_code == 130


def is_interpreter(process: psutil.Process) -> bool:
    """Is it one of its own that forks a run's processes?"""
    try:
        return b"processes.forkserver" in Path(f"/proc/{process.pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:  # it has ended since it was listed
        return False


@pytest.mark.ci
def test_a_command_that_was_started_with_sigchld_ignored(emucoll: Commands) -> None:
    """As some supervisors do it: who has ended is then told to nobody."""

    def ignore() -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    with emucoll.start("run", "-np", 4, "--json", "--quiet", preexec_fn=ignore) as running:
        ended = running.end()
    assert ended.document["ok"]
    assert "Traceback" not in ended.err
