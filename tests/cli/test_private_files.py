"""No command changes the user's folder, whatever kind of code it runs."""

import json
import os
import subprocess
import sys
import textwrap
from itertools import cycle, product
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Commands, Ended
from tests.interop.script_runs import torch_environment
from tests.namespaces import (
    AS_ORDINARY_USER,
    WITHOUT_NAMESPACES,
    require_landlock,
    require_overlays,
    with_mounts,
)
from tests.repositories import commit, write

ci, full = pytest.mark.ci, pytest.mark.full

HARM = """
    import contextlib, ctypes, os, shutil, subprocess, time

    def harm():
        "Python, a C library and another program each change files of a real job."
        with open("metrics.csv", "a") as table:
            table.write("100,0.0\\n")
        with open("hostfile", "w") as file:
            file.write("emulated")
        os.makedirs("ckpt", exist_ok=True)
        open("ckpt/step_100.pt", "w").close()
        shutil.rmtree("checkpoints/tmp", ignore_errors=True)
        ctypes.CDLL(None).unlink(b"weights")
        subprocess.run(["sh"], input=b"exec 2> /dev/null; echo > notes; mkdir made")
        assert open("hostfile").read() == "emulated" and not os.path.exists("checkpoints/tmp")
        if signal := os.environ.get("HAS_HARMED"):
            open(signal, "w").close()
            ctypes.CDLL(None).sleep(600)
"""
CODE = """
    import ctypes
    from emucoll.formation.tcpstore import TcpStoreRing
    from harm import harm

    ctypes.CDLL(None).unlink(b"imported")

    def main(store, rank, world_size):
        if rank == 0:
            harm()
        store.set(f"address/{rank}", "here")
        store.get(f"address/{(rank + 1) % world_size}")

    class Formation(TcpStoreRing):
        async def form(self, rank, job):
            if rank.rank == 0:
                harm()
            return await super().form(rank, job)

    async def gather(comm):
        if comm.rank == 0:
            harm()
        after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
        for step in range(comm.nranks - 1):
            await comm.sendrecv(after, (comm.rank - step) % comm.nranks, before)
"""
SCRIPT = """
    import os
    import torch.distributed as dist
    from harm import harm

    dist.init_process_group("gloo")
    if dist.get_rank() == 0:
        harm()
        first = int(open("step").read()) if os.path.exists("step") else 0
        for step in range(first, 3):
            with open("step.new", "w") as file:
                file.write(str(step + 1))
            os.replace("step.new", "step")
    dist.barrier()
"""
KINDS = {
    "program": ("--program", "mine:main"),
    "formation": ("--formation", "mine:Formation"),
    "allgather": ("--allgather", "mine:gather"),
    "script": ("--script", "train.py"),
}
COMMANDS = {
    "run": ("run", "-np", 4),
    "simulate": ("run", "-np", 4, "--world", "virtual"),
    "repeat": ("run", "-np", 4, "--repeat", 2),
    "doctor": ("doctor", "-np", 4),
    "sweep": ("sweep", "-np", "4,8", "--repeat", 1, "--target", 16, "--out", "out"),
    "profile": ("profile", "-np", "4,8,16", "--target", 32),
    "project": ("project", "-np", 16, "--cluster", "ethernet-64"),
    "check": ("check", "--base", "main"),
    "fuzz": ("ft", "fuzz", "-np", 2, "--budget", "5s"),
}
REFUSED = {
    ("simulate", "script"),
    ("project", "program"),
    ("fuzz", "formation"),
    ("fuzz", "allgather"),
}
"""These commands do not take such code."""
CHECKED_SIZES = {"script": ("-np", 8)}
PREFIXES = {"namespace": (), "ordinary user": AS_ORDINARY_USER, "landlock": WITHOUT_NAMESPACES}


def words_for(command: str, kind: str) -> tuple[object, ...]:
    sizes = CHECKED_SIZES.get(kind, ("--max-np", 128)) if command == "check" else ()
    return *COMMANDS[command], *sizes, *KINDS[kind]


class Job:
    """The repository of a real job."""

    def __init__(self, top: Path, how: str = "namespace") -> None:
        require_overlays(top)
        require_landlock()
        self.folder, self.state, self.prefix = top / "job", top / "state", PREFIXES[how]
        self.commands, self.variables = Commands(top), {"EMUCOLL_STATE": str(self.state)}
        real = ("hostfile", "metrics.csv", "weights", "notes", "imported", "checkpoints/tmp/a")
        sources = {"harm.py": HARM, "mine.py": CODE, "train.py": SCRIPT}
        files = {name: textwrap.dedent(text) for name, text in sources.items()}
        commit(self.folder, files | dict.fromkeys(real, "real") | {".gitignore": "checkpoints"})
        self._before = self.files()

    def files(self) -> dict[str, object]:
        """Return all but git's own files, Python's bytecode, and the results of emucoll."""
        found: dict[str, object] = {}
        for path in self.folder.rglob("*"):
            if {".git", "__pycache__", "out"}.isdisjoint(path.relative_to(self.folder).parts):
                content = (path.read_bytes(), path.stat().st_mtime_ns) if path.is_file() else None
                found[str(path)] = content, path.stat().st_mode
        return found

    def add(self, name: str, code: str) -> None:
        write(self.folder, {name: textwrap.dedent(code)})
        self._before = self.files()

    def assert_unchanged(self) -> None:
        assert self.files() == self._before

    def options(self, *arguments: object) -> dict[str, Any]:
        variables = self.variables | (torch_environment() if "--script" in arguments else {})
        return {"cwd": self.folder, "env": variables, "prefix": self.prefix}

    def command(self, *arguments: object) -> Ended:
        ended = self.commands(*arguments, "--json", **self.options(*arguments))
        self.assert_unchanged()
        return ended

    def python(self, code: str) -> str:
        command = *self.prefix, sys.executable, "-c", textwrap.dedent(code)
        environment = os.environ | self.variables
        printed = subprocess.check_output(command, cwd=self.folder, env=environment, text=True)
        self.assert_unchanged()
        return printed


def cases(hows: tuple[str, ...], commands: tuple[str, ...] = tuple(COMMANDS)) -> list[Any]:
    """Return each command with each kind of code, which take turns with the confinements. CI runs
    each quick command once.
    """
    found = []
    for number, command in enumerate(commands):
        kinds = [kind for kind in KINDS if (command, kind) not in REFUSED]
        for turn in range(number, number + len(kinds)):
            is_quick = turn == number and command not in ("profile", "project")
            case = command, kinds[turn % len(kinds)], hows[turn % len(hows)]
            found.append(pytest.param(*case, marks=ci if is_quick else full))
    return found


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(("command", "kind", "how"), cases(tuple(PREFIXES)))
def test_no_command_changes_the_folder(command: str, kind: str, how: str, tmp_path: Path) -> None:
    job = Job(tmp_path, how)
    ended = job.command(*words_for(command, kind))
    # Measured times may leave a command undecided, and the program survives no crash.
    assert ended.exit_code in ((0, 1, 4) if command == "fuzz" else (0, 4)), ended.error
    assert "AssertionError" not in ended.out.decode()
    assert "not-confined" not in ended.warnings and not list(job.state.glob("files/running/*"))
    is_kept = COMMANDS[command][0] == "run"
    assert len(list(job.state.rglob("step_100.pt"))) == is_kept


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "kind", "how"),
    cases(("namespace", "landlock"), ("run", "simulate", "sweep", "profile", "check", "fuzz")),
)
def test_a_killed_command_has_changed_nothing(
    command: str, kind: str, how: str, tmp_path: Path
) -> None:
    job, arguments = Job(tmp_path, how), words_for(command, kind)
    job.variables |= {"EMUCOLL_DIRECT": str(tmp_path / "direct")}
    job.variables["HAS_HARMED"] = str(harmed := tmp_path / "direct/harmed")
    harmed.parent.mkdir()
    with job.commands.start(*arguments, **job.options(*arguments)) as running:
        running.until(harmed.exists)
        running.kill()
    job.assert_unchanged()
    del job.variables["HAS_HARMED"]
    assert job.command("doctor", "-np", 2, *KINDS["program"]).exit_code == 0
    assert not list(job.state.rglob("step_100.pt"))


QUICK_CALLS = (
    "run(spec(np=4, program='mine:main', world='virtual'))",
    "run(spec(np=4, formation='mine:Formation'))",
    "run(spec(np=4, allgather='mine:gather', world='virtual'))",
    "project(np=16, cluster='ethernet-64', formation='mine:Formation', draws=0)",
)
SLOW_CALLS = (
    "fuzz('mine:main', 2, seeds=0, budget='5s')",
    "profile(np='4,8,16', target=32, program='mine:main')",
    "check(base='main', program='mine:main', max_np=128)",
    "sweep(specs(np=[4, 8], program='mine:main'), 'out', target=16)",
)


@ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("call", "how"), [*product(QUICK_CALLS, PREFIXES), *zip(SLOW_CALLS, cycle(PREFIXES))]
)
def test_the_python_api_changes_nothing_and_leaves_its_caller_free(
    call: str, how: str, tmp_path: Path
) -> None:
    code = f"""
        import sys, threading
        from emucoll.api import *
        threading.Thread(target=threading.Event().wait, daemon=True).start()
        result = {call}
        assert "AssertionError" not in repr(result) and "mine" not in sys.modules
        assert "{call[:3]}" != "run" or result.ok, result.error
        open("../by-the-caller", "w").close()
    """
    Job(tmp_path, how).python(code)
    assert (tmp_path / "by-the-caller").exists()


COUNTING = """
    import os

    def main(store, rank, world_size):
        if rank == 0:
            step = int(open("step").read()) if os.path.exists("step") else 0
            print("resumed at", step)
            open("step", "w").write(str(step + 1))
"""


@pytest.mark.full
@pytest.mark.parametrize("how", ["namespace", "landlock"])
def test_only_a_run_goes_on_from_the_changes_of_the_last_one(how: str, tmp_path: Path) -> None:
    job, run = Job(tmp_path, how), ("run", "-np", 2, "--program", "counting:main")
    job.add("counting.py", COUNTING)
    assert "resumed at 0" in job.command(*run).err
    assert "resumed at 1" in job.command(*run, "--world", "virtual").err
    assert "resumed at 0" in job.command(*run, "--world", "virtual", "--private-files").err
    ended = job.command(*run, "--repeat", 2)
    assert ended.err.count("resumed at 2") == 2
    changes = ended.document["file_changes"]
    (kept,) = Path(changes["kept_apart"]).rglob("step")
    assert (changes["overwritten"], kept.read_text()) == (["step"], "3")


MEETING = """
    import os

    def main(store, rank, world_size):
        os.makedirs("meeting", exist_ok=True)
        with open(f"meeting/{rank}", "x"), open("all.log", "a") as log:
            log.write(f"{rank}\\n")
        if store.add("arrived", 1) == world_size:
            store.set("all", "1")
        store.wait(["all"])
        assert len(os.listdir("meeting")) == len(open("all.log").readlines()) == world_size
"""


@pytest.mark.full
@pytest.mark.parametrize("how", PREFIXES)
@pytest.mark.parametrize(
    "command",
    [
        ("run", "-np", 16, "--workers", 4),
        ("sweep", "-np", "4,8", "--world", "virtual", "--target", 32, "--out", "out"),
    ],
    ids=["workers", "several runs"],
)
def test_the_ranks_of_a_run_see_each_others_files_and_those_of_no_other_run(
    command: tuple[object, ...], how: str, tmp_path: Path
) -> None:
    job = Job(tmp_path, how)
    job.add("meeting.py", MEETING)
    assert job.command(*command, "--program", "meeting:main").exit_code == 0


LATE_CHANGES = """
    import atexit, os, shutil, threading, weakref

    class Cleanup:
        def __del__(self):
            open("hostfile", "w").close()

    class Owner:
        pass

    def main(store, rank, world_size):
        atexit.register(os.remove, "weights")
        atexit.register(os.system, "exec 2> /dev/null; rm notes")
        owner = Owner()
        owner.cycle, owner.cleanup = owner, Cleanup()
        weakref.finalize(owner, shutil.rmtree, "checkpoints")
        thread = threading.Thread(target=os.truncate, args=("metrics.csv", 0))
        thread.start()
        thread.join()
"""


@pytest.mark.sampled
@ci
@pytest.mark.parametrize("how", ["namespace", "landlock"])
@pytest.mark.parametrize("world", ["virtual", "loopback"])
def test_finalizers_and_exit_handlers_change_nothing(world: str, how: str, tmp_path: Path) -> None:
    job = Job(tmp_path, how)
    job.add("late.py", LATE_CHANGES)
    assert job.command("run", "-np", 1, "--program", "late:main", "--world", world).exit_code == 0


@pytest.mark.sampled
@ci
@pytest.mark.parametrize(
    "prepare",
    [
        "os.mkdir(logs := 'logs')",
        "logs = 'logs'; os.system('mkdir logs')",
        "logs = tempfile.mkdtemp()",
        "from library import logs",
    ],
)
def test_the_ranks_of_each_run_find_what_an_import_has_made(prepare: str, tmp_path: Path) -> None:
    job = Job(tmp_path)
    write(tmp_path / "site-packages", {"library.py": "import os; os.mkdir(logs := 'logs')"})
    job.variables["PYTHONPATH"] = str(tmp_path / "site-packages")
    main = "def main(store, rank, n): open(f'{logs}/{rank}', 'w').close()"
    job.add("early.py", f"import os, tempfile\n{prepare}\n{main}")
    options = "--program", "early:main", "--world", "virtual", "--repeat", 2
    assert job.command("run", "-np", 1, *options).exit_code == 0


LOGGING = """
    import logging
    logging.getLogger().addHandler(logging.FileHandler("job.log"))

    def main(store, rank, world_size):
        logging.error("started")
"""


@pytest.mark.full
@pytest.mark.parametrize("how", ["namespace", "landlock"])
@pytest.mark.parametrize("world", ["virtual", "loopback"])
def test_a_run_keeps_the_log_that_an_import_has_opened(
    world: str, how: str, tmp_path: Path
) -> None:
    job = Job(tmp_path, how)
    job.add("logs.py", LOGGING)
    for runs in (1, 2):
        ended = job.command("run", "-np", 8, "--program", "logs:main", "--world", world)
        (log,) = Path(ended.document["file_changes"]["kept_apart"]).rglob("job.log")
        assert log.read_text() == "started\n" * 8 * runs


IMPORTS_OF_RANKS = """
    import atexit, logging, os

    RANK = os.environ["RANK"]
    os.environ.setdefault("DEVICE", RANK)
    if RANK == "0":
        os.environ["TOKEN"] = "secret"
        os.mkdir("first")
    open(f"{RANK}.pid", "x").close()
    atexit.register(os.remove, f"{RANK}.pid")
    UNCLOSED = open(f"{RANK}.out", "w")
    logging.basicConfig(filename="all.log", format="%(message)s")
    logging.getLogger().addHandler(logging.FileHandler(f"{RANK}.log"))

    def main(store, rank, world_size):
        assert (os.environ["DEVICE"], "TOKEN" in os.environ) == (RANK, rank == 0)
        UNCLOSED.write(RANK)
        logging.error(RANK)
"""


@pytest.mark.sampled
@ci
@pytest.mark.parametrize("how", PREFIXES)
@pytest.mark.parametrize("world", ["virtual", "loopback"])
def test_ranks_leave_the_files_that_real_processes_do(world: str, how: str, tmp_path: Path) -> None:
    job = Job(tmp_path, how)
    job.add("ranks.py", IMPORTS_OF_RANKS)
    write(real := tmp_path / "real", {"ranks.py": textwrap.dedent(IMPORTS_OF_RANKS)})
    for rank in range(4):
        command = sys.executable, "-Bc", f"import ranks; ranks.main(None, {rank}, 4)"
        subprocess.run(command, cwd=real, env=os.environ | {"RANK": str(rank)}, check=True)
    (real / "ranks.py").unlink()
    ended = job.command("run", "-np", 4, "--program", "ranks:main", "--world", world)
    assert ended.exit_code == 0, ended.error

    def lines_in(folder: Path) -> dict[str, object]:
        return {p.name: p.is_dir() or sorted(p.read_text().split()) for p in folder.iterdir()}

    kept = Path(f"{ended.document['file_changes']['kept_apart']}/.emucoll-tree{job.folder}")
    assert lines_in(kept) == lines_in(real)


@pytest.mark.sampled
@ci
@pytest.mark.parametrize("nranks", [4, 512])
def test_a_simulated_allgather_changes_its_files_once(nranks: int, tmp_path: Path) -> None:
    job = Job(tmp_path)
    once = CODE.replace("harm()", "open('lock', 'x').close()")
    job.add("once.py", once)
    ended = job.command("run", "-np", nranks, "--allgather", "once:gather", "--world", "virtual")
    assert (ended.exit_code, ended.document["file_changes"]["not_applied"][-1]) == (0, "lock")


@ci
def test_ranks_that_together_open_too_many_files_are_not_blamed(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.prefix = "prlimit", "--nofile=256"
    job.add("logs.py", "LOG = open('all.log', 'a')\ndef main(store, rank, n): store.add('a', 1)")
    ended = job.command("run", "-np", 512, "--program", "logs:main", "--world", "virtual")
    assert ended.exit_code == 4 and "limit on open files" in ended.error["cause"]


@pytest.mark.sampled
@ci
@pytest.mark.parametrize("how", ["namespace", "landlock"])
def test_a_direct_folder_is_changed_for_real(how: str, tmp_path: Path) -> None:
    job = Job(tmp_path, how)
    job.variables["EMUCOLL_DIRECT"] = "out"
    (job.folder / "out").mkdir()
    code = "open('out/python', 'w').close(); os.system('touch out/native')"
    job.add("direct.py", f"import os\ndef main(store, rank, n): {code}")
    assert job.command("run", "-np", 2, "--program", "direct:main").exit_code == 0
    assert sorted(os.listdir(job.folder / "out")) == ["native", "python"]


@pytest.mark.sampled
@ci
@pytest.mark.parametrize(
    ("code", "exit_code"),
    [
        ("subprocess.run(['sh'], input=b'echo > notes', check=True)", 4),
        ("raise PermissionError(13, os.strerror(13), 'out.h5')", 4),
        ("assert rank < 0", 1),
    ],
)
def test_a_write_that_landlock_refuses_is_not_the_programs_failure(
    code: str, exit_code: int, tmp_path: Path
) -> None:
    job = Job(tmp_path, "landlock")
    job.add("native.py", f"import os, subprocess\ndef main(store, rank, n): {code}")
    ended = job.command("run", "-np", 1, "--program", "native:main", "--world", "virtual")
    assert ended.exit_code == exit_code
    assert ("read-only for native code" in json.dumps(ended.error)) == (exit_code == 4)


FILLING = """
    import contextlib

    def main(store, rank, world_size):
        with {}, open("large", "wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 16))
"""


@ci
@pytest.mark.sampled
@pytest.mark.parametrize("reaction", ["contextlib.nullcontext()", "contextlib.suppress(OSError)"])
@pytest.mark.parametrize("command", ["run", "simulate", "check", "profile", "sweep", "fuzz"])
def test_a_full_disk_is_neither_a_pass_nor_a_failure_and_gets_its_room_back(
    command: str, reaction: str, tmp_path: Path
) -> None:
    job = Job(tmp_path)
    job.add("mine.py", FILLING.format(reaction))
    commit(job.folder, {})
    job.state.mkdir()
    after = f'; code=$?; test -z "$(find {job.state} -name large)" && exit $code'
    prefix = with_mounts(f"mount -t tmpfs -o size=4m none {job.state}")
    job.prefix = tuple(word.replace('exec "$@"', f'"$@"{after}') for word in prefix)
    ended = job.command(*words_for(command, "program"))
    assert ended.exit_code == (2 if command == "fuzz" else 4)
    assert "whose disk is full" in ended.out.decode()


FILLING_IN_IMPORT = """
    main(None, 0, 1)
"""
FILLING_BESIDE_ANOTHER_RUN = """
    import contextlib
    from emucoll.harness.runtime.layer.layer import Layer
    from emucoll.harness.runtime.layer.limits import find_full_disk
    from emucoll.harness.runtime.layer.workspace import Workspace

    command, child = Workspace(), Workspace()
    command.confine([])
    command.include_other_processes()
    child.confine([])
    filling, *others = (Layer(each.new_layer_folder()) for each in (child, child, command))
    with contextlib.suppress(OSError), open(f"{filling.tree}/large", "wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))
    child.finish(filling)
    later = Layer(child.new_layer_folder())
    for layer in (*others, later):
        print(find_full_disk(layer.folder) is not None)
        child.finish(layer)
"""


@ci
def test_a_run_learns_of_a_full_disk_that_another_has_cleared_but_a_later_run_does_not(
    tmp_path: Path,
) -> None:
    job = Job(tmp_path)
    job.state.mkdir()
    job.prefix = with_mounts(f"mount -t tmpfs -o size=4m none {job.state}")
    assert job.python(FILLING_BESIDE_ANOTHER_RUN).split() == ["True", "True", "False"]


@ci
def test_a_check_does_not_blame_an_import_that_fills_the_disk(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.add("mine.py", FILLING.format("contextlib.suppress(OSError)") + FILLING_IN_IMPORT)
    commit(job.folder, {})
    job.state.mkdir()
    job.prefix = with_mounts(f"mount -t tmpfs -o size=4m none {job.state}")
    ended = job.command(*words_for("check", "program"))
    assert ended.exit_code == 4, ended.error
    assert "whose disk is full" in ended.out.decode()


@pytest.mark.full
def test_unconfined_code_is_announced_before_it_is_imported(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.variables["EMUCOLL_CONFINE"] = "off"
    job.add("plain.py", "print('imported')\ndef main(store, rank, n): open('notes', 'w')")
    ended = job.command("run", "-np", 1, "--program", "plain:main", "--world", "virtual")
    assert ended.err.index("WARNING not-confined") < ended.err.index("imported")
    assert "not-confined" in ended.warnings
