"""Earlier revisions of the plans, with which stored sweeps resume and stored baselines are checked.

Revision 1 was written from NCCL's source alone. Revision 2 was corrected against the real library.
"""

from dataclasses import replace

from emucoll.plans.steps import Charged, Plan, two_channels

FIRST_REVISION, CURRENT_REVISION = 1, 2
CORRECTIONS = (
    "it now has NCCL's number of channels, the exchange of topology within a host, the work under "
    "`connections`, and measured costs of its loops"
)
"""What has changed in a plan since the first revision."""
FIRST_LOOP_COSTS_S: dict[str, dict[str, float]] = {
    "h100-roce-16k": {},
    "h100-roce-98k": {"ring_check": 2.7e-9, "same_process": 1e-9, "duplicate_gpu": 1e-9},
}
"""The `[loops]` that the built-in clusters had at the first revision, if they have changed."""


def first_revision(plan: Plan) -> Plan:
    """Return the plan as it was at the first revision."""
    steps = tuple(step for step in plan.steps if not isinstance(step, Charged))
    return replace(plan, steps=steps, channels=two_channels)
