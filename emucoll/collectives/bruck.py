"""Bruck's AllGather (dissemination): ceil(log2 n) rounds for any n, each over a new connection.

In round k, rank r sends the 2^k blocks r ... r + 2^k - 1, which it has, to rank r - 2^k, and
receives as many from rank r + 2^k: the blocks from r + 2^k on (all mod n). In the last round only
the n - 2^k blocks that are still missing are sent. A ring's two connections do not lead to these
peers, so the peers' addresses have to be gathered first. Each message has a connection of its own,
as in NCCL's point-to-point messages.

Source: Bruck et al., "Efficient Algorithms for All-to-All Communications in Multiport
Message-Passing Systems", 1997.
"""

from dataclasses import dataclass
from typing import Literal

from emucoll.collectives.schedule import Exchange, Line, Traffic, Transfer


@dataclass(frozen=True)
class Bruck:
    """Bruck's AllGather (see `emucoll.collectives.schedule.Schedule`)."""

    name: str = "bruck"
    text: str = (
        "Bruck's algorithm: ceil(log2 n) rounds of 1, 2, 4 ... blocks, with one connection per "
        "round. A ring AllGather first distributes the peers' addresses."
    )
    frames: Literal["sized", "bare"] = "bare"
    flow: Literal["lockstep", "cut-through"] = "lockstep"

    @property
    def lanes(self) -> int:
        """1: the rounds run one after another in a single loop."""
        return 1

    def rounds(self, n: int) -> int:
        """Return ceil(log2 n)."""
        return (n - 1).bit_length()

    def peers(self, n: int) -> tuple[Line, ...]:
        """Return the lines to the ranks r - 1, r - 2, r - 4 ..."""
        return tuple(-(1 << k) for k in range(self.rounds(n)))

    def reach(self, n: int, rounds: int) -> tuple[int, int]:
        """Return how far the received blocks extend: only to ranks above the receiver's own."""
        return 0, min(n, 1 << rounds) - 1

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        """Return one exchange with one transfer, of as many blocks as the rank has, or as are
        missing.
        """
        distance = 1 << step
        blocks = min(distance, n - distance)
        return ((Transfer(-distance, 0, distance, blocks=blocks),),)

    def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
        """Return one message per round with its blocks. The bytes that open each connection are not
        included.
        """
        blocks = min(n, 1 << rounds) - 1
        return Traffic(rounds if block_bytes else 0, blocks * block_bytes, blocks)


BRUCK = Bruck()
