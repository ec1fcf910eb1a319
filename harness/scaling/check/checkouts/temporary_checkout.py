"""Checks a commit out in a temporary folder, without writing to the user's repository.

`git worktree add` would register the folder there, where it stays if the check is killed. This
checkout has a `.git` folder of its own instead, whose file `commondir` names the repository (see
`git help repository-layout`). Like a worktree, it has its own HEAD and index, and shares the
objects, the tags and the configuration, which a build may need for `git describe`.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts.git import git
from emucoll.harness.scaling.check.checkouts.scratch_folders import scratch_folder

_FILES_OF_A_WORKTREE = ("config.worktree", "info/sparse-checkout")
"""What a new worktree inherits from the one in which it is made, so that it is as sparse."""


@contextmanager
def temporary_checkout(working_tree: Path, commit: str) -> Iterator[Path]:
    """Check `commit` of the repository in `working_tree` out for the block, and yield the top
    folder of the checkout. Raises UsageError if that fails.
    """
    git_dir = working_tree / git(working_tree, "rev-parse", "--git-dir")
    common_dir = working_tree / git(working_tree, "rev-parse", "--git-common-dir")
    with scratch_folder("emucoll-checkout-") as parent:
        top = parent / working_tree.name
        try:
            _link_to_repository(top, git_dir, common_dir, commit)
        except OSError as error:
            raise UsageError(f"cannot make a checkout in {parent}: {error.strerror}") from None
        # The user's own git folder makes the files, because the keys of filters and the settings
        # of `includeIf` go with it. Only the index and the work tree are written.
        variables = {
            "GIT_DIR": git_dir,
            "GIT_WORK_TREE": top,
            "GIT_INDEX_FILE": top / ".git" / "index",
        }
        # A clone may be set to check links out as text files, with which the code cannot run.
        settings = ["core.symlinks=true"]
        # With submodule.recurse, git would point the user's submodules at this checkout.
        options = "--reset", "-u", "--no-recurse-submodules"
        git(top, "read-tree", *options, commit, settings=settings, variables=variables)
        yield top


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
