"""Code sees through a layer what it would see in a real folder, and changes nothing real."""

import os
import shutil
import subprocess
import sys
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.runtime.layer.changes import find_changes, move_changes
from emucoll.harness.runtime.layer.copying import MAX_COPIED_BYTES
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.overlay import confining
from emucoll.harness.runtime.layer.view import Confinement
from tests.cases import in_full_tier
from tests.unit.runtime.layer.folders import contents, make, options_for_child, run

pytestmark = pytest.mark.usefixtures("either_way")
OPERATIONS = Path(__file__).with_name("random_operations.py")
WORK = "work"
"""The operations run in this subfolder of the job. They can move a link to `../b` up into it, and
that must still lead to a place that the overlay covers, and that the twin does not share.
"""
SEEDED = list(zip(range(60), cycle(("confined", "landlocked", "unconfined"))))


def observe(folder: Path, seed: str, count: int, *layers: Layer, **options: Any) -> list[str]:
    command = [sys.executable, OPERATIONS, seed, str(count), *(layer.folder for layer in layers)]
    done = subprocess.run(
        command, cwd=folder / WORK, stdout=subprocess.PIPE, text=True, check=True, **options
    )
    return done.stdout.splitlines()


def new_layer(folder: Path, below: Layer | None = None) -> Layer:
    layer = Layer(str(folder), below and below.folder)
    layer.create()
    return layer


@pytest.mark.ci
@pytest.mark.parametrize(
    ("seed", "either_way"), [*SEEDED[:5], *in_full_tier(*SEEDED[5:])], indirect=["either_way"]
)
def test_random_operations_observe_what_the_kernel_shows(
    job: Path, seed: int, either_way: str
) -> None:
    """Three runs follow each other. Each one's changes move into the layer below the next. Beneath
    an overlay, some operations go straight to the kernel, as those of native code do.
    """
    plan = Confinement((str(job),), (("/", "a test"),), bypasses=(str(job.parent),))
    if either_way == "landlocked":
        plan = Confinement(writable=tuple(str(job.with_name(f"layer{n}")) for n in range(3)))
    elif either_way == "unconfined":
        plan = Confinement()
    os.mkdir(WORK)
    os.chdir(WORK)
    make("a/a/a", "a/a/b", "a/b", "b/a/c", "b/c", "c")
    os.symlink("../b", "a/c")
    observe(job, f"start {seed}", 20)
    shutil.copytree(job, twin := job.with_name("twin"), symlinks=True)
    before = contents(job), {path: path.lstat().st_mtime_ns for path in job.rglob("*")}
    kept = new_layer(job.with_name("kept"))
    for number, count in enumerate((40, 40, 400)):
        layer, name = new_layer(job.with_name(f"layer{number}"), kept), f"run {number} of {seed}"
        with confining(layer, plan) as namespace:
            observed = observe(job, name, count, layer, kept, **options_for_child(layer, namespace))
        assert observed == observe(twin, name, count)
        move_changes(layer, find_changes(layer), kept)
    assert observe(job, "end", 0, kept) == observe(twin, "end", 0)
    assert (contents(job), {path: path.lstat().st_mtime_ns for path in job.rglob("*")}) == before


@pytest.mark.full
@pytest.mark.parametrize("workload", ["script", "program"])
def test_the_standard_library_keeps_no_original_function(workload: str, job: Path) -> None:
    search = Path(__file__).with_name("missed_references.py")
    command = [sys.executable, search, workload, job.with_name("layer")]
    assert subprocess.check_output(command, text=True).splitlines() == []


@pytest.mark.parametrize("either_way", ["unconfined"], indirect=True)
def test_a_renamed_file_is_copied_if_native_code_could_overwrite_it() -> None:
    make("model.pt")
    os.truncate("model.pt", 2 * MAX_COPIED_BYTES)
    run("""
        os.rename("model.pt", "old.pt")
        write("old.pt", "mine", "r+")
        assert open("old.pt").read(4) == "mine"
    """)
    with open("model.pt") as real:
        assert real.read(4) == "real"


@pytest.mark.parametrize(
    "either_way", ["landlocked", pytest.param("confined", marks=pytest.mark.ci)], indirect=True
)
def test_no_large_file_is_copied(job: Path) -> None:
    make("train.log", "ck/model.pt", "ck/optimizer.pt")
    for name in ("train.log", "ck/model.pt", "ck/optimizer.pt"):
        os.truncate(name, size := 16 * MAX_COPIED_BYTES)
    files = run(f"""
        write("train.log", "one more line", "a")
        write("ck/optimizer.pt", "more", "a")
        os.rename("ck", "old")
        os.utime("old/model.pt")
        assert os.path.getsize("train.log") == {size} + 13
        assert os.path.getsize("old/model.pt") == {size}
        assert open("old/model.pt").read(4) == "real"
        for path, mode in (("old/model.pt", "r+"), ("train.log", "r")):
            try:
                sys.exit(open(path, mode))
            except OSError as error:
                assert "does not copy" in str(error)
    """)
    assert sum(path.lstat().st_blocks * 512 for path in job.parent.rglob("*")) < 1 << 20
    assert os.path.getsize("train.log") == size
    assert files.changes and files.changes.not_applied == ["ck", "old", "train.log"]


def test_processes_that_share_a_layer_lose_no_line_and_agree_on_one_lock() -> None:
    make("all.log")
    run("""
        for number in range(8):
            if os.fork() == 0:
                write("all.log", f" {number}", "a")
                try:
                    write("run.lock", mode="x")
                    write("winners.log", "one", "a")
                finally:
                    os._exit(0)
        for _ in range(8):
            os.wait()
        assert sorted(read("all.log").split()) == [*"01234567", "real"]
        assert read("winners.log") == "one"
    """)


def test_a_process_that_starts_late_sees_each_change_at_its_time() -> None:
    make("latest", "saved/1")
    run("""
        for step in (2, 3):
            layer.clock = step
            write(f"saved/{step}")
            write("latest", str(step))
        os.remove("saved/1")
        layer.rewind()
        seen = []
        for clock in (2, 3, 4):
            layer.catch_up(clock)
            seen.append((read("latest"), list_folder("saved")))
        assert seen == [("real", ["1"]), ("2", ["1", "2"]), ("3", ["2", "3"])], seen
    """)


def test_other_programs_and_imports_find_new_files() -> None:
    run("""
        import importlib
        write("out/config.txt", "settings")
        write("generated.py", "VALUE = 7")
        assert subprocess.check_output(["cat", "out/config.txt"]) == b"settings"
        assert subprocess.check_output("cat config.txt", shell=True, cwd="out") == b"settings"
        assert os.system("cp generated.py out && echo done > 'out/status.txt'") == 0
        assert read("out/status.txt") == "done\\n"
        sys.dont_write_bytecode = True
        importlib.invalidate_caches()
        assert importlib.import_module("generated").VALUE == 7
        assert list_folder("out") == ["config.txt", "generated.py", "status.txt"]
    """)
    assert contents() == {}


def test_a_folder_that_the_user_may_not_write_to_refuses_as_it_would(job: Path) -> None:
    make("ck/model.pt")
    for path in ("ck/model.pt", "ck"):
        os.chmod(path, 0o555)
    run("""
        import ctypes  # root gives up its right to ignore the modes
        header, no_capabilities = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
        assert ctypes.CDLL(None).capset(header, no_capabilities) == 0
        for change in (lambda: write("ck/model.pt"), lambda: write("ck/new.pt"),
                       lambda: os.remove("ck/model.pt"), lambda: os.rename("ck/model.pt", "m")):
            try:
                sys.exit(change() or "it was allowed")
            except PermissionError as error:
                assert error.filename.startswith("ck/")
    """)
    assert contents() == {"ck/model.pt": b"real"}
