"""Plans with no, one or two random bottlenecks: `profile` names the worst first, with its growth,
and raises no alarm where there is none.

The tests are the first samples of the study `bottlenecks-simulated`. The study
`bottlenecks-sockets` measures the same plans.
"""

import time

import pytest

from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.emulated.profiler import collect_costs, simulated_evidence
from emucoll.harness.scaling.profile.run import profile
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.plans.local import Extent, compiled
from tests.planted.draws import MEASURED, OWN, TARGET, Drawn, drawn, loop_of

pytestmark = pytest.mark.ci


def spec_of(seed: int, repeat: int = 1) -> ProfileSpec:
    return ProfileSpec(
        n=drawn(seed).sizes,
        target=TARGET,
        plan=f"tests.planted.draws:plan{seed}",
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


def simulated_verdict(seed: int) -> Finding | None:
    spec = spec_of(seed)
    result, cluster = ProfileResult(ok=False, spec=spec), find_cluster(spec.cluster, spec.target)
    conclude(result, collect_costs(result, simulated_evidence(spec, cluster), cluster, {}))
    return result.verdict


def measured_verdict(seed: int) -> Finding | None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(MEASURED, str(loop_iteration_s()))
        # Twice: on a shared machine a loop may be a third slower, for seconds.
        return profile(spec_of(seed, repeat=2)).verdict


@pytest.mark.full
@pytest.mark.parametrize("seed", range(5))
def test_simulations_name_the_worst_bottleneck(seed: int) -> None:
    verdict = simulated_verdict(seed)
    assert is_right(drawn(seed), verdict), (drawn(seed), verdict)
