"""Time the local work of a plan: `python -m emucoll.harness.runtime.tcp.time_local_work < SPEC`.

It prints the seconds that one rank's calls of each loop take, by phase. It runs alone, before the
ranks start, so that nothing disturbs the measurement of what is then charged to all of them.
"""

import sys
import time

import msgspec

from emucoll.errors import EmucollError
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.loading import look_in_working_folder
from emucoll.plans.local import Extent, LocalWork

MIN_TRIES, MAX_TRIES = 5, 60
"""How often a loop is timed at least, if it is fast enough, and at most."""
FURTHER_TRIES_BUDGET_S = 0.2
"""The seconds for which a short loop is repeated. A disturbance may last for milliseconds."""
FIRST_TRIES_BUDGET_S = 3.0
"""The seconds after which no further try is begun. A loop that takes longer is timed once."""


def one_rank_s(work: LocalWork, extent: Extent) -> float:
    """Return the seconds that one rank spends in the loop `work`, in a communicator of the size
    `extent`.

    The loop is timed for several ranks, one after the other, and the shortest time counts, because
    any disturbance makes it longer.
    """
    # Some loops run once for each channel. One call is timed, and multiplied at the end.
    run_once = work.on(work.data(extent), extent._replace(channels=1))
    shortest_s, spent_s = float("inf"), 0.0
    for index in range(MAX_TRIES):
        # Cycle through MIN_TRIES ranks that are spread evenly over the communicator.
        rank = index % MIN_TRIES * extent.nranks // MIN_TRIES
        begin = time.thread_time()
        run_once(rank)
        took_s = time.thread_time() - begin
        shortest_s, spent_s = min(shortest_s, took_s), spent_s + took_s
        budget_s = FIRST_TRIES_BUDGET_S if index + 1 < MIN_TRIES else FURTHER_TRIES_BUDGET_S
        if spent_s > budget_s:
            break
    return shortest_s * work.calls(extent)


def sample(spec: Spec) -> dict[str, float]:
    """Return the seconds that one rank's local work takes, by phase."""
    resolved = resolve(spec)
    # A loop within a process group has that group's size (`extent`); others have the run's.
    return {
        local.phase: one_rank_s(local.work, local.extent or resolved.extent)
        for local in resolved.local_work
    }


def main() -> None:
    """Read the spec from stdin, and print the seconds. Errors go to stderr, with exit code 2."""
    look_in_working_folder()  # the spec may name a plan in a module of the user's
    spec = msgspec.json.decode(sys.stdin.buffer.read(), type=Spec)
    try:
        seconds = sample(spec)
    except (EmucollError, ValueError) as error:
        sys.stderr.write(f"{error}\n")
        raise SystemExit(2) from None
    sys.stdout.buffer.write(msgspec.json.encode(seconds))


if __name__ == "__main__":
    main()
