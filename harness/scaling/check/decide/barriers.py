"""Compares what waits for what in the small jobs of both sides."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from emucoll.harness.formatting import pluralize
from emucoll.harness.results.barriers import (
    FunctionOrder,
    Order,
    describe_early_return,
    describe_stranded,
)
from emucoll.harness.scaling.check.decide.endings import failure_gate
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Request, Side
from emucoll.harness.scaling.check.spec import Run

LABEL = "barriers"
_TELLING_SIZE = 16
"""From this size on, ranks that wait for their neighbours or their host do not wait for all."""
_Key: TypeAlias = tuple[str, str]
"""The name of a function's file, and its own."""


class _Job(NamedTuple):
    run: Run
    base: Order
    candidate: Order

    @property
    def n(self) -> int:
        return self.run.spec.nranks


def _functions(order: Order) -> dict[_Key, FunctionOrder]:
    return {
        (each.location.rpartition(":")[0].rpartition("/")[2], each.function): each
        for each in order.functions
    }


def judge_barriers(found: Findings, runs: Sequence[Run]) -> None:
    """Fail a barrier that holds only sometimes and a store that ends too early, and mention the
    barriers that were removed. `runs` have `--barriers` and ascending sizes. Raises MissingRuns.
    """
    first = next((run for run in runs if run.spec.nranks >= _TELLING_SIZE), runs[-1])
    found.require(Request(LABEL, (first,), BOTH_SIDES))
    base = found.evidence.results("base", first)[0].order
    if base is None or not (base.barriers or base.has_store_owner):
        return
    candidates = _orders(found, "candidate", runs)
    if base.stranded is None:
        judge_store(found, list(candidates))
    if found.has_failed or all(_keeps_barriers(order, base) for order in candidates.values()):
        return
    bases = _orders(found, "base", list(candidates))
    jobs = [_Job(run, order, candidates[run]) for run, order in bases.items()]
    if not jobs:
        return
    largest = jobs[-1]
    # The innermost function comes first, since it is the one to look at.
    for key, function in sorted(
        _functions(largest.base).items(), key=lambda e: not e[1].is_innermost
    ):
        if not found.has_failed and all(_always_holds(job.base, key) for job in jobs):
            _judge_function(found, jobs, key, function)
    if not found.has_failed and largest.candidate.barriers < largest.base.barriers:
        found.limits += _describe_removals(largest)


def _orders(found: Findings, side: Side, runs: Sequence[Run]) -> dict[Run, Order]:
    """Return the order of each of the runs that works."""
    missing = [run for run in runs if not found.evidence.observed(side, run)]
    if missing:
        found.require(Request(LABEL, tuple(missing[: found.evidence.cores]), (side,)))
    orders = {run: found.evidence.results(side, run)[0].order for run in runs}
    return {run: order for run, order in orders.items() if order is not None}


def _always_holds(order: Order, key: _Key) -> bool:
    function = _functions(order).get(key)
    return function is not None and function.barriers > 0 and function.early_return is None


def _keeps_barriers(candidate: Order, base: Order) -> bool:
    """Return whether a job has all that one of the base has, so that the base need not run it."""
    return all(
        _always_holds(candidate, key) and _functions(candidate)[key].barriers >= function.barriers
        for key, function in _functions(base).items()
        if _always_holds(base, key)
    )


def _fail(found: Findings, run: Run, note: str, location: str) -> None:
    gate = failure_gate(LABEL, run.spec.nranks, note, location)
    found.gates.append(
        replace(gate, name="ranks still wait for each other", rule="order", command=run.command())
    )


def judge_store(found: Findings, runs: Sequence[Run]) -> None:
    """Fail the first of these runs in which only the candidate's store can end too early."""
    for run, order in _orders(found, "candidate", runs).items():
        if order.stranded is not None:
            base = found.result("base", run, LABEL).order
            if base is not None and base.stranded is None:
                note = (
                    f"With {run.spec.nranks:,} ranks, {describe_stranded(order.stranded)}. So a "
                    "slow rank loses the store, which the base prevents."
                )
                _fail(found, run, note, order.stranded.location)
                return


def _judge_function(found: Findings, jobs: Sequence[_Job], key: _Key, base: FunctionOrder) -> None:
    """Judge a function that is a barrier at every size and in every call of the base."""
    in_candidate = {each for job in jobs for each in _functions(job.candidate)}
    is_renamed = key not in in_candidate
    in_base = {each for job in jobs for each in _functions(job.base)}
    for successor in sorted(in_candidate - in_base) if is_renamed else [key]:
        calls = [(job, own) for job in jobs if (own := _functions(job.candidate).get(successor))]
        weakened = [
            (job, own)
            for job, own in calls
            if own.early_return and own.barriers < _functions(job.base)[key].barriers
            if not is_renamed or job.candidate.barriers < job.base.barriers
        ]
        if not weakened:
            continue
        job, own = weakened[0]
        is_same = not is_renamed or own.strings_hash == base.strings_hash != 0
        is_broken = is_same and _only_synchronizes(base) and _still_waits(weakened)
        if not (is_broken or _still_holds(calls, job.n)):
            continue
        assert own.early_return is not None
        early = f"with {job.n:,} ranks, {describe_early_return(own.function, own.early_return)}"
        if not base.uses_files and any(each.uses_files for _, each in calls):
            reason = f"Unless it waits through files, which emucoll does not follow, then {early}."
            found.gaps.append(("less-checked", reason))
        else:
            note = f"In the base, {base.function} is a barrier in every call. Now, {early}."
            _fail(found, job.run, note, own.early_return.location)
        return


def _only_synchronizes(function: FunctionOrder) -> bool:
    """Return whether a function has no other purpose than to be a barrier."""
    return function.is_innermost and not (function.fetches_data or function.is_outermost)


def _still_waits(calls: Sequence[tuple[_Job, FunctionOrder]]) -> bool:
    return any(own.has_partial_wait and not own.fetches_data for _, own in calls)


def _still_holds(calls: Sequence[tuple[_Job, FunctionOrder]], broken_n: int) -> bool:
    """Return whether a function is still meant to be a barrier. Up to some size, it also is one if
    it only fetches from a few peers, or if only the barrier of a subgroup is left in it.
    """
    for job, own in calls:
        is_by_product = own.is_innermost and own.fetches_data
        is_kept = job.candidate.barriers >= job.base.barriers and not is_by_product
        if own.barriers and job.n >= _TELLING_SIZE and (job.n >= broken_n or is_kept):
            return True
    return False


def _describe_removals(job: _Job) -> Iterator[str]:
    for key, base in _functions(job.base).items():
        own = _functions(job.candidate).get(key)
        removed = base.barriers - (0 if own is None else own.barriers)
        if base.is_innermost and removed > 0:
            calls = f"{removed:,} of the base's {pluralize(base.barriers, 'call')} of "
            yield (
                f"Ranks no longer wait for all others in {calls * (removed < base.barriers)}"
                f"{base.function} ({base.location} in the base). "
                "Make sure that nothing relies on that."
            )
