"""Records the critical path by the calls of a user's code, where `emucoll.sim.path` has phases.

The phase of a piece is here the label of a call, and a server works in the phase of the call that
it serves. Four more things are recorded:

- A CPU queues work for many calls. Its log says for which it has worked at any time.
- A rank may have several threads or tasks. Each message and each timer gives the rank the chain of
  its own cause, which so passes on to whatever is then woken through a future or a lock.
- A request that finds the store busy has waited for that work, but not for the past of whichever
  rank happened to come before it. So its own chain counts up to the beginning of the busy period.
  Polls fill whatever time there is, so behind one of them it counts up to the request's arrival.
- A rank that polls has really waited for the rank whose change it finds.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from emucoll.net.base import Channel
from emucoll.servers.store_state import StoreState
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.path import End, Path, Piece, Process, extended
from emucoll.wire.tcpstore import LENGTH_BYTES, Op, Request

_WRITES = frozenset({Op.SET, Op.MULTI_SET, Op.APPEND, Op.DELETE_KEY, Op.QUEUE_PUSH, Op.BARRIER})
_WAIT, _ADD, _COMPARE_SET = Op.WAIT, Op.ADD, Op.COMPARE_SET
_MAX_MESSAGES = 4
"""The CPU time of so many writes counts as a part of the message that follows it."""
_new_piece = tuple.__new__


class Sleep(NamedTuple):
    """A timer that a rank has set."""

    before: Piece | None
    phase: str
    may_poll: bool
    """Whether its loop goes on until somebody else changes something."""


class CallPath(Path):
    """The chain of causes of every process. The servers come after the ranks."""

    def __init__(self, nranks: int, first_phase: str, send_s: float) -> None:
        """Each process begins in `first_phase`. A server needs `send_s` for each reply."""
        super().__init__()
        self._nranks, self._first_phase, self._send_s = nranks, first_phase, send_s
        self._logs: list[tuple[array[float], list[str]]] = []
        """For each CPU, the times until which it has worked in a phase, and these phases."""
        self._leaving: dict[int, Piece] = {}
        """For each network interface, the chain of the latest message that it has sent."""
        self._requests: dict[End, Piece] = {}
        """For each of a server's connections, the chain of a request that it has yet to handle."""
        self.polls: set[str] = set()
        """The calls that were repeated until another rank had done something, and their pauses."""

    def add(self, phase: str) -> None:
        """See Path."""
        super().add(self._first_phase)
        self._logs.append((array("d"), []))

    def phase_of(self, process: int) -> str:
        """Return the call that a rank is in, or that a server serves."""
        return self._phases[process]

    def begin_call(self, process: Process, phase: str, now: float) -> None:
        """Record that a rank makes a call."""
        if phase is not self._phases[process.number]:
            self.close(process.number, now, process.cpu.done_s(now))
            self._switch(process.number, phase, process.cpu.free_at)

    def _switch(self, process: int, phase: str, from_s: float) -> None:
        """Let the work of a CPU belong to another phase from some time on."""
        ends_s, phases = self._logs[process]
        if not ends_s or from_s > ends_s[-1]:
            ends_s.append(from_s)
            phases.append(self._phases[process])
        self._phases[process] = phase

    def note_work(self, process: int, phase: str, from_s: float, until_s: float) -> None:
        """Record work of a CPU that is not for its present phase, and that follows all earlier."""
        present = self._phases[process]
        self._switch(process, phase, from_s)
        self._switch(process, present, until_s)

    def work_between(
        self, process: int, from_s: float, until_s: float
    ) -> Iterator[tuple[float, str]]:
        """Yield for which phases a busy CPU has worked in an interval, each after its end."""
        ends_s, phases = self._logs[process]
        index = bisect_right(ends_s, from_s)
        while index < len(ends_s) and ends_s[index] < until_s:
            yield ends_s[index], phases[index]
            index += 1
        yield until_s, phases[index] if index < len(phases) else self._phases[process]

    # -- messages

    def sent(self, end: End, written: float, leaves: float, arrives: float) -> Piece | None:
        """See Path."""
        process = end.network.number
        last, phase, is_server = self._last[process], self._phases[process], process >= self._nranks
        if is_server and end.phase is not phase and end.phase:
            phase = end.phase
            self._switch(process, phase, end.network.cpu.free_at - self._send_s)
        if leaves - written > self._send_s:  # the interface does not keep up with the CPU
            return self._sent_slowly(end, written, leaves, arrives)
        # The two usual cases are written out, since this runs for every message.
        if last is not None and written - last.until < _MAX_MESSAGES * self._send_s:
            return _new_piece(Piece, (last, arrives, process, phase, "latency"))
        if last is not None and is_server:  # which never sleeps
            last = _new_piece(Piece, (last, written, process, phase, "cpu"))
            return _new_piece(Piece, (last, arrives, process, phase, "latency"))
        return super().sent(end, written, leaves, arrives)

    def _sent_slowly(self, end: End, written: float, leaves: float, arrives: float) -> Piece | None:
        """Return the chain of a message that may have waited for those before it to leave."""
        process = end.network.number
        phase, last = self._phases[process], self._leaving.get(process)
        if last is not None and written < last.until < leaves:
            last = extended(
                last.before if last.phase is phase else last, process, phase, ((leaves, "bytes"),)
            )
        else:
            last = super().sent(end, written, leaves, leaves)
        assert last is not None
        self._leaving[process] = last
        return extended(last, process, phase, ((arrives, "latency"),))

    def arrived(self, end: End, cause: Piece, is_awaited: bool) -> None:
        """See Path. A server answers in the phase of the request, so that holds for both ends."""
        process = end.network
        number, cpu = process.number, process.cpu
        if number >= self._nranks or cause.process >= self._nranks:
            end.phase = cause.phase
        if number >= self._nranks:
            self._requests[end] = cause
        if is_awaited:
            if cpu.free_at <= cause.until:
                self._last[number], self._busy_s[number] = cause, cpu.busy_s
            if (phase := end.phase) and phase is not self._phases[number]:
                self._switch(number, phase, cpu.free_at)

    def begin_request(self, end: End, is_behind_poll: bool) -> None:
        """Record that a server handles the request that has arrived on a connection."""
        server = end.network.number
        cause, last = self._requests.pop(end, None), self._last[server]
        if cause is None or last is None:
            return
        if is_behind_poll:  # what it has waited in the queue counts for the polls
            self._last[server] = extended(cause, server, last.phase, ((last.until, "cpu"),))
            return
        if cause.until <= last.until:
            return
        # The server's chain ends where it has become busy.
        while (before := cause.before) is not None and before.until >= last.until:
            cause = before
        self._last[server] = _new_piece(Piece, (before, last.until, *cause[2:]))

    def work_for(self, end: End) -> None:
        """See Path."""
        if end.phase:
            self._switch(end.network.number, end.phase, end.network.cpu.free_at)

    # -- timers and polls

    def begin_sleep(
        self, process: Process, phase: str, now: float, from_s: float, may_poll: bool = False
    ) -> Sleep:
        """Return what `end_sleep` needs of a timer. The rank computes until `from_s` before it."""
        last = self.close(process.number, now, process.cpu.done_s(now))
        return Sleep(self.goes_on(last, process.number, ((from_s, "cpu"),)), phase, may_poll)

    def end_sleep(self, process: Process, sleep: Sleep, now: float) -> None:
        """Record that a timer has expired."""
        number, last = process.number, sleep.before
        latest = self._last[number]
        if sleep.may_poll and latest is not None and _is_woken_since(latest, last, sleep.phase):
            last = latest
            self.polls.add(sleep.phase)
        if process.cpu.free_at <= now:
            last = extended(last, number, sleep.phase, ((now, "sleep"),))
            self.woken(number, last, process.cpu.busy_s)
        self._switch(number, sleep.phase, process.cpu.free_at)

    def follow_change(self, process: int, cause: Piece | None) -> None:
        """Record that the present call of a process has found what `cause` has changed. The chain
        then leads through that, and keeps only what the process has done since.
        """
        self.polls.add(self._phases[process])
        since = 0.0 if cause is None else cause.until
        later, last = [], self._last[process]
        while last is not None and last.until > since:
            later.append(last)
            last = last.before
        for piece in reversed(later):
            cause = piece._replace(before=cause)
            if piece.what == "sleep":
                self.polls.add(piece.phase)
        if later:
            self._last[process] = cause
        elif cause and cause.before and last and cause.before.until == last.until:
            self._last[process] = cause.before  # both belong to one busy period of a server

    def latest_process(self) -> int:
        """Return the process whose chain reaches furthest."""
        ends_s = [0.0 if last is None else last.until for last in self._last]
        return ends_s.index(max(ends_s))


def _is_woken_since(latest: Piece, before: Piece | None, phase: str) -> bool:
    """Return whether something other than a sleep's own call has happened after its beginning."""
    return latest.until > (0.0 if before is None else before.until) and latest.phase is not phase


class _Write(NamedTuple):
    at_s: float
    before: Piece | None
    """The store's chain, which has been busy from its end on."""


class PolledStoreState(StoreState[Channel]):
    """A store that tells the path when a client repeats a request, and finds its key changed."""

    __slots__ = ("_has_served_poll", "_latest_write", "_path", "_reads", "_writes")

    def watch(self, path: CallPath) -> None:
        """Begin to report to `path`."""
        self._path = path
        self._writes: dict[bytes, _Write] = {}
        self._latest_write = _Write(0.0, None)
        self._has_served_poll = False
        """Whether the previous request only repeated a read."""
        self._reads: dict[tuple[Channel, str | None], tuple[Request, float]] = {}
        """The latest request of each client and call that has changed nothing, with its time."""

    def handle(self, client: Channel, request: Request) -> bytes:
        """See StoreState."""
        assert isinstance(client, VirtualChannel)
        self._path.begin_request(client, self._has_served_poll)
        self._has_served_poll = False
        reply, op = StoreState.handle(self, client, request), request[0]  # `super` takes longer
        if op is _WAIT:  # its reply comes when the key is there, so it is never a poll
            return reply
        store, now = client.network.number, client.network.loop.now
        is_write = op in _WRITES or (op is _ADD and request.number != 0)
        if not is_write:
            earlier = self._reads.get(reader := (client, client.phase))
            self._reads[reader] = request, now
            if earlier is not None and earlier[0] == request:
                self._has_served_poll = True
                self._follow_writer(client, request, read_at_s=earlier[1])
            is_write = op is _COMPARE_SET and reply[LENGTH_BYTES:] == request.values[1]
        if is_write:
            self._latest_write = _Write(now, self._path.last_piece(store))
            for key in request.keys:
                self._writes[key] = self._latest_write
        return reply

    def _follow_writer(self, client: VirtualChannel, request: Request, read_at_s: float) -> None:
        # A request without keys counts or lists all of them.
        writes = [self._writes.get(key) for key in request.keys] or [self._latest_write]
        write = max(filter(None, writes), key=lambda write: write.at_s, default=None)
        if write is not None and write.at_s > read_at_s:
            store = client.network.number
            self._path.work_for(client)
            written = self._path.goes_on(write.before, store, ((write.at_s, "cpu"),))
            self._path.follow_change(store, written)
