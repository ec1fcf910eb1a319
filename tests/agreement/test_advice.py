"""The advice of `emucoll project` for small jobs."""

import json
import shlex
from pathlib import Path
from typing import Any

import msgspec
import pytest

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation import times
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.scaling.estimate.projection import designs, simulators
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans.releases import later_releases
from tests.agreement.advice import check_advice, full_run_s, parse_project

CLUSTER = "--cluster h100-roce-16k"
SHORT_QUEUE = f"--plan pytorch-2.13 -np 32 {CLUSTER}+somaxconn=16"


@pytest.fixture(autouse=True)
def _simulate_only_the_size_that_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(designs, "MIN_SIZES_TO_FIT", 1)
    monkeypatch.setattr(simulators, "MAX_RANKS_IN_PROCESS", 10_000)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (SHORT_QUEUE, "accept queue"),
        (f"--plan nccl-2.22.3 -np 32 {CLUSTER}", "NCCL 2.28.9"),
        (f"--plan nccl-2.30.7 -np 32 {CLUSTER} --uid-stagger-threshold 8", "stagger off"),
        (f"--plan pytorch-2.16 -np 16 {CLUSTER} --groups tp=4,dp=* --group-barrier on", "barrier"),
        (f"{SHORT_QUEUE} --start-skew ranks:31=500ms", "accept queue"),
    ],
    ids=["queue", "release", "stagger", "barrier", "skew"],
)
def test_advice_keeps_its_promise(options: str, expected: str) -> None:
    check_advice(options, expected)


@pytest.mark.ci
def test_early_ranks_begin_their_groups_without_the_late_ones() -> None:
    """If all began together, the projection would be 2 % too long, and so would miss savings."""
    options = f"--plan nccl-2.28.9 -np 64 {CLUSTER} --groups tp=8,dp=* --group-init new"
    (plan,) = project(parse_project(f"emucoll project {options} --draws 0"), detailed=False).plans
    simulated_s = full_run_s(f"emucoll run --world virtual {options}")
    assert plan.total_s == pytest.approx(simulated_s, rel=0.003)


def test_commands_carry_all_options(tmp_path: Path) -> None:
    """The second kind repeats the first in another order, and the third the default group."""
    path = tmp_path / "my groups.json"
    kinds = {"a": [[0, 1], [2, 3]], "b": [[3, 2], [0, 1]], "c": [[0, 1, 2, 3]], "d": [[0, 2]]}
    path.write_text(json.dumps(kinds))
    spec = parse_project(
        f"emucoll project --plan pytorch-2.13,ncclx -np 4 {CLUSTER} --draws 0 --seed 7 --no-nvls "
        f"--groups {shlex.quote(str(path))} --group-init first_use --ranks-per-host 1,3 "
        "--channels 3 --rank-order random --uid-stagger-rate 0.5 --out kept "
        "--start-skew normal:20us:5us"
    )
    (advice,) = (advice for advice in project(spec).advice if "merge the" in advice.change)
    assert "Use a instead of b.\nUse the default group instead of c." in advice.setting
    assert parse_project(advice.command) == msgspec.structs.replace(
        spec, plan=("pytorch-2.13",), used_groups=("a", "d"), out=None
    )
    assert advice.check is None, "run has no --rank-order"


def test_a_change_whose_simulation_fails_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_with_long_queue(resolved: Resolved, setting: Setting, **options: Any) -> RunResult:
        if setting.costs.somaxconn > 16:
            raise HarnessError("connections gave up")
        return run_on_cluster(resolved, setting, **options)

    monkeypatch.setattr(times, "run_on_cluster", fail_with_long_queue)
    result = project(parse_project(f"emucoll project {SHORT_QUEUE} --draws 0"))
    assert (result.ok, result.advice) == (True, [])


def test_advice_can_be_turned_off() -> None:
    command = f"emucoll project {SHORT_QUEUE} --draws 0"
    assert project(parse_project(f"{command} --no-advice")).advice == []
    assert project(parse_project(command), detailed=False).advice == []


def test_roots_need_a_plan_that_has_several() -> None:
    with pytest.raises(UsageError, match=r"a plan with \+multiroot"):
        project(parse_project(f"emucoll project --plan nccl-2.27.7 -np 8 {CLUSTER} --roots 2"))


def test_later_releases_stay_with_their_library() -> None:
    assert later_releases("pytorch")[:2] == ["pytorch-2.14", "pytorch-2.15"]
    assert later_releases("nccl-2.26.2")[:2] == ["nccl-2.27.7", "nccl-2.28.9"]
    assert later_releases("ncclx-2025") == later_releases("mine.toml") == []
