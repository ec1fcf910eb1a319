"""Findings about a user's code name the line that causes them. Only virtual time is run here."""

from dataclasses import replace
from pathlib import Path

import pytest

from emucoll.harness.results.program import ProgramResult
from emucoll.harness.scaling.profile import simulate
from emucoll.harness.scaling.profile.culprits import Culprits
from emucoll.harness.scaling.profile.measure import OWN_CPU, Metric, own_cpu_series
from emucoll.harness.scaling.profile.run import add_findings, simulated_evidence
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster

CLUSTER = find_cluster("h100-roce-98k", 1024)
PROGRAMS, FORMATIONS = "tests.planted.programs", "tests.planted.bottlenecks"


def source_at(location: str | None) -> str:
    assert location is not None
    file, _, line = location.partition(" in ")[0].rpartition(":")
    return Path(file).read_text().splitlines()[int(line) - 1]


def findings_of(spec: ProfileSpec) -> list[Finding]:
    result = ProfileResult(ok=False)
    add_findings(result, simulated_evidence(spec, CLUSTER), CLUSTER, real_programs={})
    return result.findings


@pytest.mark.parametrize(
    ("name", "resource", "law"),
    [
        ("all_read_all", "requests", "n²"),
        ("large_values", "bytes", "n²"),
        ("stagger", "wait", "n"),
        pytest.param("reconnects", "connections", "n²", marks=pytest.mark.full),
    ],
)
def test_the_planted_line_of_a_program_is_found(name: str, resource: str, law: str) -> None:
    spec = ProfileSpec(n=(4, 8, 12, 16), target=24, program=f"{PROGRAMS}:{name}")
    # At these sizes a finding about measured CPU may come first, depending on the machine.
    worst = next(finding for finding in findings_of(spec) if finding.kind == "simulated")
    assert (worst.resource, worst.law.partition(" + ")[0]) == (resource, law), worst.text
    assert source_at(worst.location).endswith(f"# {name}")


def test_a_target_out_of_reach_is_extrapolated_from_the_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The limits are lowered, so that sizes which take milliseconds reach them."""
    monkeypatch.setattr(simulate, "MIN_PROGRAM_CPU_TO_PREDICT_S", 0.0)
    monkeypatch.setattr(simulate, "MAX_SIMULATION_S", 1.0)
    monkeypatch.setattr(simulate, "MAX_DETOUR_S", 0.0)
    spec = ProfileSpec(n=(4, 8, 12, 16), target=98_304, program=f"{PROGRAMS}:all_read_all")
    breakdowns = simulated_evidence(spec, CLUSTER).breakdowns
    assert [n for n in breakdowns if breakdowns[n].is_simulated] == [4, 8, 12, 16]
    worst = findings_of(spec)[0]
    assert worst.at_target == 2 * 98_304**2  # a get is a WAIT and a GET
    assert worst.text.endswith(f" in all_read_all: {source_at(worst.location).strip()}")


def test_a_programs_own_cpu_adds_to_the_simulated_time() -> None:
    """Both are in the phase `program` of asyncio code, and neither may hide the other."""
    sizes = (4, 6, 8, 10, 12)
    spec = ProfileSpec(n=sizes, target=12, program="examples.asyncio_rendezvous:main")
    simulated = simulated_evidence(spec, CLUSTER)
    evidence = replace(simulated, series={OWN_CPU: {n: [0.5] for n in sizes}})
    assert evidence.whole_s == pytest.approx(simulated.at_target.total_s + 0.5)


def locate(entity: str, phase: str, resource: str, activity: str | None, **what: str) -> str | None:
    spec = ProfileSpec(n=(8, 16), target=16, **what)
    evidence = simulated_evidence(spec, CLUSTER)
    finding = Finding(
        entity=entity, phase=phase, resource=resource, law="", at_target=0, kind="measured", text=""
    )
    culprits = Culprits(spec, CLUSTER, evidence.breakdowns, evidence.locations)
    return culprits.locate(finding, activity)


@pytest.mark.parametrize(
    ("name", "finding", "code"),
    [
        ("HotKey", ("store", "serve", "cpu", "cpu"), "store.get(key, HOT_BYTES)"),
        ("StoreBarrier", ("store", "serve", "cpu", "cpu"), "store.add(key, 0)"),
        ("FullMesh", ("rank", "all", "connections", None), "connect_bootstrap("),
        ("ResultPerRank", ("rank", "all", "memory", None), "KEPT_BYTES * job.nranks"),
        ("FixedStagger", ("rank", "bootstrap.delay", "wait", "sleep"), "sleep(STAGGER_S"),
    ],
)
def test_the_planted_line_of_a_formation_is_found(
    name: str, finding: tuple[str, str, str, str | None], code: str
) -> None:
    assert code in source_at(locate(*finding, formation=f"{FORMATIONS}:{name}"))


def test_a_formation_is_not_blamed_for_the_requests_that_it_inherits() -> None:
    assert locate("store", "serve", "cpu", "cpu", formation=f"{FORMATIONS}:FixedStagger") is None


@pytest.mark.full
def test_the_line_that_holds_a_programs_memory_is_found() -> None:
    location = locate("rank", "all", "memory", None, program=f"{PROGRAMS}:tables")
    assert source_at(location).endswith("# tables")


@pytest.mark.parametrize(
    ("most_s", "metric"),
    [((1.0, 4.0, 16.0), Metric("rank 3", "program", "cpu")), ((9.0, 9.0, 9.0), OWN_CPU)],
    ids=["grows", "warms-up"],
)
def test_one_rank_is_named_only_if_its_cpu_grows(most_s: tuple[float, ...], metric: Metric) -> None:
    runs = {
        n: [
            ProgramResult(
                name="", kind="store", cpu_s=0, median_cpu_s=0.1, max_cpu_s=cpu_s, busiest_rank=3
            )
        ]
        for n, cpu_s in zip((8, 16, 32), most_s, strict=True)
    }
    assert list(own_cpu_series(runs)) == [metric]


def test_a_pause_in_one_run_is_not_blamed_on_a_rank() -> None:
    """All ranks do the same work, but the machine was busy during the largest run."""
    runs = {48: (0.0008, 0.0013, 0), 64: (0.0013, 0.0026, 12), 96: (0.003, 0.0245, 79)}
    programs = {
        n: [
            ProgramResult(
                name="",
                kind="store",
                cpu_s=0,
                median_cpu_s=usual_s,
                max_cpu_s=most_s,
                busiest_rank=rank,
            )
        ]
        for n, (usual_s, most_s, rank) in runs.items()
    }
    assert [metric.entity for metric in own_cpu_series(programs)] == ["rank"]
