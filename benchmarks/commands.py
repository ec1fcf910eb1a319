"""Benchmarks of whole commands with the options that users give, against the commit BASE. Both
sides must give the same answer.
"""

import math
import sys
from collections.abc import Callable
from functools import partial

from benchmarks.pairs import (
    BASE,
    NO_WORSE,
    Benchmarks,
    Figure,
    figures_of,
    now_and_then,
    now_beside_then,
)
from benchmarks.simpy_root import CLUSTER

VIRTUAL = f"run --world virtual --cluster {CLUSTER}"
PROJECT = f"project --cluster {CLUSTER}"
Answer = Callable[[dict], list]


def assert_same_answer(results: list[dict], answer: Answer) -> None:
    """End the benchmarks if this checkout and BASE differ by more than rounding."""
    now, base = map(answer, results)
    for ours, theirs in zip(now, base, strict=True):
        if ours != theirs and not (isinstance(ours, float) and math.isclose(ours, theirs)):
            raise SystemExit(f"emucoll answers {now}, but {BASE} answers {base}")


def wall_time(command: str, answer: Answer, figure: Figure) -> None:
    """Add the wall time of a command on both sides."""
    now, base = results = now_and_then(*command.split())
    assert_same_answer(results, answer)
    figure.pairs.append((now["wall_s"], base["wall_s"]))


def simulation_cost(options: str, key: str, figure: Figure) -> dict:
    """Add what a run in virtual time costs on both sides, by its `key` in `simulation`.
    Return the result of this checkout.
    """
    now, base = results = now_beside_then(*VIRTUAL.split(), *options.split())
    assert_same_answer(results, simulated_time)
    figure.pairs.append((now["simulation"][key], base["simulation"][key]))
    return now


def projected_times(result: dict) -> list:
    """Return the total of a projection, its interval, and what its advice saves."""
    (plan,) = result["plans"]
    savings_s = [advice["saves_s"] for advice in result["advice"]]
    return [plan["total_s"], plan["low_s"], plan["high_s"], *savings_s]


def simulated_time(result: dict) -> list:
    """Return the total of a run in virtual time."""
    return [result["total_s"]]


def verdict(result: dict) -> list:
    """Return the bottleneck that a profile names."""
    return [result["verdict"][key] for key in ("entity", "phase", "resource")]


def bruck_memory(by_limit: Figure, by_base: Figure) -> None:
    """Add the peak memory of `bruck` with 98,304 ranks in virtual time."""
    now = simulation_cost("-np 98304 --allgather bruck", "peak_rss_bytes", by_base)
    by_limit.pairs.append((now["simulation"]["peak_rss_bytes"] / 2**30, 4.0))


def dry_run(by_floor: Figure) -> None:
    """Add the CPU seconds of the dry run of Bruck's algorithm, and of a bare driver."""
    seconds = figures_of(sys.executable, "-m", "benchmarks.bare_dry_run", "98304")
    by_floor.pairs.append((seconds["dry_run_s"], seconds["bare_s"]))


def event_rate(by_simpy: Figure, by_base: Figure) -> None:
    """Add the CPU seconds in which emucoll and SimPy simulate the root's formation."""
    ours = simulation_cost("-np 98304 --formation nccl-root --allgather none", "cpu_s", by_base)
    theirs = figures_of(sys.executable, "-m", "benchmarks.simpy_root", "98304")
    if not math.isclose(ours["total_s"], theirs["total_s"], rel_tol=1e-6):
        raise SystemExit(f"emucoll simulates {ours['total_s']} s, and SimPy {theirs['total_s']} s")
    by_simpy.pairs.append((ours["simulation"]["cpu_s"], theirs["cpu_s"]))


def _row(name: str, command: str, answer: Answer, bound: str = NO_WORSE) -> Benchmarks:
    return {partial(wall_time, command, answer): [Figure(f"{name}: wall ÷ {BASE}", bound, "s")]}


def _large_simulation(name: str, options: str) -> Benchmarks:
    measure = partial(simulation_cost, f"-np 98304 {options}", "cpu_s")
    return {measure: [Figure(f"virtual {name}, 98,304: CPU ÷ {BASE}", NO_WORSE, "s")]}


def _default_projection(plan: str, n: int) -> Benchmarks:
    command = f"{PROJECT} --plan {plan} -np {n}"
    return _row(f"project {plan}, {n:,}, defaults", command, projected_times, bound="<= 0.45")


def _single_projection(plan: str) -> Benchmarks:
    command = f"{PROJECT} --plan {plan} -np 98304 --draws 0 --no-advice"
    return _row(f"project {plan}, no interval", command, projected_times)


_MEGATRON = "-np 98304 --plan pytorch-2.15 --groups megatron:tp=8,cp=2,ep=8,pp=16 --draws 0"
_PROFILE = "profile --plan nccl-2.22.3 -np 192,256,512,1024,2048 --target 98304"
SHORT_COMMANDS: Benchmarks = {
    **_default_projection("pytorch-2.15", 16384),
    **_default_projection("nccl-2.27.7", 65536),
    **_default_projection("ncclx-2025", 98304),
    **_single_projection("ncclx"),
    **_single_projection("nccl-2.22.3"),
    **_single_projection("nccl-2.30.7"),
    **_row("virtual bruck, 8,192", f"{VIRTUAL} -np 8192 --allgather bruck", simulated_time),
}
LONG_COMMANDS: Benchmarks = {
    **_row("project with groups", f"{PROJECT} {_MEGATRON}", projected_times),
    **_row("profile", _PROFILE, verdict),
    **_large_simulation("Backward", "--formation examples.backward:Backward"),
    **_large_simulation("recursive-doubling", "--allgather recursive-doubling"),
    bruck_memory: [
        Figure("virtual bruck, 98,304: peak memory ÷ 4 GiB", "<= 1", "GiB"),
        Figure(f"virtual bruck, 98,304: peak memory ÷ {BASE}", NO_WORSE, "bytes"),
    ],
    dry_run: [Figure("dry run of bruck, 98,304: CPU ÷ a bare driver", "<= 2.5", "s")],
    event_rate: [
        Figure("virtual nccl-root, 98,304: CPU ÷ SimPy", "", "s"),
        Figure(f"virtual nccl-root, 98,304: CPU ÷ {BASE}", NO_WORSE, "s"),
    ],
}
