"""Compiles all of emucoll that numba compiles, by using it once: `python -m tests.kernels`.

What is compiled is kept beside the source. The Makefile has it done before tests start: their
processes would all begin with the same work, of many seconds.
"""

import numpy as np

from emucoll.harness.runtime.processes.compiled_loops import LOOPS, load_engine
from emucoll.harness.runtime.simulation.times import Task, make_setting
from emucoll.harness.scaling.project.simulate import simulate
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_run_spec
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.plans import PLANS
from emucoll.plans.local import compiled, split_sort
from emucoll.plans.steps import Local
from emucoll.sim.cost import Costs
from emucoll.sim.store_queue import Stage, serve

CLUSTER = "h100-roce-98k"
PLAYED = {"nccl-2.28.9": 1024, "ncclx-2025": 16, "pytorch": 129}
"""Plans, and of how many ranks, that need every kernel of virtual time: who asks the store for the
ids of several roots is one of them, and who is in a steady state after some rounds.
"""


def use_all() -> None:
    """The engine, the loops of all plans, and runs in virtual time."""
    for role in LOOPS:
        load_engine(role)
    steps = [step for plan in PLANS.values() for step in plan.steps]
    loops = {step.work.code: step.work for step in steps if isinstance(step, Local)}
    for work in (*loops.values(), split_sort(np.zeros((2, 2), dtype=np.int32), 2)):
        compiled(work)
    serve([Stage([])], [0.0], Costs())
    for plan, n in PLAYED.items():
        spec, cluster = ProjectSpec(plan=(plan,), n=(n,), cluster=CLUSTER), find_cluster(CLUSTER, n)
        simulate(
            Task(
                make_run_spec(plan, n, spec, cluster), make_setting(cluster, sequential_hosts(n, 8))
            )
        )


if __name__ == "__main__":
    use_all()
