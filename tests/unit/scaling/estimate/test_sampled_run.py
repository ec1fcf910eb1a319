"""A sampled run charges each rank its computation, and does not outlive its command."""

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.ladder import Ladder
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.trial import Request, Trial
from emucoll.harness.scaling.profile.spec import ProfileSpec
from tests.planted.slow_statements import POD, TARGET
from tests.unit.scaling.profile.small_profiles import source_at

PLANTED = "tests.planted.slow_statements"
BUDGET_S = 30
full = pytest.mark.full


def observe(name: str, kind: str = "program") -> Trial:
    code = {kind: f"{PLANTED}:{name}"} | ({"allgather": "none"} if kind == "formation" else {})
    spec = ProfileSpec(n=(8, 16), target=TARGET, **code)  # type: ignore[arg-type]
    return run_trial(spec.question(), Request(n=TARGET, max_cpu_s=BUDGET_S))


@pytest.mark.ci
@pytest.mark.alone  # on busy cores, the slowest of the ranks is charged too much
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "name", "computing_s"),
    [
        ("program", "all_at_once", 0.2),
        pytest.param("program", "in_a_chain", 0.1 * TARGET, marks=full),
        pytest.param("program", "last_is_slower", 1.0, marks=full),
        pytest.param("formation", "Validates", 0.2, marks=full),
        ("allgather", "pods_in_a_chain", 0.5 * (TARGET // POD - 1)),
    ],
)
def test_the_job_waits_for_the_computation_on_its_critical_path(
    kind: str, name: str, computing_s: float
) -> None:
    run = observe(name, kind)
    assert run.is_finished and 0.75 * computing_s < run.reached_s < 1.25 * computing_s + 0.1
    longest = run.causes[0]
    assert longest.kind == "computation" and longest.seconds == pytest.approx(computing_s, rel=0.25)
    outermost, *_ = *longest.callers, longest.cause.site.line
    assert source_at(location_of(outermost)).endswith(f"# {name}")


SLOW_TO_IMPORT = """
import os, sys, time

# Like the import of a package, this takes its time only once in a process.
until_s = time.process_time() + float(os.environ["IMPORT_S"])
while not hasattr(sys, "has_package") and time.process_time() < until_s:
    pass
sys.has_package = True

def main(store, rank, world_size):
    store.add("arrived", 1)
"""


@pytest.mark.ci
@pytest.mark.parametrize(("import_s", "ending"), [(1, "finished"), (60, "stopped")])
def test_the_import_of_the_code_counts_as_the_start_of_a_run(
    import_s: float, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = f"slow_to_import_{import_s}"
    (tmp_path / f"{module}.py").write_text(SLOW_TO_IMPORT)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("IMPORT_S", str(import_s))
    # A package that this process has already imported takes its time only in the run's process.
    monkeypatch.setattr(sys, "has_package", True, raising=False)
    question = ProfileSpec(n=(8, 16), target=64, program=f"{module}:main").question()
    run = run_trial(question, Request(n=64, max_cpu_s=BUDGET_S if ending == "finished" else 4))
    assert run.ending == ending and 1 < run.start_s <= run.cpu_s
    assert run.running_s < run.start_s
    assert not Ladder(question, [run]).is_surprise(run)
    is_at_import = bool(run.busy) and "while not" in source_at(location_of(run.busy[-1]))
    assert not (is_at_import and run.is_finished)


KILLED_PROFILE = """
import os, time, psutil
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.trial import Request
from emucoll.harness.scaling.profile.spec import ProfileSpec

def die_once_it_runs(cpu_s, status):
    if status.events:
        [child] = (p for p in psutil.Process().children() if run_trial.__module__ in p.cmdline())
        print(child.pid, flush=True)
        # An answer that is still due would end the child, too, because nobody could read it.
        until_s = child.cpu_times().user + 0.5
        while child.cpu_times().user < until_s:
            time.sleep(0.01)
        os._exit(0)

spec = ProfileSpec(n=(8, 16), target=64, program="endless:main")
run_trial(spec.question(), Request(n=64, max_cpu_s=600), die_once_it_runs)
"""


@pytest.mark.full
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
