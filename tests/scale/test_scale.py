"""98,304 ranks on one machine, and whole initializations of thousands.

No time is asserted, only ratios between the times of one test.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from statistics import median

import pytest

from emucoll.formation import FORMATIONS
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.tcp.local_work import measure_charges
from emucoll.harness.runtime.tcp.time_local_work import sample
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.groups import GROUP_INITS
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.plans import PLANS
from tests.agreement.commands import emucoll_run
from tests.cases import in_full_tier
from tests.interop.fetch import FetchError, fetch_nccl
from tests.noise import least

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1800)]

FULL, MIDDLE, FEW = 98_304, 16_384, 6_144
KIB, GIB = 1 << 10, 1 << 30
MOST_BYTES_A_RANK = 16 * KIB
MOST_BYTES = 4 * GIB
NCCL = "2.32.3"
MAIN_FORMATIONS = ("tcpstore", "nccl-root")
"""The other formations differ from `nccl-root` only in their roots."""
FIRST_AND_LAST_PLAN = ("nccl-2.22.3", "ncclx")
PLAN_OF_EACH_FAMILY = (*FIRST_AND_LAST_PLAN, "nccl-2.32.7", "pytorch-2.16")
PLAN_RANKS, FEW_PLAN_RANKS = 4096, 256
NEEDS_THE_MACHINE = [pytest.mark.full, pytest.mark.alone]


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
        *in_full_tier(("nccl-root", 120, FEW), ("nccl-multiroot", 28, FEW)),
        *in_full_tier(*((name, 120, MIDDLE) for name in FORMATIONS)),
    ],
)
def test_all_ranks_gather_all_records(formation: str, record_bytes: int, nranks: int) -> None:
    """The study `largest-jobs` also gathers 98,304 records of 120 bytes."""
    assert_gathers_all_records(formation, record_bytes, nranks)


@pytest.mark.full
@pytest.mark.alone
def test_98304_ranks_run_both_algorithms_of_ncclx() -> None:
    result = run("-np", FULL, "--formation", "tcpstore", "--allgather", "ring-bidir-pipelined")
    (gathered,) = result.allgathers
    assert (gathered.transfers, gathered.compiled_ranks) == (9_663_676_416, FULL)
    assert result.memory.rss_bytes_per_rank <= 14 * 1024


@pytest.mark.full
@pytest.mark.alone
def test_262144_ranks_form_their_ring() -> None:
    nranks = 262_144
    result = run("-np", nranks, "--steps", 1)  # in this step each rank hears from the one before
    (gathered,) = result.allgathers
    assert gathered.transfers == nranks
    assert result.descriptors.held_per_rank == 3
    assert result.memory.rss_bytes_per_rank is not None
    assert result.memory.rss_bytes_per_rank <= 11 * KIB


def formation_spread(formation: str, nranks: int) -> float:
    """Return the longest of three formations, as a multiple of the shortest."""
    flags = ("-np", nranks, "--formation", formation, "--steps", 1, "--allgather", "ring-pipelined")
    results = [run(*flags).formation for _ in range(3)]
    seconds = [each.seconds for each in results if each is not None and each.seconds]
    assert len(seconds) == 3
    return max(seconds) / min(seconds)


@pytest.mark.full
@pytest.mark.alone
@pytest.mark.parametrize("formation", MAIN_FORMATIONS)
def test_formation_takes_about_as_long_each_time(formation: str) -> None:
    """The study `formation-spread` measures all formations with 98,304 ranks."""
    assert least(lambda: formation_spread(formation, MIDDLE), 1.5) <= 1.5


@pytest.fixture(scope="module")
def libnccl() -> Path:
    try:
        return fetch_nccl(NCCL)
    except FetchError as error:
        pytest.skip(f"libnccl {NCCL} is neither in the cache nor to be had: {error}")


@pytest.mark.full
@pytest.mark.parametrize("nranks", [FEW, pytest.param(FULL, marks=NEEDS_THE_MACHINE)])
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
@pytest.mark.parametrize(
    ("nranks", "steps"), [(FEW, 16), pytest.param(FULL, 32, marks=NEEDS_THE_MACHINE)]
)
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
    [("nccl-root", 1024, 3), *in_full_tier(*((name, 4096, 20) for name in FORMATIONS))],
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
@pytest.mark.parametrize(
    ("plan", "nranks"),
    [
        ("nccl-2.22.3", 128),
        *in_full_tier(*((plan, 512 if plan in FIRST_AND_LAST_PLAN else 128) for plan in PLANS)),
    ],
)
def test_a_plan_runs_all_steps_of_its_allgathers(plan: str, nranks: int) -> None:
    result = run("-np", nranks, "--plan", plan)
    assert all(gather.steps == gather.of_steps for gather in result.allgathers)


@pytest.mark.full
@pytest.mark.parametrize(
    ("plan", "plan_ranks"),
    [
        ("nccl-2.22.3", FEW_PLAN_RANKS),
        *in_full_tier(
            *((plan, PLAN_RANKS if plan in PLAN_OF_EACH_FAMILY else 128) for plan in PLANS)
        ),
    ],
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
@pytest.mark.parametrize(
    ("plan", "nranks", "steps"),
    [
        ("ncclx", 1024, 16),
        pytest.param("nccl-2.32.7", FULL, 2, marks=NEEDS_THE_MACHINE),
        pytest.param("ncclx", FULL, 2, marks=NEEDS_THE_MACHINE),
    ],
)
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
@pytest.mark.parametrize(
    ("loop", "n"), [("allgathers.ring_check", 2048), ("rest.same_process", 2048)]
)
@pytest.mark.alone
def test_charged_work_grows_as_n_squared(loop: str, n: int) -> None:
    """Doubling n quadruples what a rank is charged within 15 %: what is timed, in turns in one
    process, for the machine's speed changes from one second to the next.

    The loop over pairs reads 104 bytes a rank. From 4,096 to 8,192 ranks these outgrow a core's
    cache of 512 KiB, and it takes 4.7 times as long there. Likewise, a ring of 8,192 ranks fills
    the first-level cache of 32 KiB, which another thread of the core may share.
    """

    def off() -> float:
        """By which share of four."""
        ratios = []
        for _ in range(9):
            few, many = (
                sample(Spec(nranks=size, plan="nccl-2.22.3", formation="nccl-root-2.22"))[loop]
                for size in (n, 2 * n)
            )
            ratios.append(many / few)
        return abs(median(ratios) / 4 - 1)

    assert least(off, 0.15) <= 0.15


@pytest.mark.full
@pytest.mark.parametrize("nranks", [1024, 4096])
def test_pytorch_fetches_every_id_from_one_store(nranks: int) -> None:
    """Each of n ranks gets the echo of PING, the total of ADD, WAIT's byte, and 128 bytes with
    their length for each of n / 128 roots.
    """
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
        ("split", "tcpstore", 512),
        ("new_group", "nccl-root", 512),
        *((init, "tcpstore", 4096) for init in GROUP_INITS),
        ("new_group", "nccl-root", 4096),
    ],
)
def test_groups_make_the_expected_connections_and_requests(
    init: str, formation: str, nranks: int
) -> None:
    groups = {512: "tp=8,pp=4,dp=16", 4096: "tp=8,pp=16,dp=32"}[nranks]
    result = run("-np", nranks, "--groups", groups, "--group-init", init, "--formation", formation)
    for group in result.groups:
        assert group.connections == 2 * nranks
        if formation == "nccl-root":  # for the unique id: WAIT and GET, or SET
            assert group.requests == 2 * nranks - group.count
        else:
            assert group.requests == 5 * nranks * (init in ("ncclx", "new_group", "first_use"))
        assert group.wrong == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("formation", "nranks"),
    [("nccl-root", 1024), *((name, 4096) for name in FORMATIONS)],
)
def test_three_restarts_in_a_row(formation: str, nranks: int) -> None:
    result = run("-np", nranks, "--formation", formation, "--restarts", 3)
    assert [each.wrong for each in result.restarts] == [0] * 4
    assert result.descriptors.held_per_rank == 3


# Latency ----------------------------------------------------------------------------------------

HOPS = {
    "ring": lambda n: 2 * (n - 1),
    "ring-bidir": lambda n: 3 * (n // 2) - (n % 2 == 0),
    "ring-bidir-headerless": lambda n: n // 2,
}


def time_over_delays(allgather: str, nranks: int, hop_s: float, enough: float) -> float:
    """Return an AllGather's time, divided by the delays of its longest chain of messages."""

    def ratio() -> float:
        flags = ("--allgather", allgather, "--record-bytes", 120, "--hop-delay", f"{hop_s}s")
        [gathered] = run("-np", nranks, *flags).allgathers
        assert gathered.seconds is not None
        return gathered.seconds / (HOPS[allgather](nranks) * hop_s)

    return least(ratio, enough)


@pytest.mark.parametrize("nranks", [8, *in_full_tier(32)])
@pytest.mark.parametrize("allgather", HOPS)
@pytest.mark.alone
def test_hop_delays_determine_the_time_of_an_allgather(allgather: str, nranks: int) -> None:
    """With short delays, the ratio depends on how soon the machine wakes a process. The study
    `hop-delay` measures that case, and allows only 10 %.
    """
    assert 1.0 <= time_over_delays(allgather, nranks, hop_s=0.02, enough=1.5) <= 1.5


# Virtual time -----------------------------------------------------------------------------------


def simulated_cpu_s(nranks: int, *flags: object) -> float:
    """Of one rank, in one process of less than 1 GiB."""
    result = run(
        "-np", nranks, *flags, "--steps", 1, "--allgather", "ring",
        "--world", "virtual", "--cluster", "h100-roce-98k",
    )  # fmt: skip
    assert result.kind == "simulated"
    assert result.simulation is not None
    assert result.simulation.peak_rss_bytes < GIB
    return result.simulation.cpu_s / nranks


def cost_among_many(few: int, many: int, *flags: object) -> float:
    """Times that among few, of one rank. The machine's speed changes from one minute to the next:
    few ranks run again and again beside the many.
    """
    of_few = []
    with ThreadPoolExecutor(1) as beside:
        of_many = beside.submit(simulated_cpu_s, many, *flags)
        while not of_few or not of_many.done():
            of_few.append(simulated_cpu_s(few, *flags))
    return of_many.result() / median(of_few)


@pytest.mark.alone
@pytest.mark.parametrize(
    ("formation", "few", "many"),
    [
        *((name, 512, 2048) for name in MAIN_FORMATIONS),
        *in_full_tier(*((name, FEW, FULL) for name in FORMATIONS if name != "nccl-multiroot")),
    ],
)
def test_a_simulated_rank_costs_as_much_in_a_large_job(formation: str, few: int, many: int) -> None:
    """With one root for every 128 ranks, the ratio depends on the processor's cache. The study
    `simulation-cost` measures that case against the same bound.
    """
    assert least(lambda: cost_among_many(few, many, "--formation", formation), 1.3) <= 1.3


@pytest.mark.full
@pytest.mark.alone
def test_as_many_roots_in_virtual_time() -> None:
    """What grows with the ranks of several roots is how many roots work at a time, whose state a
    small cache does not hold. With as many of them nothing does.
    """
    flags = ("--formation", "nccl-multiroot", "--roots", 48)
    assert least(lambda: cost_among_many(FEW, FULL, *flags), 1.3) <= 1.3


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
