"""Four real ranks on gloo that hang, and dump their flight recorders: `python gloo_hangs.py DIR`.

Each case gets DIR/CASE/json and DIR/CASE/pickle. Ranks are forked, so that torch is imported once.
"""

import multiprocessing
import os
import sys
from pathlib import Path

os.environ |= {"TORCH_FR_BUFFER_SIZE": "100", "GLOO_SOCKET_IFNAME": "lo"}

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d

NRANKS, CULPRIT = 4, 2
CASES = ("sleeps", "leaves", "other-collective", "other-size", "group-of-two", "healthy")


def dump(folder: Path, rank: int) -> None:
    (folder / "json" / f"trace_{rank}.json").write_bytes(c10d._dump_fr_trace_json())
    (folder / "pickle" / f"trace_{rank}").write_bytes(c10d._dump_fr_trace())


def run_rank(case: str, folder: Path, rank: int, all_ranks, stayers) -> None:
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=NRANKS)
    pair = dist.new_group([1, CULPRIT]) if case == "group-of-two" else None
    for _ in range(3):
        dist.all_reduce(torch.ones(64))
        if pair is not None and rank in (1, CULPRIT):
            dist.all_reduce(torch.ones(8), group=pair)
    while b'"retired":false' in c10d._dump_fr_trace_json():  # gloo's thread notes that afterwards
        os.sched_yield()
    all_ranks.wait()
    if rank == CULPRIT and case == "leaves":
        os._exit(0)
    if rank == CULPRIT and case == "other-collective":
        dist.broadcast(torch.ones(64), 0, async_op=True)
    elif case == "other-size":
        # gloo aborts a rank that receives more than it expects; with nothing it sends nothing.
        dist.all_reduce(torch.ones(0 if rank == CULPRIT else 64), async_op=True)
    elif rank != CULPRIT and case != "healthy":
        dist.all_reduce(torch.ones(64), group=pair if rank == 1 else None, async_op=True)
    stayers.wait()
    dump(folder, rank)
    stayers.wait()
    os._exit(0)


if __name__ == "__main__":
    # The first dump with stacks imports for seconds: here once, and not in every rank.
    import torch._inductor.codecache

    context = multiprocessing.get_context("fork")
    for case in CASES:
        folder = Path(sys.argv[1], case)
        for form in ("json", "pickle"):
            (folder / form).mkdir(parents=True)
        barriers = [context.Barrier(n, timeout=120) for n in (NRANKS, NRANKS - (case == "leaves"))]
        ranks = [
            context.Process(target=run_rank, args=(case, folder, rank, *barriers), daemon=True)
            for rank in range(NRANKS)
        ]
        for each in ranks:
            each.start()
        for each in ranks:
            each.join()
            assert each.exitcode == 0
