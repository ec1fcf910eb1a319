"""A real NCCL from an installed wheel, as a user who is not root."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.installed import CHECKOUT, Installed, build_wheel, new_environment
from tests.real_nccl import debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
NOBODY = 65534
AS_USER: dict[str, Any] = {}
if os.geteuid() == 0:
    AS_USER = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
NOT_NEEDED = ("ray", "mypy*", "plotly", "scipy*", "llvmlite", "numba", "perfetto", "*emucoll*")
"""Large packages, and the way to the checkout."""


@pytest.fixture
def top() -> Iterator[Path]:
    """A folder that another user may enter, which pytest's own is not."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


def user_can(*command: object) -> bool:
    try:
        return subprocess.run(list(map(str, command)), cwd="/", **AS_USER).returncode == 0
    except OSError:
        return False


def install_for_user(top: Path) -> Installed:
    """Install the wheel. Root's own Python and packages may lie in a home that others cannot enter;
    then the system's Python of the same version is taken, and the packages are copied.
    """
    pythons = (sys.executable, f"/usr/bin/python{sysconfig.get_python_version()}")
    python = next((python for python in pythons if user_can(python, "-c", "")), None)
    if python is None:
        pytest.skip("there is no Python of this version that another user may run")
    own_packages = sysconfig.get_path("purelib")
    can_borrow = user_can("test", "-r", own_packages)
    installed = new_environment(top, borrow_packages=can_borrow, python=python)
    installed.install("--no-deps", str(build_wheel(CHECKOUT, top)))
    if not can_borrow:
        (packages,) = installed.environment.glob("lib/python*/site-packages")
        ignored = shutil.ignore_patterns(*NOT_NEEDED)
        shutil.copytree(own_packages, packages, ignore=ignored, dirs_exist_ok=True)
    if AS_USER:
        os.chown(installed.folder, NOBODY, NOBODY)
    return installed


@pytest.mark.full
def test_all_modes_run_without_privileges(top: Path) -> None:
    installed = install_for_user(top)
    archive, home = shutil.copy(debian_nccl(), top), installed.folder
    for nranks, real_ranks in ((16, 16), (8192, 1)):
        command = [installed.environment / "bin/emucoll", "run", "-np", str(nranks), "--json"]
        ended = subprocess.run(
            [*command, "--library", archive, "--out", "out"],
            cwd=home,
            env={"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)},
            capture_output=True,
            text=True,
            **AS_USER,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        library = json.loads(ended.stdout)["library"]
        assert (library["real_ranks"], library["channels"]) == (real_ranks, 16)
        log = home / "out" / "nccl-logs" / "rank-1.log"
        assert f"nranks {nranks} " in log.read_text() and log.stat().st_uid != 0
    bootstrap = "run", "-np", "256", "--library", archive, "--real", "bootstrap", "--json"
    ended = subprocess.run(
        [installed.environment / "bin/emucoll", *bootstrap],
        cwd=home,
        env={"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)},
        capture_output=True,
        text=True,
        **AS_USER,
    )
    assert json.loads(ended.stdout)["wrong"] == 0, ended.stdout + ended.stderr
    assert {path.name for path in home.iterdir()} == {"out", ".cache", ".local"}
