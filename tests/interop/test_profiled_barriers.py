"""`emucoll profile` tells PyTorch's quadratic elastic barrier of 2.3.1 from today's linear one."""

import os
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_old_barrier, fetch_torch

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]


def profile_barrier(module: str, folder: Path, target: int, tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "mine.py").write_text(
        f"from {module} import barrier\n"
        "def main(store, rank, world_size):\n"
        f"    barrier(store, {'rank, ' if module == 'store' else ''}world_size, 'barrier')\n"
    )
    paths = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    with Commands(tmp_path).start(
        "profile", "--program", "mine:main", "-np", "4,8,16,32", "--target", target, "--repeat", 1,
        "--no-sample", "--json", cwd=tmp_path, env={"PYTHONPATH": paths},
    ) as running:  # fmt: skip
        ended = running.end(800)
    assert ended.exit_code == 0, ended.err
    return ended.document


@pytest.mark.full
def test_the_old_barrier_is_quadratic_at_its_own_line(tmp_path: Path) -> None:
    try:
        source = fetch_old_barrier()
    except FetchError as error:
        pytest.skip(str(error))
    document = profile_barrier("store", source.parent, 98_304, tmp_path)
    verdict = document["verdict"]
    line = source.read_text().splitlines().index('        data = store.get(f"{prefix}{idx}")') + 1
    assert (verdict["law"], verdict["location"]) == ("n²", f"{source}:{line}")
    by_line = [figure for figure in document["figures"] if figure["location"] is not None]
    requests = sum(figure["at_target"] for figure in by_line if figure["resource"] == "requests")
    assert requests == 2 * 98_304**2 + 4 * 98_304


@pytest.mark.full
def test_todays_barrier_is_linear(tmp_path: Path) -> None:
    try:
        torch = fetch_torch()
    except FetchError as error:
        pytest.skip(str(error))
    document = profile_barrier("torch.distributed.elastic.utils.store", torch, 2048, tmp_path)
    assert document["verdict"]["law"] == "n", document["verdict"]["text"]
    counts = [finding for finding in document["findings"] if finding["resource"] == "requests"]
    assert {finding["law"] for finding in counts} == {"n"}
    assert all("elastic/utils/store.py:" in finding["location"] for finding in counts)
