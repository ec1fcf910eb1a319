"""The profile of a program or a formation follows causes, and proves its verdict."""

from contextlib import chdir
from pathlib import Path

import pytest

from emucoll.errors import ErrorCode
from emucoll.harness.report.text import render_summary
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.wire.tcpstore import Op, Request
from tests.one_fork import run_options
from tests.planted import designs
from tests.unit.scaling.profile.small_profiles import profile_with_target, small_profile, source_at

CAUSES, FORMATIONS, CLUSTER = "tests.planted.causes", "tests.planted.bottlenecks", "h100-roce-98k"
ALLGATHERS = "tests.planted.slow_allgathers"
TARGET = 98_304
full = pytest.mark.full


def verdict_of(name: str, **sizes: int) -> Finding:
    result = small_profile(program=f"{CAUSES}:{name}", **sizes)
    assert result.verdict is not None, result.error and result.error.evidence
    assert source_at(result.verdict.location).endswith(f"# {name}"), result.verdict.text
    return result.verdict


def warning_codes(result: ProfileResult) -> set[str]:
    return {warning.code for warning in result.warnings}


def simulated_s(n: int, **code: str) -> float | None:
    """Return the time that the ordinary simulator gives."""
    return run_options(np=n, world="virtual", cluster=CLUSTER, **code).total_s


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "size", "law", "cause", "seconds"),
    [
        ("host_chain", 128, "n", "one after another", 0.01 * TARGET / 8),
        pytest.param("background_thread", 64, "constant", "does not depend", 30, marks=full),
        pytest.param("waits_for_all_keys", 64, "n²", "more keys", None, marks=full),
        pytest.param("long_upload", 256, "n", "keep the store busy", None, marks=full),
        pytest.param("race", 256, "n²", "race for one key", None, marks=full),
        pytest.param("timeout", 64, "constant", "timeout expires", 20, marks=full),
        pytest.param("slow_server", 2048, "n", "after another", 0.003 * TARGET, marks=full),
    ],
)
def test_verdict_has_the_line_the_growth_and_the_cause(
    name: str, size: int, law: str, cause: str, seconds: float | None
) -> None:
    verdict = verdict_of(name, max_size=size)
    assert verdict.law == law
    assert cause in str(verdict.cause)
    if seconds is not None:
        assert verdict.at_target == pytest.approx(seconds, rel=0.02)


@full
@pytest.mark.alone
@pytest.mark.parametrize(
    ("kind", "path", "size", "line", "cause"),
    [
        ("program", f"{CAUSES}:hidden_loop", 4096, "# hidden_loop", "Rank 3 alone"),
        ("program", f"{CAUSES}:loop_in_chain", 16_384, "# loop_in_chain", "one after another"),
        ("program", f"{CAUSES}:work_in_c", 1024, "# work_in_c", "computes here"),
        ("allgather", f"{ALLGATHERS}:plans_all_pairs", 4096, "# plans_all_pairs", "Rank 0 alone"),
        ("formation", f"{FORMATIONS}:BusyPolling", 4096, "flag", "computes"),
    ],
)
def test_a_measured_computation_is_named_with_its_line_and_its_cause(
    kind: str, path: str, size: int, line: str, cause: str
) -> None:
    """Noise decides whether the fit is certain enough for a verdict, so the study `measured-growth`
    judges that. A profile without a verdict has to give the same line as its reason.
    """
    code = {kind: path} | ({"allgather": "none"} if kind == "formation" else {})
    result = small_profile(max_size=size, **code)
    finding = result.verdict
    if finding is None:
        assert result.error is not None and result.error.code == ErrorCode.NO_BOTTLENECK
        reason = str(result.error.evidence)
        finding = next((cost for cost in result.findings if f" {cost.location} " in reason), None)
        assert finding is not None, reason
    assert line in source_at(finding.location), finding.text
    assert cause in str(finding.cause)


@full
def test_a_thread_that_outlasts_a_fixed_sleep_only_in_large_jobs_is_named() -> None:
    verdict = profile_with_target(8192, program=f"{CAUSES}:joined_thread")[0].verdict
    assert verdict is not None and source_at(verdict.location).endswith("# joined_thread")
    assert verdict.at_target == pytest.approx(8.192)


@pytest.mark.full
def test_a_poll_and_its_pause_each_get_their_cause(tmp_path: Path) -> None:
    (tmp_path / "polled_chain.py").write_text("""\
import time

def main(store, rank, n):
    while rank and not store.check([f"done/{rank - 1}"]):
        time.sleep(0.01)
    store.set(f"done/{rank}", "yes")
""")
    with chdir(tmp_path):
        findings = small_profile(max_size=64, program="polled_chain:main").findings
    causes = {finding.location: str(finding.cause) for finding in findings}
    assert "poll" in causes["polled_chain.py:4"] and "pause" in causes["polled_chain.py:5"]


@pytest.mark.full
def test_polls_that_saturate_the_store_do_not_hide_whom_they_wait_for(tmp_path: Path) -> None:
    (tmp_path / "busy_store.py").write_text("""\
import time

def main(store, rank, n):
    if rank == n // 2:
        time.sleep(0.2)
        store.set("index", "built")
    while not store.check(["index"]):
        time.sleep(0.002)
""")
    with chdir(tmp_path):
        verdict = profile_with_target(256, program="busy_store:main")[0].verdict
    assert verdict is not None and verdict.location == "busy_store.py:5"
    assert verdict.at_target == pytest.approx(0.2, rel=0.02)


@pytest.mark.full
def test_a_chain_through_a_polled_counter_takes_as_long_as_all_its_work(tmp_path: Path) -> None:
    (tmp_path / "counter_chain.py").write_text("""\
import time

def main(store, rank, n):
    while rank and not store.add(f"done/{rank - 1}", 0):
        time.sleep(0.05)
    time.sleep(1)
    store.add(f"done/{rank}", 1)
""")
    with chdir(tmp_path):
        verdict = small_profile(target=16, program="counter_chain:main").verdict
    assert verdict is not None and verdict.location == "counter_chain.py:6"
    assert verdict.at_target == pytest.approx(16, rel=0.02)


@full
def test_turns_of_groups_add_up() -> None:
    verdict = verdict_of("waves", max_size=2048)
    assert verdict.at_target == pytest.approx(2 * TARGET / 64, rel=0.02)
    assert "Groups of ranks" in str(verdict.cause)


@pytest.mark.full
def test_line_of_an_allgather_is_named() -> None:
    verdict = small_profile(max_size=4096, allgather=f"{ALLGATHERS}:one_root").verdict
    assert verdict is not None
    assert source_at(verdict.location).endswith("# one_root"), verdict.text
    assert verdict.law == "n²"
    assert "keep rank 0 busy" in str(verdict.cause)


@pytest.mark.full
def test_long_request_is_projected_as_the_store_parses_it() -> None:
    verdict = verdict_of("long_request", max_size=8192)
    assert (verdict.law, "4 KiB" in str(verdict.cause)) == ("n²", True)
    keys = tuple(f"place/{rank}".encode() for rank in range(TARGET))
    request = Request(Op.MULTI_SET, keys, (b"x" * 100,) * TARGET)
    batch = find_cluster(CLUSTER, TARGET).setting([0]).costs.batch
    assert verdict.at_target == pytest.approx(batch.store_s(request), rel=0.1)


@pytest.mark.full
def test_long_request_is_explained_in_the_runs_of_a_check_too() -> None:
    code = {"program": f"{CAUSES}:long_read", "explains": False}
    verdict = profile_with_target(32_768, **code)[0].verdict  # type: ignore[arg-type]
    assert verdict is not None
    assert source_at(verdict.location).endswith("# long_read")
    assert "4 KiB" in str(verdict.cause)


@pytest.mark.ci
@pytest.mark.alone
def test_small_target_has_a_critical_path_as_long_as_its_ordinary_simulation() -> None:
    program = f"{CAUSES}:long_read"
    spec = ProfileSpec(n=(8, 16), target=512, budget_s=3600, chooses_sizes=True, program=program)
    result = ProfileResult(ok=False, spec=spec)
    follow_causes(result, spec, find_cluster(spec.cluster, 512), lambda *_: None)
    expected_s = simulated_s(512, program=program)
    assert result.critical_path[-1].until_s == pytest.approx(expected_s, rel=0.05)


@pytest.mark.full
def test_chain_is_projected_as_the_ordinary_simulator_runs_it() -> None:
    result = small_profile(program=f"{CAUSES}:chain", target=512)
    assert "chain" in str(verdict_of("chain", target=512).cause)
    assert result.total_at_target_s == pytest.approx(
        simulated_s(512, program=f"{CAUSES}:chain"), rel=0.05
    )
    assert sum(stack.seconds for stack in result.stacks_at_target) == pytest.approx(
        result.total_at_target_s
    )


@pytest.mark.ci
def test_holder_of_a_lock_is_blamed_and_not_its_waiters() -> None:
    verdict = verdict_of("spin_lock", target=16)
    assert "holds the lock" in str(verdict.cause)
    assert verdict.confirmed
    assert verdict.at_target == pytest.approx(16 * 0.03)
    assert verdict.experiment is not None
    assert verdict.experiment.with_s == pytest.approx(
        simulated_s(16, program=f"{CAUSES}:spin_lock"), rel=0.02
    )


@full
def test_polling_gets_its_line_but_no_figure() -> None:
    verdict = verdict_of("polling", max_size=1024)
    assert (verdict.at_target, verdict.saves_s) == (None, None)
    assert small_profile(program=f"{CAUSES}:polling", max_size=1024).total_at_target_s is None


@pytest.mark.ci
def test_memory_that_does_not_fit_comes_before_time() -> None:
    verdict = verdict_of("large_table", max_size=64)
    assert verdict.resource == "memory"
    assert verdict.per_rank_at_target == pytest.approx(64 * TARGET**2, rel=0.05)


@full
def test_two_costs_that_hide_each_other_are_both_named() -> None:
    verdict = verdict_of("two_sleepers", target=2048, max_size=2048)
    assert source_at(verdict.hides).endswith("# hidden by two_sleepers")
    assert verdict.saves_s == pytest.approx(0.00001 * 2048, rel=0.2)


@full
def test_program_with_its_own_tracer_keeps_its_waits() -> None:
    assert verdict_of("own_tracer").law == "n"
    assert "memory-not-measured" in warning_codes(small_profile(program=f"{CAUSES}:own_tracer"))


@full
def test_program_that_is_not_deterministic_is_warned_of() -> None:
    result = small_profile(program=f"{CAUSES}:not_deterministic")
    assert "not-deterministic" in warning_codes(result)


@full
def test_growth_that_fits_no_curve_is_undecided() -> None:
    result = small_profile(program=f"{CAUSES}:erratic", max_size=64)
    assert (result.ok, result.verdict) == (False, None)
    assert result.error is not None
    assert result.error.code == ErrorCode.NO_BOTTLENECK


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "resource"),
    [
        ("large_values", "bytes"),
        ("all_read_all", "requests"),
        ("reconnects", "connections"),
    ],
)
def test_busy_server_is_described_by_the_count_of_its_line(name: str, resource: str) -> None:
    result = small_profile(program=f"tests.planted.programs:{name}", max_size=64)
    verdict = result.verdict
    assert verdict is not None, result.error and result.error.evidence
    assert source_at(verdict.location).endswith(f"# {name}")
    assert (verdict.resource, verdict.law) == (resource, "n²"), verdict.text
    if name == "all_read_all":
        assert verdict.at_target == 2 * TARGET**2  # a get is a WAIT and a GET


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "size", "code", "law"),
    [
        pytest.param("FixedStagger", 32, "sleep(STAGGER_S", "n", marks=pytest.mark.ci),
        pytest.param("SlowRank", 32, "sleep(SLOW_S", "constant", marks=pytest.mark.ci),
        pytest.param("StoreBarrier", 1024, "store.add(key, 0)", "none fits", marks=full),
    ],
)
def test_line_of_a_formation_is_named(name: str, size: int, code: str, law: str) -> None:
    formation = f"{FORMATIONS}:{name}"
    result = small_profile(max_size=size, formation=formation, allgather="none")
    verdict = result.verdict
    assert verdict is not None, result.error and result.error.evidence
    assert code in source_at(verdict.location)
    assert verdict.law == law


@full
def test_one_growing_request_of_a_formation_is_not_taken_for_many() -> None:
    code = {"formation": f"{FORMATIONS}:WaitsForAllHosts", "allgather": "none"}
    result = small_profile(max_size=24_576, **code)
    verdict = result.verdict
    assert verdict is not None and max(result.simulated_sizes) == 24_576
    assert "store.wait(" in source_at(verdict.location)
    assert "more keys" in verdict.cause and "4 KiB" in verdict.cause
    assert "multi_get" not in verdict.known_fix
    # 12,288 hosts send 12,288 keys each, which the store parses about 36 times in 120 ns. That
    # takes 11 minutes, and the advised `run` would give up after 10.
    assert "--deadline 1h" in render_summary(build_report(result))


@full
@pytest.mark.parametrize("seed", [1, 3, 6])
def test_a_generated_design_gets_its_line_and_the_total_of_a_full_run(
    seed: int, tmp_path: Path
) -> None:
    made = designs.design(seed)
    truth = designs.run_in_full(made, tmp_path, target=2048)
    result = designs.profile(made, tmp_path, budget_s=60, target=2048)
    assert designs.grade(made, truth, result)[:2] == (True, True), result["verdict"]


@pytest.mark.full
def test_the_connections_to_the_store_can_be_removed_like_a_line() -> None:
    findings = profile_with_target(512, program="tests.planted.at_scale:only_sets")[0].findings
    [connecting] = [finding for finding in findings if finding.resource == "connections"]
    assert connecting.confirmed and connecting.experiment is not None
    assert connecting.experiment.without_s < 0.7 * connecting.experiment.with_s
