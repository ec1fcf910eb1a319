"""A replica's process goes on only while all of it does."""

import asyncio

import pytest

from emucoll.harness.resilience.ft.replica_process import run_unless_failed


async def _raise(error: Exception) -> None:
    raise error


async def test_a_failed_dependency_raises_its_error() -> None:
    """Whoever waits for it would wait for ever."""
    serving, failing = asyncio.Event(), asyncio.ensure_future(_raise(LookupError("no socket")))
    leading = serving.wait()
    with pytest.raises(LookupError, match="no socket"):
        await run_unless_failed(leading, [failing])


async def test_a_finished_dependency_does_not_end_it() -> None:
    through = asyncio.ensure_future(asyncio.sleep(0))
    serving = asyncio.ensure_future(asyncio.Event().wait())
    assert await run_unless_failed(asyncio.sleep(0.001, "led"), [through, serving]) == "led"
    serving.cancel()


async def test_the_coroutines_own_error_is_raised() -> None:
    with pytest.raises(LookupError, match="lost"):
        await run_unless_failed(_raise(LookupError("lost")), [])
