"""When perf is missing or refuses, the recorder says why, and the run goes on."""

import os
from pathlib import Path

import pytest

from emucoll.harness.scaling.profile.library.recorder import Recorder
from emucoll.harness.scaling.profile.samplers import Perf

REFUSAL = """Error:
Access to performance monitoring and observability operations is limited.
Consider adjusting /proc/sys/kernel/perf_event_paranoid setting to open"""


@pytest.mark.parametrize(
    ("printed", "says", "attempts"),
    [
        (REFUSAL, "sysctl kernel.perf_event_paranoid=1", 2),
        (
            "  Error: unknown option control",
            "(Error: unknown option control). It must be version",
            1,
        ),
        ("Permission error mapping pages.", "error mapping pages", 3),
        ("", "it gives no reason", 1),
    ],
)
def test_a_perf_that_gives_up_is_explained_and_not_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, printed: str, says: str, attempts: int
) -> None:
    program, starts = tmp_path / "perf", tmp_path / "starts"
    program.write_text(f"#!/bin/sh\necho >> {starts}\necho '{printed}' >&2\nexit 255\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    open_files = os.listdir("/proc/self/fd")
    recorder, blocks_run = Recorder(), 0
    for _ in range(2):
        with recorder.record(os.getpid(), 0.001):
            blocks_run += 1
    assert says in (recorder.failure or "")
    assert (blocks_run, starts.read_text(), recorder.stacks) == (2, "\n" * attempts, {})
    assert os.listdir("/proc/self/fd") == open_files


def test_a_missing_perf_names_its_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert Perf.find() is None
    assert "On Debian, install linux-perf" in (Recorder().failure or "")
