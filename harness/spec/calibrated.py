"""Adds to a run what its cluster's file says about real jobs (`spec.profiles.job_keys`)."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from emucoll.harness.spec.plan_file import is_plan_file
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.profiles.job_keys import (
    CHANNELS,
    TIMERS,
    InitKind,
    start_skew,
    timer_keys,
)
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.plans.local import Extent
from emucoll.plans.steps import MeasuredWork, Plan

CALIBRATED = ".calibrated"
"""The ending of the phases that a cluster adds to a plan, as in `kernels.calibrated`."""
_ONE_RANK = Extent(1, 1, 1)


def cluster_defaults(cluster: Cluster, plan: str | None, nranks: int) -> dict[str, Any]:
    """Return the fields `start_skew` and `channels` of a spec, for a user who gave neither."""
    values = cluster.profile.values
    # The times in a plan file hold only for its own number of channels.
    has_channels = CHANNELS in values and plan is not None and not is_plan_file(plan)
    return {
        "start_skew": start_skew(values, nranks),
        "channels": int(values[CHANNELS].value) if has_channels else None,
    }


def group_init_kind(spec: Spec) -> InitKind:
    """Return the kind of the communicators of the spec's process groups."""
    return "split_init" if spec.group_init == "split_group" else "later_init"


def with_calibrated_phases(resolved: Resolved, init_s: Mapping[str, float]) -> Resolved:
    """Return the run whose communicators also take the times `init_s`, which are by the cluster's
    keys. A formation with one AllGather, or a program, is no initialization of NCCL and stays.
    """
    spec, plan = resolved.spec, resolved.plan
    if not (resolved.workload.has_nccl_timers and init_s):
        return resolved
    return replace(
        resolved,
        plan=_add_steps(plan, init_s, "first_init"),
        calibrated_group_plan=_add_steps(plan, init_s, group_init_kind(spec)),
    )


def _add_steps(plan: Plan, init_s: Mapping[str, float], kind: InitKind) -> Plan:
    """Return the plan with a step at the end of each timer for which the cluster has a time.

    NCCL has `kernels` and `alloc` before its bootstrap. They follow it here, which changes no time
    since they are equal on all ranks; how much real ranks differ in them is part of the start skew.
    """
    steps = list(plan.steps)
    for timer, key in timer_keys(init_s, kind).items():
        # A plan file has the library's own CPU time, which a real job's timers include.
        in_plan_s = sum(
            step.cpu_s(_ONE_RANK)
            for step in plan.steps
            if isinstance(step, MeasuredWork) and step.phase == f"{timer}.local"
        )
        earlier = TIMERS[: TIMERS.index(timer) + 1]
        ends = (end for end, step in enumerate(steps, 1) if step.phase.split(".")[0] in earlier)
        steps.insert(max(ends, default=0), _constant_step(timer, key, init_s[key] - in_plan_s))
    return replace(plan, steps=tuple(steps))


def _constant_step(timer: str, key: str, seconds: float) -> MeasuredWork:
    return MeasuredWork(timer + CALIBRATED, f"the cluster's {key}", lambda _: max(0.0, seconds))
