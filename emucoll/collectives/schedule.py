"""The schedule of a collective: which rank sends which blocks to which peer, and which transfers
must wait for which.

A collective of n ranks is a sequence of rounds, and a round is a sequence of exchanges. The
transfers of one exchange run concurrently; the next exchange waits for all of them. The formulas
accept one rank (an int) or all ranks at once (a numpy array), so that the same code drives real
connections and simulates whole rounds. This module must not know of sockets, clocks or event loops.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import Literal, NamedTuple, Protocol, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

Ranks = TypeVar("Ranks", int, npt.NDArray[np.int64])
"""One rank, or an array of them."""


class Part(Enum):
    """The part of a block that a transfer carries."""

    HEADER = "header"
    """The block's size, as a 4-byte little-endian integer."""
    DATA = "data"
    """The block's content."""


Line: TypeAlias = int
"""A connection of a rank, named by the offset of its peer: it leads to rank + line (mod n)."""
NEXT: Line = 1
PREV: Line = -1
"""The two connections that every rank has in a formed ring, each usable in both directions."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """Each rank sends one message to a peer, and receives one message from a peer.

    The fields `to`, `sends` and `receives` are offsets from the rank's own number, modulo n. The
    field `blocks` is the number of consecutive blocks in a message.

    Take `Transfer(to=2, sends=-1, receives=-3, blocks=2)` as an example. Rank 5 sends the blocks
    4 and 5 to rank 7. It receives the blocks 2 and 3 from rank 3, because a rank always receives
    from `rank - to`.
    """

    to: Line
    sends: int
    receives: int
    part: Part = Part.DATA
    blocks: int = 1
    lane: int = 0
    """The lane of this transfer. Transfers in different lanes do not wait for each other."""
    source: Line = field(init=False)
    """The line from which the rank receives, which is -`to`: if every rank sends to rank + to,
    every rank receives from rank - to.
    """

    def __post_init__(self) -> None:
        """Derive `source` from `to`."""
        object.__setattr__(self, "source", -self.to)

    def sent_block(self, rank: Ranks, n: int) -> Ranks:
        """Return the first block that `rank` sends."""
        return (rank + self.sends) % n

    def received_block(self, rank: Ranks, n: int) -> Ranks:
        """Return the first block that `rank` receives."""
        return (rank + self.receives) % n


Exchange = tuple[Transfer, ...]
"""Transfers that run concurrently."""


class Traffic(NamedTuple):
    """The messages, bytes and blocks that one rank sends in a number of rounds."""

    messages: int
    sent_bytes: int
    blocks: int


class Schedule(Protocol):
    """An AllGather in which all ranks follow the same pattern, described by formulas.

    A schedule consists of rounds, which run in order. A round consists of exchanges, which also run
    in order. An exchange is a tuple of transfers that run at the same time. Peers and blocks are
    given as offsets from the rank's own number. For example, the peer `PREV` is -1.
    The type `Line` in the signatures is simply an `int` that holds a peer's offset.

    Any object with the following attributes and methods is a schedule. The method `peers` lists
    the peers other than a rank's two neighbours in the ring. Each message to such a peer opens a
    new connection, unless the schedule sets `keeps_connections = True`.

    Example, a ring in which blocks travel backward, without their sizes:

        from emucoll.collectives.schedule import PREV, Exchange, Line, Traffic, Transfer

        class Backward:
            name, text = "backward", "a ring in which each rank sends to rank - 1"
            frames, flow, lanes = "bare", "lockstep", 1

            def rounds(self, n: int) -> int:
                return n - 1

            def peers(self, n: int) -> tuple[Line, ...]:
                return ()

            def reach(self, n: int, rounds: int) -> tuple[int, int]:
                return 0, rounds

            def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
                # Pass on the block of rank + step, and receive that of the rank after it.
                exchange = (Transfer(to=PREV, sends=step, receives=step + 1),)
                return (exchange,)

            def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
                return Traffic(messages=rounds, sent_bytes=rounds * block_bytes, blocks=rounds)

    Saved as `mine.py`, it runs with
    `emucoll run -np 8 --world virtual --cluster ethernet-64 --allgather mine:Backward`.
    """

    @property
    def name(self) -> str:
        """The schedule's name on the command line."""

    @property
    def text(self) -> str:
        """A description in one line, for `emucoll allgathers`."""

    @property
    def frames(self) -> Literal["sized", "bare"]:
        """With "sized", a rank sends the size of each block first. With "bare", it does not."""

    @property
    def flow(self) -> Literal["lockstep", "cut-through"]:
        """When a rank forwards a block. With "lockstep" it waits for the whole block. With
        "cut-through" it forwards each byte as soon as the byte arrives.
        """

    @property
    def lanes(self) -> int:
        """The number of lanes, which is usually 1. A lane is an independent sequence of transfers,
        such as one direction of a two-way ring. A lane can begin its next round without waiting for
        the other lanes.
        """

    def rounds(self, n: int) -> int:
        """Return the number of rounds of a whole collective of `n` ranks."""

    def peers(self, n: int) -> tuple[Line, ...]:
        """Return the offsets of a rank's peers, other than its two neighbours in the ring. If there
        are any, emucoll gathers their addresses first.
        """

    def reach(self, n: int, rounds: int) -> tuple[int, int]:
        """Return a pair `(a, b)` that describes the progress after `rounds` rounds. By then, rank r
        has received the blocks r - a to r + b.
        """

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        """Return the exchanges of round `step`, which is 0 ... rounds(n) - 1."""

    def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
        """Return what each rank sends in the first `rounds` rounds."""


def rounds_run(schedule: Schedule, n: int, steps: int | None) -> int:
    """Return how many rounds to run if only the first `steps` are wanted; all of them for None."""
    rounds = schedule.rounds(n)
    return rounds if steps is None else min(steps, rounds)


def both_ways(schedule: Schedule, n: int, rounds: int) -> bool:
    """Return whether the first `rounds` rounds use the ring's connections in both directions."""
    return not schedule.peers(n) and min(schedule.reach(n, rounds)) > 0


def stream_lengths(schedule: Schedule, n: int, rounds: int) -> tuple[int, ...]:
    """Return how many blocks a cut-through schedule sends forward in its first `rounds` rounds,
    and then, if it has a second lane, how many backward. A schedule in lockstep has no streams.
    """
    if schedule.flow != "cut-through":
        return ()
    if schedule.lanes == 1:
        return (rounds,)
    return rounds, schedule.traffic(n, rounds, 1).blocks - rounds


def keeps_connections(schedule: Schedule) -> bool:
    """Return whether a rank sends all its messages to a peer over one connection."""
    return bool(getattr(schedule, "keeps_connections", False))
