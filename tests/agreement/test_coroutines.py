"""AllGathers that are written as coroutines do the same over sockets, as bytes in virtual time, and
as ranges in virtual time.
"""

import math
import os
from dataclasses import replace
from typing import Any

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.scaling.profile.simulate import simulate_breakdown
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from tests.agreement.commands import emucoll_run

CLUSTER = "h100-roce-98k"
VIRTUAL = {"world": "virtual", "cluster": CLUSTER}
NO_LINK = {"cluster": f"{CLUSTER}+link_bandwidth=none"}
PLANTED = "tests.planted.allgathers"
BUILT_IN = ("recursive-doubling", "hierarchical")


def simulate(n: int, as_ranges: bool, **options: Any) -> RunResult:
    spec = api.spec(np=n, **(VIRTUAL | options))
    setting = find_cluster(options.get("cluster", CLUSTER), n).setting(
        sequential_hosts(n, spec.ranks_per_host)
    )
    setting = replace(setting, vectorize_above=-1 if as_ranges else math.inf)
    result = run_on_cluster(resolve(spec), setting)
    assert result.ok, result.error
    assert result.allgathers[-1].wrong == (None if as_ranges else 0)
    return result


def counts(result: RunResult) -> list[object]:
    roles = filter(None, (result.work.ranks, result.work.store))
    work = [(role.messages, role.bytes, role.connections, role.requests) for role in roles]
    return [*work, *((gather.steps, gather.transfers) for gather in result.allgathers)]


def assert_all_three_agree(n: int, **options: Any) -> None:
    flags = [
        word for name, value in options.items() for word in (f"--{name.replace('_', '-')}", value)
    ]
    measured = emucoll_run("-np", n, "--workers", min(n, 2), "--driver", "python", *flags)
    assert measured.ok, measured.error
    assert measured.wrong == 0
    for as_ranges in (False, True):
        assert counts(simulate(n, as_ranges, **options)) == counts(measured)


@pytest.mark.full
@pytest.mark.parametrize("allgather", BUILT_IN)
@pytest.mark.parametrize("n", [*range(1, 71), 257])
def test_every_n_has_equal_counts_in_both_worlds(allgather: str, n: int) -> None:
    assert_all_three_agree(n, allgather=allgather)


def case(n: int, broad: bool = True, **options: Any) -> object:
    name = "-".join(map(str, options.values())).replace(f"{PLANTED}:", "")
    return pytest.param(n, options, marks=[pytest.mark.full] if broad else [], id=name)


@pytest.mark.full
@pytest.mark.parametrize(
    ("n", "options"),
    [
        case(21, broad=False, plan=f"{PLANTED}:WITH_LOOKUP", ranks_per_host="3,1,5"),
        case(3, broad=False, allgather=f"{PLANTED}:all_send_first", record_bytes=12 << 20),
        # The ranks verify every byte of these messages, whose blocks have a step.
        case(21, broad=False, allgather="examples.allgathers:pat", record_bytes=50_001),
        case(21, allgather="examples.allgathers:rail_aligned", ranks_per_host=3),
        case(21, plan=f"{PLANTED}:WITH_RING"),
        case(21, plan=f"{PLANTED}:AFTER_PYTORCH"),
        case(13, allgather="hierarchical", formation="nccl-root"),
        case(13, allgather="recursive-doubling", formation="examples.backward:Backward"),
        case(13, allgather="recursive-doubling", record_bytes=0),
        case(16, allgather=f"{PLANTED}:farthest_first", record_bytes=50_001),
    ],
)
def test_counts_are_equal_in_both_worlds(n: int, options: dict[str, Any]) -> None:
    assert_all_three_agree(n, **options)


def test_the_counts_of_doubling_on_paper() -> None:
    """Eight ranks: three messages each, over twelve connections that open with 24 bytes."""
    ring_only = api.run(api.spec(np=8, allgather="none", **VIRTUAL)).work
    work = simulate(8, False, allgather="recursive-doubling", record_bytes=100).work
    lookups = 7  # of two requests each; rank 0 connects to nobody
    assert work.ranks.connections - ring_only.ranks.connections == 12
    assert work.store.requests - ring_only.store.requests == 2 * lookups
    assert work.ranks.messages - ring_only.ranks.messages == 2 * lookups + 2 * 12 + 8 * 3
    empty = simulate(8, False, allgather="recursive-doubling", record_bytes=0).work
    assert work.ranks.bytes - empty.ranks.bytes == 8 * 7 * 100


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("n", "options", "tolerance"),
    [
        (37, {"allgather": "recursive-doubling"}, 1e-9),
        (37, {"allgather": "hierarchical", "inject": "rank=8:slow=5"}, 1e-9),
        (9, {"allgather": f"{PLANTED}:ring", "record_bytes": 60_000}, 1e-9),
        # Messages of many chunks, and larger than the window, are summed in closed form.
        (16, {"allgather": "recursive-doubling", "record_bytes": 200_000, **NO_LINK}, 0.01),
        (20, {"allgather": "hierarchical", "record_bytes": 100_000}, 0.01),
        (4, {"allgather": "recursive-doubling", "record_bytes": 6 << 20}, 0.03),
        # A small difference can change the order in which a host's ranks get their link.
        (16, {"allgather": "recursive-doubling", "record_bytes": 200_000}, 0.06),
    ],
    ids=str,
)
def test_ranges_take_as_long_as_bytes(n: int, options: dict[str, Any], tolerance: float) -> None:
    as_bytes, as_ranges = (simulate(n, as_ranges, **options) for as_ranges in (False, True))
    assert as_ranges.descriptors == as_bytes.descriptors
    for expected, phase in zip(as_bytes.phases, as_ranges.phases, strict=True):
        assert phase.name == expected.name
        times_s = (expected.mean_s, expected.max_s)
        assert (phase.mean_s, phase.max_s) == pytest.approx(times_s, rel=tolerance, abs=1e-12)


@pytest.mark.parametrize(
    ("allgather", "where", "block", "receivers"),
    [
        ("recursive-doubling", "first", 2, [3, 1, 5, 7]),
        ("recursive-doubling", "forwarded", 3, [0, 4]),
        ("recursive-doubling", "last", 0, [6]),
        ("hierarchical", "first", 2, [0, 1, 3, 4, 5, 6, 7]),
    ],
)
def test_a_flipped_byte_is_found_wherever_it_travels(
    allgather: str, where: str, block: int, receivers: list[int]
) -> None:
    options = {"allgather": allgather, "record_bytes": 70_000, "inject": f"rank=2:corrupt={where}"}
    result = api.run(api.spec(np=8, **options, **VIRTUAL))
    assert result.exit_code == 1
    found = sorted((wrong.block, wrong.rank) for wrong in result.wrong_blocks)
    assert found == [(block, rank) for rank in sorted(receivers)]


def test_a_corrupting_rank_is_blamed_and_not_one_that_passes_the_block_on() -> None:
    options = {"allgather": "hierarchical", "ranks_per_host": 4}
    result = api.run(api.spec(np=8, inject="rank=4:corrupt=forwarded", **options, **VIRTUAL))
    assert (result.error.rank, result.error.peer) == (0, 4)  # the leaders of the two hosts


def test_what_a_function_prints_is_kept_out_of_the_result(capsys) -> None:
    assert api.run(api.spec(np=1, allgather=f"{PLANTED}:prints", **VIRTUAL)).ok
    out, err = capsys.readouterr()
    assert not out and "hello" in err


@pytest.mark.ci
def test_a_function_that_departs_from_its_dry_run_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEST_PID", str(os.getpid()))
    result = api.run(api.spec(np=2, allgather=f"{PLANTED}:differs_in_a_worker", driver="python"))
    assert (result.exit_code, result.error.rank) == (1, 1)
    assert "in the dry run it sends block 1 to rank 0" in result.error.evidence


def test_a_sweep_keeps_a_mistake_as_a_failed_run(tmp_path: os.PathLike[str]) -> None:
    specs = api.specs(np=[4, 6], allgather="examples.allgathers:recursive_doubling", **VIRTUAL)
    right, wrong = api.sweep(specs, out=str(tmp_path)).points
    assert right.ok
    assert (wrong.exit_code, wrong.error.rank) == (1, 0)
    assert wrong.error.evidence.startswith("Traceback")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"allgather": f"{PLANTED}:takes_two"}, r"takes \(rank, world_size\)"),
        ({"allgather": f"{PLANTED}:is_not_async"}, "not a coroutine function"),
        ({"plan": f"{PLANTED}:WITHOUT_ADDRESSES"}, "a Lookup or an AllGather"),
        ({"plan": f"{PLANTED}:WITHOUT_STORE"}, "needs a store"),
        ({"plan": f"{PLANTED}:WITH_RING", "steps": 2}, "needs all addresses"),
        (
            {"allgather": "hierarchical", "groups": "tp=2,dp=4", "group_init": "new"},
            "needs ring AllGathers",
        ),
        ({"allgather": "hierarchical", "inject": "rank=1:corrupt=header"}, "without a header"),
        ({"allgather": "hierarchical", "inject": "rank=1:corrupt=forwarded"}, "forwards no block"),
    ],
    ids=str,
)
def test_what_is_refused(options: dict[str, Any], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        api.run(api.spec(np=8, **options, **VIRTUAL))


def test_steps_do_not_cut_a_coroutine_short() -> None:
    result = api.run(api.spec(np=8, allgather="recursive-doubling", steps=1, **VIRTUAL))
    assert result.allgathers[0].steps == 3
    assert [warning.code for warning in result.warnings] == ["steps-unused"]


@pytest.mark.parametrize("n", [2, 11])
def test_a_schedule_keeps_its_connections_only_if_it_asks(n: int) -> None:
    bruck, twice, kept = (
        simulate(n, False, allgather=name).work.ranks.connections
        for name in ("bruck", f"{PLANTED}:TwiceToEachPeer", f"{PLANTED}:TwiceOverKeptConnections")
    )
    assert kept == bruck
    assert twice == bruck + n * math.ceil(math.log2(n))


@pytest.mark.parametrize("allgather", BUILT_IN)
def test_a_computed_lookup_takes_as_long_as_its_events(
    monkeypatch: pytest.MonkeyPatch, allgather: str
) -> None:
    resolved = resolve(api.spec(np=75, allgather=allgather, **VIRTUAL))
    setting = make_setting(find_cluster(CLUSTER, 75), sequential_hosts(75, 8))
    computed = run_on_cluster(resolved, setting)
    by_events = run_on_cluster(resolved, replace(setting, times_only=False))
    assert not computed.work.store.requests
    assert {phase.name: phase.mean_s for phase in computed.phases} == pytest.approx(
        {phase.name: phase.mean_s for phase in by_events.phases}, rel=1e-9, abs=1e-12
    )


def test_a_profile_blames_the_store_and_not_the_wait_for_it() -> None:
    spec = ProfileSpec(n=(8, 16), target=128, allgather="recursive-doubling")
    breakdown = simulate_breakdown(spec, 128, find_cluster(CLUSTER, 128))
    assert max(breakdown.parts, key=breakdown.parts.get).entity == "store"
    assert "bootstrap.barrier" not in [part.phase for part in breakdown.parts]


def test_project_lays_allgathers_side_by_side() -> None:
    allgathers, formations = ("ring-bidir", *BUILT_IN), ("tcpstore", "nccl-root")
    spec = ProjectSpec(
        formation=formations, allgather=allgathers, n=(24,), cluster=CLUSTER, draws=0
    )
    result = project(spec, detailed=False)
    assert len(result.plans) == 6
    for plan in result.plans:
        formation, allgather = plan.name.split()
        run = simulate(24, False, formation=formation, allgather=allgather)
        assert plan.total_s == pytest.approx(run.total_s, rel=0.01)
    assert "validation-borrowed" in [warning.code for warning in result.warnings]
