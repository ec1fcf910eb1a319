"""`Comm`: the interface for an AllGather that is written as a coroutine.

This module checks each call. Subclasses deliver the messages: the dry run
(`emucoll.collectives.dry_run`) and the network (`emucoll.collectives.comm_driver`).
"""

import sys
from collections.abc import Awaitable, Callable, Coroutine
from functools import lru_cache
from math import gcd
from operator import index, length_hint
from types import CodeType, ModuleType
from typing import Any, TypeAlias

from emucoll.collectives.blocks import Blocks, BlocksLike
from emucoll.errors import LocalProtocolError
from emucoll.hosts import HostMap, RanksPerHost

AllGatherFunction: TypeAlias = Callable[["Comm"], Coroutine[Any, Any, object]]
SourceLine: TypeAlias = tuple[str, int]
"""The name of a file, and the number of a line in it."""
CallSite: TypeAlias = tuple[CodeType, int] | None
"""A function's code and the offset of an instruction in it. That is cheaper to get than a line."""
NO_BLOCKS = Blocks()
_LONG_LIST = 32
"""A list of so many blocks has more than a host, and takes longer than the rest of its message."""


class CommMisuse(LocalProtocolError):
    """An AllGather has broken a rule of `Comm`. The text is written to follow "rank R"."""

    def __init__(self, text: str, line: SourceLine) -> None:
        """`line` is the source line that broke the rule."""
        super().__init__(text)
        self.text, self.line = text, line

    def __str__(self) -> str:
        """Return the text with its line."""
        return f"it {self.text}, at {self.line[0]}:{self.line[1]}"


class Comm:
    """One rank's view of an AllGather. Rank r starts with block r, and must have the blocks of all
    ranks when its function returns.

    Example, a ring:

        from emucoll.collectives import Comm

        async def ring(comm: Comm) -> None:
            after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
            newest = comm.have
            for _ in range(comm.nranks - 1):
                newest = await comm.sendrecv(after, newest, source=before)

    Saved as `mine.py`, it runs with
    `emucoll run -np 8 --world virtual --cluster ethernet-64 --allgather mine:ring`.
    """

    _modules: dict[str, ModuleType] | None = None
    """The copies of the user's modules that the rank has from its formation."""

    def __init__(self, rank: int, nranks: int, ranks_per_host: RanksPerHost) -> None:
        """emucoll makes one for each rank."""
        self.rank = rank
        self.nranks = nranks
        host_map, hosts, leaders = _layout(nranks, ranks_per_host)
        self.hosts: tuple[range, ...] = hosts
        """The ranks of each host. Hosts may differ in size."""
        self.leaders: tuple[int, ...] = leaders
        """The first rank of each host."""
        self.host = host_map.host_of(rank)
        """The index of this rank's host in `hosts` and `leaders`."""
        self.host_ranks = hosts[self.host]
        """The ranks of this rank's host, including this rank."""
        self._have = Blocks.from_bounds((rank, rank + 1))
        self._call_site: CallSite = None
        """Where the latest call was made."""
        self._unawaited: Coroutine[Any, Any, Blocks] | None = None

    @property
    def have(self) -> Blocks:
        """The blocks that this rank has now: its own, and all that it has received."""
        return self._have

    def wrap(self, blocks: range) -> Blocks:
        """Return the blocks of a range modulo `nranks`. With 8 ranks, `range(6, 10)` gives the
        blocks 6, 7, 0 and 1.
        """
        n = self.nranks
        if blocks.step != 1:
            return Blocks(_laps(blocks, n))
        start = blocks.start % n
        stop = start + blocks.stop - blocks.start
        wrapped = object.__new__(Blocks)  # a dry run calls this a million times
        wrapped.step = 1
        if start < stop <= n:
            wrapped.bounds = start, stop
        elif stop - start >= n:
            wrapped.bounds = 0, n
        else:
            wrapped.bounds = (0, stop - n, start, n) if stop > n else ()
        return wrapped

    def send(self, peer: int, blocks: BlocksLike) -> Awaitable[object]:
        """Send blocks that this rank has to `peer`, as one message. This never waits for `peer` to
        receive, however large the message is.
        """
        self._begin_call()
        call = self._exchange(self._checked_peer(peer), self._checked_blocks(blocks), None)
        self._unawaited = call
        return call

    def recv(self, peer: int) -> Awaitable[Blocks]:
        """Wait for the next message from `peer`, add its blocks to `have`, and return them."""
        self._begin_call()
        call = self._unawaited = self._exchange(None, NO_BLOCKS, self._checked_peer(peer))
        return call

    def sendrecv(
        self, peer: int, blocks: BlocksLike, source: int | None = None
    ) -> Awaitable[Blocks]:
        """Send blocks to `peer` while receiving from `source`, which is `peer` unless given. Return
        the blocks that were received.
        """
        self._begin_call()
        # A dry run makes a million calls, so the usual arguments pass without further calls.
        if type(peer) is not int or peer == self.rank or not 0 <= peer < self.nranks:
            peer = self._checked_peer(peer)
        if source is None:
            source = peer
        elif type(source) is not int or source == self.rank or not 0 <= source < self.nranks:
            source = self._checked_peer(source)
        have = self._have
        if type(blocks) is not Blocks or blocks.bounds != have.bounds or blocks.step != have.step:
            blocks = self._checked_blocks(blocks)
        call = self._unawaited = self._exchange(peer, blocks, source)
        return call

    # -- for subclasses

    @property
    def _line(self) -> SourceLine:
        """The line of the latest call."""
        return line_of(self._call_site)

    async def _exchange(self, peer: int | None, blocks: Blocks, source: int | None) -> Blocks:
        """Send `blocks` to `peer`, then receive from `source`; None leaves that half out. An
        implementation first sets `_unawaited` to None, and adds what it receives to `_have`.
        """
        raise NotImplementedError

    def _note_long_list(self, length: int, blocks: Blocks) -> None:
        """Note that the latest call has listed its blocks one by one."""

    def _check_awaited(self) -> None:
        """Raise CommMisuse if the latest call was not awaited."""
        if self._unawaited is not None:
            self._unawaited.close()  # or Python would warn of it as well
            self._unawaited = None
            text = (
                "does not await a call of comm before it continues (calls cannot run concurrently)"
            )
            raise CommMisuse(text, self._line)

    # -- the checks of a call

    def _begin_call(self) -> None:
        if self._unawaited is not None:
            self._check_awaited()
        # Frame 2 is the AllGather's own code. `send`, `recv` and `sendrecv` are plain functions,
        # not coroutines, so that this runs even if the caller forgets to await them.
        caller = sys._getframe(2)
        self._call_site = caller.f_code, caller.f_lasti

    def _checked_peer(self, peer: int) -> int:
        try:
            number = index(peer)
        except TypeError:
            text = f"names the peer {peer!r}: expected an integer"
            raise CommMisuse(text, self._line) from None
        if number == self.rank:
            raise CommMisuse("names itself as its peer", self._line)
        if not 0 <= number < self.nranks:
            raise CommMisuse(
                f"names the peer {peer!r}: expected a rank from 0 to {self.nranks - 1}", self._line
            )
        return number

    def _checked_blocks(self, given: BlocksLike) -> Blocks:
        if given is self._have:
            return self._have
        try:
            blocks = given if type(given) is Blocks else Blocks(given)
        except TypeError as error:
            raise CommMisuse(f"sends something that is not a block: {error}", self._line) from None
        if type(given) is not range and given is not blocks and length_hint(given) >= _LONG_LIST:
            self._note_long_list(length_hint(given), blocks)
        if not blocks <= self._have:
            lacking = blocks - self._have
            if (outside := lacking - range(self.nranks)).bounds:
                text = f"sends {outside}, but there are only {Blocks(range(self.nranks))}"
            else:
                text = f"sends {lacking}, which it does not have: it has {self._have}"
            raise CommMisuse(text, self._line)
        return blocks


def _laps(blocks: range, n: int) -> list[range]:
    """Return the blocks of a range modulo `n`, as one range for each time that it passes `n`."""
    if blocks.step < 0:
        blocks = blocks[::-1]
    blocks, laps = blocks[: n // gcd(blocks.step, n)], []  # any further blocks repeat these
    while blocks:
        lap = range(blocks.start % n, n, blocks.step)[: len(blocks)]
        laps.append(lap)
        blocks = blocks[len(lap) :]
    return laps


def line_of(site: CallSite) -> SourceLine:
    """Return the line of a call, or no file and line 0 for None."""
    if site is None:
        return "", 0
    code, offset = site
    lines = (line for start, stop, line in code.co_lines() if start <= offset < stop)
    return code.co_filename, next(lines, None) or code.co_firstlineno


@lru_cache(maxsize=4)  # all ranks share the tuples
def _layout(
    nranks: int, ranks_per_host: RanksPerHost
) -> tuple[HostMap, tuple[range, ...], tuple[int, ...]]:
    host_map = HostMap(nranks, ranks_per_host)
    hosts = tuple(map(host_map.ranks_of, range(host_map.count)))
    return host_map, hosts, tuple(host.start for host in hosts)
