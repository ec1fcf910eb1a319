"""Each rank has the state of a process of its own, and is charged for its import."""

import sys
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.planted import own_state
from tests.repositories import commit

pytestmark = pytest.mark.ci

OWN = """\
class Rounds:
    done = 0

def meet(store, members):
    Rounds.done += 1
    assert store.add(f"round/{Rounds.done}", 1) <= members
    assert Rounds.done <= 2, "too many rounds"

def correct(store, rank, n):
    meet(store, n)
    meet(store, n)

def one_too_many(store, rank, n):
    meet(store, n)
    meet(store, n)
    meet(store, n)

def holds(*_):
    return True

def imports_late(store, rank, n):
    for expected in ("1", "2"):
        from names import next_name
        assert next_name() == expected
        store.set(f"{expected}/{rank}", "here")
        store.get(f"{expected}/{(rank + 1) % n}")

def shuffles(store, rank, n):
    import random
    random.seed(7)
    store.set(f"seeded/{rank}", "yes")
    store.get(f"seeded/{(rank + 1) % n}")
    assert random.sample(range(99), 9) == random.Random(7).sample(range(99), 9)
"""
NAMES = """\
import numbering

def next_name():
    return str(next(numbering.NUMBERS))
"""
WORLDS = {"virtual": ("--world", "virtual"), "one worker": ("--workers", 1)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "names.py").write_text(NAMES)
    (tmp_path / "numbering.py").write_text("import itertools\nNUMBERS = itertools.count(1)\n")
    return tmp_path


@pytest.mark.full
@pytest.mark.parametrize("function", ["correct", "one_too_many"])
@pytest.mark.parametrize("world", ["virtual", pytest.param("one worker", marks=pytest.mark.full)])
def test_the_answer_is_that_of_a_process_for_each_rank(
    emucoll: Commands, folder: Path, function: str, world: str
) -> None:
    command = "run", "-np", 3, "--program", f"own:{function}", "--json"
    separate = emucoll(*command, "--workers", 3, cwd=folder)
    shared = emucoll(*command, *WORLDS[world], cwd=folder)
    assert shared.exit_code == separate.exit_code == (0 if function == "correct" else 1)
    if function != "correct":
        assert "line 16, in one_too_many" in "".join(shared.error["traceback"])


def test_a_module_that_a_function_imports_is_copied_too(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:imports_late"
    ended = emucoll("run", *flags, "--json", cwd=folder)
    assert ended.exit_code == 0


def test_a_function_can_import_from_folders_without_init(emucoll: Commands, folder: Path) -> None:
    (folder / "a/b/c/d/e").mkdir(parents=True)
    (folder / "a/b/c/d/e/calls.py").write_text("RANKS = []\n")
    (folder / "nested.py").write_text(
        "def main(store, rank, n):\n"
        "    from a.b.c.d.e.calls import RANKS\n"
        "    RANKS.append(rank)\n"
        "    store.barrier('all', n)\n"
        "    assert RANKS == [rank]\n"
    )
    flags = "-np", 3, "--world", "virtual", "--program", "nested:main"
    assert emucoll("run", *flags, "--json", cwd=folder).document["error"] is None


@pytest.mark.skipif(sys.version_info < (3, 15), reason="Python 3.15 has introduced `lazy import`")
@pytest.mark.parametrize(
    ("statement", "function"),
    [("import names", "names.next_name"), ("from names import next_name", "next_name")],
)
def test_a_lazily_imported_module_is_copied_too(
    emucoll: Commands, folder: Path, statement: str, function: str
) -> None:
    (folder / "later.py").write_text(
        f"lazy {statement}\ndef main(store, rank, n):\n    assert {function}() == '1'\n"
    )
    flags = "-np", 3, "--world", "virtual", "--program", "later:main"
    assert emucoll("run", *flags, cwd=folder).exit_code == 0


def test_ranks_with_the_same_seed_draw_the_same_numbers(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:shuffles"
    assert emucoll("run", *flags, cwd=folder).exit_code == 0


def test_a_run_with_an_invariant_has_copies_too(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:correct", "--invariant", "own:holds"
    assert emucoll("run", *flags, cwd=folder).exit_code == 0


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_simulated_ranks_make_the_calls_of_fresh_interpreters(seed: int, tmp_path: Path) -> None:
    assert own_state.has_same_calls(str(seed), tmp_path) == {"same calls": True}


ALGORITHMS = """\
import asyncio, importlib, pickle
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.plans.steps import one_allgather
from emucoll.collectives import CoroutineAllGather

ROLE = None

class Greeting:
    pass

def check(rank):
    assert ROLE == rank
    assert type(pickle.loads(pickle.dumps(Greeting()))) is Greeting
    assert importlib.import_module("late").OWNER.setdefault("rank", rank) == rank

class Ring(TcpStoreRing):
    async def form(self, rank, job):
        global ROLE
        ROLE = self.role = rank.rank
        async def in_task():
            await rank.clock.sleep(0.001)
            check(rank.rank)
        await asyncio.gather(in_task(), in_task())
        ring = await super().form(rank, job)
        check(self.role)
        return ring

async def gather(comm):
    global ROLE
    ROLE, newest = comm.rank, comm.have
    after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
    for _ in range(comm.nranks - 1):
        newest = await comm.sendrecv(after, newest, source=before)
        check(comm.rank)

RING = Ring()
PLAN = one_allgather(RING, CoroutineAllGather.of(gather), 8, 4)
"""
KEEPS_RANK_IN_SELF = """\
from emucoll.formation.tcpstore import TcpStoreRing

class Ring(TcpStoreRing):
    async def form(self, rank, job):
        self.role = rank.rank
        ring = await super().form(rank, job)
        assert self.role == rank.rank
        return ring
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [
        "--formation mine:Ring --allgather mine:gather --world virtual",
        "--formation mine:RING --allgather mine:gather --workers 1",
        "--formation in_self:Ring --world virtual",
        "--plan mine:PLAN --world virtual",
    ],
)
def test_the_ranks_of_an_algorithm_have_their_own_state(
    emucoll: Commands, tmp_path: Path, options: str
) -> None:
    (tmp_path / "mine.py").write_text(ALGORITHMS)
    (tmp_path / "late.py").write_text("OWNER = {}\n")
    (tmp_path / "in_self.py").write_text(KEEPS_RANK_IN_SELF)
    ended = emucoll("run", "-np", 4, *options.split(), "--json", cwd=tmp_path)
    assert ended.document["error"] is None


PROGRAM = "def main(store, rank, n):\n    store.set(f'address/{rank}', 'here')\n"
GATHER = """\
async def main(comm):
    for step in range(1, comm.nranks):
        after, before = (comm.rank + step) % comm.nranks, (comm.rank - step) % comm.nranks
        await comm.sendrecv(after, comm.rank, source=before)
"""
STATE = "def note():\n    global NOTED\n"
"""Has the ranks import their own copies, although it never runs."""


def findings_of(emucoll: Commands, folder: Path, source: str, *options: object) -> list[dict]:
    (folder / "mine.py").write_text(source)
    ended = emucoll("profile", *options, "--json", cwd=folder)
    return [each for each in ended.document["findings"] if each["location"] == "mine.py:1"]


@pytest.mark.parametrize("state", ["", pytest.param(STATE, marks=pytest.mark.full)])
def test_a_profile_has_the_memory_of_the_import(emucoll: Commands, tmp_path: Path, state) -> None:
    source = f"ROUTES = b'1' * 20 * 2**20\n{state}{PROGRAM}"
    found = findings_of(emucoll, tmp_path, source, "--program", "mine:main", "--target", 32)
    [memory] = [finding for finding in found if finding["resource"] == "memory"]
    assert memory["per_rank_at_target"] == pytest.approx(20 * 2**20, rel=0.01)


@pytest.mark.full
@pytest.mark.parametrize(
    ("option", "rest"),
    [
        ("--program", PROGRAM),
        pytest.param("--program", STATE + PROGRAM, marks=pytest.mark.full),
        ("--allgather", GATHER),
    ],
    ids=["shared", "copied", "allgather"],
)
def test_a_profile_has_the_time_of_the_import(
    emucoll: Commands, tmp_path: Path, option: str, rest: str
) -> None:
    source = f"TOTAL = sum(range(4_000_000))\n{rest}"
    found = findings_of(emucoll, tmp_path, source, option, "mine:main", "--target", 32)
    assert [finding["resource"] for finding in found] == ["cpu"]


@pytest.mark.full
def test_a_shared_import_takes_time_only_with_charge_cpu(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(f"print(sum(range(20_000_000)))\n{PROGRAM}")
    (tmp_path / "quick.py").write_text(f"print(0)\n{PROGRAM}")

    def run(module: str, *options: str):
        flags = "-np", 4, "--world", "virtual", "--program", f"{module}:main", "--json"
        return emucoll("run", *flags, *options, cwd=tmp_path)

    slow = run("slow")
    assert slow.document["total_s"] == run("quick").document["total_s"]
    assert "cpu-not-charged" in slow.warnings
    assert run("slow", "--charge-cpu").document["total_s"] > 10 * slow.document["total_s"]


STARTS_THREAD = """\
import os, threading, time
from emucoll.formation.tcpstore import TcpStoreRing

BEATS = []

def beat():
    while True:
        time.sleep(0.05)
        BEATS.append(os.environ.get("RANK"))
        if BEATS[-1] is None:
            os._exit(7)  # only a thread of no rank gets here

threading.Thread(target=beat).start()

def main(store, rank, n):
    time.sleep(0.3)
    sum(range(10_000_000))
    assert set(BEATS) == {str(rank)}

class Ring(TcpStoreRing):
    pass
"""


def test_a_thread_of_the_import_runs_in_each_rank_and_nowhere_else(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(STARTS_THREAD)
    flags = "-np", 2, "--world", "virtual", "--program", "mine:main", "--json"
    assert emucoll("run", *flags, cwd=tmp_path).document["error"] is None


def test_a_formation_that_starts_a_thread_is_undecided(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(STARTS_THREAD.replace("os._exit(7)", "pass"))
    ended = emucoll("run", "-np", 2, "--formation", "mine:Ring", "--json", cwd=tmp_path)
    assert ended.exit_code == 4 and "a thread at mine.py:13" in ended.error["what"]


def test_a_check_does_not_blame_a_run_that_a_limit_kept_from_beginning(
    emucoll: Commands, tmp_path: Path
) -> None:
    job = tmp_path / "job"
    commit(job, {"mine.py": STARTS_THREAD.replace("os._exit(7)", "pass")})
    flags = "--base", "main", "--max-np", 128, "--formation", "mine:Ring", "--json"
    ended = emucoll("check", *flags, cwd=job)
    assert ended.exit_code == 4 and "a thread at mine.py:13" in ended.out.decode()


@pytest.mark.full
def test_copies_that_exceed_the_memory_are_undecided(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(f"ROUTES = b'1' * 2**24\n{STATE}{PROGRAM}")
    flags = "-np", 64, "--world", "virtual", "--program", "mine:main", "--json"
    ended = emucoll("run", *flags, cwd=tmp_path, env={"EMUCOLL_MEMORY_GIB": "0.5"})
    assert (ended.exit_code, ended.error["code"]) == (4, "over-limit")
    assert "own copy" in ended.error["what"] and ended.error["copied_because"] == "mine.py:3"


def test_a_library_that_refuses_a_second_import_is_no_failure(
    emucoll: Commands, tmp_path: Path
) -> None:
    library = tmp_path / "site-packages"
    library.mkdir()
    (library / "registry.py").write_text(
        "NAMES = []\ndef register(name):\n    assert name not in NAMES\n    NAMES.append(name)\n"
    )
    (tmp_path / "mine.py").write_text(f"import registry\nregistry.register('mine')\n{PROGRAM}")
    flags = "-np", 2, "--world", "virtual", "--program", "mine:main", "--json"
    ended = emucoll("run", *flags, cwd=tmp_path, env={"PYTHONPATH": f"{library}:{CHECKOUT}"})
    assert ended.exit_code == 4 and "a second time" in ended.error["what"]


def test_copies_do_not_multiply_the_lines_of_a_logger(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "import logging\nlog = logging.getLogger('mine')\nlog.addHandler(logging.StreamHandler())\n"
        f"{STATE}def main(store, rank, n):\n    log.error('started')\n"
    )
    ended = emucoll("run", "-np", 5, "--world", "virtual", "--program", "mine:main", cwd=tmp_path)
    assert ended.err.count("started") == 5


def test_copies_do_not_wrap_a_library_again_and_again(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "import shlex\nquote = shlex.quote\nshlex.quote = lambda text: quote(text) + '!'\n"
        "def main(store, rank, n):\n    assert shlex.quote('a') == 'a!'\n"
    )
    ended = emucoll("run", "-np", 5, "--world", "virtual", "--program", "mine:main", cwd=tmp_path)
    assert ended.exit_code == 0


def test_a_module_may_change_to_its_own_folder(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(f"import os\nos.chdir(os.path.dirname(__file__))\n{PROGRAM}")
    ended = emucoll("run", "-np", 2, "--world", "virtual", "--program", "mine:main", cwd=tmp_path)
    assert ended.exit_code == 0
