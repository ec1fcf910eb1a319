"""`check` and `compare` run each side's own code, however pip has installed the repository."""

import json
import os
import site
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.private_network import private_network
from tests.repositories import commit, pip_install, project_file, write

RANKS = 4
RING = """
from emucoll.formation.store_client import StoreClient
from emucoll.formation.tcpstore import TcpStoreRing


class Ring(TcpStoreRing):
    async def form(self, rank, job):
        from myboot.tuning import EXTRA  # only the workers import it

        store = await StoreClient.open(rank, job)
        for number in range(EXTRA):
            await store.set(b"extra %d %d" % (rank.rank, number), b"x")
        await store.get(b"extra %d 0" % rank.rank, 1)
        store.close()
        return await super().form(rank, job)
"""
CHECK = f"""
[[runs]]
np = {RANKS}
formation = "myboot.ring:Ring"
workers = 1
steps = 1

[[gates]]
exact = "store.requests"
above-base = "1000%"
"""


def set_up(top: Path, folder: str, how: str) -> None:
    """Make a repository with a virtual environment inside, and install the repository there. Then
    change the working tree so that each rank makes two more requests.
    """
    files = {"__init__.py": "", "ring.py": RING, "tuning.py": "EXTRA = 1\n"}
    commit(
        top,
        {
            "pyproject.toml": project_file(f"{folder}myboot", finder=how == "finder"),
            "checks/premerge.toml": CHECK,
            **{f"{folder}myboot/{name}": text for name, text in files.items()},
        },
    )
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", top / "env"], check=True)
    (packages,) = top.glob("env/lib/python*/site-packages")
    (packages / "needed.pth").write_text(
        f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n"
    )
    if how != "not installed":
        editable = [] if how == "copy" else ["--editable"]
        pip_install("--prefix", top / "env", *editable, top)
    write(top, {f"{folder}myboot/tuning.py": "EXTRA = 1 + 2\n"})


def emucoll(top: Path, *words: str, exit_code: int = 0) -> dict[str, Any]:
    prefix = private_network() if "--launcher" in words else ()
    ended = subprocess.run(
        [*prefix, top / "env/bin/python", "-P", "-m", "emucoll", *words, "--json"],
        cwd=top,
        env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert ended.returncode == exit_code, ended.stdout + ended.stderr
    document: dict[str, Any] = json.loads(ended.stdout)
    return document


def added_requests(document: dict[str, Any]) -> float:
    (gate,) = (gate for gate in document["gates"] if gate["metric"] == "store.requests")
    return float(gate["candidate"] - gate["base"])


@pytest.mark.full
@pytest.mark.parametrize(
    ("folder", "how"),
    [
        pytest.param(folder, how, marks=[] if folder and how == "copy" else pytest.mark.full)
        for folder in ("src/", "")
        for how in ("copy", "path", "finder", "not installed")
    ],
)
def test_a_change_is_seen_however_the_package_is_installed(
    tmp_path: Path, folder: str, how: str
) -> None:
    set_up(tmp_path, folder, how)
    document = emucoll(tmp_path, "check", "checks/premerge.toml", "--base", "main")
    assert added_requests(document) == 2 * RANKS
    files = [f"{folder}myboot/{name}.py" for name in ("__init__", "ring", "tuning")]
    assert document["loaded"] == {"base": files, "candidate": files}


@pytest.mark.full
def test_a_baseline_is_of_the_working_tree(tmp_path: Path) -> None:
    set_up(tmp_path, "src/", "copy")
    emucoll(tmp_path, "check", "checks/premerge.toml", "--update")
    write(tmp_path, {"src/myboot/tuning.py": "EXTRA = 1 + 2 + 5\n"})
    assert added_requests(emucoll(tmp_path, "check", "checks/premerge.toml")) == 5 * RANKS


@pytest.mark.full
def test_a_change_is_seen_on_launched_hosts(tmp_path: Path) -> None:
    set_up(tmp_path, "src/", "copy")
    write(tmp_path, {"checks/premerge.toml": CHECK.replace("workers = 1", "")})
    hosts = "--launcher", "env NODE={host} {command}", "--hosts", "a"
    command = "check", "checks/premerge.toml", "--base", "main", *hosts
    assert added_requests(emucoll(tmp_path, *command)) == 2 * RANKS

    # Hosts that do not get the import hook load the installed copy.
    python = tmp_path / "python-without-hook"
    python.write_text(f'#!/bin/sh\nunset PYTHONPATH\nexec {tmp_path}/env/bin/python "$@"\n')
    python.chmod(0o755)
    refused = emucoll(tmp_path, *command, "--remote-python", str(python), exit_code=2)
    assert "on the other hosts" in refused["error"]["what"]


@pytest.mark.full
def test_two_revisions_are_compared(tmp_path: Path) -> None:
    set_up(tmp_path, "src/", "copy")
    commit(tmp_path, {".gitignore": "env\n"})
    runs = "--runs", "checks/premerge.toml", "--repeat", "1"
    document = emucoll(tmp_path, "compare", "HEAD~", "HEAD", *runs)
    (row,) = (row for row in document["rows"] if row["metric"] == "store.requests")
    assert row["candidate"] - row["base"] == 2 * RANKS
