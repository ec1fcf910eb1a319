"""Time the local loops of plans: `python -m emucoll.harness.scaling.calibrate.loop_cost NRANKS`.

It prints the seconds that one innermost iteration of each loop takes, by the loop's name, on one
rank in a job of NRANKS.
"""

import sys

from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.harness.runtime.tcp.time_local_work import one_rank_s
from emucoll.plans.local import (
    NODE_NUMBERING,
    RING_CHECK_BITMAP,
    RING_CHECK_NESTED,
    Extent,
    LocalWork,
    duplicate_gpu,
    same_process,
)

PEER_INFO_BYTES = 144
"""The size of the records over which the loops over pairs of ranks go, in NCCL 2.30.7."""
RANKS_PER_HOST = 8
"""The number of ranks on one host in the timed loops."""
LOOPS: dict[str, LocalWork] = {
    "ring_check": RING_CHECK_NESTED,
    "ring_check_bitmap": RING_CHECK_BITMAP,
    "same_process": same_process(PEER_INFO_BYTES),
    "duplicate_gpu": duplicate_gpu(PEER_INFO_BYTES),
    "node_numbering": NODE_NUMBERING,
}


def iteration_s(work: LocalWork, extent: Extent) -> float:
    """Time one of NCCL's local loops (`work`) on one rank, and return the seconds per innermost
    iteration. `extent` is the size of the job, which decides how often the loop is called and how
    many iterations each call makes.
    """
    return one_rank_s(work, extent) / (work.iterations(extent) * work.calls(extent))


if __name__ == "__main__":
    init_helper()
    EXTENT = Extent(int(sys.argv[1]), RANKS_PER_HOST, channels=1)
    send_to_parent({name: iteration_s(work, EXTENT) for name, work in LOOPS.items()})
