"""Which changes of a script reach the real files, and what becomes of the others."""

import contextvars
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import textwrap
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.layer.workspace import DISCARD_VARIABLE, private_files
from tests.cli.command import CHECKOUT
from tests.namespaces import needs_root
from tests.unit.runtime.layer.folders import contents, make, run, run_in, warnings_of

pytestmark = pytest.mark.usefixtures("either_way")

NEVER_APPLIED = {
    "rotation": (
        "ck/step_1000.pt ck/latest",
        "write('ck/step_1002.pt'); write('ck/latest'); os.remove('ck/step_1000.pt')",
    ),
    "in place": ("checkpoint-5/model.safetensors", "write('checkpoint-5/model.safetensors')"),
    "newer folder": ("checkpoint-5/model.safetensors", "write('checkpoint-10/model.safetensors')"),
    "empty newer folder": ("out/checkpoint-5/weights", "os.mkdir('out/checkpoint-10')"),
    "final folder": ("checkpoint-5/weights", "write('checkpoint-final/train.log')"),
    "side file": ("ck/.metadata ck/__0_0.distcp", "write('ck/trainer_state.json')"),
    "new pointer": ("out/global_step5/weights", "write('out/tracker.txt')"),
    "pointer elsewhere": ("ck/5.pt", "write('ck/6.pt'); os.symlink('ck/6.pt', 'current')"),
    "other half elsewhere": ("ck/5.pt", "write('ck/6.pt'); write('optimizers/6.pt')"),
    "marker": ("ck/5.pt", "read('ck/5.pt'); read('DONE'); write('DONE')"),
    "single file": ("last.ckpt", "write('last-v1.ckpt')"),
    "atomic save": ("state", "write('state.tmp'); os.replace('state.tmp', 'state')"),
    "backup first": ("state", "os.rename('state', 'state.old'); write('state')"),
    "unknown numbered form": ("s/save_1000.dat", "write('s/save_1002.dat')"),
    "unknown form that was read": ("s/fe.x", "list_folder('s'); read('s/fe.x'); write('s/ab.x')"),
    "newest of several runs": ("runs/owl/w/last.ckpt", "write('runs/fox/w/last.ckpt')"),
    "appended state": ("progress.txt", "read('progress.txt'); write('progress.txt', mode='a')"),
    "ledger": (
        "logs/saves.jsonl s/fe",
        "read('logs/saves.jsonl'); read('s/fe'); write('s/ab'); "
        "write('logs/saves.jsonl', '+', 'a')",
    ),
    "faster tier": (
        "slow/5.pt fast/README.md",
        "list_folder('fast'); read('slow/5.pt'); write('fast/6.pt')",
    ),
    "database": (
        "progress.db",
        "open('progress.db', 'w').close(); import sqlite3; "
        "sqlite3.connect('progress.db').execute('create table steps (number)')",
    ),
    "rotated log": (
        "train.log",
        "os.remove('train.log'); write('train.log'); write('train.log.1')",
    ),
    "log of a database": ("index/CURRENT index/000003.log", "write('index/000007.log')"),
    "journal beside it": ("table", "write('table'); write('wal.log')"),
    "appended journal": ("table wal.log", "write('table'); write('wal.log', mode='a')"),
    "journal below it": ("kv/table kv/logs/1.txt", "write('kv/table'); write('kv/logs/2.txt')"),
    "binary journal elsewhere": (
        "ck/5.pt logs/a.txt",
        "write('ck/6.pt'); write('logs/7.log', '\\0')",
    ),
    "binary file that grows": ("metrics.arrow", "write('metrics.arrow', '\\0', 'a')"),
    "index elsewhere": ("ck/5.pt meta/a.txt", "write('ck/6.pt'); write('meta/contents.json')"),
    "appended index": ("ck/5.pt ck/index", "write('ck/index', mode='a')"),
    "whole folder": ("out/a/weights out/train.log", "shutil.rmtree('out'); write('out/b')"),
    "rewritten log": ("train.log", "write('train.log')"),
    "emptied log": ("train.log", "f = open('train.log', 'a'); f.truncate(0); f.write('12345')"),
    "touched": ("ck/5.pt", "os.utime('ck/5.pt', (1, 1)); os.fchmod(os.open('ck/5.pt', 0), 0o600)"),
    "through a hard link": ("ck/5.pt", "os.link('ck/5.pt', 'ck/a'); write('ck/a', mode='a')"),
    "from inside": ("ck/5.pt", "os.chdir('ck'); write('../ck/6.pt'); os.remove('5.pt')"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", NEVER_APPLIED)
def test_a_real_job_finds_its_files_as_they_were(name: str) -> None:
    paths, code = NEVER_APPLIED[name]
    make(*paths.split())
    before = contents(), [os.stat(path)[:7] + os.stat(path)[8:] for path in paths.split()]
    changes = run(code).changes
    assert (contents(), [os.stat(p)[:7] + os.stat(p)[8:] for p in paths.split()]) == before
    assert changes and changes.not_applied and Path(changes.kept_apart or "none").is_dir()


def test_ordinary_outputs_appear_beside_a_real_checkpoint() -> None:
    make("checkpoint-5/model.pt", "ck/5.pt", "ck/train.log", "logs/rank0.txt", "scores.csv")
    new = "notes.txt", "logs/rank1.txt", "ck/runs/events.out.tfevents.1", "fresh/1.pt", "a/b.png"
    appended = "ck/train.log", "logs/rank0.txt", "scores.csv"
    expected = contents() | dict.fromkeys(new, b"emulated") | dict.fromkeys(appended, b"real+")
    files = run(f"""
        read("ck/5.pt")
        for path in {new}: write(path)
        for path in {appended}: os.utime(path); write(path, "+", "a")
    """)
    assert contents() == expected
    assert files.changes and (files.changes.kept_apart, files.changes.overwritten) == (None, [])
    assert files.changes.appended == ["scores.csv"]


def test_logs_in_other_folders_appear_although_a_checkpoint_is_kept_apart() -> None:
    make("ck/5.pt", "train.log")
    run(r"write('ck/6.pt'); write('train.log', '+', 'a'); write('plots/loss.png', '\0')")
    assert contents() == {"ck/5.pt": b"real", "train.log": b"real+", "plots/loss.png": b"\0"}


def test_a_new_file_shares_the_fate_of_what_an_earlier_run_has_kept_apart() -> None:
    make("kv/table")
    run("write('kv/table')")
    run("write('kv/wal.log')")
    assert contents() == {"kv/table": b"real"}


@needs_root
@pytest.mark.parametrize("state", ["the same file system", "another one"])
def test_new_files_get_the_group_and_the_modes_that_the_kernel_would_give_them(
    state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "os.makedirs('{0}/a/b'); open('{0}/a/b/c', 'w').close(); os.symlink('a', '{0}/d')"
    for folder in ("emulated", "twin"):
        os.mkdir(folder)
        os.chown(folder, -1, 4321)
        os.chmod(folder, 0o2775)
    subprocess.run([sys.executable, "-c", "import os; " + code.format("twin")], check=True)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as elsewhere:
        if state == "another one":
            monkeypatch.setenv("EMUCOLL_STATE", elsewhere)
        run(code.format("emulated"))
    listing = "find . -printf '%p %G %m\\n' | sort"
    found = [subprocess.check_output(listing, shell=True, cwd=top) for top in ("emulated", "twin")]
    assert found[0] == found[1] and b"./a/b/c 4321" in found[0]


def test_a_link_into_a_real_checkpoint_protects_it_too(job: Path) -> None:
    make("../storage/ck/5.pt")
    os.symlink(job.parent / "storage/ck", "out")
    os.symlink("out/5.pt", "train.log")
    changes = run("write('train.log', mode='a'); write('out/6.pt')").changes
    assert contents(job.parent / "storage") == {"ck/5.pt": b"real"}
    assert changes and [Path(path).name for path in changes.not_applied] == ["5.pt", "6.pt"]


ROTATE = """
    step = int(read("ck/latest") or 0) + 1
    assert step == {expected}, step
    old = glob.glob("ck/*.pt")
    write(f"ck/{{step}}.pt"); write("ck/latest", str(step))
    for path in old: os.remove(path)
"""


def make_real_checkpoint(step: int) -> None:
    shutil.rmtree("ck", ignore_errors=True)
    make(f"ck/{step}.pt")
    Path("ck/latest").write_text(str(step))


@pytest.mark.ci
def test_later_runs_resume_from_what_was_kept_apart_until_it_is_discarded() -> None:
    make_real_checkpoint(5)
    resume = "    read('ck/6.pt')"  # it is no real file, whose change would be reported
    commands = [run(resume + ROTATE.format(expected=step)) for step in (6, 7)]
    assert not any(map(warnings_of, commands))
    first, second = (files.changes for files in commands)
    assert first and (first.overwritten, first.removed) == (["ck/latest"], ["ck/5.pt"])
    assert second and second.removed == ["ck/6.pt"] and second.kept_apart
    shutil.rmtree(second.kept_apart)
    run(ROTATE.format(expected=6))
    assert contents() == {"ck/5.pt": b"real", "ck/latest": b"5"}


def test_emulated_checkpoints_are_rotated_until_a_real_job_uses_their_folder() -> None:
    for step in (1, 2):
        changes = run(ROTATE.format(expected=step)).changes
    assert contents() == {"ck/2.pt": b"emulated", "ck/latest": b"2"}
    assert changes and (changes.removed, changes.kept_apart) == (["ck/1.pt"], None)
    Path("ck/2.pt").write_text("trained")
    run(ROTATE.format(expected=3))
    assert contents() == {"ck/2.pt": b"trained", "ck/latest": b"2"}


def test_what_was_kept_apart_gives_way_to_a_newer_real_checkpoint() -> None:
    make_real_checkpoint(5)
    run(ROTATE.format(expected=6))
    make_real_checkpoint(50)
    (warning,) = warnings_of(run(ROTATE.format(expected=51)))
    assert "ck/5.pt has changed since" in warning.text


@pytest.mark.sampled
@pytest.mark.parametrize(
    "damage", ["echo { > state", "rm -r .emucoll-tree", "find -name 6.pt -delete"]
)
def test_a_damaged_layer_is_set_aside_with_the_cause(damage: str) -> None:
    make_real_checkpoint(5)
    changes = run(ROTATE.format(expected=6)).changes
    subprocess.run(damage, shell=True, cwd=changes and changes.kept_apart, check=True)
    (warning,) = warnings_of(run(ROTATE.format(expected=6)))
    assert "damaged" in warning.text and Path(warning.text.split()[-1].rstrip(".")).is_dir()


def test_a_layer_that_is_removed_during_its_run_is_an_error() -> None:
    make("train.log")
    with pytest.raises(UsageError, match="Nothing may remove it during a run"):
        run("write('train.log', mode='a'); shutil.rmtree(own)")
    assert contents() == {"train.log": b"real"}


def test_the_runs_of_a_command_start_from_the_same_files() -> None:
    make("train.log")
    with private_files() as files:
        for size in (16, 32, 64):
            run_in(files, f"""
                assert os.listdir() == ["train.log"] and read("train.log") == "real"
                write("run.lock", mode="x"); write("ck/{size}.pt")
                write("train.log", " {size}", "a"); write("logs/new.log", " {size}", "a")
            """)  # fmt: skip
    logs = {"train.log": b"real 16 32 64", "logs/new.log": b" 16 32 64"}
    assert contents() == logs | {"ck/64.pt": b"emulated", "run.lock": b"emulated"}


def test_an_interrupted_command_of_several_runs_leaves_only_its_logs() -> None:
    with suppress(KeyboardInterrupt), private_files() as files:
        run_in(files, "write('ck/1.pt'); write('train.log', mode='a')")
        raise KeyboardInterrupt
    assert contents() == {"train.log": b"emulated"}


def test_the_runs_of_a_check_leave_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    make_real_checkpoint(5)
    before = contents()
    run(ROTATE.format(expected=6))
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    (warning,) = warnings_of(
        run(ROTATE.format(expected=6) + "    write('out/train.log', mode='a')")
    )
    assert contents() == before and "removed ck/5.pt" in warning.text


def test_two_commands_in_one_folder_keep_all_lines_and_what_a_real_job_wrote() -> None:
    make("train.log")
    code = """
        assert not os.path.exists("logs") and read("train.log") == "real"
        for path in ("train.log", "logs/new.log"): write(path, " {}", "a")
    """
    with private_files(keeps_apart=True) as slow:
        run_in(slow, code.format("slow") + "    write('ck/1.pt')")
        contextvars.Context().run(run, code.format("quick"))
        make("ck/1.pt")
    logs = {"train.log": b"real quick slow", "logs/new.log": b" quick slow"}
    assert contents() == logs | {"ck/1.pt": b"real"}


def test_the_next_command_removes_the_layer_of_a_killed_one(job: Path, either_way: str) -> None:
    make("ck/5.pt")
    code = """
        import os
        from emucoll.harness.runtime.layer.workspace import private_files
        from tests.unit.runtime.layer.folders import run_in
        with private_files() as files:
            run_in(files, "write('ck/6.pt'); os.remove('ck/5.pt'); write('logs/a.log')")
            os.kill(os.getpid(), 9)
    """
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT)}
    killed = subprocess.run([sys.executable, "-c", textwrap.dedent(code)], env=environment)
    stand_ins = {"logs": None} if either_way == "unconfined" else {}
    assert (killed.returncode, contents()) == (-9, {"ck/5.pt": b"real"} | stand_ins)
    assert str(job) not in Path("/proc/self/mountinfo").read_text()
    run("assert glob.glob('*/*') == ['ck/5.pt']")
    assert contents() == {"ck/5.pt": b"real"} and not list(job.parent.rglob("6.pt"))


def test_an_output_that_cannot_be_written_is_named_and_spoils_nothing() -> None:
    make("logs/a.log")
    with ExitStack() as restoring, private_files(keeps_apart=True) as files:
        run_in(files, "write('logs/a.log', 'x' * 5000, 'a')")
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        restoring.callback(resource.setrlimit, resource.RLIMIT_FSIZE, limits)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))  # like a disk that is full
    assert Path("logs/a.log").read_text() == "real"
    assert "could not write logs/a.log: File too large" in warnings_of(files)[0].text


def test_outputs_reach_another_file_system(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as state:
        monkeypatch.setenv("EMUCOLL_STATE", state)
        for step in (1, 2):
            run(ROTATE.format(expected=step) + "    write('ck/a'); os.rename('ck/a', 'ck/b')")
    assert contents() == {"ck/2.pt": b"emulated", "ck/latest": b"2", "ck/b": b"emulated"}


def test_without_a_state_folder_the_files_are_still_protected(
    job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EMUCOLL_STATE", os.devnull)
    monkeypatch.setattr(tempfile, "tempdir", str(job.parent))
    make_real_checkpoint(5)
    (warning,) = warnings_of(run(ROTATE.format(expected=6)))
    assert "cannot write to /dev/null" in warning.text and Path("ck/5.pt").exists()
