"""Ranks the costs of any workload, and decides whether they support a verdict."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise

from emucoll.harness.formatting import format_duration, join_words
from emucoll.harness.results.analysis.curves import NOT_ENOUGH_SIZES, ONE
from emucoll.harness.scaling.profile.costs import (
    MIN_SUPERLINEAR_EXPONENT,
    Costs,
    JobCost,
    Quantity,
)
from emucoll.harness.spec.library_plan import MAX_REACH

MIN_FINDING_SHARE = 0.01
"""The share of the time at the target below which nothing is a finding."""
MIN_GAIN_S = 1.0
"""A cost that gains less than this up to the target does not count as growing."""
_CLEARLY_FASTER = 0.5
"""Caches and the garbage collector can raise a measured exponent by less than this."""
_MIN_OF_LARGEST = 0.8
"""The share of the largest job's time that the projected total must reach."""


def weight_s(cost: JobCost) -> float:
    """Return how much a cost hurts at the target."""
    if cost.weight_s is not None:
        return cost.weight_s
    amount = _credible_amount(cost.seconds or cost.amount)
    return amount if cost.seconds else cost.in_seconds(amount)


def _credible_amount(quantity: Quantity) -> float:
    """Return an amount at the target. A measured one that no fit supports counts with the lower
    end of its range, so that noise neither comes first nor disputes another cost's lead.
    """
    low, value, _, is_supported = quantity.at_target
    return low if quantity.kind == "measured" and not is_supported else value


def group_by_line(costs: Sequence[JobCost]) -> list[list[JobCost]]:
    """Return the costs by the user's line that led to them. The line whose costs hurt most together
    comes first, and so does the worst cost of each line. A cost without such a line stands alone.
    """
    groups: dict[object, list[JobCost]] = defaultdict(list)
    for cost in sorted(costs, key=lambda cost: _precedence([cost])):
        groups[cost.place.user_location or cost].append(cost)
    return sorted(groups.values(), key=_precedence)


def _precedence(group: Sequence[JobCost]) -> tuple[bool, bool, float]:
    """Sort first what cannot run at all, then what has stopped a run, and the rest by weight."""
    return not group[0].is_prohibitive, not group[0].is_lower_bound, -sum(map(weight_s, group))


def may_grow(cost: JobCost) -> bool:
    """Return whether a cost rises by enough to be reported, although that may be noise."""
    amount = cost.amount
    first, at_target = next(iter(amount.values.values())), amount.at_target
    if amount.growth.failure == NOT_ENOUGH_SIZES:
        return cost.in_seconds(at_target.value) >= MIN_GAIN_S
    gain = at_target.value - first
    is_level = amount.growth.order <= ONE and amount.growth.threshold != max(amount.values)
    return gain > first and cost.in_seconds(gain) >= MIN_GAIN_S and not is_level


def grows(cost: JobCost) -> bool:
    """Return whether several sizes show that rise, or the target itself shows it."""
    amount = cost.amount
    is_clear = min(amount.growth.orders, default=ONE) > ONE and not amount.rises_only_at_last
    return may_grow(cost) and (is_clear or not amount.is_projected)


def find_contender(ranked: Sequence[JobCost]) -> JobCost | None:
    """Return the cost whose time no fit supports, and that is the largest if its guess is right."""
    timed = [(cost, cost.seconds.at_target) for cost in ranked if cost.seconds is not None]
    known_s = max((weight_s(cost) for cost, time in timed if time.is_supported), default=0.0)
    unsupported = [cost for cost, time in timed if not time.is_supported]
    contenders = [cost for cost in unsupported if _best_guess_s(cost) > known_s]
    return max(contenders, key=_best_guess_s, default=None)


def _best_guess_s(cost: JobCost) -> float:
    """Return the likeliest time of a cost at the target, however wide its range is."""
    # An experiment can show that a cost is hidden, whatever its own time is.
    if cost.weight_s is not None:
        return cost.weight_s
    assert cost.seconds is not None
    return cost.seconds.at_target.value


def why_undecided(measured: Costs, ranked: Sequence[JobCost], target: int) -> str | None:
    """Return why the first of the ranked costs may not be the bottleneck; None if it clearly is.
    This is the only rule for that, whatever the workload.
    """
    if measured.missed_cost is not None:
        return measured.missed_cost
    if not ranked and measured.is_only_about_growth:
        return _why_growth_is_unclear(measured.costs, target)
    if not ranked:
        return "No cost was large enough to be measured."
    worst = ranked[0]
    if worst.is_prohibitive:
        return None
    if worst.is_lower_bound:
        if all(weight_s(worst) >= weight_s(cost) for cost in ranked):
            return None
        return (
            f"A run was stopped {_where(worst)} before it showed whether that cost is the largest."
        )
    quantity = worst.seconds or worst.amount
    # One wait for each rank can take minutes, so only a cost that grows faster is sure to lead.
    if measured.lacks_waits and worst.amount.growth.order.power < MIN_SUPERLINEAR_EXPONENT:
        return "The code cannot be simulated, so its sleeps and waits were not seen."
    if quantity.is_projected and quantity.growth.failure == NOT_ENOUGH_SIZES:
        sizes = join_words([f"{n:,}" for n in quantity.values])
        return f"Only {sizes} ranks have finished, which does not show how the costs grow."
    whole, largest_s = measured.whole, measured.largest_total_s
    if whole is not None and whole.is_supported and whole.value < _MIN_OF_LARGEST * largest_s:
        return (
            f"The largest job takes {format_duration(largest_s)}, which is more than the fitted "
            "curves explain."
        )
    contender = find_contender(ranked)
    if contender is not None and (reason := _judge_contender(contender, ranked, target)):
        return reason
    return _why_growth_is_unclear(measured.costs, target) if measured.is_only_about_growth else None


def _judge_contender(contender: JobCost, ranked: Sequence[JobCost], target: int) -> str | None:
    """Return why a cost without a supporting fit leaves the answer open, if it does."""
    time = contender.seconds
    assert time is not None
    largest = max(time.values, default=target)
    now_s = time.values.get(largest, 0.0)
    rivals = [cost.seconds for cost in ranked if cost.seconds and cost is not contender]
    is_largest_now = all(now_s >= rival.values.get(largest, 0.0) for rival in rivals)
    if time.kind == "measured" and time.rises_only_at_last:
        reason = (
            f"The cost {_where(contender)} rises only at {largest:,} ranks, which may be noise."
        )
        return reason if is_largest_now or contender is ranked[0] else None
    reason = (
        f"The cost {_where(contender)} may be the largest, but its growth up to {largest:,} ranks "
        "is too uncertain to decide."
    )
    # The verdict goes to the first cost, which may lead only because the contender was ranked by
    # the lower end of its range. That is no answer if the measurements speak for the contender.
    would_lead = weight_s(contender) < weight_s(ranked[0]) < _best_guess_s(contender)
    if would_lead and (is_largest_now or time.is_superlinear):
        return reason
    # It decides all the same if it would be the largest even with one power of n less, or if it
    # is the largest already and nothing that matters grows faster. Both need a steady rise.
    steps = pairwise(list(time.values.values())[-4:])
    is_rising = time.is_withheld or all(later >= earlier for earlier, later in steps)
    least_s = time.at_target.low
    if time.growth.failure or time.kind == "simulated":
        least_s = max(now_s, time.at_target.value * largest / target) if is_rising else now_s
    notable = [rival for rival in rivals if _credible_amount(rival) > least_s]
    is_fastest = all(rival.growth.order <= time.growth.order for rival in notable)
    if not notable or (is_rising and is_largest_now and is_fastest):
        return None
    if time.kind == "measured" and contender is not ranked[0] and not is_largest_now:
        return None  # nothing but a wide range speaks for it, and the summary says so
    return reason


def _why_growth_is_unclear(costs: Sequence[JobCost], target: int) -> str | None:
    """Return why the costs support neither a verdict nor the answer that nothing grows."""
    rising = [cost for cost in costs if may_grow(cost) and not cost.is_remainder]
    worst = max(rising, key=weight_s, default=None)
    if worst is not None:
        reason = f"The cost {_where(worst)} seems to grow, but that may be noise."
        return None if grows(worst) else reason
    if any(map(grows, costs)):
        return "The job's cost grows, but no single line stands out."
    largest = max(n for cost in costs for n in cost.amount.values)
    if target > MAX_REACH * largest:
        return f"Nothing grows up to {largest:,} ranks, but that is too far from the target."
    return None


def _where(cost: JobCost) -> str:
    if cost.place.location is not None:
        return f"at {cost.place.location}"
    return f"in the phase {cost.amount.phase}"


def fastest_growing(ranked: Sequence[JobCost]) -> JobCost | None:
    """Return the cost that will overtake the first at some larger size; None if none clearly will.
    A logarithm would take too long for that.
    """
    if ranked[0].is_lower_bound:  # its growth is not known
        return None
    growth = ranked[0].amount.growth
    most = max(growth.orders, default=growth.order).power
    least = {cost: min(cost.amount.growth.orders, default=ONE).power for cost in ranked}
    fastest = max(ranked, key=least.__getitem__)
    return fastest if least[fastest] >= max(most, 0) + _CLEARLY_FASTER else None
