"""Find the evidence on which a projection is based: runs that the model had not seen, and its error
in them.

These are results of `emucoll validate`: the ones that emucoll includes, and the user's. Only
latency-bound runs count, since these resemble a cluster. A validation that did not end with a
decision counts only for parts that nothing else has checked, and always causes a warning.
"""

from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from statistics import median
from typing import NamedTuple

from emucoll.collectives import (
    ALL_ALLGATHERS,
    BRUCK,
    COROUTINE_ALLGATHERS,
    AnyAllGather,
    CoroutineAllGather,
)
from emucoll.errors import Undecided, UsageError
from emucoll.formation import FORMATIONS
from emucoll.formation.base import Formation
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.formatting import join_words
from emucoll.harness.results.codec import decode
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.project.schema import Evidence
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.validate_schema import LATENCY_BOUND, ValidatedPoint, ValidateResult
from emucoll.plans.steps import Plan

COUNTED_QUANTITIES = ("formation", "step")
"""The quantities whose errors count. The phases of a formation do not: they are parts of
the whole.
"""


class ModelEvidence(NamedTuple):
    """The evidence for each part of the plans, and warnings about the user's validations."""

    evidence: list[Evidence]
    warnings: list[RunWarning]


def formation_part(formation: Formation) -> str:
    """Return the name under which validation results list a ring formation (bootstrap). A user's
    own is named after its class, so that it cannot be mistaken for a built-in one.
    """
    cls = type(formation)
    if any(type(builtin) is cls for builtin in FORMATIONS.values()):
        return formation.name
    return f"{cls.__module__}:{cls.__qualname__}"


def allgather_part(schedule: AnyAllGather) -> str:
    """Return the name under which validation results list an AllGather. A user's own begins with
    `own`, so that it cannot be mistaken for a built-in one.
    """
    is_built_in = schedule in ALL_ALLGATHERS.values()
    if isinstance(schedule, CoroutineAllGather):  # a run has put its hosts into it
        functions = [built_in.function for built_in in COROUTINE_ALLGATHERS.values()]
        is_built_in = schedule.function in functions
    return schedule.name if is_built_in else f"own {schedule.name}"


def plan_parts(plan: Plan) -> list[str]:
    """Return the names of a plan's formation and AllGathers, which are the parts that a validation
    can check.
    """
    schedules = (allgather_part(gather.schedule) for gather in plan.gathers)
    return list(dict.fromkeys((formation_part(plan.formation), *schedules)))


def _stand_ins(plan: Plan) -> dict[str, str]:
    """Return for each part of a plan the built-in one whose runs count if it has none of its own.
    All algorithms are simulated with the same connections and messages.
    """
    stand_ins = dict.fromkeys(plan_parts(plan), BRUCK.name)
    return stand_ins | {formation_part(plan.formation): TcpStoreRing.name}


def evidence_parts(spec: ProjectSpec, name: str, evidence: Sequence[Evidence]) -> list[str]:
    """Return the parts of `evidence` on which the projection of one of `spec.names` rests."""
    checked, stand_ins = {entry.part for entry in evidence}, _stand_ins(spec.plan_of(name))
    return [part if part in checked else stand_in for part, stand_in in stand_ins.items()]


def find_evidence(spec: ProjectSpec) -> ModelEvidence:
    """Return the model's error in held-out runs for each part (formation or AllGather) of the
    plans. Raises UsageError if a file is not a result of `emucoll validate`.
    """
    plans = {name: spec.plan_of(name) for name in spec.names}
    stand_ins = {part: other for plan in plans.values() for part, other in _stand_ins(plan).items()}
    given = {name: _read_validation(name) for name in spec.validation}
    results = [*_bundled_validations(), *given.values()]
    unchecked = [part for part in stand_ins if not _evidence_points(part, results)]
    parts = list(
        dict.fromkeys(stand_ins[part] if part in unchecked else part for part in stand_ins)
    )
    trusted = [result for result in results if _why_untrusted(result) is None]
    trusted_parts = [part for part in parts if _evidence_points(part, trusted)]
    warnings = [
        warning
        for name, result in given.items()
        if (warning := _validation_warning(name, result, parts, trusted_parts)) is not None
    ]
    if unchecked:
        others = join_words(list(dict.fromkeys(stand_ins[part] for part in unchecked)))
        option = "--allgather NAME"
        if stand_ins[unchecked[0]] == TcpStoreRing.name:
            option = f"--formation {unchecked[0]}"
        text = (
            f"The simulation of {join_words(unchecked)} has not been compared with real runs. It "
            f"is assumed to be as accurate as that of {others}, whose connections and messages "
            "are modelled in the same way. To check it, run `emucoll validate --regime "
            f"latency-bound {option} --out FILE`, and then add --validation FILE."
        )
        warnings.append(RunWarning(code="validation-borrowed", text=text))
    evidence = []
    for part in parts:
        # An uncertain validation counts only for a part that no trusted one has checked.
        points = _evidence_points(part, trusted) or _evidence_points(part, results)
        evidence.append(
            Evidence(
                part=part,
                points=len(points),
                largest_n=max(point.n for point in points),
                error=median(abs(point.error) for point in points),
                worst=max(abs(point.error) for point in points),
            )
        )
    return ModelEvidence(evidence, warnings)


def require_evidence(spec: ProjectSpec) -> None:
    """Raise Undecided if a formation or a schedule was never checked. This is for the commands that
    only use a projected time, and do not show on what it rests.
    """
    checked = {entry.part for entry in find_evidence(spec).evidence}
    for name in spec.names:
        plan = spec.plan_of(name)
        coroutines = {allgather_part(step.schedule) for step in plan.gathers if step.is_coroutine}
        for part in set(plan_parts(plan)) - checked - coroutines:
            raise Undecided(
                f"emucoll cannot use the time of {name}, because its model of {part} was never "
                "checked against a run. Check that with `emucoll validate --regime latency-bound "
                "--out FILE`, and then add --validation FILE."
            )


def _evidence_points(part: str, results: Sequence[ValidateResult]) -> list[ValidatedPoint]:
    """Return the measurements in `results` of `part`, a formation or an AllGather. Only
    latency-bound runs count, since only they resemble a cluster.
    """
    return [
        point
        for result in results
        for point in result.points
        if point.regime == LATENCY_BOUND
        and point.phase in COUNTED_QUANTITIES
        and part in (point.formation, point.allgather)
    ]


def _why_untrusted(result: ValidateResult) -> str | None:
    """Return how a validation ended if its measurements cannot be trusted, and otherwise None."""
    # `decided` is False if the machine was too busy to judge the model. It takes precedence over
    # `ok`, which is also False if the result merely could not be saved.
    if result.decided or (result.decided is None and result.ok):
        return None
    error = result.error
    if result.decided is False:
        return "ended undecided" + (f" ({error.evidence})" if error and error.evidence else "")
    return "did not finish" + (f" ({error.what})" if error else "")


def _validation_warning(
    name: str, result: ValidateResult, parts: Sequence[str], trusted_parts: Sequence[str]
) -> RunWarning | None:
    """Warn if the user's validation `name` is uncertain, or checks none of `parts`. `trusted_parts`
    are those for which a trustworthy validation exists.
    """
    why_untrusted = _why_untrusted(result)
    checked = [part for part in parts if _evidence_points(part, [result])]
    if why_untrusted is None and checked:
        return None
    # An uncertain validation is used for the parts that no trusted one checks, and else ignored.
    if unsupported := [part for part in checked if part not in trusted_parts]:
        text = (
            f"The validation {name} {why_untrusted}, and no other validation covers "
            f"{join_words(unsupported)}. Do not rely on the held-out error until `emucoll "
            "validate` has ended with exit code 0."
        )
        return RunWarning(code="validation-undecided", text=text)
    reason = why_untrusted or f"has no latency-bound run of {' or '.join(parts)}"
    text = f"The validation {name} {reason}, so it is not used."
    return RunWarning(code="validation-unused", text=text)


def _bundled_validations() -> list[ValidateResult]:
    folder = files("emucoll.profiles").joinpath("validation")
    return [
        decode(file.read_bytes(), ValidateResult)
        for file in folder.iterdir()
        if file.name.endswith(".json")
    ]


def _read_validation(name: str) -> ValidateResult:
    """Return the result of `emucoll validate` in the file `name`. Raises UsageError."""
    try:
        return decode(Path(name).read_bytes(), ValidateResult)
    except OSError as error:
        raise UsageError(f"--validation {name}: {error.strerror}") from None
    except UsageError as error:
        raise UsageError(f"--validation {name}: {error}") from None
