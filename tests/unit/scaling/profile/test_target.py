"""A profile runs its target, and says what it has not seen."""

import ast
import re
from pathlib import Path

import psutil
import pytest

from emucoll.api import run, spec
from emucoll.guard import MEMORY_VARIABLE
from emucoll.harness.report.text import render_summary
from emucoll.harness.results.schema import RunFailed
from emucoll.harness.runtime.statements import Module
from emucoll.harness.scaling.estimate.child.branches import (
    describe_groups_not_run,
    find_branches,
)
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.trial import Request
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.target_flame_graph import target_svg
from tests.cli.command import is_sampled_run
from tests.unit.scaling.profile.small_profiles import profile_with_target, small_profile, source_at

PLANTED = "tests.planted.at_scale"
TARGET = 768


def profiled(name: str, target: int = TARGET, budget_s: float = 300) -> ProfileResult:
    result, _ = profile_with_target(target, budget_s, program=f"{PLANTED}:{name}")
    assert not [child for child in psutil.Process().children() if is_sampled_run(child.pid)]
    return result


def target_run_of(result: ProfileResult) -> SizeRun:
    assert result.target_run is not None
    return result.target_run


def summary_of(result: ProfileResult) -> str:
    return " ".join(render_summary(build_report(result)).split())


def blames(result: ProfileResult, name: str) -> bool:
    return result.verdict is not None and source_at(result.verdict.location).endswith(f"# {name}")


@pytest.mark.full
@pytest.mark.alone
def test_the_figures_are_those_of_an_ordinary_run() -> None:
    result = profiled("neighbour")
    options = {"program": f"{PLANTED}:neighbour", "world": "virtual", "cluster": "h100-roce-98k"}
    plain = run(spec(np=TARGET, **options))
    assert target_run_of(result).outcome == "finished"
    # A rank that is sampled while it computes is charged a few milliseconds.
    assert result.total_at_target_s == pytest.approx(plain.total_s, abs=0.02)
    requests = [figure for figure in result.figures if figure.resource == "requests"]
    assert all(figure.simulated_at_target for figure in requests)
    assert sum(figure.at_target or 0 for figure in requests) == 3 * TARGET  # SET, WAIT and GET
    assert {24, 101, TARGET} <= set(result.simulated_sizes)
    assert "target-not-played" not in {warning.code for warning in result.warnings}
    assert "limits" not in summary_of(result)


@pytest.mark.ci
def test_the_total_ends_with_the_last_rank() -> None:
    """emucoll then waits for the answer to each rank's last `set`, one rank after another."""
    options = {"program": f"{PLANTED}:only_sets", "world": "virtual", "cluster": "h100-roce-98k"}
    plain = run(spec(np=TARGET, **options))
    assert target_run_of(profiled("only_sets")).reached_s == pytest.approx(plain.total_s, abs=0.02)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "name", "call"),
    [
        ("formation", "bottlenecks:WaitsForAllHosts", "store.wait("),
        ("program", "causes:waits_for_all_hosts", "store.wait("),
        ("program", "causes:names_all_hosts", "store.multi_set("),
    ],
)
def test_the_stores_work_on_many_keys_belongs_to_the_line_that_sent_them(
    kind: str, name: str, call: str
) -> None:
    """The calls of other ranks wait behind it, and return first."""
    code = {kind: f"tests.planted.{name}"} | ({"allgather": "none"} if kind == "formation" else {})
    slow_keys = ProfileSpec(n=(8,), target=512, cluster="h100-roce-98k+lookup=1ms", **code)  # type: ignore[arg-type]
    seen = run_trial(slow_keys.question(), Request(n=512, max_cpu_s=60))
    longest = seen.causes[0]
    assert call in source_at(location_of(longest.cause.site.line))
    # Each of the 64 hosts names 64 keys, of which the first is free.
    assert longest.seconds == pytest.approx(64 * 63 * 1e-3, rel=0.05)


@pytest.mark.full
def test_a_cost_that_only_the_target_has_is_the_bottleneck() -> None:
    result = profiled("slow_above")
    assert result.verdict is not None and blames(result, "slow_above")
    assert result.verdict.at_target == pytest.approx(30, rel=0.02)


@pytest.mark.full
def test_the_same_holds_for_a_formation() -> None:
    result, _ = profile_with_target(TARGET, formation=f"{PLANTED}:SlowAbove", allgather="none")
    assert result.verdict is not None and blames(result, "SlowAbove")
    assert result.verdict.at_target == pytest.approx(30, rel=0.02)


@pytest.mark.ci
def test_a_projection_that_the_target_contradicts_is_not_shown() -> None:
    result = profiled("capped_stagger", target=1536)
    assert result.total_at_target_s == pytest.approx(0.256, abs=0.08)  # and not 1.5 s
    [sleep] = [finding for finding in result.findings if finding.phase == "program.sleep"]
    assert sleep.law != "n" and sleep.at_target is not None and sleep.at_target < 0.3


@pytest.mark.full
def test_the_start_of_a_handler_is_not_taken_for_code_that_only_large_jobs_run() -> None:
    result = profiled("check_in", target=3072)
    waits = [finding for finding in result.findings if finding.resource != "cpu"]
    assert waits and not any("far longer" in finding.text for finding in waits)


@pytest.mark.full
def test_an_exception_at_the_target_has_its_line_and_its_exit_code() -> None:
    result, failure = profile_with_target(TARGET, 300, program=f"{PLANTED}:overflow")
    assert isinstance(failure, RunFailed) and failure.result.exit_code == 1
    assert target_run_of(result).outcome == "failed"
    assert source_at(target_run_of(result).location).endswith("# overflow")
    assert result.verdict is not None


@pytest.mark.full
def test_a_timeout_at_the_target_comes_before_the_bottleneck() -> None:
    result, failure = profile_with_target(TARGET, 300, program=f"{PLANTED}:timeout")
    assert failure is None and result.ok and blames(result, "slow")
    [expired] = result.fails
    assert source_at(expired.location).endswith("# timeout") and not expired.is_projected
    assert summary_of(result).startswith("FAILS A job of 768 ranks would fail at")


@pytest.mark.full
def test_the_wait_for_a_task_that_has_failed_is_no_time_of_the_job() -> None:
    result = profiled("unretrieved_timeout")
    assert source_at(result.fails[0].location).endswith("# unretrieved_timeout")
    assert target_run_of(result).reached_s == pytest.approx(5, rel=0.05)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "target", "fails", "is_near"),
    [
        ("timeout", 98_304, True, False),
        ("timeout", 384, False, True),
        pytest.param("timeout", 192, False, False, marks=pytest.mark.full),
        ("caught_timeout", 98_304, False, False),
        pytest.param("short_waits", 98_304, False, False, marks=pytest.mark.full),
        pytest.param("growing_timeout", 98_304, False, False, marks=pytest.mark.full),
    ],
)
def test_projected_waits_are_compared_with_their_timeouts(
    name: str, target: int, fails: bool, is_near: bool
) -> None:
    result = small_profile(target, program=f"{PLANTED}:{name}")
    assert [source_at(each.location).endswith("# timeout") for each in result.fails] == [
        True
    ] * fails
    assert ("near-timeout" in {warning.code for warning in result.warnings}) == is_near


@pytest.mark.full
def test_a_slow_line_is_told_from_the_rest_of_its_loop() -> None:
    result = profiled("search_above")
    assert result.verdict is not None and blames(result, "search_above")
    assert (result.verdict.entity, result.verdict.resource) == ("rank 0", "cpu")


@pytest.mark.full
@pytest.mark.parametrize("name", ["never_ends", "stuck_in_c"])
def test_a_run_that_never_ends_names_its_line_and_gives_no_total(name: str) -> None:
    result, _ = profile_with_target(TARGET, 20, program=f"{PLANTED}:{name}")
    stopped = next(run for run in result.other_runs if run.outcome == "too-slow")
    assert not stopped.is_expected and target_run_of(result).outcome == "not-tried"
    assert source_at(stopped.location).endswith(f"# {name}")
    assert result.total_at_target_s is None and result.findings[0].location == stopped.location
    assert not result.ok
    if name == "never_ends":  # a process that is stuck in C code reports no times
        graph = target_svg(result) or ""
        assert 'data-lower-bound=""' in graph and f"{stopped.location}): at least" in graph


@pytest.mark.full
@pytest.mark.alone
def test_the_sizes_above_a_threshold_are_fitted() -> None:
    result = profiled("all_pairs_above", target=98_304, budget_s=60)
    assert result.verdict is not None and blames(result, "all_pairs_above")
    # Each get is two requests, which take the store 18 us to read and 5 us to answer.
    assert result.verdict.law == "n²"
    assert result.total_at_target_s == pytest.approx(12_288**2 * 2 * 23e-6, rel=0.5)


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "max_bytes"),
    [("hoards_above", 2**20), ("hoards_above", 2**29), ("hides_lack_of_memory", 2**29)],
)
def test_a_lack_of_memory_is_no_failure_of_the_job(
    monkeypatch: pytest.MonkeyPatch, name: str, max_bytes: int
) -> None:
    monkeypatch.setenv(MEMORY_VARIABLE, str(max_bytes / 2**30))
    result, failure = profile_with_target.__wrapped__(TARGET, program=f"{PLANTED}:{name}")
    assert (target_run_of(result).outcome, result.fails, failure) == ("not-tried", [], None)
    assert "of memory" in summary_of(result) and result.findings


@pytest.mark.full
def test_a_run_that_is_projected_not_to_fit_is_not_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(MEMORY_VARIABLE, "6")
    result, _ = profile_with_target(4096, program=f"{PLANTED}:hoards_for_each_peer")
    target_run = target_run_of(result)
    assert (target_run.outcome, result.fails) == ("not-tried", [])
    assert re.search(r"would need about 3\d\S* GiB", target_run.reason or "")


@pytest.mark.full
def test_a_size_with_a_partial_host_is_reported_and_fails_nothing() -> None:
    result = small_profile(program=f"{PLANTED}:needs_whole_hosts", max_size=128)
    outcomes = {each.n: each.outcome for each in result.other_runs}
    assert (outcomes[24], outcomes[101], outcomes[128]) == ("finished", "failed", "finished")
    assert result.ok and "The run of 101 ranks failed at" in summary_of(result)


@pytest.mark.full
def test_an_allgather_for_powers_of_two_fails_at_the_target() -> None:
    result, failure = profile_with_target(TARGET, allgather=f"{PLANTED}:doubling")
    assert isinstance(failure, RunFailed) and failure.result.exit_code == 1
    assert source_at(target_run_of(result).location).endswith("# doubling")


@pytest.mark.full
def test_a_branch_that_never_ran_is_in_the_verdict() -> None:
    result = small_profile(program=f"{PLANTED}:branches", max_size=128)
    [unseen] = result.unseen_branches  # rank 77 has not counted its lines, but has run
    assert "`world_size > 100000`" in unseen and unseen in summary_of(result)
    assert "The largest size that finished is 128 ranks" in summary_of(result)


@pytest.mark.parametrize(
    ("statement", "largest", "size"),
    [
        ("group, seat = divmod(rank, 2048)", 2048, "2,048"),
        ("group, seat = divmod(rank, 2048)", 4096, None),
        ("pod = comm.host // HOSTS_PER_POD", 512, "512"),
        ("port = 29500 + rank % 8", 128, None),
        ("shard = rank // 1_000_000", 128, None),
    ],
)
def test_groups_that_no_run_has_had_twice_are_named(
    statement: str, largest: int, size: str | None, tmp_path: Path
) -> None:
    (file := tmp_path / "job.py").write_text(f"HOSTS_PER_POD = 64\ndef main():\n {statement}")
    sentences = describe_groups_not_run({(str(file), 3)}, largest, 98_304, ranks_per_host=8)
    assert [f"groups of {size} ranks" in text for text in sentences] == [True] * bool(size)


@pytest.mark.parametrize(
    ("body", "conditions"),
    [
        ("if world_size > 9: a()", ["world_size > 9"]),
        ("if int(os.environ['GROUP_RANK']) == 9: a()", ["int(os.environ['GROUP_RANK']) == 9"]),
        ("racks = job.nranks // 64\n if racks > 9: a()", ["racks > 9"]),
        ("if len(members) > LIMIT: a()", ["len(members) > LIMIT"]),
        ("if rank < 9: return\n a()", ["rank < 9", "rank < 9"]),
        ("card = store.get(f'{rank}')\n if card: a()", []),
        ("if verbose: a()", []),
    ],
)
def test_branches_depend_on_the_size_or_the_rank(
    body: str, conditions: list[str], tmp_path: Path
) -> None:
    (tmp_path / "job.py").write_text(f"def main():\n {body}")
    branches = find_branches(Module(tmp_path / "job.py"))
    assert [ast.unparse(branch.owner.test) for branch in branches] == conditions
