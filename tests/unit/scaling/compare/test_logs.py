"""Logs against a run, or without one: which plan is advised, and what to do where no times are."""

from pathlib import Path

import pytest

from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.compare.logs import compare_logs, nearest_plan
from emucoll.harness.scaling.compare.operands import LogOperands
from emucoll.harness.scaling.compare.schema import CompareResult
from tests.unit.diagnosis.logs.logs import complete, start, version


@pytest.mark.parametrize(
    ("release", "plan"),
    [
        ("NCCL 2.19.3+cuda12.2", "nccl-2.22.3"),  # older than all
        ("NCCL 2.22.3+cuda12.5", "nccl-2.22.3"),
        ("NCCL 2.26.2+cuda12.2", "nccl-2.27.7"),  # nearer than 2.23
        ("RCCL 2.27.7-HEAD:0a1b2c3", "nccl-2.27.7"),
        ("NCCL 2.28.3+cuda13.0", "nccl-2.28.9"),
    ],
)
def test_the_plan_of_the_nearest_release_is_advised(release: str, plan: str) -> None:
    assert nearest_plan({release: 3, "NCCL 2.30.7": 1}) == plan


def test_without_a_version_the_latest_plan_is_advised() -> None:
    assert nearest_plan({}) == nearest_plan({"NCCL 2.99.1": 1})


def description(folder: Path, text: str) -> CompareResult:
    log = folder / "a.log"
    log.write_text(text)
    return compare_logs(LogOperands(run=None, run_name=None, names=[str(log)]))


def error_of(folder: Path, text: str) -> RunError:
    result = description(folder, text)
    assert result.error is not None
    return result.error


def test_a_healthy_job_without_times_is_no_failure(tmp_path: Path) -> None:
    """Its description says that nothing is wrong; a FAILED above that would take it back."""
    p = "n1:4:5 [0]"
    text = version(p, "2.20.5+cuda12.4") + start(p, 0, 1, "0xd1") + complete(p, 0, 1, "0xd1")
    result = description(tmp_path, text)
    assert result.error is None
    assert result.summary == "The only rank completed its initialization."
    (said,) = [warning.text for warning in result.warnings if warning.code == "no-timings"]
    assert "Run the job with NCCL 2.23 or later" in said
    result = description(tmp_path, text.replace("NCCL version", "RCCL version"))
    (said,) = [warning.text for warning in result.warnings if warning.code == "no-timings"]
    assert "Run the job with RCCL 2.23 or later" in said


def test_only_old_releases_are_told_to_be_newer(tmp_path: Path) -> None:
    """Another release does not help if the timings are missing because the log was cut."""
    p = "n1:4:5 [0]"
    old = error_of(tmp_path, version(p, "2.20.5+cuda12.4"))
    assert "only since release 2.22, and this job used NCCL 2.20.5" in (old.cause or "")
    assert "with NCCL 2.23 or later" in (old.next or "")
    new = error_of(tmp_path, version(p, "2.27.3+cuda12.9"))
    assert "NCCL_DEBUG_SUBSYS" in (new.cause or "")
    assert "or later" not in (new.next or "")


def test_a_hang_is_why_there_are_no_times(tmp_path: Path) -> None:
    text = "".join(version(f"n1:{pid}:{pid} [0]") for pid in range(4, 7))
    text += "".join(start(f"n1:{pid}:{pid} [0]", pid - 4, 3, "0xd1") for pid in (4, 6))
    error = error_of(tmp_path, text)
    assert error.what.startswith("Rank 1 is missing. Process n1:5 never began")
    assert "no timings line" in (error.evidence or "")
    assert "NCCL" not in (error.next or "")


@pytest.mark.parametrize("field", ["core 0", "core: 0", "core=0", "core 0 team: a-1"])
def test_a_field_that_nobody_knows_is_read_past(tmp_path: Path, field: str) -> None:
    p = "n1:4:5 [0]"
    text = start(p, 0, 1, f"0xd1 {field}") + complete(p, 0, 1, f"0xd1 {field}")
    (communicator,) = description(tmp_path, text).communicators
    assert (communicator.comm_id, communicator.incomplete) == ("0xd1", 0)
