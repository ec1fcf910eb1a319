"""98,304 ranks on one machine, and whole initializations of thousands.

No time is asserted, only ratios between the times of one test. The study `largest-jobs` repeats
more of these tests with 98,304 ranks.
"""

from functools import cache
from pathlib import Path

import pytest

from emucoll.formation import FORMATIONS
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.tcp.local_work import measure_charges
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.groups import GROUP_INITS
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from tests.agreement.commands import emucoll_run
from tests.cases import in_full_tier
from tests.interop.fetch import FetchError, fetch_nccl
from tests.noise import least

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1800)]

FULL, FEW = 98_304, 6_144
KIB, GIB = 1 << 10, 1 << 30
MOST_BYTES_A_RANK = 16 * KIB
MOST_BYTES = 4 * GIB
NCCL = "2.32.3"
MAIN_FORMATIONS = ("tcpstore", "nccl-root")
"""The other formations differ from `nccl-root` only in their roots."""
FIRST_AND_LAST_PLAN = ("nccl-2.22.3", "ncclx")
PLAN_OF_EACH_FAMILY = (*FIRST_AND_LAST_PLAN, "nccl-2.32.7", "pytorch-2.16")
PLAN_RANKS = 4096


def run(*flags: object, timeout_s: float = 900.0) -> RunResult:
    deadline = ("--deadline", timeout_s) if timeout_s > 900.0 else ()
    result = emucoll_run(*flags, *deadline, timeout_s=timeout_s, alone=True)
    assert result.ok, result.error
    assert result.wrong == 0
    return result


@cache
def bare_worker_bytes() -> float:
    """What a worker's process takes that has one rank: the interpreter and its modules."""
    result = run("-np", 1)
    assert result.memory.rss_bytes_per_rank is not None
    return result.memory.rss_bytes_per_rank


def check_memory(result: RunResult, nranks: int) -> None:
    """At most 16 KiB a rank and 4 GiB in all. Few ranks carry more of the interpreters: what these
    take, and no more, is added to the bound then.
    """
    memory, workers = result.memory, result.workers
    assert memory.rss_bytes_per_rank is not None
    assert memory.peak_rss_bytes is not None
    assert workers is not None
    interpreters = 0.0 if nranks == FULL else workers * bare_worker_bytes() / nranks
    assert memory.rss_bytes_per_rank <= MOST_BYTES_A_RANK + interpreters
    assert memory.peak_rss_bytes <= MOST_BYTES
    assert memory.kernel_socket_bytes is not None


def assert_gathers_all_records(formation: str, record_bytes: int, nranks: int) -> None:
    result = run(
        "-np", nranks, "--formation", formation, "--allgather", "ring-pipelined",
        "--record-bytes", record_bytes,
    )  # fmt: skip
    (gathered,) = result.allgathers
    assert gathered.transfers == nranks * (nranks - 1)
    if nranks == FULL:
        assert gathered.transfers == 9_663_578_112
    assert gathered.steps == gathered.of_steps == nranks - 1
    assert result.descriptors.held_per_rank == 3
    check_memory(result, nranks)


@pytest.mark.parametrize(
    ("formation", "record_bytes", "nranks"),
    [
        pytest.param("tcpstore", 28, FULL, marks=pytest.mark.alone),
        *in_full_tier(*((name, 120, FEW) for name in FORMATIONS)),
    ],
)
def test_all_ranks_gather_all_records(formation: str, record_bytes: int, nranks: int) -> None:
    assert_gathers_all_records(formation, record_bytes, nranks)


@pytest.fixture(scope="module")
def libnccl() -> Path:
    try:
        return fetch_nccl(NCCL)
    except FetchError as error:
        pytest.skip(f"libnccl {NCCL} is neither in the cache nor to be had: {error}")


@pytest.mark.full
@pytest.mark.parametrize("nranks", [FEW])
def test_ranks_form_their_ring_through_the_real_root_of_nccl(libnccl: Path, nranks: int) -> None:
    result = run(
        "-np", nranks, "--formation", "nccl-root", "--root", f"libnccl:{libnccl}",
        "--allgather", "ring-pipelined", "--steps", 1,
    )  # fmt: skip
    root = result.work.root
    assert root is not None
    assert root.cpu_s is not None
    assert root.cpu_s > 0
    assert root.peak_rss_bytes is not None
    assert root.peak_rss_bytes > 1 << 20
    assert root.messages is None, "a foreign program's messages are not counted"
    assert result.formation is not None
    assert result.formation.ranks_per_s is not None
    check_memory(result, nranks)


@pytest.mark.full
@pytest.mark.parametrize(("nranks", "steps"), [(FEW, 16)])
def test_a_ring_in_lockstep_stops_after_its_first_steps(nranks: int, steps: int) -> None:
    result = run("-np", nranks, "--formation", "tcpstore", "--allgather", "ring", "--steps", steps)
    (gathered,) = result.allgathers
    assert (gathered.flow, gathered.frames) == ("lockstep", "sized")
    assert (gathered.steps, gathered.of_steps) == (steps, nranks - 1)
    assert gathered.transfers == nranks * steps
    check_memory(result, nranks)


@pytest.mark.full
@pytest.mark.parametrize(
    ("formation", "nranks", "late_s"),
    [(name, 4096, 20) for name in FORMATIONS],
)
def test_a_late_rank_delays_and_does_not_break(formation: str, nranks: int, late_s: int) -> None:
    """No deadline and no retry of a formation may end it for one rank that comes late."""
    result = run(
        "-np", nranks, "--formation", formation, "--start-skew", f"ranks:{nranks // 2}={late_s}s"
    )  # fmt: skip
    assert result.formation is not None
    assert result.formation.seconds is not None
    assert result.formation.seconds >= late_s - 0.01


# Whole initializations --------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("plan", PLAN_OF_EACH_FAMILY)
def test_a_plan_runs_all_steps_of_its_allgathers(plan: str) -> None:
    """tests/agreement has smaller jobs of all plans."""
    result = run("-np", 256, "--plan", plan)
    assert all(gather.steps == gather.of_steps for gather in result.allgathers)


@pytest.mark.full
@pytest.mark.parametrize(
    ("plan", "plan_ranks"),
    [(plan, PLAN_RANKS if plan in FIRST_AND_LAST_PLAN else 128) for plan in PLAN_OF_EACH_FAMILY],
)
def test_a_plan_stops_each_allgather_after_its_first_steps(plan: str, plan_ranks: int) -> None:
    steps = 16
    result = run("-np", plan_ranks, "--plan", plan, "--steps", steps)
    both_ways = all(gather.name.startswith("ring-bidir") for gather in result.allgathers)
    for gather in result.allgathers:
        assert (gather.steps, gather.flow) == (steps, "lockstep")
        assert gather.transfers == plan_ranks * steps * (1 + both_ways)
    charged = {phase.name for phase in result.phases if phase.kind == "charged"}
    assert ("allgathers.ring_check" in charged) is (plan_ranks == PLAN_RANKS)


@pytest.mark.full
@pytest.mark.parametrize(("plan", "nranks", "steps"), [("ncclx", 1024, 16)])
def test_a_plan_fits_the_memory_and_the_descriptors(plan: str, nranks: int, steps: int) -> None:
    """At most 6 GiB in all, the kernel's sockets included."""
    result = run("-np", nranks, "--plan", plan, "--steps", steps, timeout_s=1700.0)
    assert {gather.steps for gather in result.allgathers} == {steps}
    assert result.descriptors.held_per_rank == 5
    memory = result.memory
    assert memory.peak_rss_bytes is not None
    assert memory.kernel_socket_bytes is not None
    assert memory.peak_rss_bytes + memory.kernel_socket_bytes <= 6 * GIB
    assert "steps" in {warning.code for warning in result.warnings}


LOOPS = "allgathers.ring_check", "rest.same_process"


@pytest.mark.full
@pytest.mark.alone
def test_local_work_is_charged_at_one_ranks_loop() -> None:
    """Never summed over all ranks."""

    def off() -> float:
        """By which share of one rank's time."""
        result = run("-np", 4096, "--plan", "nccl-2.22.3", "--steps", 1)
        spec = Spec(nranks=4096, plan="nccl-2.22.3", formation="nccl-root-2.22")
        alone = measure_charges(resolve(spec))
        phases = {phase.name: phase for phase in result.phases}
        charged = {name: phases[name].mean_s or 0.0 for name in LOOPS}
        assert {phases[name].kind for name in LOOPS} == {"charged"}
        assert charged == {name: phases[name].max_s for name in LOOPS}
        assert result.charged_s is not None
        assert result.charged_s >= sum(charged.values())
        return max(abs(charged[name] / alone[name] - 1) for name in LOOPS)

    assert least(off, 1.0) <= 1.0


@pytest.mark.full
def test_pytorch_fetches_every_id_from_one_store() -> None:
    """Each of n ranks gets the echo of PING, the total of ADD, WAIT's byte, and 128 bytes with
    their length for each of n / 128 roots.
    """
    nranks = 4096
    result = run("-np", nranks, "--plan", "pytorch", "--steps", 1)
    store = result.work.store
    assert store is not None
    assert store.bytes == nranks * (4 + 8 + 1 + nranks // 128 * (8 + 128))
    assert result.formation is not None
    assert result.formation.roots == nranks // 128
    assert result.descriptors.held_per_rank == 6


@pytest.mark.full
@pytest.mark.parametrize(
    ("init", "formation", "nranks"),
    [
        *((init, "tcpstore", 1024) for init in GROUP_INITS),
        ("new_group", "nccl-root", 1024),
    ],
)
def test_groups_make_the_expected_connections_and_requests(
    init: str, formation: str, nranks: int
) -> None:
    groups = "tp=8,pp=16,dp=8"
    result = run("-np", nranks, "--groups", groups, "--group-init", init, "--formation", formation)
    for group in result.groups:
        assert group.connections == 2 * nranks
        if formation == "nccl-root":  # for the unique id: WAIT and GET, or SET
            assert group.requests == 2 * nranks - group.count
        else:
            assert group.requests == 5 * nranks * (init in ("ncclx", "new_group", "first_use"))
        assert group.wrong == 0


@pytest.mark.full
@pytest.mark.parametrize("formation", FORMATIONS)
def test_three_restarts_in_a_row(formation: str) -> None:
    result = run("-np", 1024, "--formation", formation, "--restarts", 3)
    assert [each.wrong for each in result.restarts] == [0] * 4
    assert result.descriptors.held_per_rank == 3


@pytest.mark.full
@pytest.mark.parametrize("plan", ["nccl-2.22.3", "ncclx"])
def test_a_projection_of_98304_ranks_has_an_interval_and_growth(plan: str) -> None:
    """Every phase has a law, and what NCCL 2.22.3 sleeps is the largest of its."""
    spec = ProjectSpec(plan=(plan,), n=(FULL,), cluster="h100-roce-98k", draws=5, advice=False)
    (projected,) = project(spec).plans
    assert projected.low_s is not None and projected.high_s is not None
    assert projected.low_s < projected.total_s < projected.high_s
    laws = {phase.name: phase.law for phase in projected.phases}
    assert laws["allgathers.peer_info"] == "n"
    assert laws["rest.same_process"] == "n²"
    if plan == "nccl-2.22.3":
        slept = {phase.name: phase.seconds for phase in projected.phases}
        stagger_s = (FULL - 1) * 1e-3
        assert slept["bootstrap.delay"] == pytest.approx(stagger_s / 2, rel=0.01)
        assert projected.total_s > stagger_s
