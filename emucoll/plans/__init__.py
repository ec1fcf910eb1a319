"""Plans: whole initializations of a communicator. `PLANS` has the registered ones by name."""

from emucoll.plans.nccl import NCCL_PLANS
from emucoll.plans.pytorch import PYTORCH as PYTORCH
from emucoll.plans.pytorch import PYTORCH_PLANS
from emucoll.plans.steps import Plan

PLANS: dict[str, Plan] = {plan.name: plan for plan in (*NCCL_PLANS, *PYTORCH_PLANS)}
