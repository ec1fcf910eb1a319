"""The analysis of runs that were recorded with Debian's builds on a busy machine.

recorded.json has three runs of each size. Its stacks are cut to a function, its caller and the
kernel, and those of rare functions are merged.
"""

from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path
from statistics import median

import msgspec
import pytest
from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.report.text import render_full, render_summary
from emucoll.harness.results.library import Library
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.library.costs import library_costs
from emucoll.harness.scaling.profile.library.measure import RankRun, Runs
from emucoll.harness.scaling.profile.library.plan import library_plan
from emucoll.harness.scaling.profile.library.prediction import function_series, predict
from emucoll.harness.scaling.profile.library.profiler import LibraryProfiler
from emucoll.harness.scaling.profile.library.stacks import KERNEL, NO_CALLER, Stack
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec

TARGET = 98304


@cache
def recorded(version: str) -> Runs:
    """Return the runs of 256 to 16,384 ranks."""
    data = msgspec.json.decode(Path(__file__).with_name("recorded.json").read_bytes())[version]
    runs: Runs = {}
    for run in data["runs"]:
        library = msgspec.convert(data["library"] | run["library"], Library)
        stacks = Counter(dict(zip(map(tuple, data["stacks"]), run["counts"], strict=True)))
        runs.setdefault(run["n"], []).append(RankRun(library, +stacks, interval_s=0.001))
    return runs


def five_sizes(version: str = "2.22.3", smallest: int = 1024) -> Runs:
    return {n: recorded(version)[n] for n in (smallest << shift for shift in range(5))}


def changed(runs: Runs, change: Callable[[RankRun], RankRun]) -> Runs:
    return {n: list(map(change, repeats)) for n, repeats in runs.items()}


def with_stacks(runs: Runs, change: Callable[[Stack], Stack | None]) -> Runs:
    """Return the runs with each stack replaced, or dropped where `change` returns None."""

    def change_run(run: RankRun) -> RankRun:
        stacks = filter(None, map(change, run.stacks.elements()))
        return run._replace(stacks=Counter(stacks))

    return changed(runs, change_run)


def without_timers(run: RankRun) -> RankRun:
    return run._replace(library=replace(run.library, timers={}))


def profile_of(runs: Runs) -> ProfileResult:
    spec = ProfileSpec(n=tuple(runs), target=TARGET, library="my nccl.a")
    result = ProfileResult(ok=False, spec=spec)
    conclude(result, library_costs(result, runs, TARGET), LibraryProfiler(result).name)
    return result


def codes(result: ProfileResult) -> list[str]:
    return [warning.code for warning in result.warnings]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("version", "function", "timer"),
    [("2.22.3", "ncclBuildRings", "allgathers"), ("2.29.7", "initTransportsRank", "rest")],
)
def test_the_verdict_is_the_loop_over_pairs(version: str, function: str, timer: str) -> None:
    result = profile_of(five_sizes(version))
    assert result.ok and result.verdict is not None and codes(result) == []
    assert (result.verdict.function, result.verdict.law) == (function, "n²")
    laws = {figure.function or figure.phase or figure.resource: figure for figure in result.figures}
    assert laws[timer].law == "n²"
    assert laws["memory"].law == laws["gpu-calls"].law == "n"
    # NCCL makes three calls for each of its 16 channels and each rank.
    calls = laws["gpu-calls"]
    assert calls.at_target == pytest.approx(calls.values[-1] + 48 * (TARGET - 16384), rel=1e-3)


@pytest.mark.parametrize("version", ["2.22.3", "2.29.7"])
@pytest.mark.parametrize("smallest", [256, 512])
def test_the_range_covers_a_size_that_was_held_out(version: str, smallest: int) -> None:
    measured_s = median(run.library.cpu_s for run in recorded(version)[16384])
    prediction = predict(five_sizes(version, smallest), 16384)
    assert prediction.low_s < measured_s < prediction.high_s < 4 * prediction.low_s


@pytest.mark.ci
@pytest.mark.parametrize("version", ["2.22.3", "2.29.7"])
def test_the_ranges_allow_for_a_machine_that_is_a_third_faster_or_slower(version: str) -> None:
    result = profile_of(five_sizes(version))
    assert (total := result.prediction) is not None
    assert total.low_s < 0.75 * total.cpu_s and total.high_s > 1.33 * total.cpu_s


@pytest.mark.ci
def test_the_held_out_size_has_no_part_in_its_prediction() -> None:
    runs = five_sizes()
    slower = [run._replace(library=replace(run.library, cpu_s=50.0)) for run in runs[16384]]
    usual, other = profile_of(runs).held_out, profile_of(runs | {16384: slower}).held_out
    assert usual is not None and other == replace(usual, measured_s=50.0)


def test_the_text_has_the_verdict_and_names_what_it_cannot_see() -> None:
    result = profile_of(five_sizes())
    text = render_full(build_report(result))
    assert "# verdict  At 98,304 ranks, the bottleneck is the function ncclBuildRings" in text
    rows = [line.split()[:2] for line in text.splitlines() if not line.startswith("#")]
    assert rows[0] == ["ncclBuildRings", "n²"] and ["allgathers", "n²"] in rows
    for shown in (text.replace("#", ""), render_summary(build_report(result))):
        words = " ".join(shown.split())
        assert "left the cache" in words and "run -np 98304 --library 'my nccl.a'" in words


@pytest.mark.ci
def test_the_short_answer_names_the_function_its_caller_and_the_remedy() -> None:
    result = profile_of(five_sizes())
    words = " ".join(render_summary(build_report(result)).split())
    assert "is the function ncclBuildRings, which ncclTopoPostset calls" in words
    assert "grows as n²" in words and "remedy Use a bitmap" in words
    assert result.verdict is not None and result.verdict.caller == "ncclTopoPostset"
    assert "which ncclTopoPostset calls. It grows as n²" in result.verdict.text


@pytest.mark.ci
def test_without_samples_the_verdict_is_a_timer() -> None:
    result = profile_of(with_stacks(five_sizes(), lambda _: None))
    assert result.verdict is not None and result.prediction is not None
    assert (result.verdict.phase, result.verdict.law) == ("allgathers", "n²")
    assert result.prediction.sum_of == "timers"
    assert all(figure.function is None for figure in result.figures)


@pytest.mark.ci
def test_without_the_kernel_its_time_is_a_part_of_its_own() -> None:
    runs = with_stacks(five_sizes(), lambda stack: None if stack[-1] == KERNEL else stack)
    result = profile_of(runs)
    assert result.verdict is not None and result.verdict.function == "ncclBuildRings"
    assert codes(result) == ["user-space-only"]
    parts_s = sum(series.by_size[8192][0] for series in function_series(runs).values())
    assert parts_s == pytest.approx(runs[8192][0].library.cpu_s)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("frame", "code"), [("without a symbol", "no-symbols"), (NO_CALLER, "no-callers")]
)
def test_a_smaller_function_does_not_replace_one_without_a_name(frame: str, code: str) -> None:
    runs = with_stacks(five_sizes(), lambda stack: (frame,) if "ncclBuildRings" in stack else stack)
    result = profile_of(runs)
    assert result.verdict is not None and result.verdict.phase == "allgathers"
    assert codes(result) == [code]


def test_without_samples_and_timers_there_is_no_verdict_and_no_plan() -> None:
    runs = changed(with_stacks(five_sizes(), lambda _: None), without_timers)
    result = profile_of(runs)
    assert not result.ok and result.verdict is None
    assert "No bottleneck was identified." in render_full(build_report(result))
    with pytest.raises(UsageError, match="Init timings"):
        library_plan(runs, 8, None)
    result.error = RunError(code=ErrorCode.INTERRUPTED, what="interrupted")
    text = render_full(build_report(result))
    assert "was interrupted before its verdict" in text and "No bottleneck" not in text


def test_what_distorts_the_growth_is_a_warning() -> None:
    runs = five_sizes(smallest=256)
    runs[256] = [run._replace(library=replace(run.library, channels=2)) for run in runs[256]]
    runs = changed(runs, lambda run: run._replace(interval_s=run.interval_s / 2))
    assert codes(profile_of(runs)) == ["samples-lost", "far-target", "below-threshold"]


def test_a_loop_that_gets_slower_per_pair_is_a_warning() -> None:
    def run_among(n: int) -> RankRun:
        run, seconds = recorded("2.22.3")[n][0], 1e-9 * n**2.3
        library = replace(run.library, cpu_s=seconds)
        return RankRun(
            library, Counter({("loop",): round(seconds * 1e4), ("loop", KERNEL): 1}), 1e-4
        )

    result = profile_of({n: [run_among(n)] * 3 for n in five_sizes()})
    assert codes(result) == ["steeper"]


def test_the_plan_has_the_measured_time() -> None:
    runs = five_sizes()
    plan = library_plan(runs, 8, "EPYC")
    assert [gather.record_bytes for gather in plan.allgathers] == [28, 28, 8, 104, 1228]
    planned_s = sum(timer.local.at(16384) + timer.sockets.at(16384) for timer in plan.timers)
    measured_s = median(run.library.timers["total"] for run in runs[16384])
    assert planned_s == pytest.approx(measured_s, rel=0.2)


def test_the_plan_keeps_a_loop_over_pairs_that_its_timer_hides() -> None:
    def seconds_among(n: int) -> dict[str, float]:
        return {"sockets": 4e-5 * n, "loop": 3e-10 * n**2}

    def run_among(n: int) -> RankRun:
        seconds = seconds_among(n)
        timers = {"bootstrap": seconds["sockets"] / 2}
        timers["allgathers"] = seconds["sockets"] / 2 + seconds["loop"]
        library = replace(
            recorded("2.22.3")[n][0].library, cpu_s=sum(seconds.values()), timers=timers
        )
        samples = {("send", KERNEL): seconds["sockets"], ("loop",): seconds["loop"]}
        return RankRun(library, Counter({key: round(s * 1e4) for key, s in samples.items()}), 1e-4)

    plan = library_plan({n: [run_among(n)] * 3 for n in five_sizes()}, 8, "EPYC")
    planned = {
        timer.name: timer.local.at(TARGET) + timer.sockets.at(TARGET) for timer in plan.timers
    }
    true = seconds_among(TARGET)
    assert planned["allgathers"] == pytest.approx(true["sockets"] / 2 + true["loop"], rel=0.1)
    assert planned["bootstrap"] == pytest.approx(true["sockets"] / 2, rel=0.1)
