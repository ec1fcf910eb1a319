"""Each checkout imports its own files, or the check is refused. Every module here holds a word that
says which version it is, and a real interpreter prints it.
"""

import importlib
import os
import py_compile
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts.loaded_files import ImportAudit
from emucoll.harness.scaling.check.checkouts.sources import Repository
from emucoll.harness.scaling.check.checkouts.worktrees import (
    importing_from_working_tree,
    temporary_worktree,
    working_tree,
)
from tests.repositories import add_submodule, commit, git, pip_install, project_file, write

PROBE = """
import importlib, sys
try:
    print(importlib.import_module(sys.argv[1]).WORD)
except ImportError:
    print("missing")
"""
OLD, NEW = "WORD = 'old'\n", "WORD = 'new'\n"
INSTALLED = "WORD = 'installed'\n"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder into which pip has installed `myboot` from another clone, and a third party's
    package that shares the namespace `acme`.
    """
    top = tmp_path_factory.mktemp("installed")
    modules = "__init__", "ring", "later", "_generated", "_version"
    ours = {f"src/myboot/{name}.py": INSTALLED for name in modules}
    write(top / "clone", {"pyproject.toml": project_file("src/myboot"), **ours})
    theirs = {"pyproject.toml": project_file("acme", "other"), "acme/other/__init__.py": INSTALLED}
    write(top / "other", theirs)
    pip_install("--target", top / "site", top / "clone", top / "other")
    return top / "site"


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "repository"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return folder


@pytest.fixture
def installed(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(site)


def package(folder: str, project: str = "") -> dict[str, str]:
    """Return the files of the old `myboot`, in `folder` of a project."""
    return {
        f"{project}pyproject.toml": project_file(f"{folder}myboot"),
        f"{project}{folder}myboot/__init__.py": "",
        f"{project}{folder}myboot/ring.py": OLD,
    }


def words(module: str, *paths: Path, named: bool = False) -> list[str]:
    """Return the module's word in HEAD and in the working tree, with `paths` on PYTHONPATH."""
    here, printed = working_tree(), []
    with temporary_worktree(here, "HEAD") as base, tempfile.TemporaryDirectory() as place:
        checkouts = base.checkout(), here.checkout()
        repository = Repository(checkouts[1], checkouts)
        for name, tree, checkout in zip(("base", "here"), (base, here), checkouts, strict=True):
            audit = ImportAudit(name, repository, checkout, [module] if named else [])
            audit.write_hook(hook := Path(place, name))
            path = os.pathsep.join(map(str, [hook, *paths]))
            probe = subprocess.run(
                [sys.executable, "-P", "-c", PROBE, module],  # -P as in a worker
                cwd=tree.folder,
                env={**os.environ, "PYTHONPATH": path},
                capture_output=True,
                text=True,
                check=True,
            )
            assert probe.stderr == ""
            audit.read_logs(hook)
            printed.append(probe.stdout.strip())
    return printed


@pytest.mark.full
@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("project", "folder", "start"),
    [("", "", ""), ("", "src/", "docs"), ("libs/boot/", "src/", ""), ("", "code/py/", "")],
)
def test_an_installed_copy_is_never_loaded(
    top: Path, site: Path, monkeypatch: pytest.MonkeyPatch, project: str, folder: str, start: str
) -> None:
    commit(top, {**package(folder, project), "docs/index.md": ""})
    write(top, {f"{project}{folder}myboot/ring.py": NEW})
    monkeypatch.chdir(top / start)
    assert words("myboot.ring", site) == ["old", "new"]


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(("project", "folder"), [("", "src/"), ("libs/boot/", "")])
def test_a_package_that_is_not_installed(top: Path, project: str, folder: str) -> None:
    commit(top, package(folder, project))
    write(top, {f"{project}{folder}myboot/ring.py": NEW})
    assert words("myboot.ring") == ["old", "new"]


@pytest.mark.ci
@pytest.mark.usefixtures("installed")
def test_a_moved_package_is_loaded_from_each_revision(top: Path, site: Path) -> None:
    commit(top, package(""))
    shutil.rmtree(top / "myboot")
    write(top, {**package("src/"), "src/myboot/ring.py": NEW})
    assert words("myboot.ring", site) == ["old", "new"]


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("has_package", [True, False])
def test_a_module_that_the_base_lacks(top: Path, site: Path, has_package: bool) -> None:
    commit(top, {".gitignore": "__pycache__\n", **(package("src/") if has_package else {})})
    write(top, {**package("src/"), "src/myboot/later.py": NEW, "src/myboot/__pycache__/x": ""})
    assert words("myboot.later", site) == ["missing", "new"]


@pytest.mark.ci
def test_a_module_that_the_base_has_out_of_reach_is_not_new(top: Path) -> None:
    commit(top, package("code/"))
    (top / "code").rename(top / "src")
    with pytest.raises(UsageError, match="base cannot import myboot, although it has code/myboot"):
        words("myboot.ring", named=True)
    assert words("myboot.ring", top / "code", named=True) == ["old", "old"]


@pytest.mark.full
def test_pythonpath_into_the_working_tree(top: Path) -> None:
    commit(top, {"tools/changed.py": OLD, "tools/removed.py": OLD})
    write(top, {"tools/changed.py": NEW, "tools/added.py": NEW})
    (top / "tools/removed.py").unlink()
    assert words("changed", top / "tools") == ["old", "new"]
    assert words("added", top / "tools") == ["missing", "new"]
    assert words("removed", top / "tools") == ["old", "missing"]


@pytest.mark.full
@pytest.mark.usefixtures("installed")
def test_a_namespace_may_be_shared_with_a_third_party(top: Path, site: Path) -> None:
    commit(top, {"src/acme/boot/__init__.py": OLD})
    write(top, {"src/acme/boot/__init__.py": NEW})
    assert words("acme.boot", site) == words("acme.boot") == ["old", "new"]
    assert words("acme.other", site, named=True) == ["installed", "installed"]


@pytest.mark.ci
def test_third_party_code_inside_the_repository(
    top: Path, site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(top, {".gitignore": "deps\n", **package("src/")})
    write(top, {"src/myboot/ring.py": NEW})
    deps = shutil.copytree(site, top / "deps")
    monkeypatch.syspath_prepend(deps)
    assert words("acme.other", deps) == ["installed", "installed"]
    assert words("myboot.ring", deps) == ["old", "new"]


@pytest.mark.ci
@pytest.mark.usefixtures("installed")
def test_generated_files_are_refused_except_the_version(top: Path, site: Path) -> None:
    commit(top, {".gitignore": "_generated.py\n", **package("src/")})
    assert words("myboot._version", site) == ["installed", "installed"]
    with pytest.raises(UsageError, match=r"myboot\._generated, which is only in the installed"):
        words("myboot._generated", site)
    write(top, {"src/myboot/_generated.py": NEW})
    with pytest.raises(UsageError, match=r"base imports myboot\._generated, which is not in git"):
        words("myboot._generated", site)


@pytest.mark.ci
def test_a_name_that_two_projects_have(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(top, {**package("src/", "a/"), **package("src/", "b/")})
    write(top, {"b/src/myboot/ring.py": NEW})
    with pytest.raises(UsageError, match="several modules called myboot"):
        words("myboot.ring")
    monkeypatch.chdir(top / "b")
    assert words("myboot.ring") == ["old", "new"]


def test_a_copy_of_unknown_origin_is_refused(top: Path, tmp_path: Path) -> None:
    commit(top, {"tools/mine.py": OLD})
    write(tmp_path, {"copies/mine.py": INSTALLED})
    with pytest.raises(UsageError, match=r"may be a copy of the repository's tools/mine\.py"):
        words("mine", tmp_path / "copies", named=True)


@pytest.mark.ci
def test_a_submodule_is_shared_only_while_it_is_unchanged(top: Path, tmp_path: Path) -> None:
    commit(tmp_path / "library", {"helper.py": OLD})
    commit(top, {"README": ""})
    add_submodule(top, tmp_path / "library")
    assert words("helper", top / "library") == ["old", "old"]
    write(top, {"library/helper.py": NEW, "library/built.py": NEW})
    assert words("helper", top / "library") == ["old", "new"]
    with pytest.raises(UsageError, match="from a submodule that differs"):
        words("built", top / "library")


@pytest.mark.ci
def test_imports_leave_no_bytecode_in_the_repository(
    top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.delenv("PYTHONPYCACHEPREFIX", raising=False)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    commit(tmp_path / "library", {"helper.py": OLD})
    commit(top, {"mine.py": "from helper import WORD\n"})
    add_submodule(top, tmp_path / "library")
    assert words("mine", top, top / "library") == ["old", "old"]
    assert git(top, "status", "--porcelain") == ""

    monkeypatch.syspath_prepend(top / "library")
    with importing_from_working_tree():
        importlib.import_module("helper")
    del sys.modules["helper"]
    assert git(top, "status", "--porcelain") == ""


def test_an_edit_within_a_second_of_an_import_is_not_hidden_by_bytecode(top: Path) -> None:
    commit(top, {"mine.py": OLD})
    source, second = top / "mine.py", 1_700_000_000
    os.utime(source, (second, second + 0.1))
    by_time = py_compile.PycInvalidationMode.TIMESTAMP
    bytecode = py_compile.compile(str(source), invalidation_mode=by_time)
    assert bytecode is not None
    os.utime(bytecode, (second, second + 0.2))
    source.write_text(NEW)
    os.utime(source, (second, second + 0.3))
    without_hook = subprocess.check_output([sys.executable, "-c", PROBE, "mine"], text=True)
    assert without_hook == "old\n"
    assert words("mine", top) == ["old", "new"]


@pytest.mark.ci
def test_the_users_own_sitecustomize_still_runs(top: Path, tmp_path: Path) -> None:
    commit(top, {"README": ""})
    write(tmp_path, {"custom/sitecustomize.py": "import os\nos.WORD = 'custom'\n"})
    assert words("os", tmp_path / "custom") == ["custom", "custom"]


def test_modules_of_another_layout_do_not_count_as_missing(top: Path) -> None:
    commit(top, {"mine.py": OLD})
    checkout = working_tree().checkout()
    audit = ImportAudit("base", Repository(checkout, []), checkout)
    audit.record("withheld", "emucoll.harness.runtime", str(top / "harness/runtime/__init__.py"))
    audit.record("withheld", "newer", str(top / "newer.py"))
    assert audit.missing == {"newer"}
