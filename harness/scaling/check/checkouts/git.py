"""Runs git for checks and comparisons of revisions."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable_lines
from emucoll.harness.scaling.check.checkouts.scratch_folders import scratch_folder
from emucoll.harness.scaling.git_environment import git_environment

SUBMODULE_MODE = "160000"
_LINES_SHOWN = 20
"""How many of git's last lines an error shows. A full disk gives a line for each file."""


def git(
    folder: Path,
    command: str,
    *arguments: str,
    settings: Sequence[str] = (),
    variables: Mapping[str, str | Path] | None = None,
    stdin: str = "",
) -> str:
    """Return the output of a git command, with these `settings` for `-c` and these `variables` in
    its environment. Raises UsageError with git's own error message, including its hints.
    """
    options = [word for setting in settings for word in ("-c", setting)]
    try:
        completed = subprocess.run(
            ["git", *options, command, *arguments],
            cwd=folder,
            env={**git_environment(folder), **(variables or {})},
            capture_output=True,
            check=False,
            input=os.fsencode(stdin),
        )
    except FileNotFoundError:
        raise UsageError("git is not installed, but a check against a base needs it") from None
    if completed.returncode:
        lines = completed.stderr.decode(errors="replace").expandtabs(4).splitlines()
        reason = "\n".join([line for line in lines if line.strip()][-_LINES_SHOWN:])
        raise UsageError(f"git {command}: {printable_lines(reason)}")
    if "-z" in arguments:  # these are names of files, which may have any bytes
        return os.fsdecode(completed.stdout)
    return completed.stdout.decode(errors="replace").strip()


def raise_if_refused(folder: Path) -> None:
    """Raise UsageError with git's reason if `folder` is in a repository that git does not work in,
    such as one of another user. Do nothing if it is in none.
    """
    try:
        git(folder, "rev-parse", "--show-toplevel", variables={"LC_ALL": "C"})
    except UsageError as error:
        # Only the words tell a search that found nothing from a refusal. Both exit with 128.
        if "not a git repository (or any" not in str(error):
            raise


def diff_working_tree(top: Path, *arguments: str) -> str:
    """Return the output of a `git diff` that compares the files in `top` with a commit, including
    those that the user has told git to overlook.
    """
    # This command saves the files' new times in the index, even without optional locks.
    index = top / git(top, "rev-parse", "--git-path", "index")
    with scratch_folder("emucoll-index-") as folder:
        try:
            # The copy keeps the index's own time, by which git knows which entries to distrust.
            shutil.copy2(index, folder / "index")
        except FileNotFoundError:
            pass  # git takes a missing index for an empty one
        except OSError as error:
            raise UsageError(f"cannot copy {index} to {folder}: {error.strerror}") from None
        settings = [
            "diff.autoRefreshIndex=true",  # otherwise a file with a new time counts as changed
            "core.ignoreStat=false",  # otherwise each new entry is assumed to be unchanged
            f"lfs.storage={folder}",  # Git LFS stores each file that git compares
        ]
        variables = {"GIT_INDEX_FILE": folder / "index"}
        if entries := "".join(f"{entry}\0" for entry in list_overlooked_entries(top)):
            # An entry that is added anew has neither flags nor times, so git has to read its file.
            command = "update-index", "-z", "--index-info"
            git(top, *command, settings=settings, variables=variables, stdin=entries)
        return git(top, "diff", *arguments, settings=settings, variables=variables)


def list_overlooked_entries(top: Path) -> list[str]:
    """Return the entries of the index, as "MODE HASH STAGE<tab>PATH", that have `assume-unchanged`
    or `skip-worktree`. The files that a sparse checkout lacks on purpose are left out.
    """
    is_sparse = git(top, "config", "--bool", "--default=false", "core.sparseCheckout") == "true"
    entries = []
    for line in list_files(top, "-v", "--stage"):
        # The tag is S for `skip-worktree`, and in lower case for `assume-unchanged`.
        tag, _, entry = line.partition(" ")
        if is_sparse and tag in "Ss" and not os.path.lexists(top / entry.partition("\t")[2]):
            continue
        if tag == "S" or tag.islower():
            entries.append(entry)
    return entries


def list_files(top: Path, *options: str) -> list[str]:
    """Return the entries that `git ls-files` prints with these options in the checkout whose top
    folder is `top`.
    """
    return [entry for entry in git(top, "ls-files", "-z", *options).split("\0") if entry]


def list_submodules(top: Path) -> list[Path]:
    """Return the folders of a checkout's own submodules, whether or not they are checked out."""
    if not (top / ".gitmodules").exists():
        return []
    # Each entry is "MODE HASH STAGE<tab>PATH".
    entries = (entry for entry in list_files(top, "--stage") if entry.startswith(SUBMODULE_MODE))
    return [top / entry.partition("\t")[2] for entry in entries]


def has_commit(top: Path, commit: str) -> bool:
    """Return whether `top` is the top folder of a checkout in which git knows this commit."""
    if (top / ".git").exists():  # otherwise git would answer for a repository further up
        with suppress(UsageError):
            return bool(git(top, "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"))
    return False


def nested_checkouts(top: Path) -> Iterator[Path]:
    """Yield `top`, and the submodules at any depth that are checked out in it."""
    yield top
    for submodule in list_submodules(top):
        if has_commit(submodule, "HEAD"):
            yield from nested_checkouts(submodule)


def last_line(text: bytes) -> str:
    """Return the last line of a program's output that is not blank."""
    lines = [line for line in text.decode(errors="replace").splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""
