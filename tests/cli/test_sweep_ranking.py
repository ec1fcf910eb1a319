"""A sweep ends in a decision: its ranking agrees with other commands, and never misleads."""

import shlex
from pathlib import Path
from typing import Any

import pytest

from emucoll import api
from emucoll.errors import HarnessError
from emucoll.harness.results.schema import Kind, RunFailed
from emucoll.harness.scaling.sweep import target
from emucoll.harness.scaling.sweep.choice import _describe_lead, _describe_leaders
from emucoll.harness.scaling.sweep.ranking import _is_within_noise, rank
from emucoll.harness.scaling.sweep.schema import Standing, SweepResult
from tests.cli.command import CHECKOUT, Commands, Ended
from tests.cli.in_process import in_process
from tests.unit.report.html.test_page import read

SMALL = "--world", "virtual", "--cluster", "ethernet-64"
QUICK_STORE = *SMALL[:-1], "ethernet-64+store_read=none"
"""With this cluster, the store clearly beats NCCL's root."""
"""This cluster limits the target to 64 ranks."""
GRID = "-np", "4,8", "--formation", "nccl-root,tcpstore", "--allgather", "ring-bidir,ring-pipelined"
OWN = """
from emucoll.formation.nccl import NcclRoot
from emucoll.formation.tcpstore import TcpStoreRing

class Mine(TcpStoreRing):
    pass

class FailsFromEight(TcpStoreRing):
    async def form(self, rank, job):
        assert job.nranks < 8, "too many"
        return await super().form(rank, job)

class Rooted(NcclRoot):
    pass

def compute(nranks):
    while nranks >= 64: pass

class Computes(TcpStoreRing):
    async def form(self, rank, job):
        compute(job.nranks)
        return await super().form(rank, job)

async def star(comm, root=0):
    others = [rank for rank in range(comm.nranks) if rank != root]
    if comm.rank != root:
        await comm.sendrecv(root, comm.have)
        return
    for peer in others:
        await comm.recv(peer)
    for peer in others:
        await comm.send(peer, comm.have)

async def last_is_root(comm):
    await star(comm, comm.nranks - 1)

async def refuses(comm):
    assert comm.nranks < 64, "too many ranks"
    await star(comm)

async def hangs(comm):
    if comm.nranks >= 64:
        await comm.recv((comm.rank + 1) % comm.nranks)
    await star(comm)

async def computes(comm):
    compute(comm.nranks)
    await star(comm)

def writes(store, rank, world_size):
    open(f"rank-{rank}", "w").close()
    few(store, rank, world_size)

def few(store, rank, world_size):
    store.set(str(rank), "x")

def many(store, rank, world_size):
    few(store, rank, world_size)
    for peer in range(world_size):
        store.get(str(peer))
"""


def verdict_of(ended: Ended) -> str:
    """The verdict in a pipe, as one line."""
    text = ended.out.decode().rpartition("\n#\n")[2]
    return " ".join(text.replace("#", " ").split())


def run_command(command: str, emucoll: Commands, folder: Path) -> dict[str, Any]:
    ended = emucoll(*shlex.split(command)[1:], "--json", cwd=folder)
    assert ended.exit_code == 0, ended.err
    return ended.document


def sweep_rings(folder: Path, **options: Any) -> SweepResult:
    specs = api.specs(np=4, allgather="ring,ring-bidir", world="virtual")
    return api.sweep(specs, folder, **options)


@pytest.mark.full
def test_the_ranking_is_that_of_full_simulations_at_the_target(tmp_path: Path) -> None:
    document = in_process("sweep", *GRID, *QUICK_STORE, "--json", cwd=tmp_path).document
    simulated = {}
    for standing in document["ranking"]:
        formation, allgather = standing["of"].split()
        flags = "--formation", formation, "--allgather", allgather, *QUICK_STORE, "--json"
        simulated[standing["of"]] = in_process("run", "-np", 64, *flags).document["total_s"]
        assert (standing["kind"], standing["nranks"]) == ("projected", 64)
        assert standing["seconds"] == pytest.approx(simulated[standing["of"]], rel=0.01)
    order = sorted(simulated, key=simulated.__getitem__)
    assert [standing["of"] for standing in document["ranking"]] == order
    assert len(order) == 4

    verdict = verdict_of(in_process("sweep", *GRID, *QUICK_STORE, "--resume", cwd=tmp_path))
    assert f"Choose {order[0]}. At 64 ranks" in verdict
    assert all(f"{place}. {name} " in verdict for place, name in enumerate(order, start=1))
    in_process("report", tmp_path / "out" / "sweep")
    figures = read(tmp_path / "out" / "sweep").figures
    assert next(iter(figures)) == "ranking"
    assert figures["ranking"]["data"][-1]["x"] == [each["seconds"] for each in document["ranking"]]
    steps = {line["name"]: line["y"] for line in figures["metric-0"]["data"]}
    assert (steps["tcpstore ring-bidir"], steps["tcpstore ring-pipelined"]) == ([2, 4], [3, 7])
    assert len(figures) == 6


@pytest.mark.full
def test_each_record_size_gets_a_decision_a_table_and_bars_with_parts(tmp_path: Path) -> None:
    flags = "--formation", "tcpstore,host-leaders", "--record-bytes", "28,64", "--target", 512
    sweep = "sweep", "-np", 8, "--world", "virtual", *flags, "--allgather"
    both = *sweep, "hierarchical,recursive-doubling"
    ranking = in_process(*both, "--json", cwd=tmp_path).document["ranking"]
    verdict = verdict_of(in_process(*both, "--resume", cwd=tmp_path))
    assert "best The formation host-leaders is the fastest in every pairing with" in verdict
    assert "no clear winner" not in verdict
    assert "With tcpstore, every rank asks the store" in verdict
    for size in (28, 64):
        assert (
            f"With record-bytes {size}, by the projected time at 512 ranks: combination" in verdict
        )
    in_process("report", tmp_path / "out" / "sweep")
    figures = read(tmp_path / "out" / "sweep").figures
    for name, standings in (("ranking", ranking[:4]), ("ranking-1", ranking[4:])):
        formation, lookup, allgather, _ = figures[name]["data"]
        assert formation["x"] == lookup["base"] == [each["formation_s"] for each in standings]
        assert lookup["x"] == [each["lookup_s"] for each in standings]
        ends_s = [base + x for base, x in zip(allgather["base"], allgather["x"], strict=True)]
        assert ends_s == pytest.approx([each["seconds"] for each in standings])

    in_process(*sweep, "hierarchical", "--out", tmp_path / "one", cwd=tmp_path)
    in_process("report", tmp_path / "one")
    labels = read(tmp_path / "one").figures["ranking"]["layout"]["annotations"]
    assert [label["text"].partition(":")[0] for label in labels] == ["host-leaders", "tcpstore"]


@pytest.mark.full
def test_runs_over_sockets_are_ranked_as_by_the_printed_command(
    emucoll: Commands, tmp_path: Path
) -> None:
    flags: tuple[object, ...] = "--cluster", "h100-roce-16k", "--target", 4096
    flags += "--record-bytes", 512, "--ranks-per-host", 16  # the cluster has smaller hosts
    document = emucoll("sweep", *GRID, *flags, "--json", cwd=tmp_path).document
    (command,) = document["target"]["commands"]
    assert "--record-bytes 512" in command and "--ranks-per-host 16" in command
    plans = run_command(f"{command} --draws 20 --no-advice", emucoll, tmp_path)["plans"]
    assert [
        (each["of"], each["seconds"], each["low_s"], each["high_s"], each["allgather_s"])
        for each in document["ranking"]
    ] == [
        (plan["name"], plan["total_s"], plan["low_s"], plan["high_s"], plan["allgather_s"])
        for plan in sorted(plans, key=lambda plan: plan["total_s"])
    ]
    verdict = verdict_of(emucoll("sweep", *GRID, *flags, "--resume", cwd=tmp_path))
    assert "projected 90% AllGather measured time" in verdict
    assert "cores that they share" in verdict


@pytest.mark.parametrize("is_projected", [True, False])
def test_a_projected_ranking_explains_why_fewer_steps_may_lose(
    is_projected: bool, tmp_path: Path
) -> None:
    """The explanations are about the model, so they say nothing about the times of runs."""
    flags = "-np", 4, "--allgather", "ring,ring-bidir,bruck", *SMALL
    switch = "--project" if is_projected else "--no-project"
    verdict = verdict_of(in_process("sweep", *flags, switch, cwd=tmp_path))
    assert ("round trip over the slowest link" in verdict) == is_projected
    assert ("Published figures disagree" in verdict) == is_projected
    assert ("With bruck, ranks must first get the addresses" in verdict) == is_projected


def test_a_near_tie_has_no_winner(tmp_path: Path) -> None:
    flags = "-np", 4, "--formation", "nccl-root,nccl-multiroot", *SMALL  # both have one root
    verdict = verdict_of(in_process("sweep", *flags, cwd=tmp_path))
    assert "no clear winner" in verdict and "Choose" not in verdict
    assert verdict.count(" 1. ") == 2


def test_the_fastest_is_ruled_out_if_it_would_time_out_at_the_target(tmp_path: Path) -> None:
    cluster = "ethernet-64+limits.store_timeout=2ms"
    flags = "-np", 4, "--formation", "tcpstore,nccl-root", "--world", "virtual"
    ended = in_process("sweep", *flags, "--cluster", cluster, "--json", cwd=tmp_path)
    first, last = ended.document["ranking"]
    assert ended.exit_code == 0
    assert (first["of"], first["is_best"]) == ("nccl-root ring-pipelined", True)
    assert last["seconds"] < first["seconds"] and not last["is_best"]
    assert "store times out" in last["failure"]
    assert in_process("run", "-np", 64, "--world", "virtual", "--cluster", cluster).exit_code != 0


@pytest.mark.full
def test_a_combination_whose_run_failed_is_ruled_out(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(OWN)
    flags = "-np", "4,8", "--formation", "own:FailsFromEight,nccl-root", *SMALL
    ended = emucoll("sweep", *flags, cwd=tmp_path)
    assert ended.exit_code == 1
    assert "Choose nccl-root ring-pipelined." in verdict_of(ended)
    assert "FailsFromEight ring-pipelined is ruled out: its run of 8 ranks" in verdict_of(ended)
    assert "AssertionError: too many" in verdict_of(ended)


def test_the_quickest_formation_is_described_even_if_it_loses() -> None:
    shared = {"comparison": 0, "nranks": 64, "allgather_s": 1.0}
    standings = [
        Standing(of=name, seconds=seconds, formation_s=formation_s, lookup_s=lookup_s, **shared)
        for name, seconds, formation_s, lookup_s in [
            ("first", 13.0, 8.0, 4.0),
            ("second", 14.0, 8.0, 4.0),
            ("third", 15.0, 7.9, 4.0),
            ("reconnects", 16.0, 6.0, 9.0),
            ("last", 17.0, 6.0, 9.0),
        ]
    ]
    sentences = list(_describe_leaders(standings))
    assert [sentence.split()[0] for sentence in sentences] == ["first", "second", "reconnects"]
    assert "6 s to form the ring, 9 s to look up addresses" in sentences[-1]


@pytest.mark.full
def test_record_sizes_do_not_compete(tmp_path: Path) -> None:
    flags = "-np", 4, "--formation", "nccl-root,tcpstore", "--record-bytes", "8,4096", *QUICK_STORE
    ranking = in_process("sweep", *flags, "--json", cwd=tmp_path).document["ranking"]
    assert [standing["of"] for standing in ranking if standing["is_best"]] == [
        "tcpstore ring-pipelined record-bytes 8",
        "tcpstore ring-pipelined record-bytes 4096",
    ]


@pytest.mark.ci
def test_a_single_combination_is_projected_only_on_request(tmp_path: Path) -> None:
    command = "sweep", "-np", 4, *SMALL, "--resume"
    verdict = verdict_of(in_process(*command, cwd=tmp_path))
    assert "only one combination" in verdict and "Nothing was projected" in verdict
    assert "run: emucoll project" in verdict
    forced = in_process(*command, "--project", "--json", cwd=tmp_path).document
    assert {standing["kind"] for standing in forced["ranking"]} == {"projected"}


@pytest.mark.full
@pytest.mark.sampled
@pytest.mark.parametrize(
    "flags",
    [
        ("--allgather", "ring,bruck", "--record-bytes", "32KiB"),
        ("--plan", "pytorch-2.13,pytorch-2.15", "--groups", "tp=2,dp=*"),
    ],
)
def test_peers_and_groups_are_projected_unasked(tmp_path: Path, flags: tuple[str, ...]) -> None:
    document = in_process("sweep", "-np", 4, *flags, *SMALL, "--json", cwd=tmp_path).document
    assert [(each["kind"], each["nranks"]) for each in document["ranking"]] == 2 * [
        ("projected", 64)
    ]


@pytest.mark.full
def test_own_algorithms_get_the_times_of_full_simulations(
    emucoll: Commands, tmp_path: Path
) -> None:
    """`run` simulates each formation and each lookup of addresses event by event."""
    (tmp_path / "own.py").write_text(OWN)
    algorithms = "--formation", "own:Mine,own:Rooted,nccl-root", "--world", "virtual"
    algorithms += "--allgather", "ring-pipelined,own:star,own:last_is_root"
    flags = "-np", 4, *algorithms, "--target", 600
    document = emucoll("sweep", *flags, "--json", cwd=tmp_path).document
    in_full = "-np", 600, *algorithms, "--no-project", "--out", "full"
    at_target = emucoll("sweep", *in_full, "--json", cwd=tmp_path)
    expected = {each["of"]: each["seconds"] for each in at_target.document["ranking"]}
    projected = {each["of"]: each["seconds"] for each in document["ranking"]}
    assert len(projected) == 9 and projected == pytest.approx(expected, rel=1e-3)
    (counts,) = (row["counts"] for row in document["ranking"] if row["of"] == "own:Mine own:star")
    # Each of 599 ranks sends its block to rank 0, and receives all 600.
    assert (counts["allgather.messages"], counts["allgather.bytes"]) == (2 * 599, 599 * 601 * 28)
    assert counts["formation.connections"] == 2 * 600  # to the store and to the next rank
    assert in_process("report", tmp_path / "out" / "sweep").exit_code == 0
    words = " ".join(read(tmp_path / "out" / "sweep").words)
    assert "to form the ring" in words and "leave out what your code computes" not in words
    command = "emucoll project --formation own:Mine -np 16 --draws 0 --no-advice"
    warnings = run_command(command, emucoll, tmp_path)["warnings"]
    assert "validation-borrowed" in {warning["code"] for warning in warnings}


@pytest.mark.parametrize("formation", ["tcpstore", "examples.backward:Backward"])
def test_a_run_explains_a_second_connection_to_the_store(formation: str) -> None:
    flags = "run", "-np", 8, *SMALL, "--formation", formation, "--allgather", "hierarchical"
    connections = in_process(*flags, "--json", cwd=CHECKOUT).document["work"]["store"][
        "connections"
    ]
    is_explained = "connects to the store again" in verdict_of(in_process(*flags, cwd=CHECKOUT))
    assert (connections, is_explained) == ((8, False) if formation == "tcpstore" else (16, True))


@pytest.mark.full
def test_programs_are_ranked_at_the_target_and_leave_no_files(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    flags = "-np", 4, "--program", "own:many,own:few,own:writes", *SMALL
    ranking = emucoll("sweep", *flags, "--json", cwd=tmp_path).document["ranking"]
    run = emucoll("run", "-np", 64, "--program", "own:many", *SMALL, "--json", cwd=tmp_path)
    assert (ranking[-1]["of"], ranking[-1]["nranks"]) == ("own:many", 64)
    assert ranking[-1]["seconds"] == pytest.approx(run.document["total_s"], rel=0.02)
    requests = ranking[-1]["counts"]["program.requests"]
    assert requests == run.document["work"]["ranks"]["requests"] > 2 * 64 * 64
    assert all(each["seconds"] for each in ranking) and not list(tmp_path.glob("rank-*"))


@pytest.mark.full
def test_what_fails_or_does_not_finish_at_the_target_keeps_nothing_else_from_being_ranked(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    allgathers = "own:star,own:refuses,own:hangs,own:computes"
    flags = "-np", 4, "--formation", "tcpstore,own:Computes", "--allgather", allgathers, *SMALL
    ended = emucoll("sweep", *flags, "--budget", "2s", "--json", cwd=tmp_path)
    standings = {each["of"]: each for each in ended.document["ranking"]}
    assert ended.exit_code == 0 and standings["tcpstore own:star"]["is_best"]
    assert "too many ranks" in standings["tcpstore own:refuses"]["failure"]
    (command,) = ended.document["target"]["commands"]
    assert "own:star" in command and "own:refuses" not in command and "own:hangs" not in command
    assert "deadlock" in standings["tcpstore own:hangs"]["failure"]
    for name in ("tcpstore own:computes", "own:Computes own:star"):
        line = OWN.splitlines().index("    while nranks >= 64: pass") + 1
        assert f"It had reached own.py:{line}." in standings[name]["unfinished"]
        assert not (standings[name]["failure"] or standings[name]["is_best"])


def test_options_that_a_projection_lacks_are_compared_by_the_runs(tmp_path: Path) -> None:
    runs = '[[runs]]\nnp = {}\nworld = "virtual"\ncluster = "ethernet-64"\ndeadline = "{}"\n'
    (tmp_path / "grid.toml").write_text(runs.format([4, 8], "1s") + runs.format([2, 4], "2s"))
    verdict = verdict_of(in_process("sweep", "grid.toml", cwd=tmp_path))
    assert "differ only in options" in verdict
    assert "In the runs of 4 ranks (simulated)" in verdict and "too close to call" in verdict


@pytest.mark.parametrize(
    ("kind", "spread_s", "warns"),
    [("measured", 0.0, True), ("measured", 0.1, False), ("simulated", 0.0, False)],
)
def test_a_lead_in_single_measured_runs_may_be_noise(
    kind: Kind, spread_s: float, warns: bool
) -> None:
    standings = [
        Standing(
            of=name, comparison=0, kind=kind, nranks=8, seconds=s, low_s=s, high_s=s + spread_s
        )
        for name, s in [("few", 1.0), ("many", 2.0)]
    ]
    lead = _describe_lead(rank(standings, _is_within_noise), has_winner=False)
    assert "The next, many, needs 2 times as long." in lead
    assert ("--repeat" in lead) == warns


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("--target", 200_000), "--target 200000: h100-roce-98k has only"),
        (("--target", 64, "--cluster", "ethernet-64", "--ranks-per-host", 4), "need 16 hosts"),
        (("--target", 0), "--target is 0"),
        (("--target", 99, "--plan", "pytorch-2.15", "--groups", "tp=2,dp=*"), "multiple of 2"),
        (("--cluster", "nowhere"), "no cluster is called"),
    ],
)
def test_an_impossible_target_is_refused_before_any_run(
    emucoll: Commands, tmp_path: Path, flags: tuple[object, ...], says: str
) -> None:
    refused = emucoll("sweep", "-np", 4, *flags, "--json", cwd=tmp_path)
    assert refused.exit_code == 2
    assert says in refused.error["what"]
    assert not list(tmp_path.glob("out/sweep/runs/*"))


def test_the_runs_outlive_a_failed_or_interrupted_projection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [HarnessError("memory ran out"), KeyboardInterrupt()]

    def fail(*_: object) -> None:
        raise errors.pop()

    monkeypatch.setattr(target, "project_all", fail)
    with pytest.raises(RunFailed) as interrupted:
        sweep_rings(tmp_path)
    assert "saved 2 runs" in str(interrupted.value.result.error)
    result = sweep_rings(tmp_path, resume=True)
    assert result.ok and result.target is not None
    assert "memory ran out" in str(result.target.why_not_projected)


def test_a_sweep_of_an_earlier_release_gets_the_steps_and_a_way_to_rank_it(tmp_path: Path) -> None:
    saved = CHECKOUT / "tests" / "released" / "de2dbb6" / "sweep-plan" / "result.json"
    (tmp_path / "result.json").write_bytes(saved.read_bytes())
    assert in_process("report", tmp_path).exit_code == 0
    words = " ".join(read(tmp_path).words)
    assert "Steps of the AllGather" in words and "Time in the AllGather" in words
    assert "repeat the sweep with --resume" in words
