"""The flame graph of a built-in workload, and the remedies that are simulated for it."""

import shlex
from functools import cache
from typing import Any

import pytest

from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.emulated.profiler import collect_costs, simulated_evidence
from emucoll.harness.scaling.profile.emulated.remedies import try_remedies
from emucoll.harness.scaling.profile.options import parse_profile_spec
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, check_profile
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.cases import in_full_tier

TARGET = 2048


def spec_of(**options: Any) -> ProfileSpec:
    return ProfileSpec(n=(32, 64, 128, 256), target=TARGET, **options)


@cache
def simulated(**options: Any) -> ProfileResult:
    spec = spec_of(**options)
    check_profile(spec)
    result, cluster = ProfileResult(ok=False, spec=spec), find_cluster(spec.cluster, TARGET)
    conclude(result, collect_costs(result, simulated_evidence(spec, cluster), cluster, {}))
    return result


def statements(result: ProfileResult) -> dict[str, str]:
    return {statement.label: statement.text for statement in build_report(result).verdict}


@pytest.mark.ci
def test_the_widest_leaf_of_nccl_2_22_is_its_sleep_of_a_millisecond_for_each_rank() -> None:
    result = simulated(plan="nccl-2.22.3")
    widest = max(result.stacks_at_target, key=lambda stack: stack.seconds)
    function = "bootstrapInit (src/bootstrap.cc)"
    assert widest.frames == ["bootstrap", "bootstrap.delay", function, "sleep"]
    assert widest.seconds == pytest.approx((TARGET - 1) / 1000, rel=1e-4)
    assert "bootstrapInit" in statements(result)["code"]


@pytest.mark.ci
def test_the_bars_with_the_name_of_a_finding_have_its_time() -> None:
    result = simulated(plan="nccl-2.22.3")
    assert {"AllGathers", "serve"} <= {finding.phase for finding in result.findings}
    for finding in result.findings:
        bars = (stack for stack in result.stacks_at_target if finding.phase in stack.frames[1])
        assert sum(bar.seconds for bar in bars) == pytest.approx(finding.at_target, rel=0.01)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "options",
    [
        *({"plan": plan} for plan in ("nccl-2.22.3", "nccl-2.28.9")),
        *in_full_tier({"plan": "ncclx-2025"}, {"plan": "pytorch-2.13"}),
        *({"formation": formation} for formation in ("nccl-root", "tcpstore")),
    ],
    ids=lambda options: next(iter(options.values())),
)
def test_the_graph_has_the_total_and_the_bottleneck(options: dict[str, str]) -> None:
    result = simulated(**options)
    stacks = result.stacks_at_target
    assert sum(stack.seconds for stack in stacks) == pytest.approx(result.critical_path[-1].until_s)
    assert all(len(stack.frames) == 4 for stack in stacks)
    assert result.verdict is not None
    marked_s = sum(stack.seconds for stack in stacks if stack.is_bottleneck)
    assert marked_s == pytest.approx(result.verdict.at_target)
    widest = max(stacks, key=lambda stack: stack.seconds)
    assert widest.is_bottleneck != ("divided among" in statements(result).get("graph", ""))


def test_max_np_leaves_the_target_of_a_plan_to_a_projection() -> None:
    result = simulated(plan="nccl-2.28.9", max_np=512)
    assert max(n for figure in result.figures for n in figure.sizes) == 512
    assert "--max-np" in statements(result)["limits"]


def test_sizes_below_the_stagger_give_no_verdict_and_no_total() -> None:
    result = simulated(plan="nccl-2.28.9", max_np=256)  # NCCL_UID_STAGGER_THRESHOLD is 256
    assert (result.verdict, result.total_at_target_s, result.stacks_at_target) == (None, None, [])
    assert result.error is not None and "--max-np" in str(result.error.next)


@pytest.mark.parametrize("plan", ["nccl-2.22.3", "nccl-2.22", "nccl-2.27.3+multiroot"])
def test_any_name_of_a_release_gets_the_quick_defaults(plan: str) -> None:
    spec = parse_profile_spec({"plan": plan})
    assert (max(spec.n), spec.repeat, spec.steps, spec.sample) == (512, 1, 8, False)


@pytest.mark.ci
def test_a_remedy_saves_what_a_profile_of_the_changed_job_shows() -> None:
    options = {"formation": "nccl-root", "allgather": "ring"}
    before_s, tried = simulated(**options).total_at_target_s, []
    for advice in try_remedies(spec_of(**options)):
        words = shlex.split(advice.command)
        changed = {name: words[words.index(f"--{name}") + 1] for name in options}
        if changed != options:
            after_s = simulated(**changed).total_at_target_s
            assert before_s and after_s and advice.saves_s == pytest.approx(before_s - after_s)
            tried.append(changed["allgather"])
    assert "ring-bidir-headerless" in tried
    assert "ring-bidir" not in tried  # NCCL's own two-way ring is slower
