"""Ctrl-C and SIGTERM at any moment of a run: it ends within 10 s, and leaves nothing behind."""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cli.command import Commands

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

SOON_S = 10.0
SMALL, FULL = 64, 98_304
WORLDS = ("loopback", "virtual")
WHOLE_RUN_S = 1200.0
"""A run of 98,304 ranks takes minutes on a busy machine."""
ON_LOOPBACK = ("--start-window", 600)
"""So that the store has a descriptor for each rank that has not formed, where it may have 20,000;
the fewest ranks need no window.
"""
IN_VIRTUAL_TIME = ("--world", "virtual", "--cluster", "h100-roce-98k")


@contextmanager
def busy_machine() -> Iterator[None]:
    """Run two busy processes for each core: a run gets a third of the machine, or less."""
    count = 2 * (os.cpu_count() or 1)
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


def command(world: str, nranks: int) -> tuple[object, ...]:
    flags = IN_VIRTUAL_TIME if world == "virtual" else ON_LOOPBACK * (nranks > SMALL)
    return ("run", "-np", nranks, *flags, "--deadline", "1h")


def whole_run_s(world: str, nranks: int, folder: Path) -> float:
    began = time.monotonic()
    with Commands(folder).start(*command(world, nranks)) as running:
        assert running.end(WHOLE_RUN_S).exit_code == 0
    return time.monotonic() - began


def assert_ends_soon(world: str, nranks: int, within_s: float, seed: int, folder: Path) -> float:
    """Signal a run at a random moment of its first `within_s` seconds. Return how long it then
    takes to end.
    """
    chance = random.Random(f"{world} {nranks} {seed}")
    with Commands(folder).start(*command(world, nranks), "--out", folder / "out") as running:
        running.until(lambda: handles_sigterm(running.process.pid))
        try:
            running.process.wait(chance.uniform(0.0, within_s))
        except subprocess.TimeoutExpired:
            running.process.send_signal(chance.choice((signal.SIGINT, signal.SIGTERM)))
        began = time.monotonic()
        ended = running.end(SOON_S)
        took_s = time.monotonic() - began
    assert "Traceback" not in ended.err
    # It may have printed its result already, or have ended.
    assert (ended.exit_code, "interrupted" in ended.err) in ((130, True), (0, False))
    assert not list(folder.glob("out/.*")), "a temporary file is left"
    return took_s


@pytest.mark.full
@pytest.mark.parametrize("world", WORLDS)
def test_a_small_run_ends_soon_after_a_signal(world: str, tmp_path: Path) -> None:
    """The study `interrupts` samples more moments, also of 98,304 ranks on a busy machine."""
    whole_s = whole_run_s(world, SMALL, tmp_path)
    for seed in range(2):
        assert_ends_soon(world, SMALL, whole_s, seed, tmp_path / str(seed))
