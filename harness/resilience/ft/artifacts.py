"""Writes the artifacts of `emucoll ft run --leave`: the files that a real job would leave at its
first loss of a replica, when the others wait in their AllReduce, or else at its end.

Which replica was lost, how, and in which step is taken from the run. The last steps are then
replayed as a scripted job, in which ranks are numbered through all replicas.
"""

import random

from emucoll.harness.resilience.ft.schema import FtResult, ReplicaFailure
from emucoll.harness.resilience.ft.spec import FtSpec, all_replicas, format_fault
from emucoll.harness.runtime.artifacts.folder import write_artifacts
from emucoll.harness.runtime.artifacts.scripted_job import INIT, Fault, ScriptedJob, Step
from emucoll.harness.runtime.artifacts.snapshot import Answer, JobSnapshot
from emucoll.hosts import HostMap

_MAX_SCRIPTED_STEPS = 3
"""The number of the job's last steps that appear in the artifacts."""
_RANKS_PER_HOST = 8
_ALLREDUCE_ELEMENTS = 1024
"""The size of each scripted AllReduce."""


def write_job_artifacts(folder: str, spec: FtSpec, result: FtResult) -> None:
    """Write to `folder` the logs and dumps that a real job would leave at its first loss of a
    replica, or at its end, with the diagnosis that they should lead to. Raises UsageError.

    The files come from a script that replays the initialization and the last few AllReduces.
    """
    replica_size = spec.ranks_per_replica
    nranks = len(all_replicas(spec)) * replica_size
    hosts = HostMap(nranks, ranks_per_host=min(replica_size, _RANKS_PER_HOST))
    snapshot = JobSnapshot(hosts, identity=repr(spec))
    replica_groups = [
        snapshot.add_group("replica", range(first, first + replica_size))
        for first in range(0, nranks, replica_size)
    ]
    # The ranks at the same position in all replicas reduce their gradients together.
    dp_groups = [
        snapshot.add_group("dp_replicate", range(rank, nranks, replica_size))
        for rank in range(replica_size)
    ]
    # Only the first loss of a replica is replayed.
    loss = min(result.failures, key=lambda failure: failure.at_s, default=None)
    # Steps count from 1 here. A job that committed none is shown with one.
    last_step = max(1, result.steps or 0) if loss is None else _unfinished_step(result, loss)
    scripted_steps = min(last_step, _MAX_SCRIPTED_STEPS)
    # The script initializes each kind of group, then does one AllReduce for each training step.
    steps = [Step(groups, INIT) for groups in ([snapshot.world], replica_groups, dp_groups)]
    steps += [Step(dp_groups, "all_reduce", _ALLREDUCE_ELEMENTS)] * scripted_steps
    fault = None
    diagnosis = Answer(verdict="healthy", what="no replica was lost", ranks=[], nranks=nranks)
    if loss is not None:
        # Killed, paused or cut off, a replica answers neither RAS nor a request for its dumps.
        lost_ranks = replica_groups[loss.replica].members
        fault = Fault(kind="died", step=len(steps) - 1, ranks=frozenset(lost_ranks))
        injected = (cause for cause in spec.inject if cause.replica == loss.replica)
        description = ", ".join(map(format_fault, injected))
        diagnosis = Answer(verdict="hang", what=description, ranks=list(lost_ranks), nranks=nranks)
    first_step = last_step - scripted_steps + 1
    ScriptedJob(snapshot, random.Random(spec.seed), first_number=first_step).run(steps, fault)
    write_artifacts(folder, snapshot, diagnosis)


def _unfinished_step(result: FtResult, loss: ReplicaFailure) -> int:
    """Return the step, counted from 1, that the replica had not finished when it was lost."""
    timelines = () if result.timeline is None else result.timeline.replicas
    # Count the steps of all periods in which the replica trained before its loss.
    return 1 + sum(
        period.last_step - period.first_step + 1
        for timeline in timelines
        for period in timeline.stretches
        if timeline.replica == loss.replica
        and period.what == "train"
        and period.from_s < loss.at_s
        and period.first_step is not None
        and period.last_step is not None
    )
