"""Reads and writes samples.json in a profile's directory: the stacks that were sampled in each
role, at each size.

A sample is a stack of functions that was on a CPU. Nothing is calculated here.
"""

from pathlib import Path
from typing import ClassVar

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.file_names import SAMPLES_FILE
from emucoll.harness.results.storage import save_file


class RoleSamples(msgspec.Struct, frozen=True, kw_only=True):
    """The CPU samples of one role at one size."""

    role: str
    """The role, which is `rank` for all workers together, or `root`, `store` or `controller`."""
    n: int
    """The number of ranks."""
    roots: int = 1
    """The number of roots that run in the sampled process."""
    real_ranks: int | None = None
    """With `--library`, the number of ranks that were sampled. Otherwise all ranks were sampled."""
    bring_ups: int
    """The number of initializations that ran during the sampling."""
    steps: float = 1.0
    """The factor that scales the samples of shortened AllGathers up to their full length. For
    example, it is 4 if only a quarter of the steps ran.
    """
    every_s: float
    """The CPU time that one sample represents."""
    stacks: list[list[str]]
    """The sampled stacks. Each stack lists its frames as `function (file:line)`, the outermost
    first.

    See `folding` for what is left out.
    """
    counts: list[int]
    """How often each entry of `stacks` was sampled."""
    allgather_counts: list[int] | None = None
    """For each entry of `stacks`, how many of its samples were taken inside an AllGather.

    It is None if the stacks are complete, and so show this themselves.
    """
    by_line: bool = False
    """True if the stacks begin at your own code, and each frame names the line that was running."""
    lines: dict[str, int] = {}
    """The number of samples in which each line of your own code was computing, by `file:line`."""


class Samples(msgspec.Struct, kw_only=True, tag_field="schema", tag="emucoll.samples/1"):
    """The CPU samples behind a profile's flame graphs. `emucoll profile --out DIR` stores them as
    `samples.json`.
    """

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
