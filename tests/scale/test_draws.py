"""Bottlenecks that are drawn, none, one or two at once: the worst is named first, with its law; and
where there is none, none is named.
"""

import sys
import time
from pathlib import Path

import pytest

import tests.planted
from emucoll.harness.scaling.profile.findings import ranked_findings
from emucoll.harness.scaling.profile.run import profile, simulated_evidence
from emucoll.harness.scaling.profile.schema import Finding
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.plans.local import Extent, compiled
from tests.planted.draws import MEASURED, OWN, TARGET, Drawn, drawn, loop_of

pytestmark = pytest.mark.scale

PLANTED = str(Path(tests.planted.__file__).parent)
DRAWS, OVER_TCP = 200, 40
RIGHT, FALSE_ALARMS = 0.95, 0.05


@pytest.fixture(autouse=True)
def planted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(PLANTED)
    monkeypatch.setattr(sys, "path", [*sys.path, PLANTED])


def spec_of(seed: int, repeat: int = 1) -> ProfileSpec:
    return ProfileSpec(
        n=drawn(seed).sizes,
        target=TARGET,
        plan=f"draws:plan{seed}",
        repeat=repeat,
        steps=8,
        seed=seed,
        sample=False,
    )


def loop_iteration_s() -> float:
    """What an iteration of the planted loops takes on this machine, undisturbed."""
    count = 20_000_000
    work = loop_of(count)
    loop = compiled(work)(work.data(Extent(2, 1, 1)))
    took_s = []
    for _ in range(50):
        began = time.thread_time()
        loop(0)
        took_s.append(time.thread_time() - began)
    return min(took_s) / count


def is_right(what: Drawn, verdict: Finding | None) -> bool:
    """The worst of what was drawn, or of what the plan brings along where nothing was."""
    if verdict is None:
        return False
    if not what.bottlenecks:
        return (verdict.entity, verdict.phase) == OWN[what.plan]
    worst = what.bottlenecks[0]
    entity = "rank 5" if worst.kind == "slow rank" else "rank"
    return (
        (verdict.entity, verdict.phase) == (entity, worst.phase)
        and worst.law in verdict.laws
        and abs(verdict.at_target / worst.seconds - 1) < 0.5
    )


def shares(told: dict[int, Finding | None]) -> tuple[float, float]:
    """How often right where something was drawn, and how often an alarm where nothing was."""
    spoiled = {seed: told[seed] for seed in told if drawn(seed).bottlenecks}
    whole = {seed: told[seed] for seed in told if not drawn(seed).bottlenecks}
    wrong = [
        f"seed {seed}: {drawn(seed)}: {'nothing' if each is None else each.text}"
        for seed, each in told.items()
        if not is_right(drawn(seed), each)
    ]
    print("\n".join(wrong))
    right = sum(is_right(drawn(seed), each) for seed, each in spoiled.items()) / len(spoiled)
    alarms = sum(not is_right(drawn(seed), each) for seed, each in whole.items()) / len(whole)
    return right, alarms


@pytest.mark.timeout(3600)
def test_in_virtual_time(bounded_scale: bool) -> None:
    if bounded_scale:
        pytest.skip("eight minutes")
    told: dict[int, Finding | None] = {}
    for seed in range(DRAWS):
        spec = spec_of(seed)
        findings = ranked_findings(
            simulated_evidence(spec, find_cluster(spec.cluster, spec.target))
        )
        told[seed] = findings[0] if findings else None
    right, alarms = shares(told)
    assert right >= RIGHT
    assert alarms <= FALSE_ALARMS


@pytest.mark.timeout(5400)
def test_over_tcp(bounded_scale: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if bounded_scale:
        pytest.skip("forty minutes")
    monkeypatch.setenv(MEASURED, str(loop_iteration_s()))
    told: dict[int, Finding | None] = {}
    for seed in range(OVER_TCP):
        # Twice: on a shared machine a loop may be a third slower, for seconds.
        told[seed] = profile(spec_of(seed, repeat=2)).verdict
    right, alarms = shares(told)
    assert right >= RIGHT
    assert alarms <= FALSE_ALARMS
