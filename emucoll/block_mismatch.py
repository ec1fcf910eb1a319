"""The record of a block that was received with wrong content."""

from typing import NamedTuple


class BlockMismatch(NamedTuple):
    """A block that a rank received with wrong content or a wrong size."""

    rank: int
    """The rank that received the block."""
    block: int
    """The rank whose block it is."""
    what: str
    """A description of the difference."""
    peer: int
    """The rank that sent the block."""
    step: int
    """The round in which the block was received."""
