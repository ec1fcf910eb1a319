"""Store programs as ranks: what they see, what is counted, and how their failures are reported."""

import datetime
import inspect
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable

import pytest

from emucoll import api
from emucoll.programs import watchdog
from emucoll.programs.process import NotEmulated
from tests.in_this_process import run_here
from tests.one_fork import run_options
from tests.unit.programs import samples

VIRTUAL = {"world": "virtual", "cluster": "ethernet-64"}
in_both_worlds = pytest.mark.parametrize(
    "world", [pytest.param(VIRTUAL, id="virtual"), pytest.param({"workers": 2}, id="sockets")]
)


@pytest.fixture(autouse=True)
def in_the_checkout(repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(repository)  # workers import the samples from the working folder


def run(function: Callable[..., object], np: int = 4, **options: object) -> api.RunResult:
    return run_options(np=np, program=f"{samples.__name__}:{function.__name__}", **options)


def line_of(function: Callable[..., object], text: str) -> int:
    lines, first = inspect.getsourcelines(function)
    return first + next(index for index, line in enumerate(lines) if text in line)


def warnings_of(result: api.RunResult) -> dict[str, str]:
    assert result.ok, result.error
    return {warning.code: warning.text for warning in result.warnings}


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_only_the_programs_requests_are_counted(world) -> None:
    result = run(samples.barrier, np=9, **world)
    assert not warnings_of(result) and result.formation is None
    ranks, store = result.work.ranks, result.work.store
    assert ranks.requests == ranks.messages == store.requests == 2 * 9 + 1
    # An opcode, and 8 bytes for each length, count or number; keys get a slash.
    add, wait, set_ = 1 + 8 + 8 + 8, 1 + 8 + 8 + 4, 1 + 8 + 4 + 8 + 1
    assert (ranks.bytes, store.bytes) == (9 * (add + wait) + set_, 9 * (8 + 1))
    assert [(call.operation, call.line, call.requests) for call in result.program.calls] == [
        ("add", line_of(samples.barrier, "store.add"), 9),
        ("wait", line_of(samples.barrier, "store.wait"), 9),
        ("set", line_of(samples.barrier, "store.set"), 1),
    ]
    outermost = [phase.mean_s for phase in result.phases if phase.within is None]
    assert sum(outermost) == pytest.approx(result.mean_total_s)


@pytest.mark.full
@in_both_worlds
def test_a_last_request_without_a_reply_is_counted(world) -> None:
    work = run(samples.ends_with_set, np=64, **world).work
    assert (work.ranks.requests, work.store.requests, work.store.bytes) == (64, 64, 0)


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_threads_behave_as_real_ones(world) -> None:
    samples.threads(None, 0, 1)
    assert not warnings_of(run(samples.threads, **world)).keys() - {"cpu-not-charged"}


@pytest.mark.full
def test_locks_pass_cpythons_own_tests() -> None:
    pytest.importorskip("test.lock_tests")
    result = run(samples.cpythons_lock_tests, np=1, deadline="1h", **VIRTUAL)
    assert result.ok, result.error.evidence


def test_each_rank_has_its_own_global_lock() -> None:
    assert run(samples.global_lock_at_barrier, **VIRTUAL).ok


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_threads_live_until_all_ranks_have_returned(world) -> None:
    result = run(samples.heartbeat_outlives_main, **world)
    assert result.ok
    assert not any(call.requests for call in result.program.calls if call.operation == "set")


def test_a_thread_that_catches_everything_does_not_hang_the_run() -> None:
    assert run(samples.never_stops, **VIRTUAL).ok


@pytest.mark.full
def test_clocks_show_virtual_time_and_a_seed_replays() -> None:
    first, second, other = (
        run(samples.sleeps_a_minute, seed=seed, **VIRTUAL) for seed in (1, 1, 2)
    )
    assert first.ok, first.error
    assert 60 < first.total_s < 61.1
    assert first.trace_hash == second.trace_hash != other.trace_hash


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_each_rank_has_its_own_variables_and_host(world, capfd) -> None:
    assert run(samples.identity, np=5, ranks_per_host=2, **world).ok
    out, err = capfd.readouterr()
    printed = dict(line[len("[rank ") :].split("] ", 1) for line in err.splitlines())
    seen = [json.loads(printed[str(rank)]) for rank in range(5)]
    assert not out
    assert [variables for variables, *_ in seen] == [
        [0, 5, 0, 2, 0, 0],
        [1, 5, 1, 2, 0, 1],
        [2, 5, 0, 2, 1, 2],
        [3, 5, 1, 2, 1, 3],
        [4, 5, 0, 1, 2, 4],
    ]
    hosts = [(name, address) for _, name, address, _ in seen]
    assert hosts[0] == hosts[1] and len({*dict(hosts)}) == len({*dict(hosts).values()}) == 3
    assert [lacks_path for *_, lacks_path in seen] == [False, True, False, False, False]


SETTINGS = """
import os, socket
RANK, SIZE, HOST = int(os.environ["RANK"]), int(os.getenv("WORLD_SIZE", 1)), socket.gethostname()
class Card:
    rank = RANK
"""
START_UP = """
import pickle
from {0}.settings import HOST, RANK, SIZE
seen = []

def main(store, rank, world_size):
    seen.append(store.add("arrived", 1))
    from {0} import settings
    card = pickle.loads(pickle.dumps(settings.Card()))
    assert (RANK, card.rank, SIZE, HOST) == (rank, rank, world_size, f"host-{{rank // 2:05}}")
    assert len(seen) == 1
"""


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_modules_that_ask_at_import_who_they_are(world, tmp_path, monkeypatch) -> None:
    package = f"asks_at_import_{len(world)}"  # a name for each world: a program is loaded once
    (tmp_path / package).mkdir()
    (tmp_path / package / "settings.py").write_text(SETTINGS)
    (tmp_path / package / "start_up.py").write_text(START_UP.format(package))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    result = run_options(np=5, ranks_per_host=2, program=f"{package}.start_up:main", **world)
    assert not warnings_of(result)
    assert [call.calls for call in result.program.calls] == [5]


def test_a_call_through_a_helper_counts_for_the_line_that_names_it() -> None:
    [call] = run(samples.calls_through_a_helper, **VIRTUAL).program.calls
    assert call.line == line_of(samples.calls_through_a_helper, "store.add")


def test_arguments_subprocesses_and_their_output(capfd) -> None:
    result = run(samples.behaves_like_a_script, np=1, **VIRTUAL)
    assert result.ok, result.error
    out, err = capfd.readouterr()
    assert not out and sorted(err.splitlines()) == ["[rank 0] bytes", "child"]


@pytest.mark.full
def test_nothing_stays_patched() -> None:
    def state() -> list[object]:
        return [
            *(time.sleep, samples.sleep, threading.Lock, threading.Thread.start, os._exit),
            *(samples.GLOBAL_LOCK, vars(datetime.datetime)["now"], type(os.environ), sys.stdout),
            *(signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGVTALRM)),
            *(dict(os.environ), list(sys.meta_path), threading.active_count(), random.getstate()),
        ]

    before = state()
    assert run(samples.identity, **VIRTUAL).ok and not run(samples.raises, **VIRTUAL).ok
    assert state() == before


@pytest.mark.full
def test_cpu_time_passes_only_if_it_is_charged() -> None:
    free, charged = (run(samples.computes, charge_cpu=on, **VIRTUAL) for on in (False, True))
    assert free.total_s < 0.02 <= charged.total_s < charged.program.cpu_s  # ranks compute at once
    assert "cpu-not-charged" in warnings_of(free) and "not-replayable" in warnings_of(charged)


@pytest.mark.full
def test_races_show_when_cpu_time_is_charged() -> None:
    def lost_races(charge_cpu: bool) -> int:
        calls = run(samples.increments, charge_cpu=charge_cpu, **VIRTUAL).program.calls
        line = line_of(samples.increments, "old, new)")
        return next(call.retries for call in calls if call.line == line)

    assert lost_races(charge_cpu=False) == 0 and lost_races(charge_cpu=True) >= 3


@pytest.mark.full
def test_retries_over_sockets_come_with_a_warning() -> None:
    line = line_of(samples.heartbeat_outlives_main, '"beats", 0')
    result = run(samples.heartbeat_outlives_main, workers=1)
    assert f"samples.py:{line}" in warnings_of(result)["shared-cores"]


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("function", "code", "text"),
    [
        (samples.exits_with_0, "program-exited", "4 ranks"),
        (samples.listens, "uncounted-sockets", f"py:{line_of(samples.listens, '.listen()')}"),
        (samples.chatters, "output-cut", "200 more lines"),
    ],
)
def test_warnings(function, code: str, text: str) -> None:
    assert text in warnings_of(run(function, **VIRTUAL))[code]


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_an_exception_is_reported_with_rank_and_traceback(world) -> None:
    result = run(samples.raises, **world)
    assert (result.exit_code, result.error.rank) == (1, 2)
    frames = [line for line in result.error.traceback if line.startswith("  File")]
    assert frames == [
        f'  File "{samples.__file__}", line {line_of(samples.raises, "Key")}, in raises'
    ]
    assert result.error.traceback[-1] == "KeyError: 'no such peer'"


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_text_that_is_not_utf8_is_printed_and_reported(world, capfd) -> None:
    result = run(samples.names_an_odd_file, np=2, deadline="30s", **world)
    assert result.exit_code == 1
    last_line = result.error.traceback[-1].encode(errors="backslashreplace")
    assert last_line == rb"RuntimeError: cannot read caf\udce9.bin"  # as CPython prints it
    assert r"] reading caf\udce9.bin" in capfd.readouterr().err


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("function", "rank", "evidence"),
    [
        (samples.raises_in_a_thread, 2, "KeyError"),
        (samples.raises_unprintable, 0, "Unprintable: <exception str() failed>"),
        (samples.aborts, 2, "Abort: no such peer"),
        (samples.aborts_in_a_thread, 2, "Abort: no such peer"),
        (samples.exits_with_3, 2, "SystemExit: 3"),
        (samples.interrupts_itself, 2, "KeyboardInterrupt"),
        (samples.starts_a_process, 0, "multiprocessing cannot be emulated"),
        (samples.forks, 0, "os.fork cannot be emulated"),
    ],
)
def test_other_failures_name_the_rank(function, rank: int, evidence: str) -> None:
    result = run(function, **VIRTUAL)
    assert (result.exit_code, result.error.rank) == (1, rank)
    assert evidence in result.error.evidence and "samples.py:" in result.error.evidence


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_a_timeout_says_where_the_other_ranks_are(world) -> None:
    error = run(samples.one_leaves_early, **world).error
    assert error.rank in (2, 3) and "wait timeout after 200ms, keys: /all" in error.evidence
    assert "Rank 0 had already returned" in error.cause
    [place] = [place for place in error.stacks.places if place.ranks == [1]]
    assert place.line == line_of(samples.one_leaves_early, "Event()")


def test_a_deadlock_is_reported_with_its_line() -> None:
    result = run(samples.waits_forever, **VIRTUAL)
    [place] = result.error.stacks.places
    assert (result.exit_code, place.ranks) == (3, [1, 2, 3])
    assert place.line == line_of(samples.waits_forever, "Event()")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("function", "texts"), [(samples.spins, ("while", "pass")), (samples.blocks_in_c, ("os.read",))]
)
def test_a_rank_that_never_yields_is_stopped(function, texts, monkeypatch) -> None:
    monkeypatch.setattr(watchdog, "MIN_LIMIT_S", 0.5)
    result = run(function, deadline="1s", **VIRTUAL)
    assert (result.exit_code, result.error.rank) == (3, 2)
    assert any(f"py:{line_of(function, text)} " in result.error.evidence for text in texts)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"program": "takes_two"}, r"it is `def takes_two\(rank, world_size\)`: expected"),
        ({"program": "takes_three"}, r"it is `async def takes_three\(store, rank, world_size\)`"),
        ({"program": "yields"}, "it is a generator"),
        ({"program": "NO_FUNCTION"}, "it is of type list"),
        ({"program": "barier"}, "did you mean 'barrier'"),
        ({"program": ""}, "expected package.module:function"),
        (
            {"program": "barrier", "allgather": "ring"},
            "--allgather does not apply to a run with --program",
        ),
        ({"program": "barrier", "plan": "ncclx"}, "--plan does not apply to a run with --program"),
        ({"program": "barrier", "inject": "worker=0:kill"}, "needs an AllGather"),
        ({"program": "barrier", "charge_cpu": True}, "needs --world virtual"),
    ],
)
def test_bad_input_is_refused(options, text: str) -> None:
    with pytest.raises(api.UsageError, match=text):
        api.spec(np=4, **options | {"program": f"{samples.__name__}:{options['program']}"})


def test_a_finalizer_does_not_wait_for_a_store_that_is_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ignored: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", lambda error: ignored.append(error.exc_type))
    result = run_here(api.spec(program=samples.leave_a_finalizer, np=2, **VIRTUAL))
    assert result.ok and ignored == [NotEmulated]


def test_a_stop_iteration_is_reported_with_its_line() -> None:
    error = run(samples.exhaust_an_iterator, **VIRTUAL).error
    assert f"samples.py:{line_of(samples.exhaust_an_iterator, 'next(')}" in repr(error)
