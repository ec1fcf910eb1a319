"""Ctrl-C and SIGTERM at any moment of a run, on a machine that has other things to do: it ends
within 10 s, and nothing is left. With EMUCOLL_SCALE=ci few moments of small runs.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.command import Commands

pytestmark = [pytest.mark.scale, pytest.mark.timeout(7200)]

SOON_S = 10.0
SMALL, FULL = 64, 98_304
MOMENTS, FEW_MOMENTS = {SMALL: 20, FULL: 5}, 2
WHOLE_RUN_S = 1200.0
"""A run of 98,304 ranks takes minutes on a busy machine."""
ON_LOOPBACK = ("--start-window", 600)
"""So that the store has a descriptor for each rank that has not formed, where it may have 20,000;
the fewest ranks need no window.
"""
IN_VIRTUAL_TIME = ("--world", "virtual", "--cluster", "h100-roce-98k")


@pytest.fixture(autouse=True)
def busy_processes(bounded_scale: bool) -> Iterator[None]:
    """Two for each core: a run gets a third of the machine, or less."""
    count = 0 if bounded_scale else 2 * (os.cpu_count() or 1)
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


def handles_sigterm(pid: int) -> bool:
    """Has Python come to the command's first lines? Before them a signal ends any program."""
    status = Path(f"/proc/{pid}/status").read_text()
    [caught] = [line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")]
    return bool(int(caught, 16) >> (signal.SIGTERM - 1) & 1)


@pytest.mark.parametrize("world", ["loopback", "virtual"])
@pytest.mark.parametrize("nranks", [SMALL, FULL])
def test_a_run_ends_soon_after_a_signal(
    world: str, nranks: int, bounded_scale: bool, tmp_path: Path
) -> None:
    if bounded_scale and nranks == FULL:
        pytest.skip("small runs in the bounded run")
    emucoll = Commands(tmp_path)
    flags = IN_VIRTUAL_TIME if world == "virtual" else ON_LOOPBACK * (nranks > SMALL)
    command = ("run", "-np", nranks, *flags, "--deadline", "1h")
    began = time.monotonic()
    with emucoll.start(*command) as running:
        assert running.end(WHOLE_RUN_S).exit_code == 0
    whole_s = time.monotonic() - began
    draws = random.Random(f"{world} {nranks}")
    for number in range(FEW_MOMENTS if bounded_scale else MOMENTS[nranks]):
        after_s = draws.uniform(0.0, whole_s)
        with emucoll.start(*command, "--out", tmp_path / f"{number}") as running:
            running.until(lambda: handles_sigterm(running.process.pid))
            try:
                running.process.wait(after_s)
            except subprocess.TimeoutExpired:
                running.process.send_signal(draws.choice((signal.SIGINT, signal.SIGTERM)))
            began = time.monotonic()
            ended = running.end(SOON_S)
            took_s = time.monotonic() - began
        print(f"{world} {nranks}: after {after_s:.1f} s, ended in {took_s:.2f} s", ended.exit_code)
        assert "Traceback" not in ended.err
        # It may have printed its result already, or have ended.
        assert (ended.exit_code, "interrupted" in ended.err) in ((130, True), (0, False))
        assert not list(tmp_path.glob(f"{number}/.*")), "a temporary file is left"
