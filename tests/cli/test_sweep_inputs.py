"""A sweep never mixes runs from before and after an edit of the user's files."""

import importlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.scaling.sweep.run import sweep
from emucoll.harness.scaling.sweep.spec import SweepSpec
from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process

RELEASED = CHECKOUT / "tests" / "released"
SWEEP = "sweep --world virtual --cluster cluster.toml --out kept --resume --json"
FILES = {
    "cluster.toml": 'extends = "site/base.toml"\nhosts = 4\n',
    "site/base.toml": 'extends = "ethernet-64"\nlatency.between_hosts = "50us"\n',
    "groups.json": '{"tp": [[0, 1]]}',
    "job.py": (
        "import importlib\n"
        "importlib.import_module('at_' + 'import')\n"
        "def main(store, rank, world_size):\n"
        "    from helpers import keys\n"
        "    importlib.import_module('at_' + 'run_time')\n"
        "    store.set(keys.name(rank), 'x')\n"
    ),
    "helpers/__init__.py": "",
    "helpers/keys.py": "from .prefix import PREFIX\ndef name(rank): return f'{PREFIX}{rank}'\n",
    "helpers/prefix.py": "PREFIX = 'key'\n",
    "at_import.py": "",
    "at_run_time.py": "",
    "unused.py": "",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    folder = tmp_path / "project"
    for name, text in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    shutil.copy(RELEASED / "98e21c2" / "own.py", folder)
    return folder


def append(file: Path, line: str = "EDITED = True") -> None:
    file.write_text(f"{file.read_text()}{line}\n")


def stored_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("file", "text", "sizes"),
    [
        ("site/base.toml", 'extends = "ethernet-64"\nlatency.between_hosts = "5ms"\n', "2,4"),
        # These edits change the ids of the runs, and the last command asks for no stored run.
        ("cluster.toml", 'extends = "site/base.toml"\ngpus_per_host = 1\n', "2,4"),
        ("cluster.toml", 'extends = "site/base.toml"\ncpu.write = "1ms"\n', "4"),
    ],
)
def test_resume_is_refused_until_an_edit_is_undone(
    project: Path, file: str, text: str, sizes: str
) -> None:
    command = *SWEEP.split(), "--groups", "groups.json", "--group-init", "new", "-np"
    assert in_process(*command, 2, cwd=project).exit_code == 0
    before = stored_files(project / "kept")
    (project / file).write_text(text)
    refused = in_process(*command, sizes, cwd=project)
    assert (refused.exit_code, refused.error["code"]) == (2, "input-changed")
    assert refused.error["what"].startswith(f"{file} has changed")
    assert stored_files(project / "kept") == before
    (project / file).write_text(FILES[file])
    resumed = in_process(*command, "2,4", cwd=project)
    assert (len(resumed.document["points"]), resumed.warnings) == (2, {})


def test_an_edited_groups_file_makes_new_runs(project: Path) -> None:
    command = *SWEEP.split(), "--groups", "groups.json", "--group-init", "new", "-np", "2,4"
    before = in_process(*command, cwd=project).document["points"]
    (project / "groups.json").write_text('{"tp": [[0, 1]], "dp": [[0, 1]]}')
    resumed = in_process(*command, cwd=project)
    assert "others-kept" in resumed.warnings
    for old, new in zip(before, resumed.document["points"], strict=True):
        assert new["total_s"] > old["total_s"]


@pytest.mark.full
def test_every_module_of_a_program_counts(emucoll: Commands, project: Path) -> None:
    command = *SWEEP.split(), "--program", "job:main", "-np"
    assert emucoll(*command, 2, cwd=project).exit_code == 0
    # Neither another folder nor a module that is not imported makes a difference.
    moved = project.rename(project.with_name("moved"))
    append(moved / "unused.py")
    assert emucoll(*command, "2,3", cwd=moved).exit_code == 0
    append(moved / "at_run_time.py")
    assert "at_run_time.py has changed" in emucoll(*command, "2,4", cwd=moved).error["what"]
    edited = ("at_import.py", "helpers/__init__.py", "helpers/prefix.py", "job.py")
    for name in edited:
        append(moved / name)
    refused = emucoll(*command, "2,4", cwd=moved)
    assert [name for name in edited if name not in refused.error["what"]] == []


@pytest.mark.full
@pytest.mark.parametrize(
    ("option", "file"),
    [
        ("--program job:main", "helpers/prefix.py"),
        ("--formation own:Backward", "own.py"),
        ("--allgather own:RING_BARE", "own.py"),
    ],
)
def test_code_counts_over_sockets(emucoll: Commands, project: Path, option: str, file: str) -> None:
    command = f"sweep {option} --out kept --resume --json -np".split()
    assert emucoll(*command, 2, cwd=project).exit_code == 0
    append(project / file)
    assert f"{file} has changed" in emucoll(*command, "2,3", cwd=project).error["what"]


@pytest.mark.ci
def test_a_generated_module_is_no_edit(project: Path) -> None:
    (project / "at_run_time.py").write_text(
        "import pathlib, sys, tempfile\n"
        "folder = tempfile.TemporaryDirectory()  # removed when Python exits\n"
        "sys.path.append(folder.name)\n"
        "pathlib.Path(folder.name, 'generated.py').touch()\n"
        "__import__('gener' + 'ated')\n"
    )
    for sizes in ("2", "2,3"):
        command = *SWEEP.split(), "--program", "job:main", "-np", sizes
        assert (
            subprocess.run([sys.executable, "-m", "emucoll", *command], cwd=project).returncode == 0
        )


@pytest.mark.full
def test_a_folder_that_was_taken_for_installed_packages_resumes(
    emucoll: Commands, project: Path
) -> None:
    """In such a folder, emucoll 0.4.0 listed only the module of the program itself."""
    folder = project.rename(project.with_name("my-packages"))
    command = *SWEEP.split(), "--program", "job:main", "-np"
    assert emucoll(*command, 2, cwd=folder).exit_code == 0
    (listing,) = folder.glob("kept/runs/*/inputs.json")
    files = json.loads(listing.read_text())
    listing.write_text(json.dumps([file for file in files if "helpers" not in file["name"]]))
    assert emucoll(*command, "2,3", cwd=folder).exit_code == 0
    append(folder / "helpers/prefix.py")
    assert "helpers/prefix.py has changed" in emucoll(*command, "2,3", cwd=folder).error["what"]


def test_a_damaged_or_newer_file_keeps_a_sweep_from_resuming_and_stays(project: Path) -> None:
    command = *SWEEP.split(), "--no-project", "-np", 2
    assert in_process(*command, cwd=project).exit_code == 0
    result, (listing,) = project / "kept/result.json", project.glob("kept/runs/*/inputs.json")
    for file, damage, cause in (
        (result, lambda text: text[:-20], "truncated"),
        (result, lambda text: text.replace("emucoll.sweep/1", "emucoll.sweep/2"), "sweep/2"),
        (result, lambda text: text.replace('"ok": true', '"ok": 7'), "Expected `bool`"),
        (listing, lambda text: text[:-20], "inputs.json"),
    ):
        whole = file.read_text()
        file.write_text(damaged := damage(whole))
        refused = in_process(*command, cwd=project)
        assert (refused.exit_code, file.read_text()) == (2, damaged)
        assert cause in refused.error["what"]
        file.write_text(whole)
    result.unlink()
    assert in_process(*command, cwd=project).exit_code == 0


def test_a_module_that_was_edited_after_its_import_is_refused(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = (project / "own.py").rename(project / "edited_after_import.py")
    monkeypatch.syspath_prepend(project)
    importlib.import_module(module.stem)
    formation = f"{module.stem}:Backward"
    specs = api.specs(np=2, formation=formation, world="virtual", cluster="ethernet-64")
    try:
        assert api.sweep(specs, project / "before").ok
        append(module)
        with pytest.raises(UsageError, match="has changed since this process imported it"):
            api.sweep(specs, project / "after")
    finally:
        del sys.modules[module.stem]


def test_an_edit_stops_a_running_sweep(project: Path) -> None:
    specs = api.specs(np=[2, 3], world="virtual", cluster=str(project / "cluster.toml"))

    def edit_after_first_run(*_: object) -> None:
        if any(project.glob("kept/runs/*/result.json")):
            append(project / "site" / "base.toml", 'cpu.write = "1ms"')

    with pytest.raises(UsageError, match=r"stopped because \S+base.toml has changed"):
        sweep(SweepSpec(runs=tuple(specs), out=str(project / "kept")), False, edit_after_first_run)
    assert len(list(project.glob("kept/runs/*/result.json"))) == 1


@pytest.mark.full
@pytest.mark.parametrize(
    "release", [pytest.param("98e21c2", marks=pytest.mark.ci), "de2dbb6", "6568c48"]
)
def test_a_sweep_of_an_earlier_release_resumes_with_a_warning(
    emucoll: Commands, project: Path, release: str
) -> None:
    """Each release has stored one run with the options below."""
    shutil.copytree(RELEASED / release / "sweep-own", project / "kept")
    (project / "cluster.toml").write_text('extends = "ethernet-64"\n')
    before = stored_files(project / "kept" / "runs")
    command = *SWEEP.split(), "--formation", "own:Backward", "--allgather", "ring", "-np", "4"
    resumed = emucoll(*command, cwd=project)
    assert resumed.exit_code == 0
    assert list(resumed.warnings) == ["inputs-not-compared", "earlier-model"]
    assert "cluster.toml and own.py" in resumed.warnings["inputs-not-compared"]
    assert "1 saved run," in resumed.warnings["inputs-not-compared"]
    assert emucoll(*command, "-np", "4,5", cwd=project).exit_code == 2
    assert stored_files(project / "kept" / "runs") == before
