"""The samples of those studies that need the whole machine for minutes, or compare its times."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from emucoll.harness.runtime.tcp.time_local_work import sample
from emucoll.harness.spec.run import Spec
from tests.agreement.commands import emucoll_run
from tests.cli.command import Commands
from tests.interop.fetch import fetch_nccl
from tests.noise import least
from tests.scale import test_ft, test_scale
from tests.scale.test_scale import FEW, FULL, GIB, KIB, run


def _run_both_algorithms_of_ncclx() -> None:
    result = run("-np", FULL, "--formation", "tcpstore", "--allgather", "ring-bidir-pipelined")
    (gathered,) = result.allgathers
    assert (gathered.transfers, gathered.compiled_ranks) == (9_663_676_416, FULL)
    assert result.memory.rss_bytes_per_rank <= 14 * KIB


def _form_the_ring_of_262144_ranks() -> None:
    nranks = 262_144
    result = run("-np", nranks, "--steps", 1)  # in this step each rank hears from the one before
    (gathered,) = result.allgathers
    assert gathered.transfers == nranks
    assert result.descriptors.held_per_rank == 3
    assert result.memory.rss_bytes_per_rank <= 11 * KIB


def _kill_a_replica_every_20_seconds(folder: Path) -> None:
    """Nine replicas of 340 ranks are killed in three minutes, and each returns."""
    kills = [
        word
        for number in range(1, 10)
        for word in ("--inject", f"replica={number}:kill@{20 * number}s,back=3s")
    ]
    steps = ("--steps", 95, "--step-time", "2s")  # the job outlasts the kills on any machine
    job = ("--replicas", 12, "--ranks-per-replica", 340, *steps, *kills, "--json")
    with Commands(folder).start("ft", "run", *job) as running:
        result = running.end(within_s=1200).document
    assert (result["steps"], result["wrong"], result["broken"]) == (95, 0, [])
    assert result["states_equal"]
    assert [failure["replica"] for failure in result["failures"]] == list(range(1, 10))
    assert all(failure["back_s"] is not None for failure in result["failures"])


def _cpu_s_to_diagnose(path: Path) -> float:
    command = [sys.executable, "-m", "emucoll", "diagnose", str(path), "--json", "--quiet"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        (culprit,) = json.load(process.stdout)["culprits"]
        _, _, usage = os.wait4(process.pid, 0)
    assert (culprit["kind"], culprit["ranks"]) == ("late", [777])
    assert usage.ru_maxrss << 10 < 2 << 30
    cpu_s = usage.ru_utime + usage.ru_stime
    print(f"{path.parent.name} {path.name}: {cpu_s:.1f} s, {usage.ru_maxrss >> 10} MiB")
    return cpu_s


def _read_logs_in_linear_time(nranks: int, folder: Path) -> None:
    """Ten times the ranks take about ten times as long, in one file and in a file each."""
    flags = "--plan nccl-2.32.7+multiroot --world virtual --cluster h100-roce-98k"
    flags += " --start-skew ranks:777=60s"
    seconds = []
    for n in (nranks // 10, nranks):
        job = folder / str(n)
        assert emucoll_run("-np", n, *flags.split(), "--leave", job, timeout_s=1500).ok
        with (job / "one.log").open("wb") as joined:
            joined.writelines(each.read_bytes() for each in (job / "logs").iterdir())
        seconds.append([_cpu_s_to_diagnose(job / name) for name in ("logs", "one.log")])
    assert all(many < 13 * few for few, many in zip(*seconds, strict=True))


_fit_a_plan = test_scale.test_a_plan_fits_the_memory_and_the_descriptors
LARGEST_JOBS: dict[str, Callable[[Path], None]] = {
    "allgather": lambda _: test_scale.assert_gathers_all_records("nccl-root", 120, FULL),
    "two-way": lambda _: _run_both_algorithms_of_ncclx(),
    "262,144 ranks": lambda _: _form_the_ring_of_262144_ranks(),
    "real root": lambda _: test_scale.test_ranks_form_their_ring_through_the_real_root_of_nccl(
        fetch_nccl(test_scale.NCCL), FULL
    ),
    "lockstep": lambda _: test_scale.test_a_ring_in_lockstep_stops_after_its_first_steps(FULL, 32),
    "nccl-2.32.7": lambda _: _fit_a_plan("nccl-2.32.7", FULL, steps=2),
    "ncclx": lambda _: _fit_a_plan("ncclx", FULL, steps=2),
    "diagnose": partial(_read_logs_in_linear_time, FULL),
    "ft": lambda _: test_ft.assert_survives_a_failure(ranks_per_replica=FULL // 12),
    "ft over sockets": _kill_a_replica_every_20_seconds,
}
"""Each job gets an empty folder, and asserts its own outcome."""


def formation_spread(formation: str) -> float:
    """Return the longest of three formations of 98,304 ranks, as a multiple of the shortest."""
    flags = ("-np", FULL, "--formation", formation, "--steps", 1, "--allgather", "ring-pipelined")
    seconds = [run(*flags).formation.seconds for _ in range(3)]
    return max(seconds) / min(seconds)


def charge_after_doubling(loop: str) -> float:
    """Return what one of NCCL's quadratic loops takes at 4,096 ranks, relative to 2,048.

    The sizes take turns, since the machine's speed changes from one second to the next. With more
    ranks, the data of both loops outgrows a core's caches, and the ratio rises to 4.7.
    """

    def seconds(nranks: int) -> float:
        return sample(Spec(nranks=nranks, plan="nccl-2.22.3", formation="nccl-root-2.22"))[loop]

    return median(seconds(4096) / seconds(2048) for _ in range(9))


HOPS = {
    "ring": lambda n: 2 * (n - 1),
    "ring-bidir": lambda n: 3 * (n // 2) - (n % 2 == 0),
    "ring-bidir-headerless": lambda n: n // 2,
}


def time_over_delays(allgather: str, nranks: int, hop_s: float, enough: float) -> float:
    """Return an AllGather's time, divided by the delays of its longest chain of messages."""

    def ratio() -> float:
        flags = ("--allgather", allgather, "--record-bytes", 120, "--hop-delay", f"{hop_s}s")
        [gathered] = run("-np", nranks, *flags).allgathers
        return gathered.seconds / (HOPS[allgather](nranks) * hop_s)

    return least(ratio, enough)


def _simulated_cpu_s(nranks: int, *flags: object) -> float:
    """Return the CPU time for one rank, in a process of less than 1 GiB."""
    result = run(
        "-np", nranks, *flags, "--steps", 1, "--allgather", "ring",
        "--world", "virtual", "--cluster", "h100-roce-98k",
    )  # fmt: skip
    assert result.kind == "simulated"
    assert result.simulation.peak_rss_bytes < GIB
    return result.simulation.cpu_s / nranks


def cost_among_many(*flags: object) -> float:
    """Return the cost of a simulated rank among 98,304, relative to that among 6,144. The small job
    runs again and again beside the large one, since the machine's speed drifts.
    """
    of_few = []
    with ThreadPoolExecutor(1) as beside:
        of_many = beside.submit(_simulated_cpu_s, FULL, *flags)
        while not of_few or not of_many.done():
            of_few.append(_simulated_cpu_s(FEW, *flags))
    return of_many.result() / median(of_few)
