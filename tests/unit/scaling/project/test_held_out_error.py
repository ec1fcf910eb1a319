"""Which of a user's validations count as evidence for a projection, and which cause warnings."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from emucoll.errors import Undecided
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.project.held_out_error import find_evidence, require_evidence
from emucoll.harness.scaling.project.projection import projection_warnings
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.validate_schema import Regime, ValidatedPoint, ValidateResult
from emucoll.plans import PLANS


class Mine(TcpStoreRing):
    """A formation that no bundled validation has checked."""


PLAN = replace(PLANS["ncclx"], name="mine", formation=Mine())
OWN_PLAN, OWN_FORMATION = f"{__name__}:PLAN", f"{__name__}:Mine"
UNDECIDED = {"ok": False, "decided": False, "error": RunError(what="?", evidence="cores were busy")}
INTERRUPTED = {"ok": False, "error": RunError(what="interrupted")}


def check_of(formation: str, error: float, regime: Regime = "latency-bound") -> ValidatedPoint:
    return ValidatedPoint(
        regime=regime,
        formation=formation,
        n=8,
        phase="formation",
        predicted_s=1 + error,
        measured_s=1.0,
        spread=0.0,
        error=error,
        repeats=1,
    )


def spec_with(folder: Path, plan: str, *validations: dict[str, Any]) -> ProjectSpec:
    paths = [folder / f"{number}.json" for number in range(len(validations))]
    for path, fields in zip(paths, validations, strict=True):
        path.write_bytes(to_json(ValidateResult(**fields)))
    return ProjectSpec(
        plan=(plan,), n=(8,), cluster="ethernet-64", validation=tuple(map(str, paths))
    )


@pytest.mark.parametrize(
    ("ending", "reason"),
    [(UNDECIDED, "ended undecided (cores were busy)"), (INTERRUPTED, "did not finish")],
)
def test_a_doubtful_validation_that_is_the_only_evidence_causes_a_warning(
    tmp_path: Path, ending: dict[str, Any], reason: str
) -> None:
    spec = spec_with(tmp_path, OWN_PLAN, {**ending, "points": [check_of(OWN_FORMATION, 0.5)]})
    assert find_evidence(spec).evidence[0].error == 0.5
    warnings = {warning.code: warning.text for warning in projection_warnings(spec)}
    assert f"0.json {reason}" in warnings["validation-undecided"]


def test_an_undecided_validation_does_not_dilute_a_decided_one(tmp_path: Path) -> None:
    spec = spec_with(
        tmp_path,
        OWN_PLAN,
        {**UNDECIDED, "points": [check_of(OWN_FORMATION, 0.01)]},
        {"ok": True, "decided": True, "points": [check_of(OWN_FORMATION, 0.2)]},
    )
    evidence, warnings = find_evidence(spec)
    assert (evidence[0].points, evidence[0].error) == (1, 0.2)
    assert [warning.code for warning in warnings] == ["validation-unused"]


def test_a_decided_validation_counts_although_it_could_not_be_saved(tmp_path: Path) -> None:
    unsaved = {"ok": False, "decided": True, "points": [check_of(OWN_FORMATION, 0.2)]}
    assert find_evidence(spec_with(tmp_path, OWN_PLAN, unsaved)).warnings == []


@pytest.mark.parametrize(
    ("validation", "reason"),
    [
        (INTERRUPTED, "did not finish .interrupted."),
        ({"ok": True}, "has no latency-bound run"),
        (
            {"ok": True, "decided": True, "points": [check_of("tcpstore", 0.1, "emulation")]},
            "has no latency-bound run",
        ),
    ],
    ids=["interrupted", "published", "other regime"],
)
def test_a_validation_without_evidence_is_named(
    tmp_path: Path, validation: dict[str, Any], reason: str
) -> None:
    (warning,) = find_evidence(spec_with(tmp_path, "ncclx", validation)).warnings
    assert warning.code == "validation-unused"
    own = spec_with(tmp_path, OWN_PLAN, validation)
    unused, borrowed = find_evidence(own).warnings
    assert re.search(f"0.json {reason}", unused.text)
    assert borrowed.code == "validation-borrowed" and OWN_FORMATION in borrowed.text
    with pytest.raises(Undecided, match="never checked"):
        require_evidence(own)
