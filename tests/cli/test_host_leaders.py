"""Ranks that meet on their host, and formations that provide the addresses of peers."""

from itertools import product
from pathlib import Path

import pytest

from emucoll.harness.scaling.check.defaults import default_check
from tests.cases import in_full_tier
from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process

LEADERS = "--formation", "host-leaders"
HIERARCHICAL = "--allgather", "hierarchical"
VIRTUAL, SOCKETS = ("--world", "virtual"), ("--workers", 3)
IN_BOTH_WORLDS = pytest.mark.parametrize(
    "world", [VIRTUAL, pytest.param(SOCKETS, marks=pytest.mark.ci)], ids=["virtual", "sockets"]
)
_MORE_JOBS = product((1, 2, 8, 9, 64, 257), ("1", "8", "3,8,1"), ("hierarchical", "ring"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("nranks", "per_host", "allgather"),
    [
        (29, "3,8,1", "recursive-doubling"),
        pytest.param(257, "8", "hierarchical", marks=pytest.mark.ci),
        pytest.param(5, "1", "hierarchical", marks=pytest.mark.ci),
        *in_full_tier(*(job for job in _MORE_JOBS if job[0] < 257 or job[2] != "ring")),
    ],
)
def test_both_worlds_count_the_same_and_only_leaders_use_the_store(
    emucoll: Commands, nranks: int, per_host: str, allgather: str
) -> None:
    job = "run", "-np", nranks, *LEADERS, "--ranks-per-host", per_host, "--allgather", allgather
    # The workers divide some of the hosts between them.
    measured = emucoll(*job, "--workers", min(nranks, 4), "--json").document
    simulated = in_process(*job, *VIRTUAL, "--json").document
    assert (measured["ok"], measured["wrong"], simulated["ok"]) == (True, 0, True)
    for role, count in product(
        ("ranks", "store"), ("messages", "bytes", "connections", "requests")
    ):
        assert measured["work"][role][count] == simulated["work"][role][count], (role, count)
    sizes, hosts, placed = [int(size) for size in per_host.split(",")], 0, 0
    while placed < nranks:
        placed, hosts = placed + sizes[hosts % len(sizes)], hosts + 1
    assert measured["work"]["store"]["connections"] == hosts


@pytest.mark.ci
def test_the_names_are_free_again_after_a_restart(emucoll: Commands) -> None:
    flags = *LEADERS, *HIERARCHICAL, "--restarts", 1, *SOCKETS, "--json"
    document = emucoll("run", "-np", 20, *flags).document
    assert (document["ok"], len(document["restarts"])) == (True, 2)


@pytest.mark.full
def test_the_time_is_that_of_the_stores_work_for_one_client_of_each_host(tmp_path: Path) -> None:
    """The figures are those of h100-roce-98k: 13 µs to accept, 18 µs to read and 5 µs to write."""
    hosts, flags = 512, ("--target", 4096, *VIRTUAL, "--json")
    job = "--formation", "tcpstore,host-leaders", *HIERARCHICAL
    best, _ = in_process("sweep", "-np", 8, *job, *flags, cwd=tmp_path).document["ranking"]
    assert best["of"] == "host-leaders hierarchical"
    # The greeting, SET with WAIT, and MULTI_GET have an answer each. SET may be read by itself.
    assert 13 + 3 * (18 + 5) <= 1e6 * best["formation_s"] / hosts <= 13 + 4 * 18 + 3 * 5
    # The lookup repeats the last two, for a few keys of less than 1 µs each.
    assert 1e6 * best["lookup_s"] / hosts == pytest.approx(2 * (18 + 5), rel=0.1)


@pytest.mark.full
@IN_BOTH_WORLDS
@pytest.mark.parametrize(
    ("formation", "says"),
    [
        ("WrongAddress", "for rank 8, whose ring listener is at"),
        ("TooFew", "returned 0 of the 1 addresses"),
        ("Packed", "returned bytes for rank 8: expected an Address"),
        ("Forgetful", "returned NoneType: expected a list"),
    ],
)
def test_a_wrong_lookup_gets_its_rank_and_cause(
    emucoll: Commands, world: tuple[object, ...], formation: str, says: str
) -> None:
    flags = "--formation", f"tests.planted.hosts:{formation}", *HIERARCHICAL, *world, "--json"
    ended = emucoll("run", "-np", 20, "--record-bytes", 5, *flags, cwd=CHECKOUT)
    assert (ended.exit_code, ended.error["rank"]) == (1, 9)
    assert says in ended.error["evidence"]


def test_a_projection_notices_a_wrong_address_although_it_connects_nobody(
    emucoll: Commands,
) -> None:
    flags = "--formation", "tests.planted.hosts:WrongAddress", *HIERARCHICAL, "--draws", 0
    ended = emucoll("project", "-np", 64, *flags, "--no-advice", cwd=CHECKOUT)
    assert ended.exit_code and "for rank 8, whose ring listener" in " ".join(ended.err.split())


@pytest.mark.full
@pytest.mark.parametrize(
    "world",
    [VIRTUAL, *(pytest.param(("--workers", n), marks=pytest.mark.ci) for n in (1, 2))],
    ids=["virtual", "one worker", "two workers"],
)
def test_two_listeners_with_one_name_are_both_named(
    emucoll: Commands, world: tuple[object, ...]
) -> None:
    flags = "--formation", "tests.planted.hosts:TwoListeners", *world, "--json"
    ended = emucoll("run", "-np", 24, *flags, cwd=CHECKOUT)
    assert ended.exit_code == 1 and ended.error["rank"] in (8, 15)
    assert "ranks 8 and 15 both listen at the name 'leader' on host 1" in ended.error["evidence"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "world"),
    [
        ("never-start", VIRTUAL),
        ("crash@100us", VIRTUAL),
        ("raise", VIRTUAL),
        pytest.param("never-start", (*SOCKETS, "--deadline", "3s"), marks=pytest.mark.ci),
    ],
    ids=str,
)
def test_a_lost_leader_is_named(emucoll: Commands, fault: str, world: tuple[object, ...]) -> None:
    flags = *LEADERS, *HIERARCHICAL, "--inject", f"rank=8:{fault}", *world, "--json"
    ended = emucoll("run", "-np", 24, *flags)
    assert ended.exit_code in (1, 3)
    assert "rank 8" in f"{ended.error['what']} {ended.error['cause']}".lower()


@pytest.mark.ci
def test_the_store_is_killed_after_half_of_the_leaders(emucoll: Commands) -> None:
    ended = emucoll("run", "-np", 64, *LEADERS, "--inject", "store:kill", "--json")
    assert ended.exit_code == 3 and "store" in ended.error["what"]


@pytest.mark.full
def test_two_jobs_on_one_machine_do_not_meet(emucoll: Commands) -> None:
    """Each leader listens for seconds, while a member of its own job is late."""
    late = "--start-skew", "ranks:7=2s", "--seed", 1
    job = "run", "-np", 16, *LEADERS, *HIERARCHICAL, *SOCKETS, *late, "--json"
    with emucoll.start(*job) as first, emucoll.start(*job) as second:
        for running in (first, second):
            assert running.process.wait(60) == 0, running.err
        documents = [running.end().document for running in (first, second)]
    assert [(each["ok"], each["wrong"]) for each in documents] == [(True, 0)] * 2


@pytest.mark.ci
@pytest.mark.sampled
@IN_BOTH_WORLDS
def test_a_formation_without_a_store_can_provide_addresses(
    emucoll: Commands, world: tuple[object, ...]
) -> None:
    flags = "--formation", "tests.planted.hosts:RoundTheRing", *HIERARCHICAL, *world, "--json"
    document = emucoll("run", "-np", 20, *flags, cwd=CHECKOUT).document
    assert (document["ok"], len(document["allgathers"])) == (True, 1)


def test_the_verdict_names_the_way_out_of_the_stores_lookup() -> None:
    job = "run", "-np", 256, *HIERARCHICAL, *VIRTUAL
    assert b"provide_addresses" in in_process(*job).out
    assert b"provide_addresses" not in in_process(*job, *LEADERS).out


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("formation", "line"),
    [
        ("SlowListener", "await rank.clock.sleep(3.0)"),  # and not the ranks that wait for it
        ("SlowLookup", "await rank.clock.sleep(job.nranks / 10)"),  # without --allgather
    ],
)
def test_a_default_profile_finds_the_line(
    emucoll: Commands, tmp_path: Path, formation: str, line: str
) -> None:
    flags = "--formation", f"tests.planted.hosts:{formation}", "--target", 64, "--out", tmp_path
    verdict = emucoll("profile", *flags, "--json", cwd=CHECKOUT).document["verdict"]
    assert verdict["source_line"] == line


def test_a_default_check_runs_the_lookup_of_a_formation() -> None:
    def allgathers(formation: str) -> set[str | None]:
        check = default_check({"formation": f"tests.planted.hosts:{formation}"})
        return {run.spec.allgather for run in check.runs}

    assert (allgathers("SlowLookup"), allgathers("SlowListener")) == ({"hierarchical"}, {"none"})


def test_a_name_at_which_nobody_listens_is_the_first_evidence_of_a_hang(emucoll: Commands) -> None:
    flags = "--formation", "tests.planted.hosts:MisspeltName", *VIRTUAL, "--json"
    error = emucoll("run", "-np", 24, *flags, cwd=CHECKOUT).error
    assert error["rank"] == 17
    assert "No rank of that host listens at this name" in error["evidence"]


def test_doctor_counts_one_client_of_the_store_for_each_host() -> None:
    def clients(*flags: object) -> int:
        limits = in_process("doctor", "-np", 800, *LEADERS, *flags, "--json").document["limits"]
        (limit,) = (each for each in limits if each["name"] == "store_descriptors")
        return limit["need"] - 64  # the store's own

    assert (clients(), clients(*HIERARCHICAL), clients("--ranks-per-host", 1)) == (100, 100, 800)
