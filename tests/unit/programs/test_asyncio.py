"""Asyncio programs as ranks: what they see, what is counted, and whom they can reach."""

import asyncio
import resource
import socket
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest

from emucoll import api
from emucoll.harness.runtime.tcp.layout import lay_out
from emucoll.harness.spec.resolved import resolve
from emucoll.machine import read_machine
from emucoll.programs import watchdog
from tests.one_fork import run_options
from tests.unit.programs import asyncio_samples as samples
from tests.unit.programs.test_programs import VIRTUAL, line_of, warnings_of

# Ranks leave connections open, as processes do that go on to train.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning")
SOCKETS = {"workers": 2, "deadline": "120s"}


@pytest.fixture(autouse=True)
def in_the_checkout(repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(repository)  # workers import the samples from the working folder


def run(function: Callable[..., object], np: int = 4, **options: object) -> api.RunResult:
    return run_options(np=np, program=f"{samples.__name__}:{function.__name__}", **options)


def assert_ok(result: api.RunResult) -> None:
    assert result.ok, "\n".join([result.error.evidence or "", *result.error.traceback])


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("program", samples.PORTABLE)
def test_a_program_sees_what_it_sees_in_real_asyncio(program) -> None:
    asyncio.run(program(0, 1))
    assert_ok(run(program, np=1, **VIRTUAL))


@pytest.mark.ci
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="plain"),
        pytest.param({"hop_delay": "1ms"}, id="delayed", marks=pytest.mark.full),
        pytest.param({"ip": "6"}, id="ipv6", marks=pytest.mark.full),
    ],
)
def test_it_sees_the_same_over_sockets(options) -> None:
    assert_ok(run(samples.all_portable, np=1, **options))


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "world",
    [VIRTUAL, SOCKETS, pytest.param(SOCKETS | {"hop_delay": "2ms"}, marks=pytest.mark.full)],
)
def test_traffic_is_counted_by_line_and_refusals_are_retries(world) -> None:
    result = run(samples.late_echo, np=9, **world)
    assert_ok(result)
    work = result.work.ranks
    assert (work.connections, work.messages, work.bytes) == (8, 2 * 8, 2 * 8 * 6)
    assert result.work.store is None and result.program.kind == "asyncio"
    calls = {(call.operation, call.line): call for call in result.program.calls}
    connects = calls["connect", line_of(samples.connect, "open_connection")]
    assert (connects.connections, connects.calls - connects.retries) == (8, 8)
    assert work.retries == connects.retries and (work.retries or world is not VIRTUAL)
    assert calls["write", line_of(samples.late_echo, "writer.write")].sent_bytes == 8 * 6
    reads = calls["read", line_of(samples.late_echo, "reader.readline")]
    assert (reads.calls, reads.received_bytes) == (8, 8 * 6)
    assert calls["listen", line_of(samples.late_echo, "start_server")].calls == 1


@pytest.mark.parametrize("world", [VIRTUAL, pytest.param(SOCKETS, marks=pytest.mark.full)])
def test_each_host_has_its_own_ports(world) -> None:
    assert_ok(run(samples.a_port_on_each_host, np=6, ranks_per_host=2, **world))


@pytest.mark.full
def test_the_example_forms_a_ring_and_replays(repository, monkeypatch) -> None:
    monkeypatch.chdir(repository / "examples")
    spec = api.spec(np=33, program="asyncio_rendezvous:main", start_skew="uniform:1s", **VIRTUAL)
    first, second = api.run(spec), api.run(spec)
    assert_ok(first)
    assert (first.work.ranks.connections, first.work.ranks.messages) == (2 * 33, 3 * 33)
    assert first.trace_hash == second.trace_hash is not None


def command(function: Callable[..., object], *options: str) -> list[str]:
    program = f"{samples.__name__}:{function.__name__}"
    return [sys.executable, "-m", "emucoll", "run", "--program", program, "--quiet", *options]


@pytest.mark.full
def test_runs_meet_neither_each_other_nor_a_service_on_their_port(monkeypatch, tmp_path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as service:
        monkeypatch.setenv("SAMPLE_PORT", str(service.getsockname()[1]))
        monkeypatch.setenv("TMPDIR", str(tmp_path))
        arguments = command(samples.late_echo, "-np", "8", "--start-skew", "uniform:1s")
        runs = [subprocess.Popen(arguments, stdout=subprocess.DEVNULL) for _ in range(2)]
        assert [process.wait() for process in runs] == [0, 0]
        service.setblocking(False)
        with pytest.raises(BlockingIOError):
            service.accept()
    assert not list(tmp_path.glob("emucoll-ports-*"))


@pytest.mark.full
def test_a_lack_of_descriptors_asks_for_more_workers() -> None:
    done = subprocess.run(
        command(samples.holds_many, "-np", "1", "--json"),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256)),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 3 and "raise --workers" in done.stdout


@pytest.mark.parametrize("world", [VIRTUAL, pytest.param(SOCKETS, marks=pytest.mark.full)])
def test_a_store_program_may_run_loops(world) -> None:
    result = run(samples.asyncio_in_a_store_program, **world)
    assert_ok(result)
    assert sum(call.connections for call in result.program.calls) == 4


@pytest.mark.parametrize("world", [VIRTUAL, pytest.param(SOCKETS, marks=pytest.mark.full)])
def test_a_full_queue_is_blamed_on_the_backlog(world) -> None:
    text = warnings_of(run(samples.short_backlog, np=2, **world))["accept-queue-full"]
    assert "length is limited to 4 by" in text and "`backlog`" in text and "store" not in text


def test_a_rank_that_exits_closes_its_connections() -> None:
    assert "program-exited" in warnings_of(run(samples.server_exits, np=2, **VIRTUAL))


@pytest.mark.full
def test_a_coordinators_worker_has_a_descriptor_for_every_rank() -> None:
    spec = api.spec(np=10_000, program=f"{samples.__name__}:late_echo")
    machine = replace(read_machine(), nofile_hard=20_000, cores_online=2)
    layout = lay_out(resolve(spec), machine)
    assert 10_000 + 4 * max(layout.ranks_per_worker) < 20_000


def test_an_answer_leaves_after_the_cpu_time_before_it() -> None:
    def wait_s(result: api.RunResult) -> float:
        line = line_of(samples.computes, "== b")
        return next(call.wait_s for call in result.program.calls if call.line == line)

    free, charged = (run(samples.computes, np=2, charge_cpu=c, **VIRTUAL) for c in (False, True))
    assert wait_s(free) < 0.02 <= min(wait_s(charged), free.program.cpu_s)


@pytest.mark.full
def test_tasks_that_are_left_end_quietly(capfd) -> None:
    assert_ok(run(samples.leaves_tasks, **VIRTUAL))
    assert capfd.readouterr().err == ""


@pytest.mark.full
def test_a_crash_ends_the_tasks_and_servers_of_a_rank() -> None:
    result = run(samples.outlives_a_crash, np=2, inject="rank=0:crash@1.5s", **VIRTUAL)
    assert_ok(result)
    assert result.work.ranks.messages == 2


@pytest.mark.parametrize(
    "world", [VIRTUAL, pytest.param({"workers": 2, "deadline": "8s"}, marks=pytest.mark.full)]
)
def test_a_hang_is_reported_with_the_ranks_lines(world) -> None:
    places = run(samples.hangs, **world).error.stacks.places
    assert {(place.line, place.call): list(place.ranks) for place in places} == {
        (line_of(samples.hangs, "Event().wait"), "Event.wait"): [0],
        (line_of(samples.wait_for_line, "readline"), "StreamReader.readline"): [1, 2, 3],
    }


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "world"),
    [
        (samples.raises_in_main, VIRTUAL),
        (samples.raises_in_handler, VIRTUAL),
        pytest.param(samples.raises_in_handler, SOCKETS, marks=pytest.mark.full),
        pytest.param(samples.raises_in_kept_task, SOCKETS, marks=pytest.mark.full),
        (samples.raises_in_awaited_by_nobody, VIRTUAL),
        (samples.raises_in_kept_task, VIRTUAL),
        (samples.raises_in_callback, VIRTUAL),
    ],
)
def test_an_exception_ends_the_run_with_rank_and_traceback(program, world) -> None:
    result = run(program, **world)
    assert (result.exit_code, result.error.rank, result.error.phase) == (1, 2, "program")
    assert result.error.traceback[-1] == "KeyError: 'planted'"
    line = line_of(samples.raise_in_rank_2, "planted")
    assert any(f"line {line}, in raise_in_rank_2" in text for text in result.error.traceback)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("program", "evidence"),
    [
        (samples.forgets_await, "'StreamWriter.drain' was never awaited"),
        (samples.exits_in_task, "SystemExit: 3"),
        (samples.is_cancelled, "main task was cancelled"),
    ],
)
def test_other_ends_are_explained(program, evidence) -> None:
    result = run(program, **VIRTUAL)
    assert result.exit_code == 1 and evidence in result.error.evidence


@pytest.mark.ci
def test_a_coroutine_that_never_waits_is_stopped(monkeypatch) -> None:
    monkeypatch.setattr(watchdog, "MIN_LIMIT_S", 0.3)
    error = run(samples.spins, deadline="2s", **VIRTUAL).error
    assert error.rank == 2 and "without letting other ranks run" in error.evidence


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("name", samples.REFUSED)
def test_what_is_not_emulated_is_refused_by_name(name, monkeypatch) -> None:
    monkeypatch.setenv("SAMPLE_CALL", name)
    result = run(samples.is_refused, np=1, **VIRTUAL)
    assert name in result.error.evidence and "cannot be emulated" in result.error.evidence


def test_several_hosts_are_refused() -> None:
    with pytest.raises(
        api.UsageError, match=r"--launcher does not apply to .*, which is a coroutine"
    ):
        run(samples.hangs, launcher="attach:1", control_port=29418)
