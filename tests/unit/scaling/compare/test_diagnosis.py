"""For the files of one job, `compare` gives the finding of `diagnose`."""

import shutil
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.diagnose.report import finding_statements
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from emucoll.harness.diagnosis.lab.cases import HANGS, sample_job
from emucoll.harness.runtime.artifacts.folder import render_files, write_files
from emucoll.harness.scaling.compare.logs import compare_logs
from emucoll.harness.scaling.compare.operands import LogOperands
from emucoll.harness.scaling.compare.report import build_report
from emucoll.harness.scaling.compare.schema import CompareResult


def compare(*paths: Path) -> CompareResult:
    return compare_logs(LogOperands(run=None, run_name=None, names=list(map(str, paths))))


def write_job(folder: Path, kind: str, seed: int = 0) -> Path:
    write_files(folder, render_files(sample_job(kind, seed, 64)[0]))
    return folder


@pytest.mark.parametrize("kind", list(HANGS)[::4])
def test_a_hang_has_the_same_finding(tmp_path: Path, kind: str) -> None:
    result, expected = compare(write_job(tmp_path, kind)), diagnose([str(tmp_path)])
    assert expected.culprits
    assert result.diagnosis is not None
    assert (result.summary, result.diagnosis.culprits) == (expected.summary, expected.culprits)
    assert build_report(result).verdict[0] == finding_statements(expected)[0]


def test_a_healthy_job_keeps_its_sentence_until_stderr_has_an_error(tmp_path: Path) -> None:
    (healthy,) = build_report(compare(write_job(tmp_path, "healthy"))).verdict
    assert healthy.label == "HEALTHY" and "completed" in healthy.text
    shutil.rmtree(tmp_path / "dumps")
    (tmp_path / "err").write_text("wait timeout after 5ms, keys: /default_pg/0\n")
    assert build_report(compare(tmp_path)).verdict[0].label == "HANG"


def test_files_without_a_line_of_nccl_have_a_finding(tmp_path: Path) -> None:
    (tmp_path / "err").write_text("wait timeout after 5ms, keys: /default_pg/0\n")
    assert compare(tmp_path).summary == diagnose([str(tmp_path)]).summary


@pytest.mark.ci
def test_two_jobs_have_no_diagnosis(tmp_path: Path) -> None:
    jobs = write_job(tmp_path / "a", "healthy"), write_job(tmp_path / "a2", "healthy", seed=1)
    for job in jobs:
        shutil.make_archive(str(job), "gztar", job)
    for result in (compare(*jobs), compare(*(job.with_suffix(".tar.gz") for job in jobs))):
        assert result.ranks
        assert result.diagnosis is None
