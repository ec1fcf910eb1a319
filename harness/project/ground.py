"""Find the evidence on which a projection is based: runs that the model had not seen, and its error
in them.

These are results of `emucoll validate`: the ones that emucoll includes, and the user's. Only
latency-bound runs count, since these resemble a cluster.
"""

from importlib.resources import files
from pathlib import Path
from statistics import median

from emucoll.collectives import ALLGATHERS
from emucoll.collectives.schedule import Schedule
from emucoll.errors import Undecided, UsageError
from emucoll.formation import FORMATIONS
from emucoll.formation.base import Formation
from emucoll.harness.project.document import Evidence
from emucoll.harness.project.spec import ProjectSpec
from emucoll.harness.project.validate_spec import LATENCY_BOUND
from emucoll.harness.project.validation import ValidatedPoint, ValidateResult
from emucoll.harness.results.codec import decode
from emucoll.loading import find_plan

COUNTED_QUANTITIES = ("formation", "step")
"""The quantities whose errors count. The phases of a formation do not: they are parts of
the whole.
"""


def formation_part(formation: Formation) -> str:
    """Return the name of a formation in the evidence. A user's own is named after its class, so
    that it cannot be mistaken for a built-in one.
    """
    kind = type(formation)
    if any(type(each) is kind for each in FORMATIONS.values()):
        return formation.name
    return f"{kind.__module__}:{kind.__qualname__}"


def allgather_part(schedule: Schedule) -> str:
    """Return the name of an AllGather in the evidence. A user's own begins with `own`, so that it
    cannot be mistaken for a built-in one.
    """
    return schedule.name if schedule in ALLGATHERS.values() else f"own {schedule.name}"


def parts_of(plan: str) -> list[str]:
    """Return the names of a plan's formation and AllGathers, which are the parts that a validation
    can check.
    """
    found = find_plan(plan)
    schedules = (allgather_part(gather.schedule) for gather in found.gathers)
    return list(dict.fromkeys((formation_part(found.formation), *schedules)))


def find_evidence(spec: ProjectSpec) -> list[Evidence]:
    """Return the evidence for each part of the plans. Raises Undecided if a part was never checked,
    and UsageError if a file is not a result of `emucoll validate`.
    """
    points = [
        point
        for point in _load_validated_points(spec.validation)
        if point.regime == LATENCY_BOUND and point.phase in COUNTED_QUANTITIES
    ]
    grounds = []
    for part in dict.fromkeys(part for plan in spec.plan for part in parts_of(plan)):
        of_part = [point for point in points if part in (point.formation, point.allgather)]
        if not of_part:
            users = [plan for plan in spec.plan if part in parts_of(plan)]
            raise Undecided(
                f"{', '.join(users)}: the model of {part} was never checked against a run, so its "
                f"projection would have no basis: run emucoll validate --regime latency-bound "
                f"{_validate_option_for(part, users[0])} --out FILE, then add --validation "
                "FILE here"
            )
        grounds.append(
            Evidence(
                part=part,
                points=len(of_part),
                largest_n=max(point.n for point in of_part),
                error=median(abs(point.error) for point in of_part),
                worst=max(abs(point.error) for point in of_part),
            )
        )
    return grounds


def _validate_option_for(part: str, plan: str) -> str:
    """Return the option with which `emucoll validate` checks a part of `plan`."""
    if formation_part(find_plan(plan).formation) == part:
        return f"--formation {part}"
    return f"--allgather {part if part in ALLGATHERS else 'MODULE:NAME'}"


def _load_validated_points(more: tuple[str, ...]) -> list[ValidatedPoint]:
    """Return the checks in the included results and in the files `more`. Raises UsageError."""
    points = []
    for each in files("emucoll.profiles").joinpath("validation").iterdir():
        if each.name.endswith(".json"):
            points += decode(each.read_bytes(), ValidateResult).points
    for name in more:
        try:
            points += decode(Path(name).read_bytes(), ValidateResult).points
        except OSError as error:
            raise UsageError(f"--validation {name}: {error.strerror}") from None
        except UsageError as error:
            raise UsageError(f"--validation {name}: {error}") from None
    return points
