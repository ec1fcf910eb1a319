"""A real NCCL from an installed wheel, as a user who is not root."""

import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.installed import CHECKOUT, build_wheel, new_environment
from tests.real_nccl import debian_nccl

pytestmark = [pytest.mark.install, pytest.mark.timeout(900)]
NOBODY = 65534
NOT_NEEDED = ("ray", "mypy*", "plotly", "scipy*", "llvmlite", "numba", "perfetto", "*.pth")
"""Large packages, and the way to the checkout."""


@pytest.fixture
def top() -> Iterator[Path]:
    """A folder that another user may enter, which pytest's own is not."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


def test_both_modes_run_without_privileges(top: Path) -> None:
    installed = new_environment(top, borrow_packages=False)
    installed.install("--no-deps", str(build_wheel(CHECKOUT, top)))
    # The other user may have no access to this Python's packages, nor to this user's cache.
    (packages,) = installed.environment.glob("lib/python*/site-packages")
    ignored = shutil.ignore_patterns(*NOT_NEEDED, "*emucoll*")
    shutil.copytree(sysconfig.get_path("purelib"), packages, ignore=ignored, dirs_exist_ok=True)
    archive = shutil.copy(debian_nccl(), top)
    home = installed.folder
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}
    if user:
        os.chown(home, NOBODY, NOBODY)

    for nranks, real_ranks in ((16, 16), (8192, 1)):
        command = [installed.environment / "bin/emucoll", "run", "-np", str(nranks), "--json"]
        try:
            ended = subprocess.run(
                [*command, "--library", archive, "--out", "out"],
                cwd=home,
                env={"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)},
                capture_output=True,
                text=True,
                **user,
            )
        except PermissionError:
            pytest.skip("another user may not run this Python")
        assert ended.returncode == 0, ended.stdout + ended.stderr
        library = json.loads(ended.stdout)["library"]
        assert (library["real_ranks"], library["channels"]) == (real_ranks, 16)
        log = home / "out" / "nccl-logs" / "rank-1.log"
        assert f"nranks {nranks} " in log.read_text() and log.stat().st_uid != 0
    assert {path.name for path in home.iterdir()} == {"out", ".cache", ".local"}
