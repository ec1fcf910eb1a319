"""Carries out a spec with a real library on this machine."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import cache
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from emucoll.errors import EmucollError
from emucoll.harness.report.progress import Progress, Silent
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.stacks import Stacks
from emucoll.harness.results.storage import Pids, prepare_directory, save_logs, save_pids
from emucoll.harness.runtime.library import supervisor, symbols
from emucoll.harness.runtime.library.build import prepare
from emucoll.harness.runtime.library.communicators import SYMPTOMS, find_other_tree
from emucoll.harness.runtime.library.culprit import (
    Finding,
    find_culprit,
    has_usual_trees,
    may_be_impersonation,
)
from emucoll.harness.runtime.library.environment import (
    environment_warnings,
    rank_variables,
    refuse_missing_store,
)
from emucoll.harness.runtime.library.events import ROOT, rank_name
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.limits import require_room
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.runtime.library.result import build_result, save_result
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.ranks.stack_dump import offer_stacks
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.topology import Topology, host_topology
from emucoll.machine import read_machine

Watch: TypeAlias = Callable[[list[int]], AbstractContextManager[object]]
"""Given the process ids of the measured ranks, a context within which they initialize."""
_MAX_PIDS_SHOWN = 16
_SILENCE_S = 120.0
"""How long the supervisor may be silent beyond the deadline before it counts as lost."""


def run(spec: Spec, progress: Progress, watch: Watch = nullcontext) -> RunResult:
    """Run the spec and return its result. `watch` lets a profiler attach to the real ranks.

    Raises UsageError if the run is impossible; every other failure is described in the result.
    """
    assert spec.library is not None
    name = symbols.library_name(spec.library)
    refuse_missing_store(spec, name)
    require_room(spec, read_machine(), spec.nranks, "this machine")
    topology = host_topology(spec.host_map.most)
    with lock_directory(spec.out), explain_missing_stacks():
        build = prepare(spec.library, progress.note)
        if (spec.roots or 1) > 1:
            symbols.check_roots(spec.library, symbols.read_symbols(build.library, dynamic=True)[0])
        if spec.exercise or (spec.groups and spec.group_init == "split"):
            symbols.check_split(spec.library, symbols.read_symbols(build.library, dynamic=True)[0])
        if spec.out is not None:
            prepare_directory(spec.out)
        variables = rank_variables(spec, topology)
        job = supervisor.SupervisedRun(
            spec=spec, build=build, topology_xml=topology.xml, variables=variables
        )
        seen, finding = _observe(job, topology, progress, watch)
        warnings = environment_warnings(spec, topology)
        result, times = build_result(spec, name, build.digest, seen, warnings)
        if finding is not None and result.error is not None:
            advice = [finding.text, result.error.next or ""]
            if finding.culprit == "unknown" and not seen.has_gathered:
                advice.insert(1, "Try --real bootstrap, in which all ranks form the ring.")
            result.error = replace(result.error, next=" ".join(advice))
        if spec.out is not None:
            save_result(result, times, seen, spec.out)
        return result


def explain_missing_stacks() -> AbstractContextManager[None]:
    """Return a context in which `emucoll stacks` explains how to get a library's stacks."""
    # A rank writes its stack in a signal handler, which may interrupt the library's system calls.
    # That is acceptable only when the run is over.
    reason = (
        "A run of a real library is under way, and reading its stacks would disturb it. It prints "
        "them when --deadline passes. With --out on one machine, Ctrl-C saves them with the logs, "
        "and pids.json has the ranks' process ids for `gdb -p`."
    )
    return offer_stacks(lambda answer: answer(Stacks(unavailable=reason)))


def _observe(
    job: supervisor.SupervisedRun, topology: Topology, progress: Progress, watch: Watch
) -> tuple[Observation, Finding | None]:
    """Run the job. If the impersonation has made it fail, that becomes its failure. Otherwise the
    finding, if there is one, says why the impersonation is not blamed.
    """

    @cache
    def observe_small(spec: Spec) -> Observation:
        progress.note(f"looking for the cause with --real {spec.real} -np {spec.nranks}")
        require_room(spec, read_machine(), spec.nranks, "this machine")
        variables = rank_variables(spec, topology)
        small = replace(job, spec=spec, variables=variables, ends_when_idle=True)
        return _supervise(small, Silent(), nullcontext)

    seen = _supervise(replace(job, ends_when_idle=job.spec.real == "one"), progress, watch)
    if job.spec.real == "one" and (seen.failure is None or seen.failure.kind in SYMPTOMS):
        other_tree = find_other_tree(job.spec, seen)
        if other_tree is not None and has_usual_trees(job.spec, observe_small):
            seen.failure = other_tree
        else:
            seen.has_other_trees = other_tree is not None
    if not may_be_impersonation(job.spec, seen):
        return seen, None
    assert seen.failure is not None
    finding = find_culprit(job.spec, seen, observe_small)
    if finding.culprit == "impersonation":
        process = seen.failure.process
        seen.failure = Failure(kind="not-impersonated", process=process, detail=finding.text)
        return seen, None
    if finding.culprit == "unknown" and seen.failure.kind == "wrong-result":
        # The rank itself has not complained, so there is no failure but that of the comparison.
        process, detail = seen.failure.process, seen.failure.detail
        detail = f"the communicator of {process} is wrong: {detail}"
        seen.failure = Failure(kind="not-impersonated", process=process, detail=detail)
        return seen, finding
    if finding.culprit == "unknown" and seen.failure.kind == "idle":
        progress.note("the library may only have slept, so it runs again until the deadline")
        seen = _supervise(job, progress, watch)
    return seen, finding if may_be_impersonation(job.spec, seen) else None


def _supervise(job: supervisor.SupervisedRun, progress: Progress, watch: Watch) -> Observation:
    """Have a supervisor run the job, and show its progress. Raises HarnessError."""
    with Helper(supervisor.__name__, cleans_up=True) as helper:
        helper.send(msgspec.to_builtins(job))
        try:
            return _follow(helper, job.spec, progress, watch)
        except KeyboardInterrupt:
            # Ctrl-C often ends a hang, and then the logs and the ranks' stacks are what is wanted.
            if job.spec.out is not None:
                with suppress(EmucollError):
                    helper.send("stop")
                    seen = _follow(helper, job.spec, progress, nullcontext)
                    progress.note(f"NCCL's logs are in {save_logs(seen.logs, job.spec.out)}")
            raise


def _follow(helper: Helper, spec: Spec, progress: Progress, watch: Watch) -> Observation:
    """Act on the supervisor's messages until it has finished."""
    with ExitStack() as watching:
        while True:
            received = helper.receive(spec.deadline_s + _SILENCE_S)
            match msgspec.convert(received, supervisor.Message):
                case supervisor.Status(doing, share_done, detail):
                    progress.step(doing, share_done, detail, None)
                case supervisor.AllLoaded(pids):
                    _report_pids(spec, pids, progress)
                    measured = [pids[rank_name(rank)] for rank in lay_out(spec).measured]
                    watching.enter_context(watch(measured))
                    helper.send("begin")
                case supervisor.Finished(observation):
                    return observation


def _report_pids(spec: Spec, pids: dict[str, int], progress: Progress) -> None:
    """Report the process ids on stderr and in the output folder, for a debugger or a signal."""
    layout = lay_out(spec)
    names = [ROOT, *map(rank_name, layout.measured[:_MAX_PIDS_SHOWN])]
    progress.detail(f"process ids: {', '.join(f'{n} {pids[n]}' for n in names if n in pids)}")
    if spec.out is not None:
        ranks = {rank: pids[rank_name(rank)] for rank in layout.started}
        save_pids(Pids(controller=os.getpid(), root=pids.get(ROOT), ranks=ranks), spec.out)
