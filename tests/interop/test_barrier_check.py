"""`emucoll check` stops the return of PyTorch 2.3.1's elastic barrier, and names its line."""

import os
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_old_barrier, fetch_torch
from tests.repositories import commit, write

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

PROGRAM = """
import inspect

from elastic_store import barrier


def main(store, rank, world_size):
    needs_rank = list(inspect.signature(barrier).parameters)[1] == "rank"
    barrier(store, *[rank] * needs_rank, world_size, "start")
"""
CHECK = """
profile = false

[[runs]]
np = "4..64"
program = "startup:main"
world = "virtual"
cluster = "ethernet-64"

[[gates]]
exact = "store.requests"

[[gates]]
law = "store.requests"
at-most = "n"

[[gates]]
projection = "total_s"
"""


@pytest.mark.full
def test_the_old_barrier_fails_against_todays(tmp_path: Path) -> None:
    try:
        torch, old = fetch_torch(), fetch_old_barrier().read_text()
    except FetchError as error:
        pytest.skip(str(error))
    today = (torch / "torch/distributed/elastic/utils/store.py").read_text()
    top = tmp_path / "repository"
    commit(top, {"elastic_store.py": today, "startup.py": PROGRAM, "check.toml": CHECK})
    write(top, {"elastic_store.py": old})
    path = os.pathsep.join(filter(None, [str(torch), os.environ.get("PYTHONPATH")]))
    with Commands(tmp_path).start(
        "check", "check.toml", "--base", "main", "--json", cwd=top, env={"PYTHONPATH": path}
    ) as running:
        ended = running.end(within_s=600)

    assert ended.exit_code == 1, ended.error
    failed = {gate["kind"]: gate for gate in ended.document["gates"] if gate["verdict"] == "fail"}
    n = 64
    assert (failed["exact"]["base"], failed["exact"]["candidate"]) == (2 * n + 1, 2 * n**2 + 4 * n)
    assert failed["law"]["note"].startswith("It grows as n²")
    line = 1 + old[: old.index("store.get(f")].count("\n")
    locations = {kind: gate["location"] for kind, gate in failed.items()}
    assert locations == dict.fromkeys(("exact", "law", "projection"), f"elastic_store.py:{line}")
