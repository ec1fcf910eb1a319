"""The speed of a program in virtual time, against `bare_store`."""

import json
import subprocess
import sys

from benchmarks.pairs import Benchmarks, Figure, environment_of
from emucoll.harness.scaling.check.checkouts.core_swapping import LONG_INTERVAL_S, rotate_cores

_RUN = "run --world virtual --cluster h100-roce-98k --charge-cpu --json --quiet"
_BARE_REPEATS = 4
"""The bare simulation is repeated so often that it runs for about as long as emucoll."""


def microseconds_per_request(nranks: int) -> tuple[float, float]:
    """Return the CPU time of a request in emucoll and in the bare simulation, side by side."""
    program = "--program", "benchmarks.bare_store:start_up"
    commands = (
        ["-m", "emucoll", *_RUN.split(), *program, "-np", str(nranks)],
        ["-m", "benchmarks.bare_store", str(nranks), str(_BARE_REPEATS)],
    )
    # Both outputs fit into a pipe, so nobody has to read them before the end.
    processes = [
        subprocess.Popen([sys.executable, *words], env=environment_of(None), stdout=subprocess.PIPE)
        for words in commands
    ]
    rotate_cores(processes, LONG_INTERVAL_S)
    ours, theirs = (process.communicate()[0].decode() for process in processes)
    result, bare = json.loads(ours), dict(word.split("=") for word in theirs.split())
    requests = int(bare["requests"])
    if not result["ok"] or result["work"]["ranks"]["requests"] != requests:
        raise SystemExit(f"emucoll has not made the same {requests:,} requests: {result['error']}")
    return 1e6 * result["simulation"]["cpu_s"] / requests, 1e6 * float(bare["cpu_s"]) / requests


def small_program(by_bare: Figure) -> None:
    """CPU time of a request among 8,192 ranks."""
    by_bare.pairs.append(microseconds_per_request(8192))


def large_program(by_bare: Figure, by_size: Figure) -> None:
    """CPU time of a request among 98,304 ranks. The smaller size runs before and after it."""
    before, large, after = map(microseconds_per_request, (8192, 98304, 8192))
    by_bare.pairs.append(large)
    by_size.pairs.append((large[0], (before[0] + after[0]) / 2))


SMALL_PROGRAMS: Benchmarks = {
    small_program: [Figure("program, 8,192 ranks: CPU ÷ a bare simulation", "<= 3", "µs/request")],
}
LARGE_PROGRAMS: Benchmarks = {
    large_program: [
        Figure("program, 98,304 ranks: CPU ÷ a bare simulation", "<= 3", "µs/request"),
        Figure("program: CPU of a request at 98,304 ÷ at 8,192", "<= 1.3", "µs/request"),
    ],
}
