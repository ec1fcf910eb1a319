"""What `emucoll ft torchft` refuses before anything is measured."""

from pathlib import Path

import pytest

from tests.cli.in_process import in_process

SIZES = ("--replicas", 2, "--ranks-per-replica", 2)


@pytest.mark.parametrize("there", [False, True])
def test_a_path_without_a_lighthouse_is_refused(tmp_path: Path, there: bool) -> None:
    path = tmp_path if there else tmp_path / "nothing"
    ended = in_process("ft", "torchft", path, *SIZES, "--json")
    assert ended.exit_code == 2
    assert ended.document["schema"] == "emucoll.ft-coordinator/1"
    assert "pip install --no-deps" in ended.error["what"]
