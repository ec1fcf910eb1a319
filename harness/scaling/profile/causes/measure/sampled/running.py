"""Tells which rank's code is running, in a simulation or in the dry run of an AllGather."""

import asyncio

from emucoll.collectives.dry_run import DryRun
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.programs.process import CURRENT


class KnowsRunningRank(VirtualRun):
    """A simulation that can be asked for the running rank."""

    _rank_by_task: dict[object, int] | None = None

    def running_rank(self) -> int | None:
        """Return the rank whose code is running. For a formation's further tasks it is unknown."""
        if (process := CURRENT.get()) is not None:
            return process.rank.rank
        if not self._rank_by_task:
            self._rank_by_task = {task: rank for rank, task in self._tasks.items()}
        return self._rank_by_task.get(asyncio.current_task(self.loop))


def running_rank(run: KnowsRunningRank | None, n: int) -> int | None:
    """Return the running rank of a job of `n` ranks. Without `run`, it is in its dry run."""
    if run is not None:
        return run.running_rank()
    dry_run = DryRun.current
    return dry_run.running_rank if dry_run is not None and dry_run.nranks == n else None
