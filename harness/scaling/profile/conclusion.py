"""Turns the costs of any workload into the figures, the findings and the verdict of a profile."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.results.analysis.curves import MAX_UNSUPPORTED_SHARE, Amount
from emucoll.harness.results.schema import JobFailure, RunError
from emucoll.harness.scaling.estimate.schema import Outcome, SizeRun
from emucoll.harness.scaling.profile import ranking
from emucoll.harness.scaling.profile.costs import Costs, JobCost, sum_times
from emucoll.harness.scaling.profile.job_stacks import job_stacks
from emucoll.harness.scaling.profile.schema import Finding, Highlight, ProfileResult
from emucoll.harness.scaling.profile.wording import Wording, name_cost

_LARGE_SHARE = 0.25
"""Every cost with more than this share of the time is in the summary."""


def conclude(
    result: ProfileResult, measured: Costs, name: Callable[[Finding], str] = name_cost
) -> None:
    """Fill in `result`, which has its spec and its warnings. `name` names a finding."""
    assert result.spec is not None
    target, whole = result.spec.target, measured.whole
    result.figures = [quantity.figure() for quantity in measured.quantities if quantity.values]
    result.total_at_target_s = measured.total_s
    if result.target_run is None:
        outcome: Outcome = "finished" if target in result.spec.n else "not-tried"
        result.target_run = SizeRun(n=target, outcome=outcome)
    if whole is not None and whole.is_supported:
        result.whole_at_target_s = whole.value
        if whole.high > 1.001 * whole.low:  # and not just by a few microseconds of computation
            result.whole_low_s, result.whole_high_s = whole.low, whole.high
    else:
        result.whole_low_s = measured.least_total_s

    groups = ranking.group_by_line([cost for cost in measured.costs if not cost.is_remainder])
    ranked = [cost for group in groups for cost in group]
    # Where the times overlap, the largest one stands for the whole.
    times_s = [cost.seconds.at_target.value for cost in ranked if cost.seconds]
    whole_s = max(times_s, default=0.0) if whole is None else whole.value
    highlights = _choose_highlights(groups, whole_s)
    findings: dict[JobCost, Finding] = {}
    for group in groups:
        line_s = sum_times(group).value if len(group) > 1 else None
        for cost in group:
            if cost is ranked[0] or cost in highlights or _is_notable(cost, whole_s):
                finding = _make_finding(cost, whole, target)
                findings[cost] = replace(finding, highlight=highlights.get(cost), line_s=line_s)
    second_view = sorted(measured.second_view, key=ranking.weight_s, reverse=True)
    result.findings = list(findings.values()) + [
        _make_finding(cost, whole, target) for cost in second_view if _is_notable(cost, whole_s)
    ]

    result.fails += [
        JobFailure(what=cost.bottleneck.cause, location=cost.place.location, is_projected=True)
        for cost in ranked
        if cost.is_prohibitive and cost.amount.resource == "memory" and cost.bottleneck
    ]
    reason = ranking.why_undecided(measured, ranked, target)
    result.ok = reason is None and measured.failure is None
    if reason is not None:
        what = f"it is undecided what dominates at {target:,} ranks"
        result.error = RunError(
            code=ErrorCode.NO_BOTTLENECK, what=what, evidence=reason, next=measured.advice
        )
    elif not measured.is_only_about_growth or any(map(ranking.grows, ranked)):
        rival = ranking.fastest_growing(list(findings))
        result.verdict = findings[ranked[0]]
        result.fastest_growing = None if rival is None else findings[rival]
    if result.whole_at_target_s or (whole is None and result.verdict is not None):
        bottleneck = None if result.verdict is None else ranked[0]
        result.stacks_at_target = job_stacks(measured, result.whole_at_target_s, bottleneck)
    elif measured.seen_stacks is not None and measured.seen_stacks.stacks:
        result.seen_stacks = measured.seen_stacks
    Wording(result, result.spec, name).fill_in_texts()


def _is_notable(cost: JobCost, whole_s: float) -> bool:
    if cost.seconds is None or cost.is_always_listed:
        return True
    return cost.seconds.at_target.value >= ranking.MIN_FINDING_SHARE * whole_s


def _choose_highlights(
    groups: Sequence[Sequence[JobCost]], whole_s: float
) -> dict[JobCost, Highlight]:
    """Return why costs belong into the summary beside the first one."""
    ranked = [cost for group in groups for cost in group]
    chosen: dict[JobCost, Highlight] = {}
    # A later reason replaces an earlier one.
    worst_by_resource = {
        "time" if cost.seconds else cost.amount.resource: cost
        for cost in reversed(ranked)
        if ranking.weight_s(cost) >= ranking.MIN_GAIN_S or cost.is_always_listed
    }
    for cost in worst_by_resource.values():
        chosen[cost] = "resource"
    if (own := next((cost for cost in ranked if cost.place.user_location), None)) is not None:
        chosen[own] = "own"
    for group in groups:
        if sum_times(group).value > _LARGE_SHARE * whole_s:
            large = [cost for cost in group if sum_times([cost]).value > _LARGE_SHARE * whole_s]
            chosen |= dict.fromkeys(large or group[:1], "large")
    for cost in ranked:  # such a cost is the reason why the total is not known
        time = cost.seconds
        if time and not time.has_figure and time.at_target.value > MAX_UNSUPPORTED_SHARE * whole_s:
            chosen[cost] = "large"
    if (contender := ranking.find_contender(ranked)) is not None:
        chosen[contender] = "uncertain"
    return {cost: reason for cost, reason in chosen.items() if cost is not ranked[0]}


def _make_finding(cost: JobCost, whole: Amount | None, target: int) -> Finding:
    """Return the finding about a cost, without its text."""
    amount, time = cost.amount, cost.seconds
    largest = cost.largest_size or max(amount.values, default=None)
    finding = Finding(
        **amount.shared_fields(),
        **cost.place._replace(callers=list(cost.place.callers))._asdict(),
        **cost.proof._asdict(),
        share=cost.share,
        largest_size=largest,
        at_largest_size=None if largest is None else amount.values[largest],
        growth_note=cost.note,
        cause=cost.bottleneck and cost.bottleneck.cause,
        known_fix=cost.bottleneck and cost.bottleneck.fix,
        text="",
    )
    if amount.has_figure:
        per_rank = in_total = amount.at_target.value
        if cost.ranks > 1:
            per_rank /= cost.ranks
        elif amount.unit == "s" or amount.entity == "rank":  # all ranks wait for it, or have it
            in_total *= target
        finding = replace(finding, per_rank_at_target=per_rank, in_total_at_target=in_total)
    if time is None or not time.has_figure:
        return finding
    if time is not amount:
        finding = replace(finding, time_at_target_s=time.at_target.value)
        if time.is_projected:
            finding = replace(
                finding, time_low_s=time.at_target.low, time_high_s=time.at_target.high
            )
    if whole is None or not whole.is_supported or not whole.value:
        return finding
    share = time.at_target.value / whole.value
    shares_by_law = {}
    if time is amount and amount.is_projected and amount.growth.alternatives:
        # Each law that fits predicts another time at the target, and so another share.
        others_s = whole.value - time.at_target.value
        shares_by_law[amount.growth.law] = share
        for order, value_at in amount.growth.alternatives.items():
            shares_by_law[order.law] = value_at(target) / (others_s + value_at(target))
    return replace(finding, share_at_target=share, shares_by_law=shares_by_law)
