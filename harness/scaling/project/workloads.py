"""The table from each workload that `project` takes to what differs in its projection."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from emucoll.harness.scaling.project.spec import SCRIPT_FIELDS, ProjectSpec
from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.script import ScriptWorkload, installed_torch, plan_of_torch
from emucoll.harness.spec.workload import Workload

_DECIDED_BY_SCRIPT = (
    *("plan", "formation", "allgather", "record_bytes"),
    *("groups", "group_init", "group_callers", "group_barrier", "used_groups"),
)


class WorkloadProjection(NamedTuple):
    """How one workload is projected."""

    refusals: Mapping[str, str]
    """Why an option does not apply, by the name of its field, as the rest of a sentence."""
    choose_plan: Callable[[], str] | None = None
    """Returns the plan, if the user does not choose it."""
    recorder: str | None = None
    """The class that records the job before it is simulated, as `module:name`. Such a job is known
    only at the requested sizes, and no `emucoll run` repeats its simulation.
    """
    assumption: str | None = None
    """What the projection assumes of the ranks, in place of the options about process groups."""


_EMULATED = WorkloadProjection(dict.fromkeys(SCRIPT_FIELDS, "needs --script"))
PROJECTIONS: dict[type[Workload], WorkloadProjection] = {
    FormationWorkload: _EMULATED,
    PlanWorkload: _EMULATED,
    ScriptWorkload: WorkloadProjection(
        {
            name: f"does not apply to a script. {ScriptWorkload.refusal(name)}"
            for name in _DECIDED_BY_SCRIPT
        },
        choose_plan=lambda: plan_of_torch(installed_torch()),
        recorder="emucoll.harness.scaling.project.script:RecordedScript",
        assumption="the ranks that did not run behave like the real ones",
    ),
}


def projection_of(spec: ProjectSpec) -> WorkloadProjection:
    """Return the table's entry for what `spec` projects."""
    return PROJECTIONS[spec.workload]
