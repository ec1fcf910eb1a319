"""Records a user's script at each requested size, in place of `--plan` and `--groups`."""

import msgspec

from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunFailed, RunWarning
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.runtime.layer.workspace import private_files
from emucoll.harness.runtime.script.cluster_time import ClusterTime
from emucoll.harness.runtime.script.job import RecordedJob
from emucoll.harness.runtime.script.limits import Limits
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.result import (
    build_result,
    own_ranks_error,
    script_warnings,
    summarize,
)
from emucoll.harness.runtime.script.run import record
from emucoll.harness.runtime.simulation.script_job import Connection, ScriptJob
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.project.spec import SCRIPT_FIELDS, ProjectSpec
from emucoll.harness.spec.groups import Axis, Mesh
from emucoll.harness.spec.options.run import complete_spec
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.profiles.placement import assign_hosts
from emucoll.harness.spec.run import Spec

_MAX_GLOO_SIZE = 128
"""Larger gloo groups are limited by the store in the same way, and only take longer to simulate."""


class RecordedScript:
    """What a script does at the sizes of a projection."""

    def __init__(self, spec: ProjectSpec, cluster: Cluster, progress: Progress) -> None:
        """Run the script, with the fewest ranks first. Raises UsageError, and RunFailed with the
        script's own error.
        """
        names = (*SCRIPT_FIELDS, "cluster", "ranks_per_host", "seed")
        fields = {name: value for name in names if (value := getattr(spec, name)) is not None}
        runs = [complete_spec({**fields, "nranks": n}) for n in sorted(spec.n)]
        self._jobs: dict[int, ScriptJob] = {}
        self._warnings: dict[str, RunWarning] = {}
        self._ranks_per_host = cluster.gpus_per_host
        with private_files() as files:
            recordings = [_record(run, progress) for run in runs]
        self._warnings |= {warning.code: warning for warning in files.warnings}
        for run, recording in zip(runs, recordings, strict=True):
            hosts = assign_hosts(
                spec.rank_order, run.nranks, cluster, spec.seed, spec.ranks_per_host
            )
            self._jobs[run.nranks] = RecordedJob(recording, hosts).job
            warnings = script_warnings(run, recording, summarize(run, recording, has_finished=True))
            self._warnings |= {warning.code: warning for warning in warnings}
        self._largest = run, recording

    def job_of_size(self, n: int) -> ScriptJob:
        """Return the job with `n` ranks. For a size that was not recorded, which only serves to
        sample the cluster's values, the groups of the largest job are shrunk.
        """
        if n in self._jobs:
            return self._jobs[n]
        job = self._jobs[max(self._jobs)]
        shrunk = tuple(_shrink(each, n, self._ranks_per_host) for each in job.connections)
        return msgspec.structs.replace(job, connections=shrunk)

    def summarize(self, task: Task, times: Times) -> tuple[ScriptResult, list[RunWarning]]:
        """Return what the script has done at the largest size, whose simulation `task` took
        `times`, and the warnings of all sizes.
        """
        cluster = ClusterTime(*self._largest, known=(task, times))
        # The projection finds the store's limits itself, with the sizes from which they are met.
        limits = Limits(*self._largest, cluster, includes_store=False)
        fails = [
            RunWarning(code="collective-timeout" if is_timeout else "fails", text=failure.what)
            for failure, is_timeout in limits.exceeded.items()
        ]
        script = summarize(*self._largest, has_finished=True, cluster=cluster)
        return script, [*self._warnings.values(), *fails, *limits.warnings]


def _record(run: Spec, progress: Progress) -> Recording:
    recording, stopped = record(run, progress)
    if stopped is not None or own_ranks_error(recording) is not None:
        raise RunFailed(build_result(run, recording, stopped, progress))
    return recording


def _shrink(connection: Connection, n: int, ranks_per_host: int) -> Connection:
    """Return groups among `n` ranks that depend on the same values of the cluster. Their ranks are
    neighbours if those of the real groups are, and else on different hosts.
    """
    members = connection.groups.largest
    is_spread = len(members) > 1 and members[1] - members[0] >= ranks_per_host
    stride = min(ranks_per_host, n // 2) if is_spread else 1
    size = min(len(members), n // stride, _MAX_GLOO_SIZE if connection.how == "gloo" else n)
    across = Axis(stride, 1), Axis(n // (size * stride), size * stride)
    groups = Mesh(name=connection.kind, within=(Axis(size, stride),), across=across)
    return msgspec.structs.replace(connection, groups=groups)
