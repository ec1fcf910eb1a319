"""Makes the files of `emucoll ft run --leave`: the job at its first loss of a replica, when the
others wait in their AllReduce, or else at its end.

Who was lost, how, and in which step is taken from the run; the last steps are then played as a
script. Ranks are numbered through all replicas.
"""

import random

from emucoll.harness.resilience.ft.schema import FtResult
from emucoll.harness.resilience.ft.spec import FtSpec, format_fault
from emucoll.harness.runtime.artifacts.folder import leave
from emucoll.harness.runtime.artifacts.scripted_job import INIT, Fault, Player, Step
from emucoll.harness.runtime.artifacts.snapshot import Answer, Scene
from emucoll.hosts import HostMap

_KEPT_STEPS, _RANKS_PER_HOST, _ELEMENTS = 3, 8, 1024


def leave_job(folder: str, spec: FtSpec, result: FtResult) -> None:
    """Write the job's files and the answer. Raises UsageError."""
    size = spec.ranks_per_replica
    n = (spec.replicas + spec.spares) * size
    scene = Scene(HostMap(n, min(size, _RANKS_PER_HOST)), repr(spec))
    replicas = [
        scene.add_group("replica", range(first, first + size)) for first in range(0, n, size)
    ]
    across = [scene.add_group("dp_replicate", range(rank, n, size)) for rank in range(size)]
    loss = min(result.failures, key=lambda each: each.at_s, default=None)
    last = max(1, result.steps or 0) if loss is None else _step_at(result, loss.replica, loss.at_s)
    kept = min(last, _KEPT_STEPS)
    steps = [Step(groups, INIT) for groups in ([scene.world], replicas, across)]
    steps += [Step(across, "all_reduce", _ELEMENTS)] * kept
    fault, answer = None, Answer(verdict="healthy", what="no replica was lost", ranks=[], nranks=n)
    if loss is not None:
        # Killed, paused or cut off, a replica answers neither RAS nor a request for its dumps.
        lost = replicas[loss.replica].members
        fault = Fault("died", len(steps) - 1, frozenset(lost))
        what = ", ".join(format_fault(each) for each in spec.inject if each.replica == loss.replica)
        answer = Answer(verdict="hang", what=what, ranks=list(lost), nranks=n)
    Player(scene, random.Random(spec.seed), first_number=last - kept + 1).play(steps, fault)
    leave(folder, scene, answer)


def _step_at(result: FtResult, replica: int, at_s: float) -> int:
    """Return the step, counted from 1, that a replica had not finished at this time."""
    lines = () if result.timeline is None else result.timeline.replicas
    return 1 + sum(
        period.last_step - period.first_step + 1
        for line in lines
        for period in line.stretches
        if line.replica == replica
        and period.what == "train"
        and period.from_s < at_s
        and period.first_step is not None
        and period.last_step is not None
    )
