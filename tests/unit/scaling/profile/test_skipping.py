"""A run of the target skips what is too slow for all ranks, if that changes no message."""

import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from emucoll.harness.scaling.profile.causes.measure.observation import (
    Observation,
    SkippedStatement,
)
from emucoll.harness.scaling.profile.causes.measure.sampled import skipping
from emucoll.harness.scaling.profile.causes.measure.sampled.process import SampledRun
from emucoll.harness.scaling.profile.causes.measure.sampled.skipping import Skipper
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.size_runs import failure_location
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.target_flame_graph import target_svg
from tests.installed import CHECKOUT
from tests.planted.slow_statements import POD, TARGET
from tests.unit.scaling.profile.small_profiles import profile_with_target, source_at
from tests.unit.scaling.profile.test_target import summary_of

PLANTED = "tests.planted.slow_statements"
BUDGET_S = 30
full = pytest.mark.full


def observe(name: str, kind: str = "program") -> Observation:
    code = {kind: f"{PLANTED}:{name}"} | ({"allgather": "none"} if kind == "formation" else {})
    spec = ProfileSpec(n=(8, 16), target=TARGET, **code)  # type: ignore[arg-type]
    with SampledRun(spec, TARGET, BUDGET_S) as run:
        return run.wait(lambda cpu_s, _: cpu_s < BUDGET_S)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "name", "computing_s"),
    [
        ("program", "all_at_once", 1.0),
        pytest.param("program", "in_a_chain", 0.02 * TARGET, marks=full),
        pytest.param("program", "last_is_slower", 3.0, marks=full),
        pytest.param("formation", "Validates", 1.0, marks=full),
        ("allgather", "pods_in_a_chain", TARGET // POD - 1),
    ],
)
def test_the_job_takes_as_long_as_if_all_ranks_had_computed(
    kind: str, name: str, computing_s: float
) -> None:
    run = observe(name, kind)
    assert run.is_finished and run.skipping_ranks and len(run.timed_ranks) < 13
    assert TARGET - 1 in run.timed_ranks or name == "pods_in_a_chain"  # it does not compute there
    assert computing_s < run.reached_s < 1.2 * computing_s + 1.0  # the messages take 0.2 to 0.8 s
    longest = run.causes[0]
    assert longest.kind == "computation" and longest.seconds == pytest.approx(computing_s, rel=0.25)
    outermost, *_ = *longest.callers, longest.cause.site.line
    assert source_at(location_of(outermost)).endswith(f"# {name}")


@pytest.mark.ci
@pytest.mark.parametrize(
    "name",
    [
        "publishes_result",
        pytest.param("writes_files", marks=full),
        pytest.param("needs_result_only_at_target", marks=full),
    ],
)
def test_all_ranks_execute_a_statement_that_something_depends_on(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(CHECKOUT))
    monkeypatch.chdir(tmp_path)
    run = observe(name)
    skipped = [source_at(f"{file}:{line}") for file, line, *_ in run.skipping.statements]
    # The loop within `work` only passes the time, so nothing depends on that.
    assert run.is_finished and all("process_time" in source for source in skipped)


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", [pytest.param("raises_at_target", marks=full), "fails_after_skipping"]
)
def test_skipping_hides_no_failure(name: str) -> None:
    run = observe(name)
    assert run.ending == "failed" and run.error is not None and run.exit_code == 1
    assert source_at(failure_location(run.error)).endswith(f"# {name}")


@full
def test_a_profile_says_what_was_skipped() -> None:
    result, failure = profile_with_target(TARGET, BUDGET_S, allgather=f"{PLANTED}:pods_in_a_chain")
    assert failure is None and result.verdict is not None and result.target_run is not None
    assert source_at(result.verdict.callers[0]).endswith("# pods_in_a_chain")
    assert f"executed {result.target_run.skipped[0]}, and the others" in summary_of(result)
    assert "were charged that time" in summary_of(result)
    assert "pods_in_a_chain" in (target_svg(result) or "")


KILLED_PROFILE = """
import os, time, psutil
from emucoll.harness.scaling.profile.causes.measure.sampled.process import SampledRun
from emucoll.harness.scaling.profile.spec import ProfileSpec

def die_once_it_runs(cpu_s, status):
    if status.events:
        [child] = psutil.Process().children()
        print(child.pid, flush=True)
        # An answer that is still due would end the child, too, because nobody could read it.
        until_s = child.cpu_times().user + 0.5
        while child.cpu_times().user < until_s:
            time.sleep(0.01)
        os._exit(0)
    return True

spec = ProfileSpec(n=(8, 16), target=64, program="endless:main")
with SampledRun(spec, 64, 600) as run:
    run.wait(die_once_it_runs)
"""


@pytest.mark.ci
def test_a_sampled_run_ends_with_its_profile(tmp_path: Path) -> None:
    (tmp_path / "endless.py").write_text("def main(store, *_):\n while True: store.add('a', 1)\n")
    with (tmp_path / "pid").open("w") as output:
        command = [sys.executable, "-c", KILLED_PROFILE]
        subprocess.run(command, cwd=tmp_path, stdout=output, check=True)
    with suppress(psutil.NoSuchProcess):
        run = psutil.Process(int((tmp_path / "pid").read_text()))
        limit_s = run.cpu_times().user + 2
        try:
            # The run is no child of this process, so it may stay a zombie.
            while run.status() != psutil.STATUS_ZOMBIE:
                assert run.cpu_times().user < limit_s
                time.sleep(0.01)
        finally:
            run.kill()


@pytest.mark.ci
def test_a_probe_that_is_ended_in_a_loop_does_not_fail_its_rank(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The loop has no call, so Python handles each signal at the jump back to its start."""
    ranks = [0]
    signals_left = 0

    def on_signal(*_: object) -> None:
        nonlocal signals_left
        if sys._getframe(1).f_code is execute.__code__:
            signals_left -= 1
            skipper.end_long_probe()

    def execute() -> None:
        if skipper.enter(1, 0):
            with skipper:
                while signals_left > 0:
                    pass

    statements = [SkippedStatement(__file__, 1, 0, (), is_slow=True)]
    skipper = Skipper(statements, lambda: ranks[-1])
    monkeypatch.setattr(skipping, "users_stack", lambda frame: ())
    previous = signal.signal(signal.SIGPROF, on_signal)
    signal.setitimer(signal.ITIMER_PROF, 0.02, 0.02)
    try:
        for rank in (0, 1):  # the first one is timed, and the second is probed
            ranks.append(rank)
            signals_left = 20
            execute()
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous)
    assert skipper.timed_ranks[0] == 0 and not skipper.is_timing and not skipper.has_raised
