"""From evidence to findings: noise does not outrank simulated time, but clear growth does."""

from dataclasses import replace

import msgspec
import numpy as np
import pytest

from emucoll.harness.results.analysis.curves import LINEAR, QUADRATIC
from emucoll.harness.results.schema import HotKey
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile import known_bottlenecks as known
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.costs import Costs, JobCost
from emucoll.harness.scaling.profile.emulated.phase_costs import Evidence, PhaseTimes, phase_costs
from emucoll.harness.scaling.profile.known_bottlenecks import (
    BottleneckQuery,
    find_bottleneck,
    ring_bottleneck,
)
from emucoll.harness.scaling.profile.measure import Metric, Series
from emucoll.harness.scaling.profile.phases import GROUPS, MERGED_GATHERS
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.simulate import Part, TimeBreakdown
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.tables import profile_tables
from emucoll.loading import find_plan
from emucoll.sim.path import What

SIZES = (16, 32, 64, 128, 256)
TARGET = 4096
RING = ("rank", "bootstrap.ring")


def evidence(series: Series, alone: str | None = None, ring_s: float = 1.0) -> Evidence:
    """A ring whose steps take as long as there are ranks, and what was measured."""
    spec = ProfileSpec(n=SIZES, target=TARGET, formation="tcpstore", allgather="ring")
    what: What = "steps"
    blames, seconds = {}, {}
    for n in (*SIZES, 1024, TARGET):
        seconds[n] = ring_s * n / TARGET
        stretch = PathSegment(
            who="rank 0", phase=RING[1], what=what, from_s=0.0, until_s=seconds[n]
        )
        owner = {} if alone is None else {RING: alone}
        blames[n] = TimeBreakdown(seconds[n], {Part(*RING, what): seconds[n]}, [stretch], owner)
    timed = PhaseTimes(*RING, seconds, {what: seconds[TARGET]})
    return Evidence(spec, series, [timed], blames, {RING[1]: "rings.py:7 in Ring.exchanges"})


def measured(values: dict[int, list[float]], *metric: str) -> Series:
    return {Metric(metric[0], metric[1], metric[2]): values}  # type: ignore[arg-type]


def profile_of(found: Evidence) -> ProfileResult:
    result = ProfileResult(ok=False, spec=found.spec)
    conclude(result, Costs(costs=list(phase_costs(found)), quantities=[], whole=found.whole))
    return result


def ranked_findings(found: Evidence) -> list[Finding]:
    return profile_of(found).findings


def first(series: Series) -> Finding:
    return ranked_findings(evidence(series))[0]


def test_a_simulated_phase_is_reported_with_its_source_location() -> None:
    finding = first({})
    assert (finding.entity, finding.phase, finding.law) == ("rank", "bootstrap.ring", "n")
    assert finding.share_at_target == 1.0
    assert finding.location == "rings.py:7 in Ring.exchanges"
    assert "The code is at rings.py:7" in finding.text


@pytest.mark.parametrize(
    ("phase", "extrapolated_size", "kind"),
    [
        (RING[1], None, "simulated"),
        (RING[1], TARGET, "projected"),
        ("groups.tp.bootstrap", None, "projected"),
    ],
)
def test_only_a_simulation_of_the_target_is_called_simulated(
    phase: str, extrapolated_size: int | None, kind: str
) -> None:
    seconds = {n: 1e-4 * n for n in (*SIZES, TARGET)}
    times = PhaseTimes("rank", phase, seconds, {}, extrapolated_size=extrapolated_size)
    time, spec = times.quantity(TARGET), evidence({}).spec
    result = ProfileResult(ok=False, spec=spec)
    conclude(result, Costs(costs=[JobCost(amount=time)], quantities=[time]))
    rows = [row for table in profile_tables(result, spec) if table for row in table.rows]
    assert [row[-1] for row in rows] == [kind, kind]
    for fit in (*result.findings, *result.figures):
        assert (fit.kind, fit.simulated_at_target) == ("simulated", kind == "simulated")


@pytest.mark.parametrize("seen", [0.75, 0.3])
def test_a_phase_partly_hidden_at_the_target_keeps_its_complexity(seen: float) -> None:
    """Somebody else is waited for meanwhile."""
    seconds = {n: 1e-4 * n for n in (*SIZES, 1024)} | {TARGET: 1e-4 * TARGET * seen}
    growth = PhaseTimes("store", "serve", seconds, {"bytes": 1.0}).quantity(TARGET).growth
    assert (growth.orders, growth.threshold) == ([LINEAR], TARGET)


def test_a_phase_that_rises_at_the_target_may_have_a_faster_term() -> None:
    seconds = {n: 1e-4 * n for n in (*SIZES, 1024)} | {TARGET: 1e-4 * TARGET * 1.5}
    growth = PhaseTimes("store", "serve", seconds, {"bytes": 1.0}).quantity(TARGET).growth
    assert (growth.orders, growth.threshold) == ([LINEAR, QUADRATIC], TARGET)


def test_an_extrapolated_size_is_not_fitted() -> None:
    seconds = {n: 1e-4 * n for n in (*SIZES, 1024)} | {TARGET: 2e-4 * TARGET}
    timed = PhaseTimes("store", "serve", seconds, {"bytes": 1.0}, extrapolated_size=TARGET)
    assert timed.quantity(TARGET).growth.law == "n"
    assert timed.quantity(TARGET).growth.exponent == pytest.approx((1.0, 1.0, 1.0))


@pytest.mark.parametrize(
    ("plan", "advises_both_ways"), [("nccl-2.22.3", True), ("nccl-2.30.7", False)]
)
def test_allgather_remedies_in_use_are_not_advised(plan: str, advises_both_ways: bool) -> None:
    fix = ring_bottleneck(find_plan(plan).gathers, 64).fix
    assert ("both directions" in fix) is advises_both_ways
    assert "fewer AllGathers" in fix and "each block's size" in fix


@pytest.mark.parametrize(
    ("plan", "nroots", "asked", "bottleneck"),
    [
        (
            "nccl-2.22.3",
            1,
            BottleneckQuery("rank", "bootstrap.delay", "wait", "sleep"),
            known.STAGGER,
        ),
        (
            "nccl-2.27.7",
            1,
            BottleneckQuery("rank", "bootstrap.delay", "wait", "sleep"),
            known.STAGGER_BY_RATE,
        ),
        ("nccl-2.27.7", 1, BottleneckQuery("root", "serve", "cpu"), known.ONE_ROOT),
        ("pytorch", 768, BottleneckQuery("root", "serve", "cpu"), known.SEVERAL_ROOTS),
        (
            "nccl-2.27.7",
            1,
            BottleneckQuery("rank", "allgathers.ring_check", "cpu"),
            known.RING_CHECK,
        ),
        ("nccl-2.28.9", 1, BottleneckQuery("rank", "allgathers.ring_check", "cpu"), None),
    ],
)
def test_other_remedies_in_use_are_not_advised(
    plan: str, nroots: int, asked: BottleneckQuery, bottleneck: known.Bottleneck | None
) -> None:
    assert find_bottleneck(asked, find_plan(plan), nroots) == bottleneck


def test_the_slowest_allgather_gives_location_and_advice() -> None:
    """A schedule's place and advice, not those of whichever comes last."""
    gathers = {"bootstrap.addresses": 0.97, "bootstrap.allgather": 0.03}
    seconds = {n: n / TARGET for n in (*SIZES, TARGET)}
    found = Evidence(
        ProfileSpec(n=SIZES, target=TARGET, formation="tcpstore", allgather="bruck"),
        {},
        [PhaseTimes("rank", MERGED_GATHERS, seconds, {"steps": 1.0}, gathers)],
        {n: TimeBreakdown(s, {}, []) for n, s in seconds.items()},
        {"bootstrap.addresses": "rings.py:7 in Ring", "bootstrap.allgather": "bruck.py:7 in Bruck"},
    )
    [finding] = ranked_findings(found)
    assert finding.location == "rings.py:7 in Ring"
    assert (finding.known_fix or "").startswith("Send in both directions")


@pytest.mark.ci
def test_noisy_cpu_does_not_outrank_simulated_time() -> None:
    draws = np.random.default_rng(3)
    for _ in range(20):
        noise = {n: [float(draws.uniform(0.0005, 0.002)) * n / 64] for n in SIZES}
        assert first(measured(noise, "root", "serve", "cpu")).phase == "bootstrap.ring"


def test_clearly_quadratic_cpu_outranks_simulated_time() -> None:
    draws = np.random.default_rng(3)
    clear = {n: (1e-6 * n**2 * draws.normal(1, 0.02, 3)).tolist() for n in SIZES}
    finding = first(measured(clear, "rank", "bootstrap.check", "cpu"))
    assert (finding.entity, finding.phase, finding.law) == ("rank", "bootstrap.check", "n²")
    assert finding.at_target_low is not None and finding.at_target_high is not None
    assert finding.at_target_low <= 1e-6 * TARGET**2 <= finding.at_target_high
    assert 0 < (finding.share_at_target or 0) < 1


@pytest.mark.parametrize(("times", "is_reported"), [(2.0, False), (4.0, True)])
def test_a_loop_that_is_declared_may_take_longer_here(times: float, is_reported: bool) -> None:
    """It is charged in virtual time, by a cluster's file, and this machine may be slower."""
    spec = ProfileSpec(n=SIZES, target=TARGET, plan="nccl-2.30.7")
    phase = "rest.same_process"
    loops = {n: [times * 1e-8 * n**2] * 3 for n in SIZES}
    seconds = {n: 1e-8 * n**2 for n in (*SIZES, TARGET)}
    played = PhaseTimes("rank", phase, seconds, {"cpu": 1.0})
    found = replace(
        evidence(measured(loops, "rank", phase, "cpu")), spec=spec, phase_times=[played]
    )
    assert ("measured" in {each.kind for each in ranked_findings(found)}) is is_reported


@pytest.mark.parametrize(("charged_s", "is_reported"), [(0.0, True), (0.3, True), (1.0, False)])
def test_a_server_off_the_path_is_reported_if_it_exceeds_its_simulated_cpu(
    charged_s: float, is_reported: bool
) -> None:
    """One rank is late, say: all that a store does is done by then, and on no path."""
    served = {n: [1e-3 * n] * 3 for n in SIZES}
    found = evidence(measured(served, "store", "serve", "cpu"))
    found.breakdowns[TARGET] = replace(found.at_target, served_s={"store": charged_s})
    assert ("store" in {each.entity for each in ranked_findings(found)}) is is_reported


def test_each_fitting_complexity_has_its_share() -> None:
    """And what it is for one rank, and for all that wait for it."""
    alike = {n: [1e-3 * n * np.log2(n) ** 0.5 * each for each in (0.7, 1, 1.3)] for n in SIZES}
    finding = first(measured(alike, "store", "serve", "cpu"))
    assert len(finding.laws) > 1
    assert list(finding.shares_by_law) == finding.laws
    for law, share in finding.shares_by_law.items():
        assert f"{share:.0%} for {law}" in finding.text
    assert finding.per_rank_at_target == finding.at_target
    assert finding.in_total_at_target == TARGET * finding.at_target
    assert "written in Python. Add --store torch" in finding.text


@pytest.mark.parametrize(
    ("seconds", "says"),
    [
        ({128: 1.0, 256: 2.0, TARGET: 900.0}, "too few sizes to be sure"),
        ({128: 0.0, 256: 0.0, 512: 0.0, 1024: 2.0, TARGET: 200.0}, "is 0 at most of the sizes"),
    ],
)
def test_the_text_explains_a_missing_complexity(seconds: dict[int, float], says: str) -> None:
    found = evidence({}, ring_s=seconds[TARGET])
    spec = msgspec.structs.replace(found.spec, n=tuple(sorted(seconds))[:-1])
    timed = PhaseTimes(*RING, seconds, {"steps": seconds[TARGET]})
    assert says in ranked_findings(replace(found, spec=spec, phase_times=[timed]))[0].text


def test_nearly_flat_cpu_is_reported_as_constant_first() -> None:
    """Up to the target, a logarithm of such a factor is hardly more than a constant."""
    flat = {n: [1e3 * (1 + 0.01 * np.log2(n)) * each for each in (0.9, 1, 1.1)] for n in SIZES}
    finding = first(measured(flat, "rank", "bootstrap.check", "cpu"))
    assert finding.laws[0] == "constant"
    assert finding.exponent == pytest.approx(0, abs=0.05)


def test_uncertain_excess_cpu_is_a_finding_and_shares_add_up() -> None:
    """It is in the whole of which all shares are."""
    values = {16: 7e-5, 32: 8e-5, 64: 1.9e-4, 128: 7.2e-4, 256: 1.8e-3}
    noisy = {n: [0.6 * value, 1.4 * value] for n, value in values.items()}
    findings = ranked_findings(evidence(measured(noisy, "rank", "bootstrap.poll", "cpu")))
    assert {each.phase for each in findings} == {"bootstrap.ring", "bootstrap.poll"}
    assert sum(each.share_at_target or 0.0 for each in findings) == pytest.approx(1.0)


def test_the_measured_cpu_of_groups_is_not_added_to_their_projected_time() -> None:
    busy = {n: [1e-3 * n] * 3 for n in SIZES}
    assert evidence(measured(busy, "rank", GROUPS, "cpu")).whole.value == 1.0


def test_a_cheap_server_is_no_finding() -> None:
    cheap = {n: [1e-7 * n] * 3 for n in SIZES}
    assert {
        each.entity for each in ranked_findings(evidence(measured(cheap, "store", "serve", "cpu")))
    } == {"rank"}


@pytest.mark.parametrize(
    ("requests", "bottleneck"),
    [
        ([2], known.STORE),
        ([256], known.HOT_KEY),
        ([256, 255, 3], known.HOT_KEY),
        ([256, 255, 255], known.MANY_KEYS),
        ([9000, 255, 255], known.POLLED_KEY),
    ],
)
def test_a_key_that_all_ask_for_is_named(requests: list[int], bottleneck: known.Bottleneck) -> None:
    busy = {n: [1e-3 * n] * 3 for n in SIZES}
    found = replace(
        evidence(measured(busy, "store", "serve", "cpu")),
        hot_keys=[
            HotKey(key=key, requests=times)
            for key, times in zip(("topology", "a", "b"), requests, strict=False)
        ],
    )
    finding, second = ranked_findings(found)
    assert (finding.phase, finding.known_fix) == ("serve", bottleneck.fix)
    count = f"At 256 ranks, 'topology' was requested {requests[0]:,} times."
    assert bottleneck.cause in finding.text and (count in finding.text) is (requests != [2])
    assert "topology" not in second.text


def test_memory_counts_by_what_a_rank_may_have() -> None:
    keeps = {n: [2e6 * n * n] * 2 for n in SIZES}  # 8 GB a rank at the target
    finding = first(measured(keeps, "rank", "all", "memory"))
    assert (finding.resource, finding.law, finding.share_at_target) == ("memory", "n²", None)
    assert finding.in_total_at_target == finding.at_target
    assert finding.per_rank_at_target == finding.at_target / TARGET
    fewer = {n: [2e6 * n] * 2 for n in SIZES}
    assert first(measured(fewer, "rank", "all", "memory")).phase == "bootstrap.ring"


def test_one_rank_is_named_where_it_is_the_same_at_every_size() -> None:
    finding = ranked_findings(evidence({}, alone="rank 7"))[0]
    assert finding.entity == "rank 7"
    assert "the time that rank 7 waits in the phase bootstrap.ring" in finding.text
    assert finding.cause == known.LATE_RANK.cause


def test_what_overtakes_the_verdict_is_named_too() -> None:
    loops = {n: [2e-8 * n**2] * 3 for n in SIZES}
    result = profile_of(evidence(measured(loops, "rank", "rest.loop", "cpu")))
    assert result.findings[0].phase == "bootstrap.ring"
    assert result.fastest_growing is not None and result.fastest_growing.phase == "rest.loop"
    assert profile_of(evidence({})).fastest_growing is None
