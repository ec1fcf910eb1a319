"""Benchmarks of whole commands with the options that users give, against the commit BASE. Both
sides must give the same answer.
"""

import math
import sys
from collections.abc import Callable
from functools import cache, partial

from benchmarks.pairs import BASE, Benchmarks, Figure, command_of, figures_of, now_and_then
from benchmarks.simpy_root import CLUSTER

VIRTUAL = f"run --world virtual --cluster {CLUSTER}"
PROJECT = f"project -np 98304 --cluster {CLUSTER}"
WARM_UPS = (
    f"project --plan ncclx-2025 -np 4096 --cluster {CLUSTER} --draws 0 --no-advice",
    f"project --plan pytorch-2.15 -np 1024 --cluster {CLUSTER} --draws 0 --groups tp=8,dp=*",
    f"{VIRTUAL} -np 1024 --allgather recursive-doubling",
)


@cache
def compile_loops() -> None:
    """Let both sides compile their loops, as they would have on any day but the first."""
    for command in WARM_UPS:
        now_and_then(BASE, *command.split())


def against_base(command: str, time: str, answer: Callable[[dict], object], figure: Figure) -> None:
    """Add the `time`, "wall_s" or "cpu_s", of a command on both sides."""
    compile_loops()
    now, base = now_and_then(BASE, *command.split())
    if answer(now) != answer(base):
        raise SystemExit(f"emucoll {command} answers {answer(now)}, and {BASE} {answer(base)}")
    figure.pairs.append((now[time], base[time]))


def projected_times(result: dict) -> object:
    """Return the total of a projection, its interval, and what its advice saves."""
    (plan,) = result["plans"]
    savings_s = [advice["saves_s"] for advice in result["advice"]]
    return plan["total_s"], plan["low_s"], plan["high_s"], savings_s


def simulated_time(result: dict) -> object:
    """Return the total of a run in virtual time."""
    return result["total_s"]


def verdict(result: dict) -> object:
    """Return the bottleneck that a profile names."""
    return [result["verdict"][key] for key in ("entity", "phase", "resource")]


def bruck_memory(figure: Figure) -> None:
    """Add the peak memory of `bruck` with 98,304 ranks in virtual time, against 4 GiB."""
    result = command_of(None, *f"{VIRTUAL} -np 98304 --allgather bruck".split())
    figure.pairs.append((result["simulation"]["peak_rss_bytes"] / 2**30, 4.0))


def event_rate(figure: Figure) -> None:
    """Add the CPU seconds in which emucoll and SimPy simulate the root's formation."""
    ours = command_of(None, *f"{VIRTUAL} -np 98304 --formation nccl-root --allgather none".split())
    theirs = figures_of(sys.executable, "-m", "benchmarks.simpy_root", "98304")
    if not math.isclose(ours["total_s"], theirs["total_s"], rel_tol=1e-6):
        raise SystemExit(f"emucoll simulates {ours['total_s']} s, and SimPy {theirs['total_s']} s")
    figure.pairs.append((ours["simulation"]["cpu_s"], theirs["cpu_s"]))


_MEGATRON = "--plan pytorch-2.15 --groups megatron:tp=8,cp=2,ep=8,pp=16 --draws 0"
_PROFILE = "profile --plan nccl-2.22.3 -np 192,256,512,1024,2048 --target 98304"
_BACKWARD = f"{VIRTUAL} -np 98304 --formation examples.backward:Backward"
_DOUBLING = f"{VIRTUAL} -np 98304 --allgather recursive-doubling"
_ROWS = (
    ("project with its interval", f"{PROJECT} --plan ncclx-2025", "wall", projected_times, 0.15),
    ("project with groups", f"{PROJECT} {_MEGATRON}", "wall", projected_times, 0.4),
    ("profile", _PROFILE, "wall", verdict, 0.35),
    ("virtual bruck, 8,192", f"{VIRTUAL} -np 8192 --allgather bruck", "wall", simulated_time, 0.15),
    ("virtual Backward, 98,304", _BACKWARD, "CPU", simulated_time, 0.5),
    ("virtual recursive-doubling, 98,304", _DOUBLING, "CPU", simulated_time, 0.5),
)
COMMANDS: Benchmarks = {
    **{
        partial(against_base, command, f"{time.lower()}_s", answer): [
            Figure(f"{name}: {time} ÷ {BASE}", f"<= {bound}", "s")
        ]
        for name, command, time, answer, bound in _ROWS
    },
    bruck_memory: [Figure("virtual bruck, 98,304: peak memory ÷ 4 GiB", "<= 1", "GiB")],
    event_rate: [Figure("virtual nccl-root, 98,304: CPU ÷ SimPy", "", "s")],
}
