"""Checking out and comparing a base changes no file of the repository, whatever kind it is."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts.diff import has_changed, read_diff
from emucoll.harness.scaling.check.checkouts.merge_base import choose_base
from emucoll.harness.scaling.check.checkouts.missing_content import is_pointer
from emucoll.harness.scaling.check.checkouts.temporary_checkout import fingerprint_checkout
from emucoll.harness.scaling.check.checkouts.worktrees import (
    count_changed_files,
    temporary_worktree,
    working_tree,
)
from emucoll.harness.scaling.git_environment import git_environment
from tests.repositories import (
    add_submodule,
    commit,
    contents,
    git,
    needs_lfs,
    track_with_lfs,
    write,
    write_hook,
)

FILES = {"mine.py": "one\nold\n", "same.py": "", "sub/other.py": "", "far/away.py": ""}


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A repository with a tagged commit, which is the working folder."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    commit(tmp_path / "top", FILES)
    git(tmp_path / "top", "tag", "v1")
    monkeypatch.chdir(tmp_path / "top")
    return tmp_path / "top"


def git_in_a_build(folder: Path, *words: str) -> str:
    environment = git_environment(folder)
    return subprocess.check_output(["git", *words], cwd=folder, env=environment, text=True).strip()


def assert_compares_and_changes_nothing(top: Path, tmp_path: Path) -> None:
    """Edit a line in `top`, and do all that a check does with git."""
    write(top, {"mine.py": "one\nnew\n"})
    os.utime(top / "same.py", (1, 1))  # git would like to note that in the index
    before = contents(tmp_path)
    here = working_tree()
    assert here.top == top and here.revision is not None
    with temporary_worktree(here, "HEAD") as base:
        assert (base.top / "mine.py").read_text() == "one\nold\n"
        [diff] = read_diff(base.top, here.revision, top)
        assert [(hunk.start, hunk.removed, hunk.added) for hunk in diff.hunks] == [
            (2, ["old"], ["new"])
        ]
        assert count_changed_files(here) == 1
        assert here.checkout().files == base.checkout().files != set()
        assert git_in_a_build(here.folder, "rev-parse", "--show-toplevel") == str(top)
        assert git_in_a_build(base.folder, "rev-parse", "--show-toplevel") == str(base.top)
        assert git_in_a_build(base.folder, "describe", "--tags", "--dirty") == "v1"
    assert contents(tmp_path) == before


def shallow_clone(top: Path) -> Path:
    git(top, "commit", "--allow-empty", "-m", "another")
    git(top, "tag", "--force", "v1")
    git(top.parent, "clone", "--depth=1", top.as_uri(), "clone")
    return top.parent / "clone"


def linked_worktree(top: Path) -> Path:
    git(top, "worktree", "add", "../linked")
    return top.parent / "linked"


def worktree_of_a_bare_clone(top: Path) -> Path:
    git(top.parent, "clone", "--bare", "top", "bare")
    return linked_worktree(top.parent / "bare")


def submodule(top: Path) -> Path:
    outer = top.parent / "outer"
    commit(outer, {"README": ""})
    git(outer, "-c", "protocol.file.allow=always", "submodule", "add", str(top), "inner")
    return outer / "inner"


def submodule_with_settings_per_worktree(top: Path) -> Path:
    """With these, the submodule's core.worktree applies to all of its checkouts."""
    inner = submodule(top)
    git(inner, "config", "extensions.worktreeConfig", "true")
    return inner


def with_a_submodule(top: Path) -> Path:
    commit(top.parent / "library", {"README": ""})
    git(top, "-c", "protocol.file.allow=always", "submodule", "add", str(top.parent / "library"))
    git(top, "commit", "-m", "a library")
    git(top, "tag", "--force", "v1")
    git(top, "config", "submodule.recurse", "true")
    return top


def sparse(top: Path) -> Path:
    git(top, "sparse-checkout", "set", "--cone", "sub")
    return top


def split_index(top: Path) -> Path:
    git(top, "config", "core.splitIndex", "true")
    git(top, "update-index", "--split-index")
    return top


def in_format(top: Path, option: str) -> Path:
    if subprocess.run(["git", "init", option, "../new"], cwd=top, capture_output=True).returncode:
        pytest.skip(f"this git has no {option}")
    new = top.parent / "new"
    write(new, FILES)
    git(new, "add", "--all")
    git(new, "commit", "-m", "a change")
    git(new, "tag", "v1")
    return new


def sha256(top: Path) -> Path:
    return in_format(top, "--object-format=sha256")


def reftable(top: Path) -> Path:
    return in_format(top, "--ref-format=reftable")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "make",
    [
        *(shallow_clone, linked_worktree, worktree_of_a_bare_clone, sparse, split_index),
        *(submodule, submodule_with_settings_per_worktree, with_a_submodule, sha256, reftable),
    ],
)
def test_every_kind_of_repository_stays_as_it_is(
    make: Callable[[Path], Path], top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(make(top))
    assert_compares_and_changes_nothing(Path.cwd(), tmp_path)


for_both_flags = pytest.mark.parametrize("flag", ["--assume-unchanged", "--skip-worktree"])


@for_both_flags
def test_an_edit_that_git_is_told_to_overlook_is_a_change(
    flag: str, top: Path, tmp_path: Path
) -> None:
    git(top, "update-index", flag, "mine.py", "same.py")
    assert_compares_and_changes_nothing(top, tmp_path)
    assert git(top, "status", "--porcelain") == ""


def test_an_overlooked_edit_may_keep_the_files_size_and_time(top: Path, tmp_path: Path) -> None:
    git(top, "config", "core.ignoreStat", "true")
    git(top, "config", "core.trustCtime", "false")
    os.utime(top / "mine.py", (1, 1))
    git(top, "update-index", "--really-refresh", "mine.py")
    git(top, "update-index", "--assume-unchanged", "mine.py")
    write(top, {"mine.py": "one\nnew\n"})
    os.utime(top / "mine.py", (1, 1))
    with temporary_worktree(working_tree(), "HEAD") as base:
        assert (base.top / "mine.py").read_text() == FILES["mine.py"]


@for_both_flags
def test_an_overlooked_removal_is_a_change(flag: str, top: Path) -> None:
    git(top, "update-index", flag, "mine.py")
    (top / "mine.py").unlink()
    with temporary_worktree(working_tree(), "HEAD") as base:
        [diff] = read_diff(base.top, "HEAD", top)
        assert (diff.new, diff.hunks[0].removed) == (None, ["one", "old"])


@pytest.mark.parametrize("keeps_flag", ["true", "false"])
def test_an_edit_outside_a_sparse_checkout_is_a_change(keeps_flag: str, top: Path) -> None:
    commit(top, {"far/away.py": "old\n", "far/absent.py": ""})
    git(sparse(top), "config", "sparse.expectFilesOutsideOfPatterns", keeps_flag)
    write(top, {"far/away.py": "new\n"})
    with temporary_worktree(working_tree(), "HEAD") as base:
        [diff] = read_diff(base.top, "HEAD", top)
        assert (diff.hunks[0].removed, diff.hunks[0].added) == (["old"], ["new"])
        assert os.listdir(base.top / "far") == ["away.py"]


@pytest.mark.sampled
@pytest.mark.ci
@for_both_flags
def test_an_overlooked_edit_changes_its_submodule(flag: str, top: Path, tmp_path: Path) -> None:
    for name in ("inner", "outer"):
        commit(tmp_path / name, {"word": "old"})
    add_submodule(tmp_path / "outer", tmp_path / "inner")
    add_submodule(top, tmp_path / "outer")
    git(top, "switch", "-c", "mine")
    git(top, "branch", "-f", "main", git(top, "commit-tree", "-p", "HEAD", "-m", "a", "HEAD:"))
    git(top / "outer/inner", "update-index", flag, "word")
    assert not has_changed(top, top / "outer", "HEAD")
    write(top, {"outer/inner/word": "new"})
    before, here = contents(top), working_tree()
    assert has_changed(top, top / "outer", "HEAD") and count_changed_files(here) == 1
    assert choose_base(here, "main")[0] == git(top, "rev-parse", "HEAD")
    with temporary_worktree(here, "HEAD") as base:
        assert (base.top / "outer/inner/word").read_text() == "old"
    assert contents(top) == before


@pytest.mark.sampled
@pytest.mark.parametrize(
    "variables",
    [
        "GIT_INDEX_FILE=.git/index GIT_PREFIX=sub/",
        "GIT_DIR={top}/.git",
        "GIT_DIR={top}/.git GIT_WORK_TREE=.",
        "GIT_DIR=.git GIT_WORK_TREE={top} GIT_COMMON_DIR=nowhere GIT_OBJECT_DIRECTORY=nowhere",
        "GIT_LITERAL_PATHSPECS=1 GIT_DIFF_OPTS=--unified=3",
    ],
)
def test_gits_variables_make_no_difference_in_a_subfolder(
    variables: str, top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(top / "sub")
    for name, _, value in (word.partition("=") for word in variables.split()):
        monkeypatch.setenv(name, value.format(top=top))
    assert_compares_and_changes_nothing(top, tmp_path)


def test_a_hook_of_a_linked_worktree_may_change_to_a_subfolder(
    top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    linked = linked_worktree(top)
    monkeypatch.chdir(linked / "sub")
    monkeypatch.setenv("GIT_DIR", str(top / ".git" / "worktrees" / "linked"))
    monkeypatch.setenv("GIT_WORK_TREE", ".")
    assert_compares_and_changes_nothing(linked, tmp_path)


@pytest.mark.parametrize("is_in_another_repository", [False, True])
def test_a_repository_that_is_kept_apart_from_its_files(
    is_in_another_repository: bool, top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (top / ".git").rename(tmp_path / "apart")
    if is_in_another_repository:
        git(tmp_path, "init")
    monkeypatch.chdir(top / "sub")
    monkeypatch.setenv("GIT_DIR", "../../apart")
    monkeypatch.setenv("GIT_WORK_TREE", "..")
    assert_compares_and_changes_nothing(top, tmp_path)


def test_no_hook_runs(top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("post-checkout", "reference-transaction", "post-index-change", "fsmonitor"):
        write_hook(top / ".git", name, f"echo {name} >> {tmp_path}/ran; exit 1")
    hooks = top / ".git" / "hooks"
    git(top, "config", "core.fsmonitor", str(hooks / "fsmonitor"))
    for event in ("reference-transaction", "post-index-change"):  # for a newer git
        git(top, "config", f"hook.my-{event}.command", str(hooks / event))
        git(top, "config", f"hook.my-{event}.event", event)
    monkeypatch.setenv("GIT_CONFIG_PARAMETERS", f"'core.hooksPath={hooks}'")
    assert_compares_and_changes_nothing(top, tmp_path)
    assert not (tmp_path / "ran").exists()


def test_a_partial_clone_fetches_the_files_of_the_base(
    top: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(top, {"mine.py": "later"})
    git(top, "config", "uploadpack.allowFilter", "true")
    monkeypatch.delenv("GIT_NO_LAZY_FETCH", raising=False)
    git(top.parent, "clone", "--filter=blob:none", top.as_uri(), "clone")
    monkeypatch.chdir(top.parent / "clone")
    with temporary_worktree(working_tree(), "v1") as base:
        assert (base.top / "mine.py").read_text() == "one\nold\n"


def test_the_base_has_links_and_filtered_files(top: Path) -> None:
    (top / "link.py").symlink_to("mine.py")
    commit(top, {".gitattributes": "mine.py filter=upper"})
    git(top, "config", "core.symlinks", "false")
    write(top / ".git", {"filters": '[filter "upper"]\nsmudge = tr a-z A-Z\n'})
    git(top, "config", f"includeIf.gitdir:{top}/.path", "filters")
    write(top, {"mine.py": "changed"})
    (top / "link.py").unlink()
    with temporary_worktree(working_tree(), "HEAD") as base:
        assert (base.top / "link.py").read_text() == "ONE\nOLD\n"


def test_unchanged_files_are_those_of_the_working_tree(top: Path, tmp_path: Path) -> None:
    """The settings have changed since the working tree was checked out."""
    odd_name = os.fsdecode(b" \xff.txt")
    write(tmp_path, {"beside/data.txt": "data"})
    (top / "data").symlink_to("../beside")
    (top / "link.py").symlink_to("mine.py")
    commit(top, {".gitattributes": "secret filter=lost", "secret": "plain", odd_name: "a\nb\n"})
    git(top, "config", "core.autocrlf", "true")
    git(top, "config", "filter.lost.clean", "cat")
    git(top, "config", "filter.lost.smudge", "false")
    git(top, "config", "filter.lost.required", "true")
    write(top, {"mine.py": "changed"})
    with temporary_worktree(working_tree(), "HEAD") as base:
        assert (base.top / odd_name).read_bytes() == b"a\nb\n"
        assert (base.top / "secret").read_text() == "plain"
        assert (base.top / "data/data.txt").read_text() == "data"
        assert (base.top / "link.py").read_text() == "one\nold\n"


@pytest.mark.full
def test_the_base_has_each_submodule_at_its_own_commit(top: Path, tmp_path: Path) -> None:
    for name in ("inner", "same", "moved", "edited", "absent"):
        commit(tmp_path / name, {"word": "old"})
    add_submodule(tmp_path / "same", tmp_path / "inner")
    for name in ("same", "moved", "edited", "absent"):
        add_submodule(top, tmp_path / name)
    with temporary_worktree(working_tree(), "HEAD") as base:
        complete = fingerprint_checkout(base.top)
    git(top, "submodule", "deinit", "absent")
    commit(top / "moved", {"word": "new"})
    write(top, {"edited/word": "new"})
    before = contents(top)
    with temporary_worktree(working_tree(), "HEAD") as base:
        words = {
            str(file.relative_to(base.top)): file.read_text() for file in base.top.rglob("word")
        }
        assert base.missing_content().empty_submodules == {"absent"}
        assert fingerprint_checkout(base.top) != complete
    assert words == {f"{name}/word": "old" for name in ("same", "same/inner", "moved", "edited")}
    assert contents(top) == before


@pytest.mark.ci
def test_the_base_has_a_moved_submodule_at_its_old_place(top: Path, tmp_path: Path) -> None:
    for name in ("inner", "library"):
        commit(tmp_path / name, {"same": name, "edited": "old"})
    add_submodule(tmp_path / "library", tmp_path / "inner")
    add_submodule(top, tmp_path / "library")
    git(top, "mv", "library", "sub/moved")
    write(top, {"sub/moved/edited": "new"})
    before = contents(top)
    with temporary_worktree(working_tree(), "HEAD") as base:
        names = "library/same", "library/edited", "library/inner/same"
        assert [(base.top / name).read_text() for name in names] == ["library", "old", "inner"]
        assert not (base.top / "sub/moved").exists()
    assert contents(top) == before


@pytest.mark.ci
@needs_lfs
@pytest.mark.parametrize("storage", ["{tmp_path}/large files", "relative"])
def test_the_base_gets_content_from_the_configured_store_of_git_lfs(
    storage: str, top: Path, tmp_path: Path
) -> None:
    git(top, "config", "lfs.storage", storage.format(tmp_path=tmp_path))
    track_with_lfs(top, "*.bin")
    commit(top, {"edited.bin": "old"})
    write(top, {"edited.bin": "new"})
    before = contents(tmp_path)
    with temporary_worktree(working_tree(), "HEAD") as base:
        assert (base.top / "edited.bin").read_text() == "old"
    assert contents(tmp_path) == before


@pytest.mark.full
@needs_lfs
def test_git_lfs_gives_the_base_what_the_working_tree_has(
    top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def base_of(clone: Path, revision: str) -> tuple[str, str, str]:
        monkeypatch.chdir(clone)
        before = contents(clone)
        with temporary_worktree(working_tree(), revision) as base:
            files = base.top / "same.bin", base.top / "edited.bin"
            same, edited = ("pointer" if is_pointer(file) else file.read_text() for file in files)
            fingerprint = fingerprint_checkout(base.top)
        assert contents(clone) == before
        return same, edited, fingerprint

    track_with_lfs(top, "*.bin")
    commit(top, {"same.bin": "same", "edited.bin": "old"})
    commit(top, {"edited.bin": "new"})
    monkeypatch.setenv("GIT_LFS_SKIP_SMUDGE", "1")
    for name in ("clone", "removal"):
        git(tmp_path, "clone", top.as_uri(), name)
    write(top, {"edited.bin": "not in any store"})
    *words, with_content = base_of(top, "HEAD~")
    assert words == ["same", "old"]

    monkeypatch.delenv("GIT_LFS_SKIP_SMUDGE")
    git(tmp_path / "removal", "lfs", "install", "--local")
    git(tmp_path / "removal", "lfs", "fetch", "origin", "HEAD~")
    git(tmp_path / "removal", "rm", "edited.bin")
    assert base_of(tmp_path / "removal", "HEAD~")[:2] == ("pointer", "pointer")

    clone = tmp_path / "clone"
    git(clone, "lfs", "install", "--local")
    *words, with_pointers = base_of(clone, "HEAD~")
    assert words == ["pointer", "pointer"] and with_pointers != with_content
    git(clone, "lfs", "install", "--local", "--skip-smudge")
    git(clone, "lfs", "pull")
    git(clone, "lfs", "fetch", "origin", "HEAD~")
    shutil.rmtree(top / ".git" / "lfs")
    assert base_of(clone, "HEAD~") == ("same", "old", with_content)
    shutil.rmtree(clone / ".git" / "lfs")
    assert base_of(clone, "HEAD~")[:2] == ("same", "pointer")


def test_a_failed_checkout_gives_the_reason_and_leaves_nothing(top: Path, tmp_path: Path) -> None:
    commit(top, {".gitattributes": "mine.py filter=broken"})
    git(top, "config", "filter.broken.smudge", "echo the key is missing >&2; false")
    git(top, "config", "filter.broken.clean", "cat")
    git(top, "config", "filter.broken.required", "true")
    write(top, {"mine.py": "changed"})
    before = contents(tmp_path)
    with (
        pytest.raises(UsageError, match="git read-tree: the key is missing"),
        temporary_worktree(working_tree(), "HEAD"),
    ):
        pass
    assert contents(tmp_path) == before
