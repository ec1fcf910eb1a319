"""The least that Python needs to run an AllGather's coroutine on all ranks: it lists the messages,
but validates nothing, and does not know which blocks a rank has.

Usage: N. Prints the CPU seconds of this and of emucoll's dry run, for Bruck's algorithm.
"""

import gc
import json
import sys
import time
from collections import deque
from typing import Any

from emucoll.collectives.dry_run import DryRun


async def bruck(comm: Any) -> None:
    """Double the blocks in each step."""
    n, distance = comm.nranks, 1
    while distance < n:
        mine = comm.wrap(range(comm.rank, comm.rank + min(distance, n - distance)))
        await comm.sendrecv((comm.rank - distance) % n, mine, (comm.rank + distance) % n)
        distance *= 2


class _Wait:
    __await__: Any = staticmethod((None,).__iter__)


_WAIT = _Wait()
_comms: list[_BareComm] = []
_ready: deque[int] = deque()
_messages: list[int] = []


class _BareComm:
    __slots__ = ("inbox", "nranks", "rank", "waits_for")

    def __init__(self, rank: int, nranks: int) -> None:
        self.rank, self.nranks = rank, nranks
        self.inbox: dict[int, range] = {}
        self.waits_for: int | None = None

    def wrap(self, blocks: range) -> range:
        return blocks

    async def sendrecv(self, peer: int, blocks: range, source: int) -> range:
        _messages.extend((self.rank, peer, blocks.start, blocks.stop))
        receiver = _comms[peer]
        receiver.inbox[self.rank] = blocks
        if receiver.waits_for == self.rank:
            receiver.waits_for = None
            _ready.append(peer)
        if source not in self.inbox:
            self.waits_for = source
            await _WAIT
        return self.inbox.pop(source)


def _run_bare(nranks: int) -> int:
    """Return the number of messages."""
    _comms.extend(_BareComm(rank, nranks) for rank in range(nranks))
    _ready.extend(range(nranks))
    coroutines = list(map(bruck, _comms))
    while _ready:
        try:
            coroutines[_ready.popleft()].send(None)
        except StopIteration:
            pass
    return len(_messages) // 4


def main(nranks: int) -> None:
    """Print both times as JSON."""
    gc.disable()
    began_s = time.process_time()
    messages = _run_bare(nranks)
    bare_s = time.process_time() - began_s
    del _comms[:], _messages[:]
    began_s = time.process_time()
    script = DryRun("bruck", bruck, nranks, 8).run()
    dry_run_s = time.process_time() - began_s
    if len(script.senders) != messages:
        raise SystemExit(f"the dry run has {len(script.senders)} messages, and not {messages}")
    print(json.dumps({"bare_s": bare_s, "dry_run_s": dry_run_s}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
