"""Ring AllGathers, as one class with parameters.

One way: in step s of n - 1, rank r sends block r - s to rank r + 1 and receives block r - s - 1
from rank r - 1 (all mod n), as NCCL's bootstrap does up to 2.28.6.

Both ways (NCCL 2.28.7 and later): in step s of floor(n / 2), rank r also sends block r + s to rank
r - 1 and receives block r + s + 1 from rank r + 1, over the same two connections. If n is even, the
last step goes forward only.

NCCL announces each block by its size, and waits for its neighbour's announcement before it sends
the data. So a step has two dependent exchanges one way, and three both ways. Without sizes, the two
directions are independent loops (Meta's proposal, nccl #1791). In NCCLX's ncclxBidirRingAllGather,
both loops take floor(n / 2) steps, also if n is even.

The pipelined rings are emucoll's own: they send the same blocks in the same order without sizes,
and forward each byte as soon as it arrives. That moves the data of a whole cluster through one
machine, but does not exercise the cost of each step.
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal

from emucoll.collectives.schedule import NEXT, PREV, Exchange, Line, Part, Traffic, Transfer

HEADER_BYTES = 4
"""The length of a size that announces a block."""


@dataclass(frozen=True)
class Ring:
    """A ring AllGather (see `emucoll.collectives.schedule.Schedule`)."""

    name: str
    text: str
    frames: Literal["sized", "bare"]
    flow: Literal["lockstep", "cut-through"]
    both_ways: bool = False
    """Whether blocks travel in both directions."""
    is_symmetric: bool = False
    """Whether the last step of a two-way ring also goes backward if n is even. The block of the
    opposite rank then arrives twice.
    """

    @property
    def lanes(self) -> int:
        """2 if the two directions run independently of each other, else 1."""
        return 2 if self.both_ways and self.frames == "bare" else 1

    def rounds(self, n: int) -> int:
        """Return n - 1 steps one way, or half as many both ways."""
        return n // 2 if self.both_ways else n - 1

    def peers(self, n: int) -> tuple[Line, ...]:
        """Return no lines: the ring's two connections are enough."""
        return ()

    def reach(self, n: int, rounds: int) -> tuple[int, int]:
        """Return how far the received blocks extend: one rank per step, in each direction."""
        return rounds, self._count_backward_steps(n, rounds)

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        """Return the exchanges of a step: with sizes, one exchange for the size in each direction,
        then one for the data of both; without sizes, the data's exchange alone.
        """
        return _exchanges(self.frames, step, self._count_backward_steps(n, step + 1) > step)

    def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
        """Return one block per step and direction, together with its size where that is sent. A
        block of 0 bytes is no message.
        """
        blocks = rounds + self._count_backward_steps(n, rounds)
        header_bytes = HEADER_BYTES if self.frames == "sized" else 0
        messages = (header_bytes > 0) + (block_bytes > 0)
        return Traffic(blocks * messages, blocks * (header_bytes + block_bytes), blocks)

    def alike_rounds(self, n: int, rounds: int) -> list[range]:
        """Divide the first `rounds` into ranges of steps that differ only in their blocks."""
        backward = self._count_backward_steps(n, rounds)
        return [steps for steps in (range(backward), range(backward, rounds)) if steps]

    def _count_backward_steps(self, n: int, rounds: int) -> int:
        """Return how many of the first `rounds` steps also go backward."""
        if not self.both_ways:
            return 0
        return min(rounds, n // 2 if self.is_symmetric else (n - 1) // 2)


@lru_cache(maxsize=1024)  # all ranks of a worker ask for the same few steps at about the same time
def _exchanges(frames: str, step: int, backward: bool) -> tuple[Exchange, ...]:
    """Return a ring's exchanges of one step (see `Ring.exchanges`)."""
    data = [Transfer(NEXT, -step, -step - 1)]
    if backward:
        data.append(Transfer(PREV, step, step + 1, lane=int(frames == "bare")))
    if frames == "bare":
        return (tuple(data),)
    headers = tuple((Transfer(each.to, each.sends, each.receives, Part.HEADER),) for each in data)
    return (*headers, tuple(data))


RING = Ring(
    "ring",
    "NCCL's ring up to 2.28.6: n-1 steps in lockstep. Each step sends a 4-byte size and then the "
    "block.",
    "sized",
    "lockstep",
)
RING_PIPELINED = Ring(
    "ring-pipelined",
    "emucoll's own ring, not NCCL's. It sends the same blocks in the same order without sizes, "
    "and forwards each byte as it arrives.",
    "bare",
    "cut-through",
)
RING_BIDIR = Ring(
    "ring-bidir",
    "NCCL's bidirectional ring since 2.28.7: floor(n/2) steps. Each step sends a size forward, "
    "then a size backward, and then the blocks.",
    "sized",
    "lockstep",
    both_ways=True,
)
RING_BIDIR_HEADERLESS = Ring(
    "ring-bidir-headerless",
    "Meta's proposal (nccl #1791): a bidirectional ring without sizes, in which the two "
    "directions run independently.",
    "bare",
    "lockstep",
    both_ways=True,
    is_symmetric=True,
)
RING_BIDIR_PIPELINED = replace(
    RING_BIDIR_HEADERLESS,
    name="ring-bidir-pipelined",
    text="Meta's bidirectional ring for large runs. Each connection carries the same bytes as in "
    "ring-bidir-headerless, but a rank forwards each byte as it arrives.",
    flow="cut-through",
)
