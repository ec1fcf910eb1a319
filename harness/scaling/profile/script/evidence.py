"""What one run of a script has spent, by resource, rank and call stack."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Literal, TypeAlias

from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.script import ScriptCollective, ScriptGroups, ScriptStoreCall
from emucoll.harness.runtime.script.lines import describe_caller
from emucoll.harness.runtime.script.messages import Stack
from emucoll.harness.runtime.script.recording import Recording

Resource: TypeAlias = Literal["cpu", "wait", "memory", "gpu-memory"]
Amounts: TypeAlias = dict[Stack, float]
"""Seconds or bytes. The empty stack has what belongs to no line."""
TIMES: tuple[Resource, ...] = ("cpu", "wait")


@dataclass(frozen=True)
class ScriptRun:
    """A run that has ended well."""

    result: RunResult
    spent: dict[Resource, dict[int, Amounts]]
    """By real rank. The cluster's time is that of the whole job, and is listed under rank 0."""
    wall_s: float

    @property
    def n(self) -> int:
        """The size of the job."""
        assert self.result.nranks is not None
        return self.result.nranks


def collect_evidence(result: RunResult, recording: Recording, wall_s: float) -> ScriptRun:
    """Return the measured and the simulated costs of a run."""
    spent: dict[Resource, dict[int, Amounts]] = {"cpu": {}, "memory": {}, "gpu-memory": {}}
    for rank, record in recording.ranks.items():
        assert record.finished is not None
        samples = record.finished.samples.items()
        cpu = spent["cpu"][rank] = {stack: each.cpu_s for stack, each in samples if stack}
        cpu[()] = max(0.0, record.finished.cpu_s - sum(cpu.values()))
        spent["memory"][rank] = {stack: each.grown_bytes for stack, each in samples}
        spent["gpu-memory"][rank] = {stack: each.grown_gpu_bytes for stack, each in samples}
    spent["wait"] = {0: _cluster_seconds(result, recording)}
    return ScriptRun(result, spent, wall_s)


def _cluster_seconds(result: RunResult, recording: Recording) -> Amounts:
    """The result's rows have the simulated times, but only the recording has their stacks."""
    stacks = [kind.stack for kind in recording.kinds]
    for record in recording.ranks.values():
        stacks += [event.stack for event in record.events.values()]
        stacks += [stack for _, stack in record.store_uses]
    by_place: dict[tuple[str, str | None], Stack] = {}
    for stack in dict.fromkeys(stacks):
        line = describe_caller(stack)
        by_place.setdefault((line["location"], line["user_location"]), stack)
    assert result.script is not None
    rows: list[ScriptGroups | ScriptCollective | ScriptStoreCall]
    rows = [*result.script.groups, *result.script.calls]
    seconds: Amounts = defaultdict(float)
    for row in rows:
        seconds[by_place.get((row.location, row.user_location), ())] += row.seconds or 0.0
    return seconds
