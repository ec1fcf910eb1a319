"""Code that needs too much memory is stopped at emucoll's limit, which is no failure of its own."""

import math
import subprocess
import sys
from pathlib import Path
from types import FrameType

import pytest

from emucoll import api
from emucoll.guard import Guard
from tests.cli.command import Commands

pytestmark = pytest.mark.ci
full = pytest.mark.full

LIMIT = {"EMUCOLL_MEMORY_GIB": "0.6"}
OWN = """\
import itertools
import mmap
import subprocess
import sys

import numpy as np

from emucoll.formation.tcpstore import TcpStoreRing

def slowly():
    kept = []
    while True: kept.append(str(len(kept)) * 2000)  # slowly

def at_once():
    return b"x" * 2**40  # at_once

def program(store, rank, n):
    slowly()

def hides_error(store, rank, n):
    try:
        at_once()
    except MemoryError as error:
        raise RuntimeError("no table") from error

def one_buffer(store, rank, n):
    b"x" * 2**31  # one_buffer

def shared_buffer(store, rank, n):
    np.frombuffer(mmap.mmap(-1, 2**31), np.uint8).fill(1)  # shared_buffer

def many_objects(store, rank, n):
    list(map(bytearray, itertools.repeat(2**11, 2**20)))  # many_objects

def goes_on(store, rank, n):
    try:
        many_objects(store, rank, n)
    except MemoryError:
        pass

def reserves(store, rank, n):
    tables = [np.zeros(2**30, np.uint8) for _ in range(4)]
    store.barrier("reserved", n)

def child_reserves(store, rank, n):
    code = "import mmap; mmap.mmap(-1, 2**32, flags=mmap.MAP_PRIVATE)"
    subprocess.run([sys.executable, "-c", code], check=True)

def maps_file(store, rank, n):
    with open("table", "rb") as file:
        tables = [mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) for _ in range(64)]
    for table in tables:
        sum(table[start] for start in range(0, len(table), 4096))

def speaks_of_memory(store, rank, n):
    raise RuntimeError("cannot allocate memory for a window")

def raises_memory_error(store, rank, n):
    raise MemoryError("the pool has no slot left")

class Formation(TcpStoreRing):
    async def form(self, rank, job):
        at_once()

async def allgather(comm):
    slowly()

def table_of(rank, n):
    return rank.to_bytes(4).ljust(1000 * n)  # table_of

async def gather(comm, table):
    parent = (comm.rank - 1) // 4
    children = range(4 * comm.rank + 1, min(4 * comm.rank + 5, comm.nranks))
    for child in children:
        await comm.recv(child)
    if comm.rank:
        await comm.sendrecv(parent, comm.have)
    for child in children:
        await comm.send(child, comm.have)

async def own_tables(comm):
    await gather(comm, table_of(comm.rank, comm.nranks))

async def no_table(comm):
    await gather(comm, None)
"""
TARGET = 2048
"""The tables of so many ranks take 4 GB."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "own.py").write_text(OWN)
    return tmp_path


def line_of(function: str) -> str:
    [number] = [n for n, line in enumerate(OWN.splitlines(), 1) if line.endswith(f"# {function}")]
    return f"own.py:{number}"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "function"),
    [
        ("run -np 8 --world virtual --program own:hides_error", "at_once"),
        ("run -np 8 --program own:program", "slowly"),
        ("run -np 1 --world virtual --program own:one_buffer", "one_buffer"),
        ("run -np 1 --world virtual --program own:many_objects", "many_objects"),
        ("run -np 1 --program own:shared_buffer", "shared_buffer"),
        pytest.param("profile --program own:one_buffer", "one_buffer", marks=full),
        pytest.param("run -np 8 --world virtual --program own:program", "slowly", marks=full),
        pytest.param("run -np 8 --formation own:Formation", "at_once", marks=full),
        pytest.param("run -np 8 --allgather own:allgather", "slowly", marks=full),
        pytest.param("project -np 64 --formation own:Formation", "at_once", marks=full),
        pytest.param("profile --program own:program", "slowly", marks=full),
        ("sweep -np 8,16 --allgather own:allgather", "slowly"),
    ],
)
def test_endless_allocation_is_stopped_at_its_line(
    emucoll: Commands, folder: Path, command: str, function: str
) -> None:
    ended = emucoll(*command.split(), "--json", cwd=folder, env=LIMIT)
    assert ended.exit_code == 4
    limit = "614.4 MiB" if command.startswith("project") else "0.6 GiB"
    assert line_of(function) in ended.out.decode() and f"{limit} of memory" in ended.out.decode()


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "exit_code"),
    [
        ("reserves", 0),
        ("child_reserves", 0),
        ("maps_file", 0),
        ("speaks_of_memory", 1),
        ("raises_memory_error", 1),
        ("goes_on", 4),
    ],
)
def test_only_memory_in_use_counts_and_no_words_do(
    emucoll: Commands, folder: Path, program: str, exit_code: int
) -> None:
    (folder / "table").write_bytes(bytes(2**24))
    flags = "-np", 2, "--world", "virtual", "--program", f"own:{program}"
    assert emucoll("run", *flags, cwd=folder, env=LIMIT).exit_code == exit_code


@pytest.mark.full
def test_the_python_api_survives_a_call_that_fills_the_memory(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    monkeypatch.setenv("EMUCOLL_MEMORY_GIB", "0.6")
    result = api.run(api.spec(np=1, world="virtual", program="own:one_buffer"))
    assert result.exit_code == 4 and line_of("one_buffer") in result.error.what


def test_an_allocation_at_import_is_stopped(emucoll: Commands, folder: Path) -> None:
    (folder / "eager.py").write_text("import own\nown.slowly()\nmain = own.program\n")
    ended = emucoll("run", "-np", 8, "--program", "eager:main", "--json", cwd=folder, env=LIMIT)
    assert ended.error["code"] == "over-limit" and line_of("slowly") in ended.error["what"]


def test_a_sweep_ranks_the_others_if_one_design_needs_too_much_memory(
    emucoll: Commands, folder: Path
) -> None:
    flags = "-np", 8, "--world", "virtual", "--target", TARGET, "--json"
    allgathers = "own:own_tables,own:no_table"
    ended = emucoll("sweep", *flags, "--allgather", allgathers, cwd=folder, env=LIMIT)
    standings = {each["of"].split()[-1]: each for each in ended.document["ranking"]}
    stopped, small = standings["own:own_tables"], standings["own:no_table"]
    assert line_of("table_of") in stopped["unfinished"] and stopped["failure"] is None
    assert "fewer ranks" in stopped["unfinished"] and "cache" not in stopped["unfinished"]
    assert (small["nranks"], small["unfinished"]) == (TARGET, None) and small["is_best"]


@full
def test_a_profile_suggests_no_run_that_would_be_stopped(emucoll: Commands, folder: Path) -> None:
    flags = "--allgather", "own:own_tables", "--target", 8 * TARGET
    text = emucoll("profile", *flags, cwd=folder, env=LIMIT).out.decode()
    assert "EMUCOLL_MEMORY_GIB" in text and "emucoll run" not in text


@pytest.mark.sampled
@pytest.mark.parametrize("value", ["lots", "0", "nan"])
def test_a_limit_that_is_no_amount_is_refused(emucoll: Commands, folder: Path, value: str) -> None:
    flags = "-np", 8, "--world", "virtual", "--allgather", "own:no_table", "--json"
    ended = emucoll("run", *flags, cwd=folder, env={"EMUCOLL_MEMORY_GIB": value})
    assert ended.exit_code == 2 and "EMUCOLL_MEMORY_GIB" in ended.error["what"]


def test_a_refused_allocation_is_known_after_the_memory_was_freed() -> None:
    """Ranks that got their tables can return before the one that got none fails."""
    program = """
from emucoll.errors import OverLimit
from emucoll.guard import guarded, stop_if_out_of_memory

try:
    with guarded(max_bytes=2**29):
        stop_if_out_of_memory(AssertionError())
        print("the code has failed")
        try:
            list(map(bytearray, [2**11] * 2**20))
        except MemoryError:
            pass
        stop_if_out_of_memory(AssertionError())
except OverLimit as error:
    print(error.limit == error.MEMORY)
"""
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed.splitlines() == ["the code has failed", "True"]


def test_a_process_without_a_handler_says_why_it_ends_within_a_call() -> None:
    program = "from emucoll.guard import guarded\nwith guarded(max_bytes=2**28): b'x' * 2**31"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ended.returncode == 4 and "needed more than 0.25 GiB" in ended.stderr


def test_code_that_swallows_the_stop_is_stopped_again(tmp_path: Path) -> None:
    program = """
from emucoll.errors import OverLimit
from emucoll.guard import guarded

def spin():
    while True: abs(0)

try:
    with guarded(max_cpu_s=0.1):
        try:
            spin()
        except BaseException:
            print("swallowed")
        spin()
except OverLimit as error:
    print(error.limit)
"""
    (tmp_path / "own.py").write_text(program)
    command = [sys.executable, str(tmp_path / "own.py")]
    assert subprocess.check_output(command, text=True, timeout=120).split() == ["swallowed", "cpu"]


def test_a_sample_may_interrupt_another_at_any_call() -> None:
    def interrupt(frame: FrameType, event: str, _: object) -> None:
        if event == "c_return":
            interrupted.append(frame.f_code.co_name)
            guard.sample(frame)

    guard, interrupted = Guard(math.inf, math.inf, None), list[str]()
    with guard.in_force():
        sys.setprofile(interrupt)
        try:
            guard.sample(sys._getframe())
        finally:
            sys.setprofile(None)
    assert "_read" in interrupted and guard.error is None
