"""The decisions of a check, on the evidence that real checks have collected."""

import pytest
from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.report.text import render_summary
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.scaling.check.decide.decision import decide, next_runs
from emucoll.harness.scaling.check.explain.report import build_report
from emucoll.harness.scaling.check.schema import RULES, CheckResult
from tests.unit.scaling.check import recorded
from tests.unit.scaling.check.changes import CHANGES

CASES = {
    "program-readme": ("pass", "job-unchanged"),
    "program-harmless": ("pass", "bound"),
    "program-dead-branch": ("pass", "not-executed"),
    "program-one-more-request": ("pass", "constant-rise"),
    "program-forty-more-requests": ("fail", "constant-rise"),
    "program-more-sets-in-quick-check": ("fail", "bound"),
    "program-trade-off": ("pass", "constant-rise"),
    "program-requests-of-leaders": ("fail", "bound"),
    "program-stale-barrier": ("fail", "order"),
    "program-owner-leaves": ("fail", "order"),
    "program-late-rank": ("fail", "works"),
    "program-fix-of-quadratic": ("pass", "growth"),
    "program-overflow": ("fail", "works"),
    "program-remainder": ("fail", "works"),
    "program-short-host": ("fail", "works"),
    "program-whole-hosts": ("fail", "works"),
    "program-both-need-whole-hosts": ("pass", "bound"),
    "program-removed-cap": ("fail", "bound"),
    "program-cap-of-large-jobs": ("fail", "bound"),
    "program-received-bytes": ("fail", "growth"),
    "program-quadratic-loop": ("fail", "bound"),
    "program-unreached": ("inconclusive", "unreached-code"),
    "program-other-values": ("inconclusive", "differs-when-large"),
    "program-hashed-key": ("fail", "works"),
    "program-both-hash": ("inconclusive", "differs-in-processes"),
    "program-package-state": ("inconclusive", "differs-in-processes"),
    "program-polls": ("pass", "bound"),
    "program-hangs-over-sockets": ("inconclusive", "less-checked"),
    "program-both-too-slow": ("inconclusive", "no-projection"),
    "program-edge-of-budget": ("inconclusive", "unfinished-target"),
    "program-renamed": ("pass", "same-code"),
    "program-renamed-too-slow": ("inconclusive", "unfinished-target"),
    "program-late-root": ("pass", "bound"),
    "program-class-attribute": ("pass", "bound"),
    "program-exposed-computation": ("fail", "bound"),
    "program-interrupted": ("inconclusive", "interrupted"),
    "program-new": ("inconclusive", "nothing-compared"),
    "formation-stale-keys": ("fail", "works"),
    "allgather-host-of-one": ("fail", "works"),
    "allgather-resends": ("fail", "bound"),
    "allgather-chunks": ("fail", "bound"),
    "allgather-chunks-when-large": ("fail", "bound"),
    "allgather-flat-broadcast": ("fail", "bound"),
    "allgather-slower-lookup": ("fail", "bound"),
    "allgather-larger-steps": ("pass", "bound"),
    "allgather-improved": ("pass", "bound"),
    "allgather-fix-of-copying": ("pass", "bound"),
    "file-wrong-ring": ("fail", "works"),
    "file-baseline": ("fail", "bound"),
    "file-outdated-baseline": ("inconclusive", "outdated-baseline"),
    "script-prose": ("pass", "job-unchanged"),
    "script-seed-overflow": ("fail", "works"),
    "script-every-rank": ("fail", "bound"),
    "script-mkdir-all": ("fail", "bound"),
    "script-colliding-keys": ("fail", "works"),
    "script-memory": ("fail", "clear-value"),
    "script-projected-files": ("fail", "bound"),
    "script-stopped": ("fail", "bound"),
    "script-child-process": ("inconclusive", "unseen-work"),
    "script-deadline": ("inconclusive", "unfinished-run"),
    "library-crash": ("fail", "works"),
    "library-slow-root": ("fail", "measured"),
    "library-not-impersonated": ("pass", "clear-value"),
}
"""The right verdict of each case, and a rule that gives it."""


def test_each_rule_and_each_file_has_its_case() -> None:
    assert {rule for _, rule in CASES.values()} == RULES.keys()
    assert {file.name for file in recorded.FOLDER.iterdir()} == {f"{n}.json.xz" for n in CASES}


@pytest.mark.parametrize("name", CASES)
def test_verdict_and_rule(name: str) -> None:
    evidence, (verdict, rule) = recorded.load(name), CASES[name]
    found = decide(evidence)
    assert found.gates[0].verdict == verdict
    assert rule in {found.shortcut, *(gate.rule for gate in found.gates if gate.verdict == verdict)}
    assert all(gate.rule in RULES for gate in found.gates)
    assert (next_runs(evidence) is None) == (rule != "interrupted")
    assert evidence == recorded.load(name), "deciding has changed the evidence"


@pytest.mark.parametrize(
    ("name", "metric", "code"),
    [
        ("program-forty-more-requests", "ranks.requests", "store.add"),
        ("program-received-bytes", "store.bytes", "store.get('hosts')"),
        ("program-overflow", "target.failures", "bytes("),
        ("program-remainder", "target.failures", "rank // 512"),
        ("program-short-host", "failed", "LOCAL_RANK"),
        ("program-whole-hosts", "failed", "world_size % 8"),
        ("program-removed-cap", "target.waiting_s", "time.sleep"),
        ("program-quadratic-loop", "target.computation_s", "sum("),
        ("program-exposed-computation", "target.waiting_s", "sleep(rank / 100)"),
        ("allgather-host-of-one", "failed", "members[-1]"),
        ("allgather-chunks", "ranks.messages", "comm.send("),
        ("allgather-chunks-when-large", "allgather.messages", "comm.send("),
        ("allgather-flat-broadcast", "target.waiting_s", "comm.send(leader,"),
    ],
)
def test_a_failed_gate_names_the_planted_line(name: str, metric: str, code: str) -> None:
    gates = decide(recorded.load(name)).gates
    gate = next(gate for gate in gates if (gate.metric, gate.verdict) == (metric, "fail"))
    file, number = gate.location.split(":")
    assert file.endswith("mine.py")
    assert code in CHANGES[name].candidate.splitlines()[int(number) - 1]


@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("program-both-need-whole-hosts", "Both revisions fail with 101 ranks"),
        ("program-late-root", "times out if rank 0 starts a minute late"),
        ("program-fix-of-quadratic", "Only the candidate ran"),
    ],
)
def test_a_pass_says_what_it_has_not_compared(name: str, limit: str) -> None:
    assert any(limit in text for text in decide(recorded.load(name)).limits)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "name", ["program-one-more-request", "program-dead-branch", "script-prose"]
)
def test_a_pass_needs_each_of_its_runs(name: str) -> None:
    evidence = recorded.load(name)
    for dropped in evidence.observations:
        rest = [each for each in evidence.observations if each is not dropped]
        incomplete = replace(evidence, observations=rest)
        request = next_runs(incomplete)
        assert (request.commands, request.sides) == ((dropped.command,), (dropped.side,))
        assert decide(incomplete).gates[0].verdict == "inconclusive"


@pytest.mark.parametrize(
    ("name", "is_enough"), [("program-harmless", True), ("program-removed-cap", False)]
)
def test_a_kept_profile_cannot_fail_a_change(name: str, is_enough: bool) -> None:
    evidence = recorded.load(name)
    evidence.observations = [
        replace(each, is_kept=each.side == "base" and isinstance(each.command, tuple))
        for each in evidence.observations
    ]
    assert (next_runs(evidence) is None) == is_enough


@pytest.mark.parametrize("name", ["program-hashed-key", "program-both-hash"])
def test_a_hang_of_separate_processes_names_the_line_and_the_hash_seed(name: str) -> None:
    note = decide(recorded.load(name)).gates[0].note
    assert "mine.py:9" in note and "PYTHONHASHSEED" in note


def test_a_failure_of_both_sides_is_given_with_its_smallest_job() -> None:
    limits = decide(recorded.load("program-both-need-whole-hosts")).limits
    [limit] = (text for text in limits if "The smallest is" in text)
    assert "-np 1 " in limit and "AssertionError" in limit


def test_a_shorter_timeout_is_mentioned_without_a_skew() -> None:
    assert "--start-skew" in " ".join(decide(recorded.load("program-late-root")).limits)


def test_a_call_that_simulated_ranks_skip_is_named() -> None:
    note = decide(recorded.load("program-package-state")).gates[0].note
    assert "calls of get at mine.py:11 is 8 with separate processes" in note


@pytest.mark.parametrize(("seconds", "gaps"), [(25.0, []), (2.0, ["differs-in-processes"])])
def test_processes_that_finish_at_the_second_try_were_slow_or_have_a_race(
    seconds: float, gaps: list[str]
) -> None:
    evidence = recorded.load("program-hashed-key")
    in_base = next(seen for seen in reversed(evidence.observations) if seen.side == "base")
    evidence.observations = [
        replace(seen, result=in_base.result, seconds=seconds)
        if seen.command == in_base.command
        else seen
        for seen in evidence.observations
    ]
    found = decide(evidence)
    assert not found.has_failed and [rule for rule, _ in found.gaps] == gaps


@pytest.mark.parametrize("code", [ErrorCode.PROCESS_LOST, ErrorCode.HANG])
def test_processes_that_a_busy_machine_has_not_started_fail_no_change(code: ErrorCode) -> None:
    evidence = recorded.load("program-hashed-key")
    error = RunError(code=code, what="the store was lost", phase="launching")
    evidence.observations = [
        seen if seen.result.ok else replace(seen, result=replace(seen.result, error=error))
        for seen in evidence.observations
    ]
    found = decide(evidence)
    assert not found.has_failed and [rule for rule, _ in found.gaps] == ["less-checked"]


def test_a_computation_that_a_new_sleep_puts_on_the_critical_path_is_not_blamed() -> None:
    gates = decide(recorded.load("program-exposed-computation")).gates
    verdicts = {gate.metric: gate.verdict for gate in gates}
    assert (verdicts["target.waiting_s"], verdicts["target.computation_s"]) == ("fail", "pass")


def test_an_allgather_is_judged_by_its_own_bytes_and_time() -> None:
    """Each of 192 leaders sends 1 to 191 pods of 512 records, in place of one pod in each step."""
    gates = {gate.metric: gate for gate in decide(recorded.load("allgather-resends")).gates}
    failed = {metric for metric, gate in gates.items() if gate.verdict == "fail"}
    assert failed == {"allgather.bytes", "allgather_at_once_s"}
    more_bytes = gates["allgather.bytes"].candidate - gates["allgather.bytes"].base
    assert more_bytes == 192 * sum(range(191)) * 512 * 28


@pytest.mark.parametrize(
    ("name", "n", "steps"),
    [("allgather-chunks", 256, 8), ("allgather-chunks-when-large", 1024, 10)],
)
def test_the_verdict_names_the_send_that_is_split_into_chunks(
    name: str, n: int, steps: int
) -> None:
    """The first two steps have only 1 and 2 blocks to split. The others send 4 chunks."""
    evidence = recorded.load(name)
    gates = decide(evidence).gates
    result = CheckResult(ok=False, spec=evidence.spec, verdict="fail", gates=gates)
    text = " ".join(render_summary(build_report(result)).split())
    assert f"messages went from {n * steps:,} to {n * (1 + 2 + 4 * (steps - 2)):,}." in text
    assert "The largest change is at mine.py:12: await comm.send(" in text


def test_a_send_is_not_blamed_for_a_larger_rise_in_the_formation() -> None:
    evidence = recorded.load("allgather-chunks")
    for seen in evidence.observations:
        if seen.side == "candidate" and isinstance(seen.result, RunResult) and seen.result.ok:
            ranks = seen.result.work.ranks
            seen.result.work = replace(
                seen.result.work, ranks=replace(ranks, messages=10 * ranks.messages)
            )
    failed = [gate for gate in decide(evidence).gates if gate.verdict == "fail"]
    assert {(gate.metric, gate.location) for gate in failed} == {("ranks.messages", None)}


def test_a_slower_lookup_of_addresses_is_not_blamed_on_a_line_of_the_allgather() -> None:
    """The candidate's formation closes its connection, so each rank connects to the store again."""
    gates = {gate.metric: gate for gate in decide(recorded.load("allgather-slower-lookup")).gates}
    assert "asks the store for the addresses of its peers" in gates["target.waiting_s"].note


def test_a_pass_says_what_has_become_better_and_nothing_that_has_not_moved() -> None:
    evidence = recorded.load("allgather-improved")
    result = CheckResult(ok=True, spec=evidence.spec, verdict="pass", gates=decide(evidence).gates)
    text = " ".join(render_summary(build_report(result)).split())
    assert "better With 98,304 ranks, allgather" in text and "allgather_at_once_s went from" in text
    assert "allgather.bytes" not in text
