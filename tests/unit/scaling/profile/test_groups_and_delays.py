"""Process groups, start skew and slow ranks in a profile. Only virtual time is run here."""

import math
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from emucoll import api
from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.report.model import Table
from emucoll.harness.results.codec import decode, to_json
from emucoll.harness.runtime.simulation.groups import GROUP_PHASES
from emucoll.harness.scaling.profile import known_bottlenecks as known
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.emulated import profiler
from emucoll.harness.scaling.profile.emulated.profiler import collect_costs, simulated_evidence
from emucoll.harness.scaling.profile.growth_charts import growth_blocks
from emucoll.harness.scaling.profile.options import parse_profile_spec
from emucoll.harness.scaling.profile.phases import GroupPhase
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import check_profile
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.skew import UniformSkew
from tests.agreement.test_computed_path import assert_same_path
from tests.cli.in_process import in_process
from tests.unit.scaling.profile.test_verdict import verdict_of

MEGATRON = {"plan": "pytorch-2.15", "groups": "megatron-0.19:tp=2,pp=2"}


def simulated_profile(**options: Any) -> ProfileResult:
    spec = parse_profile_spec({"np": "8,16", "target": 64, **options})
    check_profile(spec)
    cluster, result = find_cluster(spec.cluster, spec.target), ProfileResult(ok=True, spec=spec)
    conclude(result, collect_costs(result, simulated_evidence(spec, cluster), cluster, {}))
    return result


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        MEGATRON,
        {"plan": "pytorch-2.13", "groups": "tp=4,dp=*", "group_barrier": "on"},
        {"plan": "nccl-2.27.7", "groups": "tp=4,dp=*", "group_init": "split", "ranks_per_host": 4},
    ],
    ids=["megatron", "barrier", "split"],
)
def test_the_total_with_groups_is_that_of_project(options: dict[str, Any]) -> None:
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    projected = in_process(
        "project", *flags, "-np", 64, "--cluster", "h100-roce-98k", "--draws", 0, "--json"
    )
    (plan,) = projected.document["plans"]
    result = simulated_profile(**options)
    assert result.total_at_target_s == pytest.approx(plan["total_s"], rel=1e-6)
    assert result.critical_path[-1].until_s == pytest.approx(plan["total_s"], rel=1e-6)
    phases = [phase for phase in plan["phases"] if phase["name"].count(".") == 2]
    largest = max(phases, key=lambda phase: phase["seconds"])
    of_groups = [finding for finding in result.findings if finding.phase.startswith("groups.")]
    assert of_groups[0].phase == largest["name"]


def test_no_line_of_a_built_in_plan_is_the_users(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)  # from where emucoll's files may have absolute paths
    findings = simulated_profile(plan="nccl-2.22.3").findings
    assert any(finding.location for finding in findings)
    assert not any(finding.user_location for finding in findings)


@pytest.mark.full
def test_the_verdict_names_the_largest_cost_of_the_groups() -> None:
    result = simulated_profile(**MEGATRON, target=256)
    verdict = verdict_of(result)
    assert "largest cost is waiting for the store in the " in verdict["groups"]
    assert "-gloo groups" in verdict["groups"] and "emucoll project" in verdict["groups"]
    assert "--disable-gloo-process-groups" in " ".join(verdict.values())
    assert "(projected)" in verdict["time"]
    assert decode(to_json(result), ProfileResult).spec == result.spec


@pytest.mark.ci
@pytest.mark.parametrize("has_time", [True, False])
def test_a_release_with_groups_is_only_simulated_and_says_what_is_left_out(
    monkeypatch: pytest.MonkeyPatch, has_time: bool
) -> None:
    monkeypatch.setattr(profiler, "measure", lambda *_: pytest.fail("it ran over sockets"))
    monkeypatch.setattr(profiler, "Budget", lambda _: Budget(math.inf if has_time else 0.0))
    result = api.profile(**MEGATRON, target=32)
    assert result.ok and {figure.kind for figure in result.figures} == {result.kind} == {
        "simulated"
    }
    texts = {warning.code: warning.text for warning in result.warnings}
    assert "not-measured" in texts and "measured" not in texts["projected"]
    assert ("no-remedies" not in texts) == (result.advice is not None) == has_time
    assert verdict_of(result)["ran"].startswith("emucoll simulated pytorch-2.15 at 4 sizes")
    leaves = {
        stack.frames[-1]
        for stack in result.stacks_at_target
        if stack.frames[1:] and stack.frames[1].endswith("gloo.store")
    }
    assert leaves == {"requests to the store"}


@pytest.mark.parametrize("option", [{"np": "8,16"}, {"sample": True}, {"store": "torch"}])
def test_groups_run_over_sockets_if_an_option_needs_that(option: dict[str, Any]) -> None:
    assert parse_profile_spec(MEGATRON).is_only_simulated
    assert not parse_profile_spec(MEGATRON | option).is_only_simulated


def test_findings_that_differ_only_in_their_phase_share_a_row_of_the_page() -> None:
    result = simulated_profile(plan="nccl-2.22.3")
    assert result.verdict is not None
    result.findings = [replace(result.verdict, phase=phase) for phase in ("one", "other")]
    table = growth_blocks(result, target=64)[-1]
    assert isinstance(table, Table) and [row[1] for row in table.rows] == ["one\nother"]


def test_every_part_of_the_groups_has_a_known_cause() -> None:
    spec = parse_profile_spec(MEGATRON).real_run_spec(8)
    assert all(known.bottleneck_of_groups(GroupPhase("dp", part), spec) for part in GROUP_PHASES)


@pytest.mark.parametrize(
    ("skew", "entity", "least_s"), [("ranks:3=2s", "rank 3", 2.0), ("uniform:2s", "rank", 1.5)]
)
def test_a_late_start_is_the_bottleneck(skew: str, entity: str, least_s: float) -> None:
    verdict = simulated_profile(plan="nccl-2.27.7", start_skew=skew).verdict
    assert verdict is not None
    assert (verdict.entity, verdict.phase) == (entity, "start-skew")
    assert least_s <= verdict.at_target <= 2.0 and verdict.cause == known.LATE_START.cause


def test_the_computed_path_of_late_ranks_is_that_of_running_ranks() -> None:
    assert_same_path(32, runs_no_rank=True, plan="nccl-2.27.7", start_skew=UniformSkew(high_s=2.0))


def test_a_slow_rank_is_the_bottleneck() -> None:
    result = simulated_profile(plan="nccl-2.27.7", inject="rank=3:slow=1000")
    assert result.verdict is not None
    assert (result.verdict.entity, result.verdict.cause) == ("rank 3", known.LATE_RANK.cause)
    assert decode(to_json(result), ProfileResult).spec == result.spec


def test_runs_over_sockets_have_the_groups_but_no_delays() -> None:
    run = parse_profile_spec(MEGATRON | {"start_skew": "uniform:1s"}).real_run_spec(8)
    assert run.groups and run.start_skew is None


@pytest.mark.parametrize(
    ("options", "sizes", "target"),
    [
        ({}, (128, 256, 512, 1024, 2048), 98_304),
        ({"target": 1000}, (32, 64, 128, 256, 512), 1000),
        ({"program": "mine:main"}, (8, 16, 32, 64, 128), 98_304),
        ({"library": "libnccl.so", "target": 10_000}, (512, 1024, 2048, 4096, 8192), 10_000),
        ({"groups": "tp=8,pp=5,dp=*"}, (80, 160, 320, 640, 1280), 98_280),
        ({"groups": "megatron:tp=8,pp=2,dp=4"}, (16, 32, 64), 64),
        ({"groups": "tp=8,dp=4"}, (8, 16, 32), 32),
    ],
)
def test_the_default_sizes_fit_the_workload_and_the_groups(
    options: dict[str, Any], sizes: tuple[int, ...], target: int
) -> None:
    spec = parse_profile_spec(options)
    assert (spec.n, spec.target) == (sizes, target)


@pytest.mark.parametrize(
    "options",
    [
        MEGATRON | {"inject": "rank=3:slow=10"},
        {"inject": "rank=3:never-start"},
        {"program": "tests.planted.programs:stagger", "groups": "tp=4,dp=*"},
    ],
)
def test_unsupported_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(UsageError) as raised:
        simulated_profile(**options)
    assert raised.value.error_code == ErrorCode.UNSUPPORTED_OPTION


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (MEGATRON | {"target": 66}, "--target 66 does not fit --groups"),
        (MEGATRON | {"np": "8,10"}, "multiple of 4"),
        (MEGATRON | {"np": None, "target": 4}, "--target is 4: expected at least 8"),
        ({"plan": "pytorch-2.15", "groups": "megatron:tp=2,dp=4"}, "dp=32"),
        ({"inject": "rank=12:slow=10"}, "0 to 7"),
    ],
)
def test_sizes_that_do_not_fit_are_refused(options: dict[str, Any], says: str) -> None:
    with pytest.raises(UsageError, match=says):
        simulated_profile(**options)


def test_groups_from_a_file_are_refused(tmp_path: Path) -> None:
    (file := tmp_path / "groups.json").write_text('{"tp": [[0, 1], [2, 3]]}')
    with pytest.raises(UsageError, match="rank by rank"):
        parse_profile_spec({"groups": str(file)})


def test_a_late_rank_that_the_smallest_size_lacks_is_refused_with_that_size() -> None:
    spec = parse_profile_spec({"np": "8,16", "target": 64, "start_skew": "ranks:12=1s"})
    with pytest.raises(UsageError, match=r"^at 8 ranks, --start-skew"):
        check_profile(spec)
