"""The built-in plans against what the real library does."""

import pytest

from emucoll.harness.results.library import Library
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.hosts import RanksPerHost, host_sizes
from emucoll.plans import PLANS
from emucoll.plans.steps import HostGather
from tests.agreement.commands import emucoll_run
from tests.cases import in_full_tier
from tests.real_nccl import debian_nccl

pytestmark = pytest.mark.ci
HOSTS = [(64, 8), (8, 8), (2, 2), (9, (8, 1)), *((2 * size, size) for size in range(1, 9))]
"""The number of ranks, and how many are on a host."""
CASES = [(suite, *hosts) for suite in ("trixie", "sid") for hosts in HOSTS]
IN_CI = ("trixie", 16, 8)


def run_library(suite: str, n: int, ranks_per_host: RanksPerHost) -> Library:
    hosts = ",".join(map(str, host_sizes(ranks_per_host)))
    flags = ("--library", debian_nccl(suite), "--ranks-per-host", hosts)
    result = emucoll_run("-np", n, *flags, "--real", "all" if n <= 16 else "one")
    assert result.library is not None, result.error
    return result.library


@pytest.mark.parametrize(
    ("suite", "n", "ranks_per_host"),
    [IN_CI, *in_full_tier(*(case for case in CASES if case != IN_CI))],
)
def test_a_plan_does_what_its_release_does(
    suite: str, n: int, ranks_per_host: RanksPerHost
) -> None:
    library = run_library(suite, n, ranks_per_host)
    name = f"nccl-{library.version}"
    if suite == "sid" and name not in PLANS:
        pytest.skip(f"NCCL {library.version} has no plan")
    resolved = resolve(Spec(nranks=n, plan=name, ranks_per_host=ranks_per_host))
    gathers = resolved.plan.gathers
    assert [gather.record_bytes for gather in gathers] == [
        seen.record_bytes for seen in library.allgathers
    ]
    if n > 2:  # two ranks have one step, which goes forwards
        assert [gather.schedule.name for gather in gathers] == [
            "ring-bidir" if seen.two_way else "ring" for seen in library.allgathers
        ]
    assert resolved.extent.channels == library.channels
    if ranks_per_host != 1:
        (exchange,) = (step for step in resolved.plan.steps if isinstance(step, HostGather))
        assert exchange.record_bytes == library.largest_direct_bytes


@pytest.mark.full
def test_the_tables_have_a_copy_to_the_gpu_for_each_channel_and_rank() -> None:
    """That count is what `connections.tables` charges for."""
    sizes = (64, 1024)
    few, many = (run_library("trixie", n, 8).gpu_calls["cudaMemcpyAsync"] for n in sizes)
    channels = resolve(Spec(nranks=sizes[1], plan="nccl-2.22.3")).extent.channels
    assert many - few == channels * (sizes[1] - sizes[0])
