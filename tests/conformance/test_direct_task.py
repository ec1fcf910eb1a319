"""DirectTask: as asyncio's own Task to whoever runs in one, but resumed by the network itself."""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from emucoll.net.base import Channel, drive, within
from emucoll.net.waits import DirectTask, Gate
from tests.worlds import World, settle


async def connected(world: World) -> tuple[Channel, Channel]:
    here, there = world.network(), world.network()
    listener = there.listen()
    near = await here.connect(listener.address, 10.0)
    return near, await listener.accept()


async def test_it_returns_what_its_coroutine_returns_through_every_kind_of_wait(
    world: World,
) -> None:
    near, far = await connected(world)

    async def echo() -> bytes:
        assert asyncio.current_task() is task
        first = await far.recv(1)
        await asyncio.sleep(0)
        await world.clock.sleep(0.001)
        second = await drive(_receive(far))
        future = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(future.set_result, b"!")
        assert asyncio.current_task() is task
        return first + second + await future

    task: object = DirectTask(echo())
    await near.send(b"a")
    await settle(world)
    await near.send(b"b")
    assert isinstance(task, DirectTask)
    assert await task == b"ab!"


async def _receive(channel: Channel) -> bytes:
    return await channel.recv(1)


async def test_it_raises_what_its_coroutine_raises(world: World) -> None:
    near, far = await connected(world)

    async def fails() -> None:
        await far.recv(1)
        raise ValueError("after a byte")

    task = DirectTask(fails())
    await near.send(b"x")
    with pytest.raises(ValueError, match="after a byte"):
        await task


@pytest.mark.sampled
@pytest.mark.parametrize("where", ["channel", "future", "bare", "begin", "drive"])
async def test_cancelled_wherever_it_waits(world: World, where: str) -> None:
    near, far = await connected(world)
    ends = []

    async def waits() -> None:
        try:
            match where:
                case "channel":
                    await far.recv(1)
                case "future":
                    await asyncio.get_running_loop().create_future()
                case "drive":
                    await drive(_receive(far))
                case _:
                    while True:
                        await asyncio.sleep(0)
        except asyncio.CancelledError:
            ends.append(where)
            raise

    task = DirectTask(waits())
    if where != "begin":
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert task.cancelled() and not task.cancel()
    assert ends == ([] if where == "begin" else [where])
    await near.send(b"x")
    await settle(world)  # and nobody is woken by it
    assert await far.recv(1) == b"x"


async def test_a_cancellation_that_is_caught(world: World) -> None:
    """Both ways: as `uncancel` has it, and by going on."""
    near, far = await connected(world)

    async def goes_on() -> bytes:
        try:
            await far.recv(1)
        except asyncio.CancelledError:
            assert task.cancelling() == 1
            assert task.uncancel() == 0
        return await far.recv(1)

    task = DirectTask(goes_on())
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.sleep(0)
    await near.send(b"y")
    assert await task == b"y"


async def test_timeouts_and_task_groups_end_its_waits(world: World) -> None:
    _, far = await connected(world)

    async def fails() -> None:
        await world.clock.sleep(0.001)
        raise ValueError("one of the group")

    async def waits(group: bool) -> str:
        if not group:
            with pytest.raises(TimeoutError):
                await within(0.001, far.recv(1))
            try:
                async with asyncio.timeout(0.001):
                    await far.recv(1)
            except TimeoutError:
                return "timeout"
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fails())
                await far.recv(1)
        except BaseExceptionGroup as errors:
            return str(errors.exceptions[0])
        return "neither"

    assert await DirectTask(waits(group=False)) == "timeout"
    assert await asyncio.gather(DirectTask(waits(group=True))) == ["one of the group"]


async def test_one_is_resumed_while_another_runs(world: World) -> None:
    """By its closing the listener for which it waits: both go on, each as itself."""
    listener = world.network().listen()
    seen: list[tuple[str, bool]] = []

    async def waits() -> None:
        with pytest.raises(Exception, match="the listener was closed"):
            await listener.accept()
        seen.append(("waits", asyncio.current_task() is first))

    async def closes() -> None:
        listener.close()
        await asyncio.sleep(0)
        seen.append(("closes", asyncio.current_task() is second))

    first: object = DirectTask(waits())
    await asyncio.sleep(0)
    second: object = DirectTask(closes())
    await _both(first, second)
    assert sorted(seen) == [("closes", True), ("waits", True)]


async def _both(*tasks: Any) -> None:
    await asyncio.gather(*tasks)


async def test_it_refuses_what_cannot_be_awaited() -> None:
    class Odd:
        def __await__(self) -> Any:
            yield 7

    async def odd() -> None:
        await Odd()

    coroutine: Coroutine[Any, Any, None] = odd()
    with pytest.raises(RuntimeError, match="bad yield: 7"):
        await DirectTask(coroutine)


async def test_a_gate_ends_each_span_and_resumes_its_task_in_order_unless_it_is_cancelled() -> None:
    gate, seen = Gate(), []

    @contextmanager
    def span(name: str) -> Iterator[None]:
        seen.append(f"{name} waits")
        yield
        seen.append(f"{name} has waited")

    async def waits(name: str) -> None:
        await gate.wait(span(name))
        seen.append(f"{name} goes on")

    a, b, c = (DirectTask(waits(name)) for name in "abc")
    await asyncio.sleep(0)
    b.cancel()
    await asyncio.wait([b])
    assert seen == ["a waits", "b waits", "c waits"]
    gate.open()
    await _both(a, c)
    assert seen[3:] == ["a has waited", "a goes on", "c has waited", "c goes on"]
    assert b.cancelled()
