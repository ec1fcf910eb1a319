"""No change reaches the real files. `run` keeps the changes, and other commands discard them."""

import contextvars
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.files import FileChanges
from emucoll.harness.runtime.layer.workspace import DISCARD_VARIABLE, private_files
from tests.cli.command import CHECKOUT
from tests.unit.runtime.layer.folders import contents, make, run, run_in, warnings_of

pytestmark = pytest.mark.usefixtures("either_way")

CHANGES = {
    "new file": ("notes", "write('train.log')"),
    "new checkpoint": ("notes", "write('ckpt/step_100.pt')"),
    "new folder": ("notes", "os.mkdir('logs')"),
    "appended table": ("metrics.csv", "write('metrics.csv', '100,0.0', 'a')"),
    "rotation": (
        "ck/step_1000.pt ck/latest",
        "write('ck/step_1002.pt'); write('ck/latest'); os.remove('ck/step_1000.pt')",
    ),
    "in place": ("checkpoint-5/model.safetensors", "write('checkpoint-5/model.safetensors')"),
    "link": ("ck/5.pt", "os.symlink('ck/5.pt', 'current')"),
    "atomic save": ("state", "write('state.tmp'); os.replace('state.tmp', 'state')"),
    "backup first": ("state", "os.rename('state', 'state.old'); write('state')"),
    "database": (
        "progress.db",
        "open('progress.db', 'w').close(); import sqlite3; "
        "sqlite3.connect('progress.db').execute('create table steps (number)')",
    ),
    "whole folder": ("out/a/weights out/train.log", "shutil.rmtree('out'); write('out/b')"),
    "emptied log": ("train.log", "f = open('train.log', 'a'); f.truncate(0); f.write('12345')"),
    "touched": ("ck/5.pt", "os.utime('ck/5.pt', (1, 1)); os.fchmod(os.open('ck/5.pt', 0), 0o600)"),
    "through a hard link": ("ck/5.pt", "os.link('ck/5.pt', 'ck/a'); write('ck/a', mode='a')"),
    "from inside": ("ck/5.pt", "os.chdir('ck'); write('../ck/6.pt'); os.remove('5.pt')"),
}


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("name", CHANGES)
def test_a_real_job_finds_its_files_as_they_were(name: str) -> None:
    paths, code = CHANGES[name]
    make(*paths.split())
    before = contents(), [os.stat(path)[:7] + os.stat(path)[8:] for path in paths.split()]
    changes = run(code).changes
    assert (contents(), [os.stat(p)[:7] + os.stat(p)[8:] for p in paths.split()]) == before
    assert changes and changes.not_applied and Path(changes.kept_apart or "none").is_dir()


@pytest.mark.ci
@pytest.mark.sampled
def test_the_next_run_sees_new_files_and_appended_lines() -> None:
    make("metrics.csv")
    changes = run("write('metrics.csv', '+', 'a'); write('logs/a.txt')").changes
    assert changes and (changes.not_applied, changes.overwritten) == (["logs", "metrics.csv"], [])
    run("assert (read('metrics.csv'), read('logs/a.txt')) == ('real+', 'emulated')")
    assert contents() == {"metrics.csv": b"real"}


def test_a_run_that_changes_nothing_keeps_nothing(job: Path) -> None:
    make("notes")
    changes = run("read('notes'); write('lock'); os.remove('lock')").changes
    assert changes == FileChanges() and not list(job.parent.rglob("kept-apart"))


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


@pytest.mark.sampled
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


@pytest.mark.ci
@pytest.mark.sampled
def test_a_real_job_that_saves_where_a_run_has_saved_comes_first() -> None:
    run(ROTATE.format(expected=1))
    make_real_checkpoint(50)
    (warning,) = warnings_of(run(ROTATE.format(expected=51)))
    assert "ck/latest has changed since" in warning.text


def test_what_version_0_9_has_kept_apart_is_found(job: Path) -> None:
    """That version also listed the real files beside the changed ones, and had a file `written`."""
    make_real_checkpoint(5)
    home = job.parent / f"state/files/job-{hashlib.sha256(bytes(job)).hexdigest()[:8]}"
    (saved := Path(f"{home}/kept-apart/.emucoll-tree{job}/ck")).mkdir(parents=True)
    (saved / "6.pt").write_text("emulated")
    (saved / "latest").write_text("6")
    own = {f"{job}/ck/6.pt": 8, f"{job}/ck/latest": 1}
    real = {str(file): [file.stat().st_size, file.stat().st_mtime_ns] for file in job.glob("ck/*")}
    (home / "kept-apart/state").write_text(json.dumps({"own": own, "real": real}))
    (home / "written").write_text("{}")
    assert not warnings_of(run(ROTATE.format(expected=7)))


@pytest.mark.ci
@pytest.mark.sampled
def test_what_was_kept_apart_gives_way_to_a_newer_real_checkpoint() -> None:
    make_real_checkpoint(5)
    run(ROTATE.format(expected=6))
    make_real_checkpoint(50)
    (warning,) = warnings_of(run(ROTATE.format(expected=51)))
    assert "ck/5.pt has changed since" in warning.text


@pytest.mark.ci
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
        run("write('train.log', mode='a'); os.system(f'rm -r {own}')")
    assert contents() == {"train.log": b"real"}


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("keeps", [False, True])
def test_the_runs_of_a_command_start_from_the_same_files(keeps: bool) -> None:
    make("train.log")
    with private_files(keeps) as files:
        for size in (16, 32, 64):
            run_in(files, f"""
                assert os.listdir() == ["train.log"] and read("train.log") == "real"
                write("run.lock", mode="x"); write("train.log", " {size}", "a")
            """)  # fmt: skip
    assert contents() == {"train.log": b"real"}
    run(f"assert read('train.log') == {'real 64' if keeps else 'real'!r}")


@pytest.mark.ci
@pytest.mark.sampled
def test_only_a_run_starts_from_what_was_kept() -> None:
    run("write('run.lock')")
    with private_files() as files:
        run_in(files, "write('run.lock', mode='x')")
    (warning,) = warnings_of(files)
    assert "run.lock in a private layer, which emucoll has discarded" in warning.text


@pytest.mark.ci
@pytest.mark.sampled
def test_the_runs_of_a_check_leave_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    make_real_checkpoint(5)
    before = contents()
    run(ROTATE.format(expected=6))
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    (warning,) = warnings_of(
        run(ROTATE.format(expected=6) + "    write('out/train.log', mode='a')")
    )
    assert contents() == before and "removed ck/5.pt" in warning.text


@pytest.mark.ci
@pytest.mark.sampled
def test_two_runs_in_one_folder_both_keep_their_changes() -> None:
    with private_files(keeps=True) as slow:
        run_in(slow, "write('logs/slow')")
        contextvars.Context().run(run, "assert not os.listdir(); write('logs/quick')")
    run("assert list_folder('logs') == ['quick', 'slow']")


@pytest.mark.ci
@pytest.mark.sampled
def test_the_next_command_removes_the_layer_of_a_killed_one(job: Path) -> None:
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
    assert (killed.returncode, contents()) == (-9, {"ck/5.pt": b"real"})
    assert str(job) not in Path("/proc/self/mountinfo").read_text()
    run("assert glob.glob('*/*') == ['ck/5.pt']")
    assert contents() == {"ck/5.pt": b"real"} and not list(job.parent.rglob("6.pt"))


def test_without_a_state_folder_the_files_are_still_protected(
    job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EMUCOLL_STATE", os.devnull)
    monkeypatch.setattr(tempfile, "tempdir", str(job.parent))
    make_real_checkpoint(5)
    (warning,) = warnings_of(run(ROTATE.format(expected=6)))
    assert "cannot write to /dev/null" in warning.text and Path("ck/5.pt").exists()
