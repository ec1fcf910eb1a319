"""AllGathers in `project`: their own times, and those that have too many messages to simulate."""

import msgspec
import pytest

from emucoll.api import project
from emucoll.collectives import Comm
from emucoll.harness.scaling.project.extrapolation import sizes_to_extrapolate_from
from emucoll.harness.scaling.project.options import parse_project_spec
from emucoll.harness.scaling.project.simulate import simulate
from emucoll.harness.scaling.project.tasks import make_task
from emucoll.harness.scaling.project.verdict import verdict
from emucoll.harness.spec.profiles.clusters import find_cluster

CLUSTER = "h100-roce-16k"
ALTERNATING = f"{__name__}:alternating"


async def alternating(comm: Comm) -> None:
    """Ranks exchange blocks with their two neighbours in turn, in n/2 steps. n has to be even."""
    n, r = comm.nranks, comm.rank
    first, second = ((r + 1) % n, (r - 1) % n)[:: 1 if r % 2 == 0 else -1]
    await comm.sendrecv(first, comm.have)
    latest = comm.have
    for step in range(1, n // 2):
        latest = await comm.sendrecv(second if step % 2 else first, latest)


@pytest.mark.ci
def test_an_extrapolation_agrees_with_the_simulation_of_the_same_size() -> None:
    spec = parse_project_spec({"np": 512, "allgather": ALTERNATING, "cluster": CLUSTER})
    task = make_task(spec.names[0], 512, spec, find_cluster(CLUSTER, 512))
    assert task.extrapolate_from == ()
    simulated, extrapolated = (
        simulate(task),
        simulate(task._replace(extrapolate_from=(16, 32, 64, 128))),
    )
    assert extrapolated.total_s == pytest.approx(simulated.total_s, rel=0.02)
    assert extrapolated.allgather_s == pytest.approx(simulated.allgather_s, rel=0.05)
    outer_s = [
        sum(seconds for name, seconds in times.phases.items() if times.within[name] is None)
        for times in (simulated, extrapolated)
    ]
    assert outer_s[1] == pytest.approx(outer_s[0], rel=0.02)
    large = msgspec.structs.replace(task.spec, nranks=98_304, ranks_per_host=6)
    assert sizes_to_extrapolate_from(large) == (96, 192, 384, 768)


@pytest.mark.full
def test_an_allgather_with_too_many_messages_is_marked_as_extrapolated() -> None:
    result = project(np=[64, 16_384], allgather=ALTERNATING, cluster=CLUSTER, draws=0, advice=False)
    assert [plan.extrapolated_from for plan in result.plans] == [[], [128, 256, 512, 1024]]
    assert "allgather-extrapolated" in [warning.code for warning in result.warnings]
    assert "(extrapolated)" in verdict(result)[0].text


def test_allgathers_are_compared_by_their_own_times() -> None:
    """With 10 ms per hop, the late rank's record travels 8 hops on average in a two-way ring of 32
    ranks, and at most 5 by recursive doubling, whose steps also take a round trip to connect.
    """
    cluster = f"{CLUSTER}+between_hosts=10ms+within_host=10ms"
    names = ["ring-bidir-headerless", "recursive-doubling"]
    result = project(np=32, allgather=names, cluster=cluster, start_skew="ranks:9=5s", draws=0)
    ring, doubling = result.plans
    assert ring.total_s == pytest.approx(doubling.total_s, rel=0.05), "the late rank hides both"
    assert ring.allgather_s == pytest.approx(8 * 0.010, rel=0.25)
    assert 5 * 0.010 <= doubling.allgather_s <= 5 * 0.031
    assert "times as fast as" in next(s.text for s in verdict(result) if s.label == "gather")
