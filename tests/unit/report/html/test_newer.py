"""Reports of what a later release wrote: what can be shown is shown, all else is told."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.cli.html_report.schema import ReportResult
from emucoll.harness.results.file_names import RESULT_FILE
from tests.unit.report.html.test_page import profile_in, read, run_in
from tests.unit.report.text.results import whole_run


def reported(directory: Path, change: dict[str, Any]) -> tuple[ReportResult, str]:
    """The report of the result in `directory` with other values in its spec, or beside it."""
    file = directory / RESULT_FILE
    document = msgspec.json.decode(file.read_bytes())
    for name, value in change.items():
        (document if name in ("racks", "verdict") else document["spec"])[name] = value
    file.write_bytes(msgspec.json.encode(document))
    return write_report(str(directory)), " ".join(read(directory).words)


@pytest.mark.parametrize(
    ("change", "unknown"),
    [
        ({"plan": "nccl-9.9"}, "plan 'nccl-9.9'"),
        ({"plan": None, "formation": "swarm"}, "formation 'swarm'"),
        ({"plan": None, "allgather": "torus"}, "AllGather 'torus'"),
    ],
)
def test_a_run_of_something_that_is_not_known(
    tmp_path: Path, change: dict[str, Any], unknown: str
) -> None:
    result, text = reported(run_in(tmp_path, whole_run()), change)
    assert result.sections == ["verdict", "time", "ranks", "servers", "counts", "environment"]
    [path] = [note for note in result.missing if note.what == "path"]
    assert unknown in path.why
    assert "emucoll 0.1.0, which wrote the result" in path.next
    assert unknown in text


def test_a_part_that_is_not_known(tmp_path: Path) -> None:
    result, _ = reported(run_in(tmp_path, whole_run()), {"racks": [{"name": "a"}]})
    assert "racks" in [note.what for note in result.missing]


def test_a_profile_of_a_plan_and_a_resource_that_are_not_known(tmp_path: Path) -> None:
    verdict = {
        "entity": "rank",
        "phase": "bootstrap",
        "resource": "power",
        "law": "n",
        "at_target": 1.0,
        "kind": "measured",
        "text": "power grows",
    }
    change = {"plan": "nccl-9.9", "verdict": verdict}
    result, text = reported(profile_in(tmp_path), change)
    assert result.sections == ["verdict", "time", "flames", "path", "environment"]
    assert "power grows" in text
    assert "does not know 'power' in verdict.resource" in text
