"""Checks a commit out in a temporary folder, without writing to the user's repository.

`git worktree add` would register the folder there, where it stays if the check is killed. This
checkout has a `.git` folder of its own instead, whose file `commondir` names the repository (see
`git help repository-layout`). Like a worktree, it has its own HEAD and index, and shares the
objects, the tags and the configuration, which a build may need for `git describe`.

What git writes for a file depends on more than the commit: on filters such as Git LFS, on the
settings for line endings, and on the variables of that moment. Nobody knows under which of these
the working tree was made. So its unchanged files are copied, and git writes only the others.
"""

import hashlib
import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts.git import (
    SUBMODULE_MODE,
    diff_working_tree,
    git,
    has_commit,
    list_files,
    list_submodules,
    nested_checkouts,
)
from emucoll.harness.scaling.check.checkouts.missing_content import is_pointer, list_lfs_files
from emucoll.harness.scaling.check.checkouts.scratch_folders import scratch_folder

MAX_HASHED_BYTES = 1 << 20
"""A larger file is data, which would take too long to read for every check."""
_FILES_OF_A_WORKTREE = ("config.worktree", "info/sparse-checkout")
"""What a new worktree inherits from the one in which it is made, so that it is as sparse."""


@contextmanager
def temporary_checkout(working_tree: Path, commit: str, copies_unchanged: bool) -> Iterator[Path]:
    """Check `commit` of the repository in `working_tree` out for the block, and yield the top
    folder of the checkout. Without `copies_unchanged`, git writes all files. Raises UsageError.
    """
    with scratch_folder("emucoll-checkout-") as parent:
        top = parent / working_tree.name
        try:
            _Writer(working_tree, copies_unchanged).check_out(working_tree, top, commit)
        except OSError as error:
            raise UsageError(f"cannot make a checkout in {parent}: {error}") from None
        yield top


def fingerprint_checkout(top: Path) -> str:
    """Return what tells two checkouts of one commit apart, such as one that has only the pointers
    of Git LFS, or lacks a submodule. It has no times, so a new clone has the same one.
    """
    digest = hashlib.sha256()
    for checkout in nested_checkouts(top):
        for name in list_files(checkout):
            path = checkout / name
            if not path.is_symlink() and path.is_file():
                size = path.stat().st_size
                content = path.read_bytes() if size <= MAX_HASHED_BYTES else b""
                digest.update(os.fsencode(f"{name}\0{size}\0") + content)
    return digest.hexdigest()


@dataclass(frozen=True)
class _Writer:
    """Writes the files of a temporary checkout, and those of its submodules."""

    working_tree: Path
    copies_unchanged: bool

    def check_out(self, source: Path, target: Path, commit: str) -> None:
        """Write a commit of `source`, the working tree or one of its submodules, to `target`."""
        options = "--name-only", "--no-renames", "--ignore-submodules=dirty", "-z"
        changed = set(diff_working_tree(source, *options, commit, "--").split("\0"))
        copied_entries, edited, submodules = [], [], {}
        # Each entry is "MODE TYPE HASH<tab>PATH".
        for entry in filter(None, git(source, "ls-tree", "-r", "-z", commit).split("\0")):
            description, _, name = entry.partition("\t")
            mode, _, object_name = description.split()
            if mode == SUBMODULE_MODE:
                submodules[name] = object_name
            elif self.copies_unchanged and name not in changed:
                self._copy(source / name, target / name)
                copied_entries.append(entry)
            elif self.copies_unchanged and os.path.lexists(source / name):
                edited.append(name)
        keeps_pointers = self.copies_unchanged and _has_pointers(source, changed)
        _write_other_files(source, target, commit, copied_entries, edited, keeps_pointers)

        for name, submodule_commit in submodules.items():
            places = [source / name]
            if name in changed:  # the change may have moved the submodule
                places += list_submodules(source)
            found = next((place for place in places if has_commit(place, submodule_commit)), None)
            if found is not None:
                self.check_out(found, target / name, submodule_commit)
            elif name not in changed and not (source / name / ".git").exists():
                with suppress(FileNotFoundError):  # somebody may have put its files there by hand
                    shutil.copytree(source / name, target / name, symlinks=True, dirs_exist_ok=True)

    def _copy(self, path: Path, copy: Path) -> None:
        """Copy a file or a link, unless the working tree lacks it because it is sparse."""
        if not os.path.lexists(path):
            return
        copy.parent.mkdir(parents=True, exist_ok=True)
        if not path.is_symlink():
            shutil.copy2(path, copy)
            return
        # A relative link may lead to a place that only the working tree can reach in that way: a
        # folder beside it, or the store of git-annex in its `.git`.
        destination = Path(os.path.normpath(path.parent / path.readlink()))
        is_outside = not destination.is_relative_to(self.working_tree)
        if is_outside or ".git" in destination.parts:
            copy.symlink_to(path.parent / path.readlink())
        else:
            copy.symlink_to(path.readlink())


def _has_pointers(top: Path, changed: Collection[str]) -> bool:
    """Return whether a checkout has pointers in place of its changed files of Git LFS. If the
    change only removes such files, the others show whether this clone downloads them.
    """
    names = list_lfs_files(top)
    changed_names = [name for name in names if name in changed]
    return any(is_pointer(top / name) for name in changed_names or names)


def _write_other_files(
    source: Path, top: Path, commit: str, copied: list[str], edited: list[str], keeps_pointers: bool
) -> None:
    """Make `top` a checkout of the repository in `source`, and let git write those files of the
    commit that were not copied. With `keeps_pointers`, those of Git LFS get no content.
    """
    git_dir = source / git(source, "rev-parse", "--git-dir")
    common_dir = source / git(source, "rev-parse", "--git-common-dir")
    _link_to_repository(top, git_dir, common_dir, commit)
    # Before it downloads a file, Git LFS looks in the `lfs` beside an alternate folder of objects.
    alternate = top / ".git" / "alternate"
    (alternate / "objects").mkdir(parents=True)
    store = common_dir / git(source, "config", "--default=lfs", "lfs.storage")
    (alternate / "lfs").symlink_to(store)
    # The user's own git folder makes the files, because the keys of filters and the settings of
    # `includeIf` go with it. Only the index and the work tree are written.
    variables: dict[str, str | Path] = {
        "GIT_DIR": git_dir,
        "GIT_WORK_TREE": top,
        "GIT_INDEX_FILE": top / ".git" / "index",
        "GIT_ALTERNATE_OBJECT_DIRECTORIES": alternate / "objects",
        "GIT_LFS_SKIP_SMUDGE": "1" if keeps_pointers else "0",
    }
    settings = [
        # A clone may be set to check links out as text files, with which the code cannot run.
        "core.symlinks=true",
        # What Git LFS downloads is removed with the checkout. If a download fails, it writes the
        # pointer, which matters only if a run reads that file.
        f"lfs.storage={top}/.git/lfs",
        "lfs.skipDownloadErrors=true",
    ]
    if shutil.which("git-lfs"):
        # A user who pulls single files has turned the filter off, with `--skip` or with patterns.
        settings.append("filter.lfs.process=git-lfs filter-process")
        settings += ["lfs.fetchInclude=", "lfs.fetchExclude="]
    entries = "".join(f"{entry}\0" for entry in copied)
    # With this setting, git takes the copies for unchanged without passing them to a filter.
    trusting = ["core.ignoreStat=true"]
    options = "-z", "--index-info"
    git(top, "update-index", *options, settings=trusting, variables=variables, stdin=entries)
    # A merge writes only the files that the index lacks. With submodule.recurse, git would point
    # the user's submodules at this checkout.
    merge = "-m", "-u", "--no-recurse-submodules", commit
    git(top, "read-tree", *merge, settings=settings, variables=variables)
    # The patterns of a sparse checkout may leave out a file that the user has edited all the same.
    if names := "".join(f"{name}\0" for name in edited if not os.path.lexists(top / name)):
        restore = "--ignore-skip-worktree-bits", "--pathspec-from-file=-", "--pathspec-file-nul"
        variables["GIT_LITERAL_PATHSPECS"] = "1"
        git(top, "restore", *restore, settings=settings, variables=variables, stdin=names)


def _link_to_repository(top: Path, git_dir: Path, common_dir: Path, commit: str) -> None:
    """Make `top` an empty checkout of the repository, whose HEAD is `commit`."""
    own_dir = top / ".git"
    (own_dir / "info").mkdir(parents=True)
    (own_dir / "commondir").write_bytes(os.fsencode(f"{common_dir.resolve()}\n"))
    (own_dir / "HEAD").write_text(f"{commit}\n")
    for name in _FILES_OF_A_WORKTREE:
        with suppress(FileNotFoundError):
            shutil.copyfile(git_dir / name, own_dir / name)
    # The inherited settings may name the user's files as the work tree, as a submodule's do.
    with (own_dir / "config.worktree").open("a") as config:
        config.write("\n[core]\n\tbare = false\n\tworktree = ..\n")
    if (common_dir / "reftable").is_dir():  # this format keeps HEAD in a table, not in the file
        (own_dir / "reftable").mkdir()
        git(top, "update-ref", "--no-deref", "HEAD", commit, variables={"GIT_DIR": own_dir})
