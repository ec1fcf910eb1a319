"""Virtual time agrees with a model of the root's formation that another simulator runs."""

import pytest

from benchmarks.simpy_root import CLUSTER, cluster_costs, formation_s
from emucoll.api import run, spec


@pytest.mark.parametrize("n", [64, 300], ids=["at once", "staggered"])
def test_simpy_forms_the_ring_at_the_same_time(n: int) -> None:
    job = spec(np=n, world="virtual", cluster=CLUSTER, formation="nccl-root", allgather="none")
    assert run(job).total_s == pytest.approx(formation_s(n, cluster_costs(n)), rel=1e-9)
