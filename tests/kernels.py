"""Chooses how the simulator's kernels run in a test. `python -m tests.kernels` compiles all of
emucoll's loops, by using them once.

What is compiled is kept beside the source. The Makefile has it done before tests start: their
processes would all begin with the same work, of many seconds.
"""

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import pytest

from emucoll import machine_code
from emucoll.compiling import ALWAYS_VARIABLE
from emucoll.harness.runtime.processes.compiled_loops import load_engine
from emucoll.harness.scaling.project.projection import simulate_start_up
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.plans import PLANS
from emucoll.plans.local import compile_all, split_sort
from emucoll.plans.steps import Local
from emucoll.sim import kernels
from emucoll.sim.cost import Costs
from emucoll.sim.store_queue import Stage, serve

CLUSTER = "h100-roce-98k"
JOBS = (
    ProjectSpec(plan=("pytorch-2.15",), n=(256,), cluster=CLUSTER),
    *(
        ProjectSpec(formation=("tcpstore",), allgather=(name,), n=(16,), cluster=CLUSTER)
        for name in ("bruck", "recursive-doubling")
    ),
    # Messages of this size share links, which takes another kernel.
    ProjectSpec(
        formation=("tcpstore",),
        allgather=("recursive-doubling",),
        record_bytes=5000,
        n=(16,),
        cluster=CLUSTER,
    ),
)
"""Jobs that together need every kernel but that of process groups."""


@contextmanager
def kernels_compiled(is_compiled: bool) -> Iterator[None]:
    """Run all kernels as machine code, or all in the interpreter, whatever the cache has."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(ALWAYS_VARIABLE, str(int(is_compiled)))
        patch.setattr(kernels, "COMPILE_S", math.inf)
        patch.setattr(machine_code, "is_compiled", lambda *_: False)
        yield


def use_all() -> None:
    """The engine, the loops of all plans, and runs in virtual time."""
    os.environ[ALWAYS_VARIABLE] = "1"
    load_engine("worker")
    steps = [step for plan in PLANS.values() for step in plan.steps]
    loops = [step.work for step in steps if isinstance(step, Local)]
    compile_all([*loops, split_sort(np.zeros((2, 2), dtype=np.int32), 2)])
    serve([Stage([])], [0.0], Costs())
    for job in JOBS:
        simulate_start_up(job)


if __name__ == "__main__":
    use_all()
