"""What Ctrl-C and SIGTERM do in a simulation, whatever they meet."""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from emucoll.harness import api
from emucoll.harness.runtime.processes import signals
from emucoll.harness.runtime.processes.supervisor import run_controller
from emucoll.net import waits
from emucoll.sim.loop import VirtualLoop


def play(make: Callable[[list[str]], Coroutine[Any, Any, None]]) -> list[str]:
    """What happened until a simulation of this was ended."""
    happened: list[str] = []
    loop = VirtualLoop()

    def end() -> None:
        happened.append("end")
        running.cancel()

    with (
        signals.interrupt_between_events(loop, end),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        runner.get_loop()
        running = loop.create_task(make(happened))
        with pytest.raises((asyncio.CancelledError, KeyboardInterrupt)):
            loop.run_until_complete(running)
    return happened


def test_an_event_is_over_before_the_end() -> None:
    async def interrupted(happened: list[str]) -> None:
        signal.raise_signal(signal.SIGTERM)
        happened.append("event")
        await asyncio.sleep(1.0)
        happened.append("one more event")

    assert play(interrupted) == ["event", "end"]


def test_an_event_that_would_not_end_is_broken_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signals, "MAX_SIGNAL_DELAY_S", 0.02)

    async def interrupted(happened: list[str]) -> None:
        signal.raise_signal(signal.SIGINT)
        try:
            while True:
                pass
        finally:
            happened.append("broken off")

    assert play(interrupted)[0] == "broken off"


@pytest.mark.parametrize("resumption", [1, 150, 400])
def test_a_run_that_is_interrupted_as_a_rank_is_resumed(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], resumption: int
) -> None:
    enter, count = waits._enter_task, 0

    def enter_and_interrupt(loop: Any, task: Any) -> None:
        nonlocal count
        enter(loop, task)
        count += 1
        if count == resumption:
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(waits, "_enter_task", enter_and_interrupt)
    result = api.run(api.spec(np=64, world="virtual", cluster="ethernet-64"))
    assert count >= resumption
    assert result.exit_code == 130
    assert result.error is not None
    assert result.error.what.startswith("interrupted while")
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("moment", ["_make_self_pipe", "_close_self_pipe"])
def test_a_signal_leaves_no_half_open_event_loop(
    moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    loops: list[asyncio.AbstractEventLoop] = []
    original = getattr(asyncio.SelectorEventLoop, moment)

    def interrupted(loop: asyncio.AbstractEventLoop) -> None:
        loops.append(loop)
        signal.raise_signal(signal.SIGTERM)
        original(loop)

    monkeypatch.setattr(asyncio.SelectorEventLoop, moment, interrupted)
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_controller(lambda: asyncio.sleep(0))
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert [loop.is_closed() for loop in loops] == [True]
