"""How coroutines wait for the network and are resumed: the mechanism under every Channel.

In an ordinary Task, each wait needs a Future. A DirectTask needs none: the network resumes it
directly when its data is there. A coroutine inside `drive` is resumed in the same way, and needs no
Task at all; but it may only wait for Channels.
"""

import asyncio
import types
from asyncio.tasks import _enter_task, _leave_task  # asyncio provides them for other Task classes
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

from emucoll.errors import DriveError


class _Ready:
    """An awaitable that never suspends its caller."""

    if TYPE_CHECKING:

        def __await__(self) -> Generator[object]: ...

    else:
        __await__ = ().__iter__  # a built-in method, which costs a fraction of one in Python


READY = _Ready()
"""The result of a `send` whose caller need not wait."""


class Stepped(Protocol):
    """Something that waits and that the network resumes."""

    waits_for: Any
    """The object that its coroutine yields while it waits."""

    def step(self) -> None:
        """Resume the coroutine."""


class Pollable:
    """The base class of channels and listeners: it has a place for a waiting reader and one for a
    waiting writer.
    """

    __slots__ = ("both_ways", "order", "reader", "writer")

    def __init__(self) -> None:
        """Start without a reader or writer."""
        self.order = 0.0
        """The priority under ordered dispatch: the lowest is served first."""
        self.both_ways = False
        """Whether the collective on this channel uses both directions."""
        self.reader: Stepped | None = None
        self.writer: Stepped | None = None


_CHANNEL_WAIT = object()
"""The object that a directly resumed coroutine yields while it waits for the network."""
_running: Stepped | None = None
"""The object that resumed the coroutine which is running now; None while an ordinary Task runs."""


@types.coroutine
def wait_readable(channel: Pollable) -> Generator[object]:
    """Suspend until the network calls `channel.reader.step()`. Only one coroutine may wait to read
    from a channel.
    """
    assert channel.reader is None, "two readers wait on one channel"
    channel.reader = waiter = _Waiter() if _running is None else _running
    try:
        yield waiter.waits_for
    finally:
        channel.reader = None


@types.coroutine
def wait_writable(channel: Pollable) -> Generator[object]:
    """Suspend until the network calls `channel.writer.step()`. Only one coroutine may wait to write
    to a channel.
    """
    assert channel.writer is None, "two writers wait on one channel"
    channel.writer = waiter = running_waiter()
    try:
        yield waiter.waits_for
    finally:
        channel.writer = None


def begin_read_wait(channel: Pollable) -> object:
    """Register the running coroutine as the channel's reader and return the object that it must
    yield.

    This does the same as `wait_readable`, but the caller itself yields the object and then sets
    `channel.reader` to None. That saves a generator for every received block.
    """
    assert channel.reader is None, "two readers wait on one channel"
    channel.reader = waiter = _Waiter() if _running is None else _running
    return waiter.waits_for


def running_waiter() -> Stepped:
    """Return the object whose `step` resumes the running coroutine, which must yield its
    `waits_for` next.
    """
    return _Waiter() if _running is None else _running


class _NextStep:
    """An awaitable that suspends a DirectTask until its next `step`."""

    if TYPE_CHECKING:

        def __await__(self) -> Generator[object]: ...

    else:
        __await__ = (_CHANNEL_WAIT,).__iter__  # a generator would take five times the memory


class Gate:
    """A one-time event for which thousands of DirectTasks can wait. With a Future, each of them
    would cost an event-loop handle.
    """

    def __init__(self) -> None:
        """Begin closed."""
        self._tasks: deque[DirectTask] = deque()
        self._spans: deque[AbstractContextManager[None]] = deque()

    def wait(self, span: AbstractContextManager[None]) -> Awaitable[None]:
        """Enter `span`, and return what the running task must await at once. The gate ends the span
        when it opens, unless the task was cancelled. A `with` block around the wait would cost
        every waiting task another frame.
        """
        assert isinstance(_running, DirectTask), "only a DirectTask can wait at a gate"
        span.__enter__()
        self._tasks.append(_running)
        self._spans.append(span)
        return _NextStep()

    def open(self) -> None:
        """Resume the waiting tasks in the event loop's next turn, in order of arrival."""
        asyncio.get_running_loop().call_soon(self._resume_all)

    def _resume_all(self) -> None:
        while self._tasks:
            task, span = self._tasks.popleft(), self._spans.popleft()
            if not task.done():
                span.__exit__(None, None, None)
                task.step()


class _Waiter:
    """The wait of an ordinary Task, by means of a Future."""

    __slots__ = ("waits_for",)

    def __init__(self) -> None:
        self.waits_for: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waits_for._asyncio_future_blocking = True  # Future.__await__ sets it too, for the Task

    def step(self) -> None:
        # The Task may have been cancelled, or a second event may arrive before it has run.
        if not self.waits_for.done():
            self.waits_for.set_result(None)


class _OutcomeReceiver(Protocol):
    """An object that receives the outcome of a driven coroutine. One object for both outcomes is
    cheaper than two bound methods.
    """

    def returned(self, result: Any, /) -> None: ...
    def failed(self, error: BaseException, /) -> None: ...


class _DrivenCoroutine:
    """A coroutine inside `drive`, which the network resumes directly."""

    __slots__ = ("coroutine", "resume", "send", "receiver")
    waits_for = _CHANNEL_WAIT

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, Any],
        receiver: _OutcomeReceiver,
        resume: Callable[[], object] | None = None,
    ) -> None:
        """`receiver` gets the outcome. `resume`, if given, is called before every step."""
        self.coroutine = coroutine
        self.send = coroutine.send
        self.receiver = receiver
        self.resume = resume

    def step(self) -> None:
        """Resume the coroutine until its next wait."""
        global _running
        if self.resume is not None:
            self.resume()
        # Steps can nest: a coroutine that closes a channel resumes that channel's waiters at once.
        outer, _running = _running, self
        try:
            waits_for = self.send(None)
        except StopIteration as stop:
            self.receiver.returned(stop.value)
        except BaseException as error:
            self.receiver.failed(error)
            # As in asyncio, KeyboardInterrupt and SystemExit must also reach the event loop.
            if not isinstance(error, Exception):
                raise
        else:
            if waits_for is not _CHANNEL_WAIT:
                self._refuse(waits_for)
        finally:
            _running = outer

    def _refuse(self, waits_for: object) -> None:
        """End the coroutine with a DriveError, since it awaited something other than a Channel."""
        error = _drive_error(
            getattr(self.coroutine, "__qualname__", "a coroutine"),
            _describe_wait(self.coroutine, waits_for),
        )
        self.coroutine.close()
        self.receiver.failed(error)


class DirectTask(asyncio.Future[Any]):
    """A Task that the network resumes directly: a wait for the network needs no Future, no handle
    and no turn of the event loop.

    It otherwise behaves as asyncio's own Task, with `current_task`, `timeout`, `gather` and the
    rest, except that it has no context of its own and `all_tasks` does not list it.
    """

    __slots__ = ("_cancels", "_coroutine", "_error", "_waits_for")
    waits_for = _CHANNEL_WAIT

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        """Start the coroutine in the next turn of `loop`, by default the running one."""
        asyncio.Future.__init__(self, loop=loop)
        self._coroutine = coroutine
        self._waits_for: asyncio.Future[Any] | None = None
        """The Future that the coroutine awaits; None while it runs or waits for the network."""
        self._error: BaseException | None = None
        """An exception to raise in the coroutine when it is next resumed."""
        self._cancels = 0
        """The number of pending requests to cancel the task."""
        self._loop.call_soon(self.step)

    def get_coro(self) -> Coroutine[Any, Any, Any]:
        """See asyncio.Task."""
        return self._coroutine

    def cancel(self, msg: object = None) -> bool:
        """See asyncio.Task."""
        if self.done():
            return False
        self._cancels += 1
        # A wait for the network has no Future whose cancellation would resume the coroutine.
        if self._waits_for is None or not self._waits_for.cancel():
            self._throw(asyncio.CancelledError())
        return True

    def _throw(self, error: BaseException) -> None:
        """Raise `error` in the coroutine in the event loop's next turn."""
        self._error = error
        self.get_loop().call_soon(self._throw_now)

    def _throw_now(self) -> None:
        """Raise the pending exception in the coroutine, unless it was raised meanwhile."""
        if self._error is not None and not self.done():
            if self._waits_for is None:
                self.step()
            elif self._waits_for.cancel():
                self._error = None

    def cancelling(self) -> int:
        """See asyncio.Task."""
        return self._cancels

    def uncancel(self) -> int:
        """See asyncio.Task."""
        self._cancels = max(0, self._cancels - 1)
        if not self._cancels:
            self._error = None
        return self._cancels

    def step(self, _: object = None) -> None:
        """Resume the coroutine until its next wait."""
        global _running
        loop, around = self._loop, None
        try:
            _enter_task(loop, self)  # type: ignore[arg-type]
        except RuntimeError:  # another task is running, and has woken this one by closing a channel
            around = asyncio.current_task(loop)
            assert around is not None
            _leave_task(loop, around)
            _enter_task(loop, self)  # type: ignore[arg-type]
        outer, _running = _running, self
        self._waits_for = None
        try:
            if self._error is None:
                waits_for = self._coroutine.send(None)
            else:
                error, self._error = self._error, None
                waits_for = self._coroutine.throw(error)
        except StopIteration as stop:
            self.set_result(stop.value)
        except asyncio.CancelledError:
            # `self.cancel` only requests a cancellation. The Future's method marks the task as
            # done.
            super().cancel()
        except BaseException as error:
            self._fail(error)
        else:
            if waits_for is not _CHANNEL_WAIT:
                self._wait_for(waits_for)
        finally:
            _running = outer
            _leave_task(loop, self)  # type: ignore[arg-type]
            if around is not None:
                _enter_task(loop, around)

    def _fail(self, error: BaseException) -> None:
        """End the task with what its coroutine has raised."""
        self.set_exception(error)
        if not isinstance(error, Exception):
            raise error

    def _wait_for(self, future: Any) -> None:
        """Wait for what the coroutine yielded, as asyncio's own Task does: for a Future, or for one
        turn of the event loop if it yielded None.
        """
        if future is None:
            future = self.get_loop().create_future()
            future.set_result(None)
        elif not asyncio.isfuture(future):
            self._throw(RuntimeError(f"Task got bad yield: {future!r}"))
            return
        future._asyncio_future_blocking = False
        self._waits_for = future
        future.add_done_callback(self.step)


def _describe_wait(coroutine: object, waits_for: object) -> str:
    """Return the type of the object that a coroutine awaits, and the name of the innermost
    coroutine that awaits it.
    """
    kind = "a bare yield (asyncio.sleep(0))" if waits_for is None else type(waits_for).__name__
    name, inner = None, getattr(coroutine, "cr_await", None)
    while inner is not None and hasattr(inner, "__qualname__"):
        name = inner.__qualname__
        inner = getattr(inner, "cr_await", None) or getattr(inner, "gi_yieldfrom", None)
    return kind if name is None else f"{kind} in {name}()"


def _drive_error(who: str, what: str) -> DriveError:
    """Return the DriveError for the coroutine `who`, which awaited `what` inside `drive`."""
    return DriveError(
        f"{who} awaited {what} inside drive(); only a Channel's send, flush, recv and recv_some "
        "may be awaited there: await everything else outside, in the rank's own Task"
    )


def never_inside_drive(what: str) -> None:
    """Raise DriveError if called inside `drive`. Functions that may suspend and don't belong to a
    Channel call it first, so that they always fail there, not only when they have to wait.
    """
    if type(_running) is _DrivenCoroutine:
        raise _drive_error("a coroutine", what)


async def drive[T](
    coroutine: Coroutine[Any, Any, T], resume: Callable[[], object] | None = None
) -> T:
    """Run a coroutine that awaits only Channels, and return its result. The network resumes it
    directly, so that the whole run needs a single Future.

    `resume` is called before every step; it serves to measure CPU time. Raises what the coroutine
    raises, and DriveError when the coroutine awaits anything but a Channel. When the calling Task
    is cancelled, the coroutine is closed and does not see the CancelledError; so `asyncio.timeout`
    must be put around `drive`, not inside.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    _DrivenCoroutine(coroutine, _FutureSetter(future), resume).step()
    try:
        return await future
    finally:
        coroutine.close()


class _FutureSetter:
    """Sets a Future to a coroutine's outcome, unless the Future was cancelled."""

    __slots__ = ("_future",)

    def __init__(self, future: asyncio.Future[Any]) -> None:
        self._future = future

    def returned(self, result: object) -> None:
        if not self._future.done():
            self._future.set_result(result)

    def failed(self, error: BaseException) -> None:
        if not self._future.done():
            self._future.set_exception(error)


async def drive_all[T](
    coroutines: Sequence[Coroutine[Any, Any, T]], resume: Callable[[], object] | None = None
) -> list[T]:
    """Run several coroutines side by side as `drive` does, and return their results, in order. The
    first error ends the others. All of them together need a single Future.
    """
    if not coroutines:
        return []
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    left = [len(coroutines)]
    receivers = [_SharedFutureSetter(future, left) for _ in coroutines]
    try:
        for coroutine, receiver in zip(coroutines, receivers, strict=True):
            _DrivenCoroutine(coroutine, receiver, resume).step()
        await future
    finally:
        for coroutine in coroutines:
            coroutine.close()
    return [receiver.result for receiver in receivers]


class _SharedFutureSetter(_FutureSetter):
    """Keeps the result of one of several coroutines, and sets a shared Future when the last of them
    has returned.
    """

    __slots__ = ("_left", "result")

    def __init__(self, future: asyncio.Future[None], left: list[int]) -> None:
        """`left` is a shared list with one item: the number of coroutines still running."""
        super().__init__(future)
        self._left = left
        self.result: Any = None

    def returned(self, result: object) -> None:
        self.result = result
        self._left[0] -= 1
        if not self._left[0]:
            super().returned(None)


def begin_drive(
    coroutine: Coroutine[Any, Any, None],
    failed: Callable[[BaseException], None],
    resume: Callable[[], object] | None = None,
) -> None:
    """Start a coroutine as `drive` does, without waiting for its end.

    It runs to its first wait at once. If it raises an error, `failed` is called with it. To end it
    early, close it. It needs no Task and no Future.
    """
    _DrivenCoroutine(coroutine, _ErrorReporter(failed), resume).step()


class _ErrorReporter:
    """Reports a coroutine's error, and ignores its result."""

    __slots__ = ("failed",)

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        self.failed = failed

    def returned(self, result: object) -> None:
        """Ignore the result."""


class Deadline:
    """Cancels the running Task after some time. `asyncio.timeout` does the same at two to three
    times the cost, which matters because each rank has eight deadlines.
    """

    __slots__ = ("_cancels", "_passed", "_task", "_timer")

    def __init__(self, limit_s: float) -> None:
        """Cancel the running Task in `limit_s` seconds, unless `over` is called before."""
        task = asyncio.current_task()
        assert task is not None, "only a Task can be ended"
        self._task = task
        self._cancels = task.cancelling()
        self._passed = False
        self._timer = task.get_loop().call_later(limit_s, self._expire)

    def _expire(self) -> None:
        self._passed = True
        self._task.cancel()

    def over(self) -> bool:
        """Stop the timer. Returns whether the deadline, and nothing else, cancelled the Task."""
        self._timer.cancel()
        return self._passed and self._task.uncancel() <= self._cancels


@types.coroutine
def within[T](limit_s: float, coroutine: Awaitable[T]) -> Generator[Any, Any, T]:
    """Await a coroutine, or what a Channel's `recv` returned, for at most `limit_s` seconds, and
    return its result. Raises TimeoutError after that.

    A timer is set only if the coroutine has to wait. This function is a single generator, since
    every resumption passes through it.
    """
    steps: Coroutine[Any, Any, T] = coroutine  # type: ignore[assignment]
    try:
        waits_for = steps.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    deadline = Deadline(limit_s)
    try:
        while True:
            try:
                value = yield waits_for
            except BaseException as error:
                waits_for = steps.throw(error)
            else:
                waits_for = steps.send(value)
    except StopIteration as stop:
        deadline.over()
        return stop.value  # type: ignore[no-any-return]
    except BaseException as error:
        # `over` is called first, because it must stop the timer whatever the error is.
        if deadline.over() and isinstance(error, asyncio.CancelledError):
            raise TimeoutError from error
        raise
