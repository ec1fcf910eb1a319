"""Local work of ranks, such as loops over all peers: run by every rank if the machine can do that
in reasonable time, else timed on one rank and charged to all.

On this machine all ranks share the cores; on a cluster each rank has its own. If n ranks each loop
over n² pairs, that takes n times as long here as there. So above a limit a few ranks' loops are
timed alone before the run starts, one after another, and every rank then waits for the shortest of
these times.
"""

import subprocess
import sys

import msgspec

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.sim.cost import LOOPBACK_COSTS

MAX_EXECUTED_ITERATIONS = 4_000_000_000
"""The largest number of loop iterations, of all ranks together, that ranks run themselves: about 4
s of CPU time. Above it the work is charged.
"""


ITERATION_S = 0.7e-9
"""The approximate seconds of one innermost iteration; 0.36 to 1 ns were seen on different
machines.
"""


def estimate_s(resolved: Resolved, cores: float) -> float:
    """Return about how many seconds the local work of all ranks takes on this number of cores.

    Work that is too much for every rank to run is charged instead. That takes one rank's time
    twice: once to time it, and once while all ranks sleep for that time.
    """
    ranks_per_core = resolved.spec.nranks / cores
    loops_s = ITERATION_S * resolved.iterations * (2 if is_charged(resolved) else ranks_per_core)
    return loops_s + sum(resolved.charged_seconds(LOOPBACK_COSTS).values())


def is_charged(resolved: Resolved) -> bool:
    """Return whether the ranks' local work (CPU loops, such as those over all peers) is too much to
    be run by every rank. It is then timed on one rank, and all sleep for that time.
    """
    return resolved.spec.nranks * resolved.iterations > MAX_EXECUTED_ITERATIONS


def measure_charges(resolved: Resolved) -> dict[str, float]:
    """Return by phase the seconds that each rank sleeps: for the steps that are always charged, and
    for its loops unless they are short enough for all to run them. Raises the errors of
    `time_one_rank`.
    """
    loops_s = time_one_rank(resolved.spec) if is_charged(resolved) else {}
    return loops_s | resolved.charged_seconds(LOOPBACK_COSTS)


def time_one_rank(spec: Spec) -> dict[str, float]:
    """Run one rank's local work in a process of its own, with no other rank beside it, and return
    its seconds by phase.

    Raises UsageError if the loops cannot be run, and HarnessError if they take longer than the
    deadline.
    """
    try:
        process = subprocess.run(
            [sys.executable, "-P", "-m", "emucoll.harness.runtime.tcp.time_local_work"],
            input=msgspec.json.encode(spec),
            capture_output=True,
            timeout=spec.deadline_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise HarnessError(
            f"one rank's local work takes longer than the deadline of {spec.deadline_s:g} s"
        ) from None
    if process.returncode:
        error_lines = process.stderr.decode(errors="replace").strip().splitlines()
        reason = error_lines[-1] if error_lines else "the process printed no error"
        raise UsageError(f"local work cannot be timed: {reason}")
    return msgspec.json.decode(process.stdout, type=dict[str, float])
