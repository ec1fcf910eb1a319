"""Earlier revisions of the plans, with which stored sweeps resume and stored baselines are checked.

Revision 1 was written from NCCL's source alone. Revision 2 was corrected against the real NCCL, and
revision 3 against the real NCCLX.
"""

from dataclasses import replace

from emucoll.collectives.rings import RING_BIDIR_HEADERLESS
from emucoll.errors import UsageError
from emucoll.plans.measured import NCCL_2_22_3, NCCLX_2025
from emucoll.plans.steps import Charged, Gather, Plan, Step, two_channels

FIRST_REVISION, NCCL_REVISION, NCCLX_REVISION = 1, 2, 3
CURRENT_REVISION = NCCLX_REVISION
CORRECTIONS = {
    NCCL_REVISION: "it now has NCCL's number of channels, the exchange of topology within a host, "
    "the work under `connections`, and measured costs of its loops",
    NCCLX_REVISION: "what it takes from NCCLX now has the messages, the record sizes and the "
    "timeout of the real code",
}
"""What each revision has changed in a plan."""
FIRST_LOOP_COSTS_S: dict[str, dict[str, float]] = {
    "h100-roce-16k": {},
    "h100-roce-98k": {"ring_check": 2.7e-9, "same_process": 1e-9, "duplicate_gpu": 1e-9},
}
"""The `[loops]` that the built-in clusters had at the first revision, if they have changed."""


def at_revision(plan: Plan, revision: int | None) -> Plan:
    """Return the plan as it was at a revision, where None is the current one. Raises UsageError if
    there is no such revision.
    """
    if revision is None:
        return plan
    if not FIRST_REVISION <= revision <= CURRENT_REVISION:
        raise UsageError(
            f"--plan-revision is {revision}: this emucoll has the revisions {FIRST_REVISION} to "
            f"{CURRENT_REVISION}"
        )
    if revision < NCCLX_REVISION:
        steps = tuple(map(_before_ncclx_revision, plan.steps))
        plan = replace(plan, steps=steps, has_ncclx_timeout=False)
    if revision < NCCL_REVISION:
        steps = tuple(step for step in plan.steps if not isinstance(step, Charged))
        plan = replace(plan, steps=steps, channels=two_channels)
    return plan


def _before_ncclx_revision(step: Step) -> Step:
    """Return a step as it was before it was compared with the real NCCLX of 2025."""
    if step == NCCLX_2025.topology_exchange():
        return NCCL_2_22_3.topology_exchange()
    if not isinstance(step, Gather):
        return step
    if step.schedule is RING_BIDIR_HEADERLESS:
        step = replace(step, schedule=replace(RING_BIDIR_HEADERLESS, is_symmetric=False))
    if (step.phase, step.record_bytes) == ("rest.ctran_1", 328):
        step = replace(step, record_bytes=264)
    return step
