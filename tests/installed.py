"""Copies of the sources, wheels and virtual environments, for the tests of installing emucoll."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

CHECKOUT = Path(__file__).resolve().parents[1]
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")
LINKS = ("emucoll/harness", "emucoll/profiles")


class Installed(NamedTuple):
    """A virtual environment, and a user's folder."""

    environment: Path
    folder: Path

    def __call__(self, *command: str, exit_code: int = 0, **variables: str) -> str:
        """What a command of that environment prints; it must end with `exit_code`."""
        program = self.environment / "bin" / command[0]
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        done = subprocess.run(
            [str(program), *command[1:]],
            cwd=self.folder,
            env=inherited | variables,
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout

    def install(self, *arguments: str) -> None:
        """Run `pip install` for this environment."""
        python = str(self.environment / "bin" / "python")
        subprocess.run(
            [*PIP, "--python", python, "install", "--no-compile", *arguments], check=True
        )


def new_environment(top: Path, borrow_packages: bool, python: str = sys.executable) -> Installed:
    """Make an empty environment in `top`. With `borrow_packages`, what is not installed in it comes
    from this Python's packages; emucoll itself does not.
    """
    installed = Installed(top / "environment", top / "users")
    installed.folder.mkdir()
    subprocess.run([python, "-m", "venv", "--without-pip", installed.environment], check=True)
    if borrow_packages:
        (packages,) = installed.environment.glob("lib/python*/site-packages")
        # The name sorts before that of an editable installation, which imports a package.
        (packages / "0-needed.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return installed


def build_wheel(source: str | Path, folder: Path) -> Path:
    """Build a wheel in `folder` from anything that pip takes, without the package index."""
    offline = ("--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir")
    subprocess.run([*PIP, "wheel", *offline, "-w", folder, source], check=True)
    (wheel,) = folder.glob("emucoll-*.whl")
    return wheel


def source_files() -> list[str]:
    """Return the files of the checkout that are, or would be, committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=CHECKOUT, text=True).split("\0")
    return [name for name in names if name and (CHECKOUT / name).exists()]


def copy_sources(folder: Path, links_as_text: bool = False) -> Path:
    """Copy the checkout as it is, changes and all. With `links_as_text`, a link becomes a file that
    holds its target, as with git's `core.symlinks=false` or in a ZIP archive that Python unpacks.
    """
    for name in source_files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if links_as_text and (CHECKOUT / name).is_symlink():
            (folder / name).write_text(os.readlink(CHECKOUT / name))
        else:
            shutil.copy2(CHECKOUT / name, folder / name, follow_symlinks=False)
    return folder
