"""Crashes, restarts and pauses of a program's ranks and of its store."""

import gc
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.spec.fault_parser import parse_injection
from tests.one_fork import run_options
from tests.planted.own_state import KINDS
from tests.unit.programs import recovery_samples as samples
from tests.unit.programs.test_programs import VIRTUAL, line_of

pytestmark = pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning")


def run(program: Callable[..., object], *faults: str, **options: object) -> api.RunResult:
    options = {"np": 3, "ranks_per_host": 1, **VIRTUAL, **options}
    return run_options(program=program, inject=list(faults), **options)


def assert_ok(result: api.RunResult) -> None:
    assert result.ok, result.error


@pytest.mark.full
@pytest.mark.parametrize("fault", ["rank=1:crash@5s", "host=1:dead@5s"])
def test_a_crashed_rank_runs_no_further_line(fault, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("TRACES", str(tmp_path))
    monkeypatch.setenv("EMUCOLL_DIRECT", str(tmp_path))
    result = run(samples.leaves_traces, fault)
    gc.collect()
    assert_ok(result)
    assert {file.name for file in tmp_path.iterdir()} == {
        "main-0",
        "thread-0",
        "main-2",
        "thread-2",
    }
    assert [(struck.fault, struck.at_s) for struck in result.recovery.faults] == [(fault, 5)]
    assert result.recovery.crashed_ranks == [1]
    assert result.recovery.seconds == pytest.approx(5, abs=0.01)


@pytest.mark.full
def test_nor_does_it_when_python_exits(tmp_path, repository, monkeypatch) -> None:
    monkeypatch.setenv("TRACES", str(tmp_path))
    monkeypatch.setenv("EMUCOLL_DIRECT", str(tmp_path))
    options = {"np": 2, "program": f"{samples.__name__}:leaves_traces", **VIRTUAL}
    code = f"from emucoll.api import *; assert run(spec(inject='rank=1:crash@5s', **{options})).ok"
    subprocess.run([sys.executable, "-c", code], cwd=repository, check=True)
    assert {file.name for file in tmp_path.iterdir()} == {"main-0", "thread-0"}


def test_a_restarted_rank_is_a_new_process() -> None:
    faults = "rank=1:crash@5s,back=1s", "rank=1:crash@return,back=2s"
    invariant = samples.only_rank_1_was_restarted_twice
    result = run(samples.reports_its_process, *faults, invariant=invariant)
    assert_ok(result)
    assert result.total_s == pytest.approx(5 + 1 + 10 + 2 + 10, abs=0.01)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("when", ["2.5s", "set"])
def test_a_pause_stops_all_threads_of_a_rank(when) -> None:
    fault = f"rank=1:pause@{when},back=7s"
    assert_ok(run(samples.ticks, fault, invariant=samples.only_rank_1_has_a_gap))


def test_a_paused_rank_reads_an_answer_that_came_after_its_timeout() -> None:
    assert_ok(run(samples.gets_a_late_key, "rank=1:pause@1s,back=10s"))
    assert run(samples.gets_a_late_key, "rank=1:pause@1s,back=3s").error.code == "timeout"


@pytest.mark.full
def test_a_fault_strikes_before_the_call_that_it_names() -> None:
    line = line_of(samples.counts_three_times, 'f"count/{rank}"')
    for call in ("add#3", f"tests/unit/programs/Recovery_samples.py:{line}#3"):
        invariant = samples.rank_1_counted_twice
        result = run(samples.counts_three_times, f"rank=1:crash@{call}", invariant=invariant)
        assert_ok(result)
        assert result.recovery.faults[0].location.endswith(f"recovery_samples.py:{line}")


def test_a_fault_whose_call_is_never_made_is_no_pass() -> None:
    result = run(samples.counts_three_times, "rank=1:crash@add#5")
    assert (result.exit_code, result.error.code) == (4, "undecided")


def test_a_job_without_survivors_is_no_pass() -> None:
    assert run(samples.ticks, "host=0:dead@1s", ranks_per_host=8).exit_code == 4


def test_a_hang_names_the_fault_and_the_last_calls() -> None:
    result = run(samples.polls_for_all, "rank=1:crash@set", deadline="20s")
    assert (result.exit_code, result.error.code) == (3, "hang")
    assert result.error.what.startswith("after rank 1 crashed, ")
    assert result.error.ranks == [0, 2]
    calls = {(call.rank, call.call.partition("(")[0]): call for call in result.recovery.last_calls}
    assert calls[1, "set"].outcome == "was not made"
    assert (calls[0, "check"].outcome, calls[0, "check"].repeats) == ("returned False", 80)


def test_a_store_comes_back_without_its_keys() -> None:
    fault, invariant = "store:crash@5s,back=8s", samples.all_lost_their_keys
    result = run(samples.reconnects, fault, invariant=invariant)
    assert_ok(result)
    assert result.total_s > 13


def test_a_client_gives_up_on_a_store_that_is_gone() -> None:
    result = run(samples.reconnects, "store:crash@5s")
    assert result.error.evidence.startswith("DistNetworkError: The client socket has timed out")


def test_a_paused_store_serves_new_clients_afterwards() -> None:
    fault = "store:pause@1s,back=30s"
    assert_ok(run(samples.times_a_call, fault, invariant=samples.all_waited_29_s))


def test_a_restarted_server_gets_its_port_again() -> None:
    fault = "rank=0:crash@5s,back=3s"
    assert_ok(run(samples.serves, fault, invariant=samples.clients_heard_both_servers))


@pytest.mark.parametrize(
    ("invariant", "exit_code"),
    [(samples.raises_its_own_error, 1), (samples.needs_rank_1, 2), (samples.returns_a_message, 2)],
)
def test_a_mistake_in_an_invariant_is_no_violation(invariant, exit_code) -> None:
    assert run(samples.ticks, "rank=1:crash@1s", invariant=invariant).exit_code == exit_code


@pytest.mark.parametrize(
    "text",
    [
        *("rank=1:crash@5s,back=0s", "rank=1:pause@2pc.py:7#3,back=0.5s", "rank=0:crash@return"),
        *("store:crash@5s", "store:pause@rank=2:compare_set#2,back=30s"),
    ],
)
def test_a_fault_is_written_as_it_is_read(text) -> None:
    assert str(parse_injection(text)) == text


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"inject": "rank=1:pause@5s"}, "a pause needs its length"),
        ({"inject": "rank=1:crash@sett"}, "one of the calls set, get"),
        ({"inject": "rank=1:crash@set#0"}, "counted from 1"),
        ({"inject": "store:crash@rank=9:set"}, "there is no rank 9"),
        ({"inject": "rank=1:crash@set", "program": None}, "needs --program"),
        ({"inject": "store:crash@1s", "program": samples.serves}, "gets no store"),
        ({"invariant": samples.ticks}, "a function with one argument"),
    ],
)
def test_impossible_faults_are_refused(options, cause) -> None:
    options = {"np": 3, "program": samples.ticks, **VIRTUAL, **options}
    with pytest.raises(UsageError, match=cause):
        api.spec(**{name: value for name, value in options.items() if value is not None})


def write_modules(folder: Path, monkeypatch: pytest.MonkeyPatch, **sources: str) -> None:
    folder.mkdir(exist_ok=True)
    for name, source in sources.items():
        (folder / f"{name}.py").write_text(source)
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(folder)


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_a_restart_resets_the_state_of_a_module(kind: str, tmp_path, monkeypatch) -> None:
    helper = f"state_in_{kind.replace(' ', '_')}"
    main = (
        f"from {helper} import get, put\ndef main(store, rank, world_size):\n"
        "    assert get() is None\n    put(rank)\n"
    )
    write_modules(tmp_path, monkeypatch, **{helper: KINDS[kind], f"uses_{helper}": main})
    result = run(f"uses_{helper}:main", "rank=1:crash@return,back=1s")
    assert_ok(result)
    assert len(result.recovery.faults) == 1


CHECKOUT = """
import logging, socket
class Logger(logging.Logger):
    def __init__(self):
        super().__init__("checkout")
        self.host = socket.gethostname()
LOGGER, USERS = Logger(), []
"""
USES_CHECKOUT = """
import {0}
def main(store, rank, world_size):
    {0}.USERS.append(rank)
    return len({0}.USERS)
def alone(counts):
    return set(counts.values()) == {{1}}
"""


@pytest.mark.full
def test_each_process_has_its_own_copy_of_a_checkout(tmp_path, monkeypatch) -> None:
    write_modules(tmp_path / "library", monkeypatch, a_checkout=CHECKOUT)
    write_modules(tmp_path / "job", monkeypatch, uses_checkout=USES_CHECKOUT.format("a_checkout"))
    fault = "rank=1:crash@return,back=1s"
    assert_ok(run("uses_checkout:main", fault, invariant="uses_checkout:alone"))
    assert_ok(run("uses_checkout:main", invariant="uses_checkout:alone"))


@pytest.mark.full
def test_a_profile_names_the_line_of_the_recovery_and_not_of_the_start_up() -> None:
    program = samples.recovers_after_a_slow_start
    result = api.profile(program=program, inject="rank=1:crash@wait,back=1s", max_np=256)
    line = line_of(program, 'store.get(f"address')
    assert result.verdict.location.endswith(f"recovery_samples.py:{line}")
