"""A checkpoint of a replica's state, which the job goes back to when no replica has the state any
more.
"""

import io
import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from emucoll.faulttolerance.gradients import Numbers


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state of one replica in a file. Every other replica can start from it, too."""

    step: int
    """The number of steps that were committed before."""
    epoch: int
    """The epoch of the view in which the last of them was."""
    states: Numbers
    """The states of the replica's ranks, shape (ranks, elements)."""

    def write(self, path: Path) -> None:
        """Write the file whole or not at all: if the process is killed meanwhile, the former file
        stays.
        """
        packed = io.BytesIO()
        np.savez(packed, step=self.step, epoch=self.epoch, states=self.states)
        beside = path.with_name(f"{path.name}.{os.getpid()}.tmp")
        beside.write_bytes(packed.getbuffer())
        beside.replace(path)

    @classmethod
    def read(cls, path: Path) -> Checkpoint:
        """Read a file that `write` has written."""
        with np.load(path, allow_pickle=False) as packed:
            return cls(int(packed["step"]), int(packed["epoch"]), packed["states"])


def is_due(every: int, step: int) -> bool:
    """Return whether a checkpoint is due after `step` steps, if one is written every `every` steps;
    0: never.
    """
    return every > 0 and step > 0 and step % every == 0
