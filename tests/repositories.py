"""A user's git repository with a package `myboot`, and real installations of it by pip."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

needs_lfs = pytest.mark.skipif(not shutil.which("git-lfs"), reason="git-lfs is not installed")
PROJECT = """
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "{name}"
version = "1"

[tool.hatch.build]
dev-mode-exact = {exact}

[tool.hatch.build.targets.wheel]
packages = ["{package}"]
artifacts = ["*.py"]
"""


def project_file(package: str, name: str = "my-boot", finder: bool = False) -> str:
    """With `finder`, an editable installation uses an import hook instead of a path."""
    return PROJECT.format(name=name, package=package, exact=str(finder).lower())


def write(top: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)


def git(top: Path, *words: str) -> str:
    names = "-c", "user.name=one", "-c", "user.email=one@example.org"
    done = subprocess.run(["git", *names, *words], cwd=top, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def contents(folder: Path) -> dict[Path, bytes]:
    """Return all files below a folder, such as `.git`, to show that none of them changes."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write_hook(git_dir: Path, name: str, commands: str) -> None:
    write(git_dir, {f"hooks/{name}": f"#!/bin/sh\n{commands}\n"})
    (git_dir / "hooks" / name).chmod(0o755)


def commit(top: Path, files: dict[str, str]) -> None:
    """Write and commit the files. The repository is created if there is none."""
    write(top, files)
    git(top, "init", "-q", "-b", "main")
    git(top, "add", "-A")
    git(top, "commit", "-q", "-m", "a change")


def add_submodule(top: Path, source: Path) -> None:
    """Commit the repository `source` as a submodule with its name, and check out those in it."""
    allowed = "-c", "protocol.file.allow=always"
    git(top, *allowed, "submodule", "add", str(source))
    git(top, *allowed, "submodule", "update", "--init", "--recursive")
    git(top, "commit", "-q", "-m", "a submodule")


def track_with_lfs(top: Path, pattern: str) -> None:
    git(top, "lfs", "install", "--local")
    git(top, "lfs", "track", pattern)


def pip_install(*words: object) -> None:
    """Install without an index, with the build tools that the tests' own Python has."""
    offline = "--quiet", "--no-deps", "--no-build-isolation", "--no-index"
    pip = sys.executable, "-m", "pip", "--disable-pip-version-check"
    subprocess.run([*pip, "install", *offline, *map(str, words)], check=True)
