"""Divides the job's time at the target into the call stacks of its flame graph."""

from msgspec.structs import replace

from emucoll.harness.scaling.profile.costs import Costs, JobCost
from emucoll.harness.scaling.profile.schema import StackTime

REST = "(everything else)"
_ROUNDING = 1e-9


def job_stacks(
    measured: Costs, whole_s: float | None, bottleneck: JobCost | None
) -> list[StackTime]:
    """Return stacks that add up to `whole_s`, of which those of the bottleneck are marked.
    Times that overlap have no whole.
    """
    if measured.stacks:
        has_time = bottleneck is not None and bottleneck.seconds is not None
        location = bottleneck.place.location if bottleneck and has_time else None
        stacks = [
            replace(stack, is_bottleneck=_has_line(stack, location)) for stack in measured.stacks
        ]
    else:
        stacks = [
            replace(stack, is_bottleneck=cost is bottleneck)
            for cost in measured.costs
            for stack in cost.stacks or _single_stack(cost)
        ]
    if whole_s is None:
        return stacks
    drawn_s = sum(stack.seconds for stack in stacks)
    if drawn_s > whole_s * (1 + _ROUNDING):  # the whole was fitted by itself, and not as their sum
        return [replace(stack, seconds=stack.seconds * whole_s / drawn_s) for stack in stacks]
    if stacks and drawn_s < whole_s * (1 - _ROUNDING):
        activity = max(stacks, key=lambda stack: stack.seconds).activity
        stacks.append(StackTime(frames=[REST], activity=activity, seconds=whole_s - drawn_s))
    return stacks


def _has_line(stack: StackTime, location: str | None) -> bool:
    return location is not None and any(frame.endswith(f"({location})") for frame in stack.frames)


def _single_stack(cost: JobCost) -> list[StackTime]:
    """Return one stack for a cost that its workload does not divide, or none if it is no time."""
    if cost.seconds is None or cost.seconds.at_target.value <= 0:
        return []
    amount, place = cost.amount, cost.place
    owner = None if amount.entity == "rank" else amount.entity
    stack = StackTime(
        frames=[name for name in (owner, amount.phase, place.caller, place.location) if name],
        activity="computation" if amount.resource == "cpu" else "waiting",
        seconds=cost.seconds.at_target.value,
    )
    return [stack]
