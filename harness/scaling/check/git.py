"""Runs git for checks and comparisons of revisions."""

import subprocess
from pathlib import Path

from emucoll.errors import UsageError


def git(folder: Path, *arguments: str) -> str:
    """Return the output of a git command. Raises UsageError with git's own error message."""
    try:
        completed = subprocess.run(
            ["git", *arguments],
            cwd=folder,
            capture_output=True,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except FileNotFoundError:
        raise UsageError("git is not installed, but a check against a base needs it") from None
    if completed.returncode:
        raise UsageError(f"git {arguments[0]}: {last_line(completed.stderr)}")
    return completed.stdout.decode(errors="replace").strip()


def list_files(top: Path, *options: str) -> list[str]:
    """Return the entries that `git ls-files` prints with these options in the checkout whose top
    folder is `top`.
    """
    return [entry for entry in git(top, "ls-files", "-z", *options).split("\0") if entry]


def last_line(text: bytes) -> str:
    """Return the last line of a program's output that is not blank."""
    lines = [line for line in text.decode(errors="replace").splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""
