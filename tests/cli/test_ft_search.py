"""`emucoll ft fuzz --program`: what it finds, what it passes, and what it refuses."""

import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from emucoll.harness.report.progress import Progress
from emucoll.harness.report.text import render_full
from emucoll.harness.resilience.ft.program_search.report import build_search_report
from emucoll.harness.resilience.ft.program_search.search import search as search_program
from emucoll.harness.resilience.ft.search_spec import SearchSpec
from tests.cli.command import CHECKOUT, Commands, Ended

SAMPLES = "tests.unit.programs.recovery_samples"
AGREE = ("--invariant", "examples.election:agree")


@pytest.fixture
def emucoll(tmp_path: Path) -> Commands:
    return Commands(tmp_path)


def search(emucoll: Commands, program: str, *flags: object, np: int = 3) -> Ended:
    seeds = () if "--seeds" in flags else ("--seeds", 0)
    arguments = ("--program", program, "-np", np, *flags, *seeds, "--json")
    return emucoll("ft", "fuzz", *arguments, cwd=CHECKOUT)


def assert_replays(emucoll: Commands, violation: dict) -> None:
    replayed = emucoll(*shlex.split(violation["command"])[1:], "--json", cwd=CHECKOUT)
    assert replayed.error["what"] == violation["what"]
    assert replayed.document["recovery"] == violation["recovery"]


@pytest.mark.ci
def test_a_race_is_found_and_its_command_replays_it(emucoll: Commands) -> None:
    ended = search(emucoll, "examples.election:racy", *AGREE, "--faults", "pause", "--back", "1s")
    assert ended.exit_code == 1
    [violation] = ended.document["violations"]
    assert violation["command"].endswith("--inject rank=0:pause@election.py:15,back=1s")
    # Each rank checks, gets and returns, and the first one also sets.
    assert (ended.document["search"]["covered_points"], ended.document["schedules"]) == (10, 10)
    assert_replays(emucoll, violation)


@pytest.mark.full
def test_the_correct_version_survives_pairs_and_triples(emucoll: Commands) -> None:
    ended = search(emucoll, "examples.election:elect", *AGREE, "--seeds", 60)
    counts = [ended.document["search"][name] for name in ("singles", "pairs", "triples")]
    assert (ended.exit_code, counts) == (0, [6 * 5, 40, 20])


@pytest.mark.full
def test_a_restart_breaks_a_barrier_that_counts(emucoll: Commands) -> None:
    options = ("--faults", "restart,pause", "--back", "1s")
    ended = search(emucoll, f"{SAMPLES}:barrier_by_counter", *options)
    [violation] = ended.document["violations"]
    assert "left too early" in violation["error"]["evidence"]
    assert_replays(emucoll, violation)


@pytest.mark.full
def test_a_crash_hangs_a_barrier_whose_idle_polls_are_no_points(emucoll: Commands) -> None:
    ended = search(emucoll, f"{SAMPLES}:polls_for_all", "--faults", "crash", "--deadline", "20s")
    [violation] = ended.document["violations"]
    assert violation["error"]["code"] == "hang"
    # A set, a check that succeeds and a return for each rank; the first two also fail a check.
    assert (ended.document["search"]["points"], violation["schedules"]) == (3 * 3 + 2, 3)
    assert_replays(emucoll, violation)
    assert search(emucoll, f"{SAMPLES}:polls_for_all", "--faults", "restart,pause").exit_code == 0


@pytest.mark.full
def test_restarts_that_repeat_a_long_job_are_no_hang(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text("import time\ndef main(store, rank, n): time.sleep(6)\n")
    options = "--faults", "restart", "--back", "1s", "--deadline", "10s", "--seeds", 12
    command = "ft", "fuzz", "--program", "slow:main", "-np", 2
    ended = emucoll(*command, *options, "--json", cwd=tmp_path)
    assert ended.exit_code == 0
    assert ended.document["search"]["pairs"] > 0


TWO_FAULTS = """
import os
def main(store, rank, world_size):
    store.set("key", "1")
    assert os.environ["TORCHELASTIC_RESTART_COUNT"] != "2"
"""


@pytest.mark.full
def test_a_violation_that_needs_two_faults_is_shown_with_two(emucoll: Commands, tmp_path) -> None:
    (tmp_path / "twice.py").write_text(TWO_FAULTS)
    options = ("--program", "twice:main", "-np", 2, "--seeds", 90, "--json")
    [violation] = emucoll("ft", "fuzz", *options, cwd=tmp_path).document["violations"]
    assert violation["faults"] == violation["command"].count("crash@") == 2


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "cause"),
    [
        ("fails_at_once", "fails without any fault"),
        pytest.param("never_ends", "does not end", marks=pytest.mark.ci),
        pytest.param("flips_coins", "is not deterministic", marks=pytest.mark.ci),
        pytest.param("iterates_over_a_set", "is not deterministic", marks=pytest.mark.ci),
    ],
)
def test_a_program_that_cannot_be_searched_is_no_violation(
    emucoll: Commands, program, cause, monkeypatch
) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    ended = search(emucoll, f"{SAMPLES}:{program}")
    assert (ended.exit_code, ended.document["violations"]) == (2, [])
    assert cause in ended.error["what"]


@pytest.mark.full
def test_a_restart_resets_the_globals_of_its_rank(emucoll: Commands, tmp_path) -> None:
    source = "SEEN = []\ndef main(store, rank, n):\n    assert not SEEN\n    SEEN.append(rank)\n"
    source += "    store.set(str(rank), 'here')\n"
    (tmp_path / "stateful.py").write_text(source)
    options = ("ft", "fuzz", "--program", "stateful:main", "-np", 2, "--seeds", 0, "--json")
    assert emucoll(*options, cwd=tmp_path).exit_code == 0


@pytest.mark.full
def test_a_search_that_runs_out_of_time_is_no_pass(emucoll: Commands) -> None:
    began_s = time.monotonic()
    ended = search(emucoll, "examples.election:elect", "--budget", "1ms")
    assert 0.001 < ended.document["seconds"] < time.monotonic() - began_s
    assert (ended.exit_code, ended.document["search"]["covered_points"]) == (4, 0)


@pytest.mark.full
def test_a_schedule_that_takes_too_long_to_simulate_is_no_pass(emucoll: Commands) -> None:
    ended = search(emucoll, f"{SAMPLES}:spins_for_all", "--faults", "crash", np=2)
    assert (ended.exit_code, ended.document["search"]["undecided"]) == (4, 2)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--program examples.election:elect -np 3 --accept all", "expected the id"),
        ("--program examples.election:elect -np 3 --compare README.md", "expected the --json"),
        ("--script train.py -np 3 --faults crash", "does not apply to --script"),
        ("-np 3", "-np needs --program"),
        ("--program examples.election:elect", "needs the number of ranks"),
        ("--program examples.election:elect -np 3 --replicas 2", "does not apply to --program"),
        ("--program examples.election:elect -np 98304", "expected 2 to 64"),
        ("--program examples.election:elect -np 3 --faults kill", "there is no kind of fault"),
    ],
)
def test_wrong_options_are_refused(emucoll: Commands, arguments: str, cause: str) -> None:
    ended = emucoll("ft", "fuzz", *arguments.split(), "--json", cwd=CHECKOUT)
    assert ended.exit_code == 2 and cause in ended.error["what"]


PYTEST_FILE = """
import time
def racy(store, rank, world_size):
    time.sleep(0.1 * rank)
    if not store.check(["leader"]):
        store.set("leader", str(rank))
    return store.get("leader")
def agree(leaders):
    return len(set(leaders.values())) == 1
def test_crashes(emucoll):
    assert emucoll.fuzz(racy, np=2, invariant=agree, faults="crash", seeds=0).schedules == 7
def test_pauses(emucoll):
    emucoll.fuzz(racy, np=2, invariant=agree, faults=["pause"], seeds=0)
"""


@pytest.mark.full
def test_the_pytest_fixture_fails_with_a_command_that_replays(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_mine.py").write_text(PYTEST_FILE)
    # Where CI is set, pytest's short summary would repeat the whole message.
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rN"], cwd=tmp_path, capture_output=True, text=True
    )
    assert "1 failed, 1 passed" in done.stdout
    [command] = [line for line in done.stdout.splitlines() if "emucoll run -np" in line]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "EMUCOLL_HISTORY": "off"}
    replayed = subprocess.run(
        command, shell=True, cwd=tmp_path, env=environment, capture_output=True
    )
    assert replayed.returncode == 1


class _InterruptedAtAViolation(Progress):
    """Stands for a user who presses Ctrl-C as soon as the progress mentions a violation."""

    def step(self, stage: str, share: float, detail: str, *_: object, **__: object) -> None:
        if "violation" in detail:
            raise KeyboardInterrupt


@pytest.mark.full
def test_an_interrupted_search_reports_what_it_had_found(emucoll: Commands) -> None:
    spec = SearchSpec(program="examples.election:racy", nranks=3, invariant=AGREE[1])
    with pytest.raises(KeyboardInterrupt) as interruption:
        search_program(spec, _InterruptedAtAViolation(enabled=False))
    result = interruption.value.result
    assert "interrupted after 50 schedules" in render_full(build_search_report(result))
    assert emucoll(*shlex.split(result.violations[0].command)[1:], cwd=CHECKOUT).exit_code == 1


ENDINGS = "tests.unit.programs.ending_samples"
SAVES = """
import os, pathlib
def main(store, rank, world_size):
    step = pathlib.Path("step")
    if rank == 0:
        new = str(int(step.read_text()) + 1)
        step.write_text(new)
"""


@pytest.mark.full
def test_a_torn_file_is_found_accepted_and_seen_to_be_fixed(emucoll: Commands, tmp_path) -> None:
    def search_in(source: str, *flags: object) -> Ended:
        (tmp_path / "saves.py").write_text(source)
        options = "--program", "saves:main", "-np", 2, "--seeds", 0, "--faults", "restart"
        return emucoll("ft", "fuzz", *options, *flags, "--json", cwd=tmp_path)

    (tmp_path / "step").write_text("5")
    first = search_in(SAVES)
    (tmp_path / "first.json").write_text(first.out.decode(), encoding="utf-16")
    [violation] = first.document["violations"]
    assert violation["calls"] == ["write:saves.py:7"]
    assert emucoll(*shlex.split(violation["command"])[1:], cwd=tmp_path).exit_code == 1

    known = "--accept", violation["id"], "--compare", "first.json"
    moved = search_in(f"\n\n{SAVES}", *known)
    assert (moved.exit_code, moved.document["accepted"][0]["earlier_schedules"]) == (0, 2)
    assert search_in(f"{SAVES}        step.write_text(new)\n", *known).exit_code == 1
    atomic = 'pathlib.Path("new").write_text(new); os.replace("new", step)'
    fixed = search_in(SAVES.replace("step.write_text(new)", atomic), *known[2:])
    assert (fixed.exit_code, fixed.document["no_longer_found"]) == (0, [violation])
    assert (tmp_path / "step").read_text() == "5" and not (tmp_path / "new").exists()


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("program", "flags", "fault"),
    [
        ("has_a_broken_handler", (), "rank=0:term@sleep:"),
        ("expects_a_farewell", (), "rank=1:dead@"),
        ("trusts_a_sleep", ("--faults", "pause"), "back=110s"),
        ("adds_again", ("--faults", "store-pause"), "lost-reply@"),
    ],
)
def test_the_faults_follow_from_what_a_program_uses(
    emucoll: Commands, program, flags, fault
) -> None:
    violations = search(emucoll, f"{ENDINGS}:{program}", *flags, np=2).document["violations"]
    assert violations and fault in violations[0]["command"]


@pytest.mark.full
def test_a_timeout_is_no_violation_if_emucoll_has_chosen_to_outlast_it(emucoll: Commands) -> None:
    ended = search(emucoll, f"{ENDINGS}:gives_up", "--faults", "pause", np=2)
    assert (ended.exit_code, ended.document["search"]["timed_out"]) == (0, 2)


@pytest.mark.full
def test_a_pass_names_the_code_that_it_has_not_tested(emucoll: Commands) -> None:
    ended = search(emucoll, f"{ENDINGS}:has_untested_code", "--faults", "crash", np=2)
    branches, handler, subprocesses, *_ = ended.document["not_checked"]
    source = (CHECKOUT / "tests/unit/programs/ending_samples.py").read_text().splitlines()
    named = [source[int(line) - 1].strip() for line in re.findall(r":(\d+)", branches)]
    assert named == ["except RuntimeError:", "except FileNotFoundError:"]
    assert ended.exit_code == 0 and "SIGUSR1" in handler and "subprocesses" in subprocesses


AT_IMPORT = """
import atexit, json, os
journal = open("journal", "a", buffering=1)
atexit.register(os.remove, "journal")
def main(store, rank, world_size):
    entries = list(map(json.loads, open("journal")))
    print(json.dumps([rank]), file=journal)
"""


@pytest.mark.full
def test_what_an_import_opens_is_private_and_can_be_torn(emucoll: Commands, tmp_path) -> None:
    (tmp_path / "journaling.py").write_text(AT_IMPORT)
    (tmp_path / "journal").write_text("[]\n")
    options = "--program", "journaling:main", "-np", 2, "--seeds", 0, "--faults", "restart"
    [violation] = emucoll("ft", "fuzz", *options, "--json", cwd=tmp_path).document["violations"]
    assert violation["calls"] == ["half-write:journaling.py:7"]
    assert emucoll(*shlex.split(violation["command"])[1:], cwd=tmp_path).exit_code == 1
    assert (tmp_path / "journal").read_text() == "[]\n"
