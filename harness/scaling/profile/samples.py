"""Reads and writes samples.json in a profile's directory: the stacks that were sampled in each
role, at each size.

A sample is a stack of functions that was on a CPU. Nothing is calculated here.
"""

from pathlib import Path
from typing import ClassVar

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.storage import SAMPLES_FILE, save_file


class RoleSamples(msgspec.Struct, frozen=True, kw_only=True):
    """The samples of one role at one size."""

    role: str
    """`rank` (all workers together), `root`, `store` or `controller`."""
    n: int
    """The number of ranks."""
    roots: int = 1
    """The number of roots that the sampled process serves."""
    real_ranks: int | None = None
    """With a real library, the number of ranks that were sampled. Otherwise all were."""
    bring_ups: int
    """How often the ranks were brought up while they were sampled."""
    steps: float = 1.0
    """The AllGathers' steps divided by those that were run."""
    every_s: float
    """The CPU seconds that one sample stands for: the CPU used, divided by the number of
    samples.
    """
    stacks: list[list[str]]
    """Each from the outermost function to the innermost, as `function (file:line)`. See
    `folding` for what is left out.
    """
    counts: list[int]
    """How often each of `stacks` was seen."""
    allgather_counts: list[int] | None = None
    """How many of each count were taken in an AllGather, which a folded stack may not show. None
    where the stacks are whole.
    """
    by_line: bool = False
    """Whether the stacks begin at the user's code, and their frames have the running lines."""
    lines: dict[str, int] = {}
    """The samples in which a line of the user's code was computing, by `file:line`."""


class Samples(msgspec.Struct, kw_only=True, tag_field="schema", tag="emucoll.samples/1"):
    """All samples of a profile."""

    schema: ClassVar[str] = "emucoll.samples/1"

    sampled: list[RoleSamples]


def save_samples(samples: Samples, directory: str) -> None:
    """Write the samples to `directory`. Raises UsageError."""
    save_file(msgspec.json.encode(samples), str(Path(directory) / SAMPLES_FILE))


def load_samples(directory: str) -> Samples | None:
    """Return the samples that `save_samples` wrote to `directory`, or None where there are none.
    Raises UsageError where the file is damaged.
    """
    path = Path(directory) / SAMPLES_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Samples)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise UsageError(f"cannot read {path}: {error}") from error
