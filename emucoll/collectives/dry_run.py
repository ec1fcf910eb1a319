"""The dry run of an AllGather that is written as a coroutine: all ranks run it in this process,
without a network and without time, and their messages carry ranges of blocks.

It yields the AllGather's message list, or finds its mistake before any process is started: a block
that is sent too early or never arrives, a deadlock, a message that is never received, an exception.
"""

import gc
import inspect
import linecache
import sys
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from contextvars import ContextVar
from itertools import dropwhile
from typing import Any, ClassVar, TypeAlias

from emucoll.collectives.blocks import Blocks
from emucoll.collectives.comm import (
    NO_BLOCKS,
    AllGatherFunction,
    CallSite,
    Comm,
    CommMisuse,
    SourceLine,
    line_of,
)
from emucoll.collectives.script import LongList, Script
from emucoll.errors import AlgorithmError, OverLimit, TooManyMessages
from emucoll.guard import guarded, interrupted_line, stop_if_out_of_memory
from emucoll.hosts import RanksPerHost
from emucoll.private_files import dry_running_users_code
from emucoll.sharing.reuse import Sharing
from emucoll.source_files import is_users_file, name_line
from emucoll.watchdog import CHECKS, Stuck, interrupt_when_stuck

MAX_MESSAGES = 10_000_000
"""The most messages of all ranks together, which take some minutes. They may have twice as many
ranges of blocks.
"""
MAX_SENDS_BASE, MAX_SENDS_PER_RANK = 10_000, 16
"""One of n ranks that has sent 10,000 + 16 n messages is taken to be in an endless loop."""
STUCK_S = 5.0
"""The seconds for which a rank may run without sending, receiving or returning."""
_SPARE_S_PER_RANK = 0.0005
"""By so much for each rank, all turns together may exceed that. It is 49 s for 98,304 ranks, which
lets the first rank build a table for all, but soon stops a job in which each builds its own.
"""
_allowed_turn_s = ContextVar("allowed turn", default=0.0)
_MAX_NEW_BOUNDS = 1 << 12
_MAX_RANKS_SHOWN = 6
_MAX_RANGES_SUGGESTED = 4
_USES_ASYNCIO = "uses asyncio, but an AllGather may await only comm's send, recv and sendrecv"
_WAITING = object()
"""What a rank's coroutine yields while it waits for a message."""

_Message: TypeAlias = tuple[int, Blocks, int, CallSite]
"""A message's number, its blocks, its place in the longest chain that leads to it, and the call
that sent it.
"""


@contextmanager
def allow_long_turns(seconds: float) -> Iterator[None]:
    """Let a rank run for so long within the block, if that is more than STUCK_S. A profile has to
    measure a slow line, and must not take it for an endless loop.
    """
    token = _allowed_turn_s.set(seconds)
    try:
        yield
    finally:
        _allowed_turn_s.reset(token)


def _stuck_s() -> float:
    return max(STUCK_S, _allowed_turn_s.get())


class _Wait:
    """An awaitable that yields `_WAITING` once. It needs no frame, as a generator would."""

    __await__: Any = staticmethod((_WAITING,).__iter__)


_WAIT = _Wait()


class _DryComm(Comm):
    """A rank of the dry run."""

    def __init__(self, rank: int, run: DryRun) -> None:
        super().__init__(rank, run.nranks, run.ranks_per_host)
        self._run = run
        self._inbox: dict[int, list[_Message]] = {}
        """The messages that were not received yet, by sender."""
        self._waits_for: int | None = None
        self._received: _Message | None = None
        """Its latest message. One that ends a wait bypasses the inbox."""
        self._chain = 0
        self._sends_left = MAX_SENDS_BASE + MAX_SENDS_PER_RANK * run.nranks

    async def _exchange(self, peer: int | None, blocks: Blocks, source: int | None) -> Blocks:
        self._unawaited = None
        run = self._run
        locate = DryRun.locate
        label = "" if locate is None else locate(self.rank)
        if peer is not None:
            self._sends_left -= 1
            if self._sends_left < 0:
                sent = MAX_SENDS_BASE + MAX_SENDS_PER_RANK * self.nranks
                raise CommMisuse(
                    f"has sent {sent:,} messages, so it seems to be in an endless loop", self._line
                )
            rank, bounds, number = self.rank, blocks.bounds, run.sent
            run.sent = number + 1
            run.new_messages += (rank, peer, self._chain, blocks.step, len(bounds))
            run.new_bounds += bounds
            run.new_order.append(number)
            sites = run.script.sites
            run.script.site_numbers.append(sites.setdefault(self._call_site, len(sites)))
            if label:
                run.script.labels.append(label)
            receiver, message = run.comms[peer], (number, blocks, self._chain + 1, self._call_site)
            if receiver._waits_for == rank:
                receiver._waits_for, receiver._received = None, message
                run.ready.append(peer)
            else:
                receiver._inbox.setdefault(rank, []).append(message)
        if source is None:
            return NO_BLOCKS
        if (messages := self._inbox.get(source)) is None:
            self._waits_for = source
            await _WAIT
        else:
            self._received = messages.pop(0)
            if not messages:
                del self._inbox[source]
        assert self._received is not None
        number, received, chain, _ = self._received
        run.new_order.append(~number)
        if label:
            run.script.labels.append(label)
        if chain > self._chain:
            self._chain = chain
        self._have |= received
        return received

    def _note_long_list(self, length: int, blocks: Blocks) -> None:
        lists, line = self._run.script.long_lists, self._line
        if line not in lists or length > lists[line].length:
            parts = blocks.compacted().stored_ranges
            ranges = [range(part.start, min(part.stop, self.nranks), part.step) for part in parts]
            code = repr(ranges[0] if len(ranges) == 1 else ranges)
            is_regular = len(ranges) <= _MAX_RANGES_SUGGESTED
            lists[line] = LongList(line, self.rank, length, code if is_regular else None)


class DryRun:
    """One dry run of an AllGather."""

    current: ClassVar[DryRun | None] = None
    """The one that is under way, for a profiler."""
    locate: ClassVar[Callable[[int], str] | None] = None
    """A profiler sets this to a function that names the call which a rank is making."""

    def __init__(
        self, name: str, function: AllGatherFunction, nranks: int, ranks_per_host: RanksPerHost
    ) -> None:
        """`name` is what errors call the AllGather."""
        self._name, self._function = name, function
        self.nranks, self.ranks_per_host = nranks, ranks_per_host
        self.script = Script(nranks)
        self.sent = 0
        """The number of messages so far."""
        # Python lists grow faster than the message list's arrays, so they collect the arguments of
        # its `extend`.
        self.new_messages: list[int] = []
        self.new_bounds: list[int] = []
        self.new_order: list[int] = []
        self.comms: list[_DryComm] = []
        self.ready = deque(range(nranks))
        """The ranks that can go on."""
        self.running_rank = 0
        self._coroutines: dict[int, Coroutine[Any, Any, object]] = {}
        """The coroutines of the ranks that have started and not yet returned."""
        self._warnings: list[warnings.WarningMessage] = []

    @property
    def operations(self) -> int:
        """The number of sends and receives so far."""
        return len(self.script.order) + len(self.new_order)

    def run(self) -> Script:
        """Run all ranks to their end, and return the message list. Raises AlgorithmError for a
        mistake, OverLimit, and TooManyMessages.
        """
        was_collecting = gc.isenabled()
        gc.disable()  # the collector would scan all ranks' objects again and again
        DryRun.current = self
        try:
            self.comms = [_DryComm(rank, self) for rank in range(self.nranks)]
            # Record warnings, so that the one about a forgotten `await` can become an error. The
            # function's output goes to stderr, because stdout is for results.
            with (
                dry_running_users_code(),
                warnings.catch_warnings(record=True) as self._warnings,
                redirect_stdout(sys.stderr),
                guarded(),
                Sharing.job(),
            ):
                warnings.filterwarnings("always", message=".*was never awaited")
                self._run_ranks()
            self._check_end()
            self.script.rounds = max(comm._chain for comm in self.comms)
            return self.script
        finally:
            DryRun.current = None
            for coroutine in self._coroutines.values():
                with suppress(Exception):  # the user's `finally` may await
                    coroutine.close()
            self.comms.clear()
            if was_collecting:
                gc.enable()

    def _run_ranks(self) -> None:
        """Resume ranks until none can go on."""
        ready, order, stuck_s = self.ready, self.new_order, _stuck_s()
        spare_s = _SPARE_S_PER_RANK * self.nranks

        def progress() -> object:
            # A send changes the first number, a receive the second, and another rank the third.
            return self.sent, len(order), len(ready)

        def make_error() -> Stuck | None:
            nonlocal spare_s
            spare_s -= stuck_s / CHECKS  # the watchdog asks again at each of its checks
            return Stuck() if spare_s < 0 else None

        with interrupt_when_stuck(progress, stuck_s, make_error):
            while ready:
                self._resume(ready.popleft())
                if len(self.new_bounds) > _MAX_NEW_BOUNDS or self.sent > MAX_MESSAGES:
                    self._extend_script()
        self._extend_script()

    def _extend_script(self) -> None:
        """Move the new operations into the message list. Raises TooManyMessages."""
        self.script.extend(self.new_messages, self.new_bounds, self.new_order)
        del self.new_messages[:], self.new_bounds[:], self.new_order[:]
        # The limit allows two ranges for each message, and a range has two bounds.
        if self.sent > MAX_MESSAGES or len(self.script.bounds) > 4 * MAX_MESSAGES:
            raise too_many_messages(self._name, self.nranks, "more than that")

    def _resume(self, rank: int) -> None:
        """Run a rank until it waits for a message or returns."""
        comm, self.running_rank = self.comms[rank], rank
        try:
            try:
                if rank not in self._coroutines:
                    self._coroutines[rank] = self._function(comm)
                coroutine = self._coroutines[rank]
                if coroutine.send(None) is not _WAITING:
                    text = "awaits something other than comm's send, recv and sendrecv"
                    coroutine.throw(_ForeignAwait(text))
            except StopIteration:
                del self._coroutines[rank]
            finally:
                if comm._unawaited is not None:
                    comm._check_awaited()  # this is also the cause of any exception that followed
        except CommMisuse as error:
            raise self._mistake(rank, error.text, error.line) from None
        except Stuck as error:
            need = (
                f"has run for more than {_stuck_s():g} s in rank {rank} of {self.nranks:,} without "
                "sending, receiving or returning"
            )
            line = interrupted_line(reversed(list(traceback.walk_tb(error.__traceback__))))
            raise OverLimit(need, line, OverLimit.TURN) from None
        except _ForeignAwait as error:
            raise self._mistake(rank, str(error), self._raising_line(error)) from None
        except (Exception, SystemExit) as error:
            stop_if_out_of_memory(error)
            # The dry run has no event loop, so this is how calls such as `asyncio.sleep` fail.
            if isinstance(error, RuntimeError) and "event loop" in str(error):
                raise self._mistake(rank, _USES_ASYNCIO, self._raising_line(error)) from None
            self._check_warnings(rank)
            text = f"raised {type(error).__name__}: {error}".partition("\n")[0].removesuffix(": ")
            raise self._mistake(rank, text, self._raising_line(error), _traceback(error)) from error
        if self._warnings:
            self._check_warnings(rank)

    def _check_warnings(self, rank: int) -> None:
        """Raise AlgorithmError if the rank that has just run did not await a coroutine."""
        for warning in self._warnings:
            if "was never awaited" in str(warning.message):
                name = str(warning.message).partition(" was never")[0]
                line = warning.filename, warning.lineno
                raise self._mistake(rank, f"does not await the {name}", line)
        self._warnings.clear()

    def _check_end(self) -> None:
        """Raise AlgorithmError unless every rank has returned with all blocks and no message."""
        # Check for a deadlock first: it also leaves blocks missing and messages unreceived.
        if self._coroutines:
            raise self._deadlock(min(self._coroutines))
        everything = Blocks(range(self.nranks))
        incomplete = [comm for comm in self.comms if comm.have != everything]
        if incomplete:
            comm = incomplete[0]
            line = self._last_line(comm)
            evidence = [
                f"its last call: {_quote(line)}" if comm._line[1] else "it never called comm",
                f"{len(incomplete)} of {self.nranks} ranks lack blocks",
            ]
            if comm._received is not None and not comm._inbox:
                # It has received all that was sent to it, so a sender has left the blocks out.
                line = line_of(comm._received[-1])
                evidence[0] = f"it received all its messages, and the last came from {_quote(line)}"
            text = f"returns without {everything - comm.have}"
            raise self._mistake(comm.rank, text, line, "\n".join(evidence))
        for comm in self.comms:
            for sender, ((_, blocks, _, site), *_) in comm._inbox.items():
                text = f"sends {blocks} to rank {comm.rank}, which never receives that message"
                raise self._mistake(sender, text, line_of(site), peer=comm.rank)

    def _deadlock(self, rank: int) -> AlgorithmError:
        """Return the error for ranks that wait for ever. It follows the waits from `rank` to their
        cause: a cycle, or a rank that has returned.
        """
        waits: dict[int, int] = {}
        while rank not in waits and (source := self.comms[rank]._waits_for) is not None:
            waits[rank], rank = source, source
        chain = list(waits)
        if rank in waits:
            culprits = chain[chain.index(rank) :]
            text = f"is in a deadlock: {len(culprits)} ranks wait for each other"
        else:
            culprits = chain[-1:]
            text = f"is in a deadlock: it waits for rank {rank}, which has returned"
        evidence = [
            f"rank {waiter} waits for rank {waits[waiter]} at {_quote(self.comms[waiter]._line)}"
            for waiter in culprits[:_MAX_RANKS_SHOWN]
        ]
        evidence.append(f"{len(self._coroutines)} of {self.nranks} ranks wait")
        first = culprits[0]
        return self._mistake(
            first, text, self.comms[first]._line, "\n".join(evidence), peer=waits[first]
        )

    def _mistake(
        self, rank: int, text: str, line: SourceLine, evidence: str = "", peer: int | None = None
    ) -> AlgorithmError:
        """Return the error for a mistake of `rank`, which `text` describes."""
        what = f"AllGather {self._name}: rank {rank} of {self.nranks} {text}"
        return AlgorithmError(
            what, evidence or _quote(line), name_line(line), rank, peer, self.nranks
        )

    def _last_line(self, comm: Comm) -> SourceLine:
        """Return the line of a rank's latest call, or the function's first if it has made none."""
        code = getattr(inspect.unwrap(self._function), "__code__", None)
        if comm._line[1] or code is None:
            return comm._line
        return code.co_filename, code.co_firstlineno

    def _raising_line(self, error: BaseException) -> SourceLine:
        """Return the innermost line that led to `error` in the file of the AllGather's function."""
        frames = _frames_of_algorithm(error) or traceback.extract_tb(error.__traceback__)
        last = [frame for frame in frames if frame.filename == frames[0].filename][-1]
        return last.filename, last.lineno or 0


class _ForeignAwait(BaseException):
    """Thrown into a coroutine that awaits anything but a message, to find the line of the await."""


def too_many_messages(name: str, nranks: int, amount: str) -> TooManyMessages:
    """Return the error for an AllGather that would take too long to run. `amount` is how many
    messages it sends.
    """
    return TooManyMessages(
        f"AllGather {name}: a coroutine may send at most {MAX_MESSAGES:,} messages, with at most "
        f"twice as many ranges of blocks, but {nranks:,} ranks send {amount}\n"
        "Use fewer ranks. `emucoll project --allgather` extrapolates the time from sizes that fit."
    )


def _frames_of_algorithm(error: BaseException) -> list[traceback.FrameSummary]:
    """Leave out emucoll's frames that lead to the function, as for a rank with its own modules."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if each.filename != __file__
    ]
    return list(dropwhile(lambda frame: not is_users_file(frame.filename), frames)) or frames


def _traceback(error: BaseException) -> str:
    """Return the traceback of `error`, from the AllGather's function on."""
    frames = traceback.format_list(_frames_of_algorithm(error))
    lines = ["Traceback (most recent call last):\n", *frames]
    return "".join(lines + traceback.format_exception_only(error)).rstrip()


def _quote(line: SourceLine) -> str:
    """Return `FILE:LINE: CODE`."""
    return f"{name_line(line)}: {linecache.getline(*line).strip()}".removesuffix(": ")
