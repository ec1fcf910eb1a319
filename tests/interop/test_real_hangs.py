"""Real hangs of gloo are named from their dumps, and PyTorch's analyzer reads the lab's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from tests.cli.command import Commands
from tests.interop.test_torch import torch_path as torch_path

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
KINDS = {
    "sleeps": "never-came",
    "other-collective": "other-collective",
    "other-size": "other-size",
    "group-of-two": "never-came",
}


@pytest.mark.full
def test_five_hangs_and_a_healthy_job(torch_path: dict[str, str], tmp_path: Path) -> None:
    command = [sys.executable, Path(__file__).with_name("gloo_hangs.py"), tmp_path]
    subprocess.run(command, env=os.environ | torch_path, check=True, timeout=600)
    for form in ("json", "pickle"):
        for case, kind in KINDS.items():
            result = diagnose([str(tmp_path / case / form)])
            found = [(each.ranks, each.kind, each.certain) for each in result.culprits]
            assert (result.verdict, found) == ("hang", [([2], kind, True)]), case
        (left,) = diagnose([str(tmp_path / "leaves" / form)]).culprits
        assert (left.ranks, left.certain) == ([2], False)
        assert diagnose([str(tmp_path / "healthy" / form)]).verdict in ("healthy", "late")


@pytest.mark.full
def test_the_analyzer_reads_the_labs_dumps(torch_path: dict[str, str], tmp_path: Path) -> None:
    words = "lab --seeds 3 --seed 6 -np 64 --sets whole,healthy --detector torch --json"
    document = Commands(tmp_path)(*words.split(), env=torch_path).document
    whole, healthy = document["scores"]
    assert (whole["outcomes"]["failed"], healthy["outcomes"]["right"]) == (0, 3)
    assert [each["includes"] for each in document["trials"] if each["kind"] == "never-came"] == [
        True
    ]
