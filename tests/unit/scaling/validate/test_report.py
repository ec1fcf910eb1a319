"""The verdict of a validation with runs."""

from msgspec.structs import replace

from emucoll.harness.report.text import render_full
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.validate.report import build_report
from emucoll.harness.scaling.validate_schema import ValidateResult
from tests.unit.scaling.project.test_held_out_error import check_of

POINTS = [
    *(check_of("tcpstore", error) for error in (0.01, -0.02, 0.3)),
    replace(check_of("tcpstore", 0.9), phase="bootstrap.accept"),
]


def test_the_verdict_does_not_count_the_phases_of_a_formation_again() -> None:
    (statement,) = build_report(ValidateResult(ok=True, decided=True, points=POINTS)).verdict
    assert "of 3 predictions is 2.0%, and the worst is 30.0%" in statement.text


def test_a_busy_machine_makes_the_verdict_unclear_and_not_a_failure() -> None:
    error = RunError(what="the machine was busy", next="try again")
    result = ValidateResult(ok=False, decided=False, error=error, points=POINTS)
    text = render_full(build_report(result))
    assert "UNCLEAR  The machine was busy. Try again." in text
    assert "FAILED" not in text
