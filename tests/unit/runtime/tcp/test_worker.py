"""A worker reports its own errors to the controller."""

from pathlib import Path

import pytest

from emucoll.harness import api
from emucoll.harness.exit_codes import HARNESS

BREAKS_THE_REPORT = """
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.runtime.tcp.worker_ranks import Worker

class BreaksTheReport(TcpStoreRing):
    async def form(self, rank, job):
        Worker._finished_message = lambda self: 1 / 0  # in the worker's process only
        return await super().form(rank, job)
"""


@pytest.mark.full
def test_an_error_in_the_final_report_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "breaks_the_report.py").write_text(BREAKS_THE_REPORT)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    formation = "breaks_the_report:BreaksTheReport"
    result = api.run(api.spec(np=2, workers=1, formation=formation, deadline="60s"))
    assert result.error is not None
    assert "worker 0 could not report its results: ZeroDivisionError" in result.error.what
    assert result.exit_code == HARNESS
