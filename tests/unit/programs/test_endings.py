"""What a rank's process leaves when a signal or a crash ends it, compared with a real process."""

import builtins
import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.fault_parser import parse_injection
from tests.unit.programs import ending_samples as samples
from tests.unit.programs.test_recovery import assert_ok, run


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A working folder with one file, which no run may change."""
    (folder := tmp_path / "job").mkdir()
    (folder / "model").write_text("1234")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("EMUCOLL_DIRECT", str(tmp_path / "direct"))
    (tmp_path / "direct").mkdir()
    functions = builtins.open, os.rename
    yield folder
    assert files_in(folder) == {"model": "1234"}
    assert (builtins.open, os.rename) == functions


def files_in(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir()}


def files_after(program, *faults: str) -> dict[str, str]:
    assert_ok(run(program, *faults, np=2, private_files=True, invariant=samples.keep_files))
    left = Path("../direct/left")
    files = json.loads(left.read_text())
    left.unlink()
    return files


def line_with(text: str) -> str:
    lines = Path(samples.__file__).read_text().splitlines()
    [number] = [number for number, line in enumerate(lines, start=1) if text in line]
    return f"ending_samples.py:{number}"


@pytest.mark.full
@pytest.mark.parametrize(
    "ending",
    [
        "no_handler",
        "exits_in_handler",
        "has_a_thread_pool",
        "sets_an_event",
        "passes_it_on",
        "cancels_its_task",
    ],
)
def test_sigterm_leaves_the_files_of_a_real_process(ending, tmp_path, monkeypatch) -> None:
    (real := tmp_path / "real").mkdir()
    (real / "model").write_text("1234")
    command = [sys.executable, "-c", f"exec(open({samples.__file__!r}).read()); {ending}()"]
    with subprocess.Popen(command, cwd=real, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        while psutil.Process(process.pid).status() != psutil.STATUS_SLEEPING:
            os.sched_yield()
        process.terminate()
    monkeypatch.setenv("ENDING", ending)
    assert files_after(samples.ends_somehow, "rank=0:term@1s") == files_in(real)


def test_exit_handlers_run_without_private_files() -> None:
    assert_ok(run(samples.releases_at_exit, "rank=0:term@1s", np=2))


def test_keepalive_notices_a_dead_host() -> None:
    result = run(samples.keeps_alive, "rank=1:dead@3s", np=2)
    assert_ok(result)
    # By tcp(7), the idle time is followed by nine probes unless TCP_KEEPCNT is set.
    assert result.recovery.seconds == pytest.approx(5 + 9 * 2, abs=0.01)


def test_unacknowledged_data_stops_the_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WRITES_AFTER_S", "4")
    result = run(samples.keeps_alive, "rank=1:dead@3s", np=2, deadline=1000)
    assert_ok(result)
    # The kernel's ip-sysctl.rst gives 924.6 s for the default of tcp_retries2.
    assert result.recovery.seconds == pytest.approx(2 + 924.6, abs=0.01)


@pytest.mark.parametrize(
    ("program", "when", "ends_at_s"),
    [
        (samples.waits_in_the_store, "1s", 31),
        (samples.waits_in_the_store, "wait", 0),
        (samples.blocks_the_signal, "1s", 5),
    ],
)
def test_when_sigterm_ends_a_process(program, when: str, ends_at_s: float) -> None:
    result = run(program, f"rank=0:term@{when}", np=2)
    assert result.recovery.crashed_ranks == [0]
    assert "fault-too-late" not in [warning.code for warning in result.warnings]
    assert result.total_s == pytest.approx(ends_at_s, abs=0.01)


def test_an_error_in_a_handler_fails_the_run() -> None:
    result = run(samples.has_a_broken_handler, "rank=0:term@1s")
    assert (result.exit_code, "TypeError" in result.error.what) == (1, True)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("operation", "code", "left"),
    [
        ("rename", "os.rename", {"model": "1234"}),
        ("open", "copyfile", {"model.old": "1234"}),
        ("write", "copyfile", {"model.old": "1234", "model": ""}),
        ("half-write", "copyfile", {"model.old": "1234", "model": "12"}),
        ("remove", 'remove("model.old")', {"model.old": "1234", "model": "1234"}),
    ],
)
def test_a_crash_comes_between_any_two_changes(operation, code, left) -> None:
    assert files_after(samples.rotates, f"rank=0:crash@{operation}:{line_with(code)}") == left


@pytest.mark.full
def test_a_fault_at_a_file_makes_the_files_private() -> None:
    line = line_with('remove("db")')
    assert_ok(run(samples.rotates, f"rank=0:crash@remove:programs/{line}"))
    assert run(samples.rotates, f"rank=0:crash@remove:other/{line}").exit_code == 4


@pytest.mark.full
def test_libraries_and_finalizers_do_not_reach_the_real_files() -> None:
    assert files_after(samples.uses_kept_functions) in ({"model": "5\n"}, {})
    gc.collect()


def test_a_lock_excludes_ranks_until_its_holder_crashes() -> None:
    assert files_after(samples.counts_under_a_lock)["model"] == "1234++"
    assert files_after(samples.counts_under_a_lock, "rank=0:crash@0.5s")["model"] == "1234+"


def test_the_store_applies_a_request_whose_reply_is_lost() -> None:
    assert "counted twice" in run(samples.adds_again, "rank=1:lost-reply@add").error.evidence


def test_a_crash_closes_plain_sockets() -> None:
    result = run(samples.reads_until_closed, "rank=0:crash@1s", np=2)
    assert result.total_s == pytest.approx(1, abs=0.2)


@pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning")
@pytest.mark.parametrize(("fault", "exit_code"), [("crash", 0), ("dead", 3)])
def test_a_dead_host_closes_nothing(fault: str, exit_code: int) -> None:
    assert run(samples.expects_a_farewell, f"rank=1:{fault}@write", np=2).exit_code == exit_code


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("rank=0:lost-reply@1s", "expected a call"),
        ("rank=0:dead@1s,back=1s", "takes no time"),
        ("rank=0:crash@move:a.py:1", "rename"),
        ("rank=0:SIGTERM@1s", "did you mean 'rank=0:term@1s'"),
    ],
)
def test_wrong_faults_are_refused(text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        parse_injection(text)
