"""A helper process: what it tells, how it fails, and that it is gone afterwards."""

import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from emucoll.errors import HarnessError
from emucoll.harness.runtime.processes.helper import Helper, defer_signals

ECHO = """
import sys
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
init_helper()
send_to_parent([*map(int, sys.argv[1:]), "ready"])
for line in sys.stdin:
    send_to_parent(line.strip())
"""
FAILS = "import sys\nsys.stderr.write('first\\n\\nlast words\\n')\nsys.exit(3)"
SILENT = "import signal\nprint('[1', end='', flush=True)\nsignal.pause()"


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder from which helpers import."""
    path = [str(tmp_path), str(Path(__file__).parents[4]), os.environ.get("PYTHONPATH", "")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path))
    for name, code in (("echo", ECHO), ("fails", FAILS), ("silent", SILENT)):
        (tmp_path / f"helper_that_{name}.py").write_text(code)
    return tmp_path


def has_ended(helper: Helper) -> bool:
    """And been waited for."""
    return helper._process.returncode is not None


def test_values_are_exchanged_as_lines(modules: Path) -> None:
    with Helper("helper_that_echo", 7, 8) as helper:
        assert helper.receive(60.0) == [7, 8, "ready"]
        for value in ({"a": [1, None]}, "ä\n"):
            helper.send(value)
            helper.receive(60.0)
        helper.close_stdin()
        with pytest.raises(HarnessError, match="helper_that_echo ended early: it printed no error"):
            helper.receive(60.0)
    assert has_ended(helper)


def test_has_output_within(modules: Path) -> None:
    with Helper("helper_that_echo") as helper:
        assert helper.has_output_within(60.0)
        assert helper.receive(0.0) == ["ready"]
        assert not helper.has_output_within(0.0)
        helper.close_stdin()
        assert helper.has_output_within(60.0), "its end is to be heard, too"


def test_the_log_can_be_read_from_an_offset(modules: Path) -> None:
    with Helper("helper_that_fails") as helper:
        assert helper.has_output_within(60.0)
        assert helper.log(0) == b"first\n\nlast words\n"
        assert helper.log(7) == b"last words\n"


def test_an_early_exit_quotes_stderr(modules: Path) -> None:
    with (
        pytest.raises(HarnessError, match="helper_that_fails ended early: last words"),
        Helper("helper_that_fails") as helper,
    ):
        helper.receive(60.0)
    assert has_ended(helper)


def test_a_kill_is_reported(modules: Path) -> None:
    with Helper("helper_that_silent") as helper:
        helper.kill()
        with pytest.raises(HarnessError, match="ended early: killed by SIGKILL"):
            helper.receive(60.0)


def test_receive_times_out(modules: Path) -> None:
    with (
        pytest.raises(HarnessError, match=r"helper_that_silent did not answer within 0.2 s"),
        Helper("helper_that_silent") as helper,
    ):
        helper.receive(0.2)
    assert has_ended(helper)


def test_an_exception_ends_the_helper(modules: Path) -> None:
    with pytest.raises(KeyboardInterrupt), Helper("helper_that_silent") as helper:
        raise KeyboardInterrupt
    assert has_ended(helper)


def test_a_failed_start_gives_the_reason(modules: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(modules / "none"))
    with pytest.raises(HarnessError, match=r"could not be started: No such file"):
        Helper("helper_that_echo")


def test_a_signal_that_another_thread_gets_is_deferred_too() -> None:
    def interrupt() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        signal.raise_signal(signal.SIGINT)

    steps = []

    before = signal.signal(signal.SIGINT, lambda *_: steps.append("the handler"))
    try:
        with defer_signals():
            thread = threading.Thread(target=interrupt)
            thread.start()
            thread.join()
            steps.append("the end of the block")
    finally:
        signal.signal(signal.SIGINT, before)
    assert steps == ["the end of the block", "the handler"]


def test_the_children_of_a_wrapper_end_with_it() -> None:
    wrapper = ("sh", "-c", "sleep 600 & echo $!; wait")
    with suppress(KeyboardInterrupt), Helper("wrapped", command=wrapper) as helper:
        child = psutil.Process(helper.receive(60))
        raise KeyboardInterrupt
    # An orphan stays a zombie if the first process of a container does not wait for it.
    with suppress(psutil.NoSuchProcess):
        deadline = time.monotonic() + 30
        while child.status() != psutil.STATUS_ZOMBIE:
            assert time.monotonic() < deadline
