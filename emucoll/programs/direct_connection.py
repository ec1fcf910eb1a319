"""A faster connection to the store, for the common calls of a program in virtual time.

Its requests are never encoded (`emucoll.sim.store_link`), and a reply resumes the calling thread
without any coroutine. Whatever is unusual, such as a batch, a long value, a timeout or a closed
connection, is left to the ordinary connection, even in the middle of a call. Both give the same
counts and times: tests/unit/programs/test_direct_connection.py compares them on random programs.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

from greenlet import getcurrent

from emucoll.formation.store_client import READ_BYTES
from emucoll.programs.green import DirectWait, GreenThread, block
from emucoll.programs.process import EmulatedProcess
from emucoll.programs.store_connection import StoreConnection
from emucoll.servers.store import StoreServer
from emucoll.servers.store_state import LONG_VALUE_BYTES
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.store_link import StoreLink
from emucoll.trace import Span
from emucoll.wire import tcpstore
from emucoll.wire.tcpstore import LENGTH_BYTES, Op, Request

_SET = Op.SET
_DECODERS: dict[Op, Callable[[bytes], object]] = {
    Op.COMPARE_SET: lambda reply: reply[LENGTH_BYTES:],
    Op.GET: lambda reply: reply[LENGTH_BYTES:],
    Op.ADD: tcpstore.decode_number,
    Op.CHECK: tcpstore.is_ready,
    Op.DELETE_KEY: tcpstore.decode_number,
}
"""The functions that turn a whole reply into the result of its call."""


class DirectConnection(StoreConnection, DirectWait):
    """One connection to the store. It is also the wait of the call that it is serving."""

    __slots__ = (
        "_computing",
        "_link",
        "_loop",
        "_min_charged_s",
        "_request",
        "_span",
        "_timeout",
        "_timer",
        "_wait",
        "_waiting",
    )
    _channel: VirtualChannel
    # What is left of the present call.
    _wait: Request | None
    _timeout: timedelta
    _request: Request | None
    waits_for: Any = None

    def __init__(
        self, store: StoreServer, process: EmulatedProcess, channel: VirtualChannel
    ) -> None:
        super().__init__(process, channel)
        self._link, self._loop = StoreLink(channel, store), channel.network.loop
        self._computing: GreenThread | None = None
        """The thread whose call begins when its CPU time has passed."""
        self._waiting: GreenThread | None = None
        """The thread that waits for a reply."""
        self._timer: asyncio.Handle | None = None
        self._span = Span()
        """Stands for the span of each call. Reports read only when that has begun."""
        shared = process.shared
        self._min_charged_s = math.inf if shared.occupy_cpu is None else shared.min_charged_s

    def exchange(self, wait: Request | None, timeout: timedelta, request: Request | None) -> Any:
        """See StoreConnection. The requests are sent by `begin`, once the thread is suspended."""
        self._wait, self._timeout, self._request = wait, timeout, request
        thread: Any = getcurrent()
        site, rank = self.site, self.process.rank
        is_plain_main = type(thread) is GreenThread and thread.is_main and thread.loop is None
        if not is_plain_main or thread.process is not self.process or rank.trace.spans is not None:
            return block(self, site, peer="store")
        # The rest is `block` for the usual case. A real span would add a tenth to the whole run.
        outer_span, outer_phase = rank.youngest, rank.phase
        rank.youngest, rank.peer = self._span, "store"
        rank.phase = phase = rank.trace.phase(site.phase_name)
        self._span.since = began_s = self._loop.now
        try:
            return thread.parent.switch(self)
        finally:
            waited_s = self._loop.now - began_s
            site.is_background = False
            site.wait_s += waited_s
            rank.trace.wall[phase][rank.slot] += waited_s
            rank.youngest, rank.phase, rank.peer = outer_span, outer_phase, None

    def begin(self, thread: GreenThread) -> bool:
        """See DirectWait."""
        if thread.uncharged_s > self._min_charged_s:
            self._charge_first(thread)
            return False
        wait = self._wait
        first = wait or self._request
        assert first is not None
        size = self._link.send(self, first)
        if not size:
            self._go_on_with_bytes(thread, self._exchange_bytes(wait, self._timeout, self._request))
            return False
        site = self.site
        site.requests += 1
        site.sent_bytes += size
        self.process.rank.trace.requests += 1
        if first.op is _SET:
            self._is_idle = self._is_unanswered = True
            return True
        self._is_idle, self._waiting = False, thread
        if wait is not None and (timeout_s := self._timeout.total_seconds()) >= 0:
            self._timer = self._loop.start_timeout(timeout_s, self._expire)
        return False

    def _charge_first(self, thread: GreenThread) -> None:
        """Begin once the thread's computation has passed as virtual time."""
        done_s = self._channel.network.cpu.spend(self._loop.now, thread.uncharged_s)
        thread.uncharged_s, self._computing = 0.0, thread
        self._loop.at(done_s, DirectConnection._begin_after_computing, self)

    def _begin_after_computing(self, _: None) -> None:
        thread, self._computing = self._computing, None
        if thread is not None and self.begin(thread):
            thread.resume(None)

    def on_reply(self, reply: bytes) -> None:
        """Make the call's next request, or else resume its thread with the result."""
        thread, request = self._waiting, self._request
        assert thread is not None
        self.site.received_bytes += len(reply)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if request is None:
            result = None
        elif self._wait is not None:
            self._wait = None
            self.begin(thread)
            return
        else:
            result = _DECODERS[request.op](reply)
            if len(reply) >= LONG_VALUE_BYTES:
                result = self._shared_copy(request, result)
        self._is_idle, self._is_unanswered, self._waiting = True, False, None
        thread.resume(result)

    def step(self) -> None:
        """Take what the channel has read. It calls this in place of resuming a coroutine."""
        channel, thread = self._channel, self._waiting
        if thread is None:  # no reply is due, so the store has closed the connection
            self._link.detach()
            return
        data = channel._take_arrived(READ_BYTES) if channel._arrived else b""
        if data and self._wait is not None:
            self.on_reply(data)
            return
        self.site.received_bytes += len(data)
        self._unread += data
        self._go_on_with_bytes(thread, self._read_rest())

    async def _read_rest(self) -> Any:
        """Complete a call whose reply is too long for one read, or will never come."""
        if self._wait is not None:
            await self._fill(1)  # the answer to a wait is one byte, so this raises the error
        assert self._request is not None
        return self._shared_copy(self._request, await self._read_reply(self._request))

    def _shared_copy(self, request: Request, value: Any) -> Any:
        """Return a long value as the store's own object, so that the ranks which keep it need the
        memory only once.
        """
        return self._link.store.state.stored_equal(request.keys[0], value)

    def _expire(self) -> None:
        # The timeout of an ordinary connection cancels a task, which takes a turn of the loop.
        self._timer = self._loop.call_soon(self._time_out)

    def _time_out(self) -> None:
        assert self._waiting is not None
        self._go_on_with_bytes(self._waiting, self._give_up_wait())

    def _go_on_with_bytes(self, thread: GreenThread, rest_of_call: Awaitable[object]) -> None:
        self.abandon()
        thread.wake_task(rest_of_call)

    def abandon(self) -> None:
        """See DirectWait."""
        self._link.detach()
        self._waiting = self._computing = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def close(self) -> None:
        """See StoreConnection."""
        self._link.detach()
        super().close()

    async def settle(self) -> None:
        """See StoreConnection."""
        self._link.detach()
        await super().settle()
