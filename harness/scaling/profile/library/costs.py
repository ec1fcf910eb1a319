"""Turns the runs of a library into a profile's costs, prediction and warnings."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from emucoll.harness.results.analysis.curves import LINEAR, QUADRATIC, Amount
from emucoll.harness.results.analysis.growth import ALLOCATED, fit_growth, noise_of_count
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.profile.costs import Costs, JobCost, Place, Quantity
from emucoll.harness.scaling.profile.known_bottlenecks import RING_CHECK
from emucoll.harness.scaling.profile.library.measure import Runs
from emucoll.harness.scaling.profile.library.prediction import (
    OTHER_FUNCTIONS,
    SPEED_OF_LARGE_RUN,
    UNSAMPLED_KERNEL,
    Series,
    function_series,
    is_kernel_sampled,
    is_sampled,
    pool_stacks,
    predict,
    predict_held_out,
    series_of,
    timer_series,
)
from emucoll.harness.scaling.profile.library.stacks import NO_CALLER, NO_SYMBOL, main_caller
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE, weight_s
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.library_plan import MAX_REACH

_NO_FUNCTIONS = (OTHER_FUNCTIONS, UNSAMPLED_KERNEL, NO_CALLER, NO_SYMBOL)
"""How the parts of the samples begin that are not one function with a name."""
_KNOWN_BOTTLENECKS = {("ncclBuildRings", QUADRATIC): RING_CHECK}
"""The known bottlenecks by function and growth."""
_SIZES_FOR_MEMORY = 3
"""Memory is fitted to this many of the largest sizes. In small jobs its peak is at another moment
of the initialization, and GPU memory comes in steps.
"""
_MIN_STEEPER = 0.2
"""By how much an exponent must exceed that of its law to be worth a warning."""
_MIN_SAMPLED_SHARE = 0.8


def library_costs(result: ProfileResult, runs: Runs, target: int) -> Costs:
    """Return the CPU time of a rank by function, and by NCCL's timers. `result` gets the prediction
    of their sum, and the warnings.
    """
    result.kind, result.library = "measured", runs[max(runs)][-1].library
    result.prediction, result.held_out = predict(runs, target), predict_held_out(runs)
    whole = Amount(result.prediction.low_s, result.prediction.cpu_s, result.prediction.high_s)
    functions = _cpu_costs(runs, function_series(runs), target, "function")
    timers = _cpu_costs(runs, timer_series(runs), target, "phase")
    named = [cost for cost in functions if not cost.is_remainder]
    # If the largest part of the samples has no name, a smaller one must not pass for the verdict.
    has_name = bool(functions) and not functions[0].is_remainder
    costs, second_view = (named, timers) if has_name else (timers, [])

    def notable(parts: Sequence[JobCost]) -> list[Quantity]:
        least_s = MIN_FINDING_SHARE * whole.value
        return [part.amount for part in parts if part.amount.at_target.value >= least_s]

    result.warnings += _sample_warnings(runs, [part.function or "" for part in notable(functions)])
    result.warnings += _extrapolation_warnings(runs, target, notable([*costs, *second_view]))
    return Costs(
        costs=costs,
        second_view=second_view,
        quantities=[
            *(cost.amount for cost in (*functions, *timers)),
            *_other_amounts(runs, target),
        ],
        whole=whole,
        advice="See the warnings for what is missing. Give -np larger sizes, or raise --repeat.",
    )


def _cpu_costs(runs: Runs, parts: Mapping[str, Series], target: int, label: str) -> list[JobCost]:
    """Return the parts of a rank's CPU, the worst first. Their names go into the field `label`."""
    largest, costs = max(runs), []
    stacks = pool_stacks(runs[largest])
    whole_s = sum(series.median_at(largest) for series in parts.values())
    for name, series in parts.items():
        amount = Quantity.fit(series.by_size, series.noise, target, resource="cpu", **{label: name})
        if amount.is_projected:
            amount = replace(amount, at_target=amount.at_target.times(SPEED_OF_LARGE_RUN))
        function = amount.function
        cost = JobCost(
            amount=amount,
            share=amount.values[largest] / whole_s if whole_s else None,
            place=Place(location=function, caller=function and main_caller(stacks, function)),
            bottleneck=_KNOWN_BOTTLENECKS.get((name, amount.growth.order)),
            is_remainder=name.startswith(_NO_FUNCTIONS),
        )
        costs.append(cost)
    return sorted(costs, key=weight_s, reverse=True)


def _other_amounts(runs: Runs, target: int) -> list[Quantity]:
    """Return a rank's memory on the host and on the GPU, and the number of its GPU calls."""
    calls = series_of(runs, lambda run: sum(run.library.gpu_calls.values())).by_size
    memory = {
        "memory": series_of(runs, lambda run: run.library.peak_rss_bytes),
        "gpu-memory": series_of(runs, lambda run: run.library.device_bytes),
    }
    amounts = []
    for resource, series in memory.items():
        largest = {n: series.by_size[n] for n in list(runs)[-_SIZES_FOR_MEMORY:]}
        values = {n: series.median_at(n) for n in runs}
        growth = fit_growth(largest, ALLOCATED, target)
        amounts.append(Quantity.of(values, growth, target, resource=resource))
    return [*amounts, Quantity.fit(calls, noise_of_count(calls), target, resource="gpu-calls")]


def _sample_warnings(runs: Runs, names: Sequence[str]) -> list[RunWarning]:
    """Warn of what the samples lack. `names` are those of their notable parts."""
    if not is_sampled(runs):
        return []
    texts = {}
    if not is_kernel_sampled(runs):
        texts["user-space-only"] = (
            "perf is only allowed to sample user space, so no function includes its system calls "
            "and page faults. To allow more, run `sysctl kernel.perf_event_paranoid=1`."
        )
    elif (share := _sampled_share(runs)) < _MIN_SAMPLED_SHARE:
        texts["samples-lost"] = (
            f"perf lost samples, and covers only {share:.0%} of the CPU time. The shares of the "
            "functions may therefore be wrong. Try again on a less busy machine."
        )
    if any(name.startswith(NO_SYMBOL) for name in names):
        texts["no-symbols"] = "Some functions have no name. Use a library that is not stripped."
    if NO_CALLER in names:
        texts["no-callers"] = (
            "perf could not follow some stacks back into the library. It needs libunwind or libdw "
            "for that (see `perf version --build-options`)."
        )
    return _as_warnings(texts)


def _sampled_share(runs: Runs) -> float:
    repeats = runs[max(runs)]
    sampled_s = sum(run.stacks.total() * run.interval_s for run in repeats)
    return sampled_s / sum(run.library.cpu_s for run in repeats)


def _extrapolation_warnings(runs: Runs, target: int, parts: Sequence[Quantity]) -> list[RunWarning]:
    texts, largest = {}, max(runs)
    if target > MAX_REACH * largest:
        texts["far-target"] = (
            f"The target is {target / largest:,.0f} times the largest size. A loop that dominates "
            f"at the target may not show yet. Add sizes up to at least {target // MAX_REACH:,}."
        )
    for part in parts:
        order, exponent = part.growth.order, part.growth.exponent
        if exponent is None or order < LINEAR or exponent.low < order.power - _MIN_STEEPER:
            continue
        if exponent.value > order.power + _MIN_STEEPER:
            texts["steeper"] = (
                f"The time of {part.function or part.phase} is extrapolated as {order.law}, but "
                f"grows as n^{exponent.value:.2f} at these sizes. Its data may be outgrowing a "
                "cache, or it may have a faster term that is still too small to fit. The "
                "prediction is probably too low, so add larger sizes or more repeats."
            )
            break
    behaviour = {n: (run.library.channels, run.library.allgathers) for n, (run, *_) in runs.items()}
    if differing := [f"{n:,}" for n in runs if behaviour[n] != behaviour[largest]]:
        texts["below-threshold"] = (
            f"At {', '.join(differing)} ranks, the library uses different channels or AllGathers "
            f"than at {largest:,}. This distorts the fitted growth. Use larger sizes."
        )
    return _as_warnings(texts)


def _as_warnings(texts_by_code: Mapping[str, str]) -> list[RunWarning]:
    return [RunWarning(code=code, text=text) for code, text in texts_by_code.items()]
