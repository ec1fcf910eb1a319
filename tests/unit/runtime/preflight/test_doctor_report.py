"""What `emucoll doctor` says about a machine, and what a run says about the same limit."""

from dataclasses import replace

import pytest

from emucoll.harness.report.model import Report
from emucoll.harness.report.progress import Silent
from emucoll.harness.report.text import render_full
from emucoll.harness.results.schema import DoctorResult, Estimate
from emucoll.harness.runtime.doctor_report import build_report, limits_section, machine_verdict
from emucoll.harness.runtime.preflight.choose_layout import Layout, choose_layout
from emucoll.harness.runtime.tcp import loopback
from emucoll.harness.spec.run import Spec
from emucoll.machine import read_machine
from tests.unit.runtime.preflight.builders import TWO_CORES, limit, tcpstore


def report_of(layout: Layout) -> Report:
    result = DoctorResult(spec=Spec(nranks=layout.nranks), ok=layout.fits, fits=layout.fits)
    verdict = machine_verdict(layout, Estimate(memory_bytes=1 << 30))
    return build_report(result, verdict, limits_section(layout))


def test_a_run_that_fits_gets_its_cost_and_its_warnings() -> None:
    layout = choose_layout(tcpstore(5000), TWO_CORES)
    verdict = {statement.label: statement.text for statement in report_of(layout).verdict}
    assert f"-np {layout.largest_that_fits} " in verdict["OK"]
    assert "1 GiB of memory (projected)" in verdict["cost"]
    assert verdict["WARNING"] == f"{limit(layout, 'backlog_store').summary} [backlog_store]"


def test_a_refusal_ends_with_its_cause_and_remedy() -> None:
    layout = choose_layout(tcpstore(98_304, workers=8), TWO_CORES)
    report, blocking = report_of(layout), limit(layout, "descriptors")
    assert [(statement.label, statement.text) for statement in report.verdict[1:3]] == [
        ("cause", blocking.summary),
        ("next", blocking.remedy),
    ]
    lines = render_full(report).splitlines()
    assert all(line.startswith("#") for line in lines)
    assert sum("FAILED" in line for line in lines) == 1
    assert "-np 53152 is the most that fits" in lines[-1]


@pytest.mark.ci
def test_a_run_has_the_short_warning_of_an_exceeded_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loopback, "read_machine", lambda: replace(read_machine(), somaxconn=2))
    result = loopback.run(Spec(nranks=4), Silent())
    small = choose_layout(tcpstore(4), replace(TWO_CORES, somaxconn=2))
    assert limit(small, "backlog_store").as_warning() in result.warnings
