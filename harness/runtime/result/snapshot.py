"""Describes an ended run for `--leave`: how far each rank came, and how long that took.

The ground truth names the injected faults. Only without any does it repeat the run's diagnosis.
"""

import signal
from collections.abc import Sequence

from emucoll.harness.formatting import printable
from emucoll.harness.results.phases import NCCL_INIT_PHASES
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.artifacts.nccl_logs import BOOTSTRAP_PARTS
from emucoll.harness.runtime.artifacts.snapshot import Answer, Group, Init, InitStage, JobSnapshot
from emucoll.harness.runtime.failure.culprit import decode_waits
from emucoll.harness.runtime.failure.injected_faults import affected_ranks
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.state import ADMISSION, CRASHED, DONE, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.result.assemble import Times
from emucoll.harness.runtime.state_machine import RankFailure
from emucoll.harness.spec.faults import HostDead
from emucoll.harness.spec.releases import parse_release
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.plans.steps import Charged, Plan

_PYTORCH_STEPS = ("calls", "unique_ids", "store_barrier", "_store")
"""The parts of a process group's time in which NCCL has not been called."""


def build_snapshot(resolved: Resolved, outcome: Outcome, times: Times) -> JobSnapshot:
    """Describe the run's ranks as the processes of a real job, for the logs and dumps of `--leave`.
    `times` has each rank's seconds by phase, and is empty if the run has failed.
    """
    spec, plan = resolved.spec, resolved.plan
    snapshot = JobSnapshot(spec.host_map, repr(spec))
    snapshot.channels = spec.channels
    # The plan's description names its NCCL release. The log lines have the format of NCCL 2.23 and
    # later, so an older version is not claimed.
    if (release := parse_release(plan.text.partition("NCCL ")[2])) >= (2, 23):
        snapshot.version = ".".join(map(str, release))
    # The phase in which each rank ended. In a failed run, unreported ranks count as bootstrapping.
    phases = [DONE if outcome.failure is None else "bootstrap"] * spec.nranks
    for dump in outcome.waiting.values():
        for wait in decode_waits(dump, worker=0):  # the worker's index is not needed here
            phases[wait.rank] = wait.phase
    # Give each process the state and the error that a real one would have in its phase.
    for process, phase in zip(snapshot.processes, phases, strict=True):
        if phase == NEVER_STARTED:
            process.state = "never-started"
        elif phase == CRASHED:
            _end_process(snapshot, process.rank, exit_code=-signal.SIGKILL)
        elif phase.endswith(("unique_ids", "store_barrier")):  # it waits for PyTorch's store
            process.error = (
                f"DistStoreError: wait timeout after {spec.deadline_s * 1e3:.0f}ms, keys: /{phase}"
            )
    if isinstance(outcome.failure, RankFailure):
        report = outcome.failure.report
        snapshot.processes[report.rank].warning = printable(report.what)
        if report.kind == "raised":
            _end_process(snapshot, report.rank, exit_code=1)  # an uncaught exception
    if outcome.failure is not None:
        # The processes of a dead host cannot write an error.
        for fault in spec.faults(HostDead):
            for rank in snapshot.hosts.ranks_of(fault.host):
                snapshot.processes[rank].state, snapshot.processes[rank].error = "dead", None
    _add_inits(snapshot, resolved, phases, times)
    return snapshot


def _end_process(snapshot: JobSnapshot, rank: int, exit_code: int) -> None:
    """Mark a rank's process as dead, with the error that torchrun prints for a failed child."""
    process, place = snapshot.processes[rank], snapshot.places[rank]
    process.state = "dead"
    process.error = (
        f"ChildFailedError:\nRoot Cause (first observed failure):\n[0]:\n  host      : {place.host}"
        f"\n  rank      : {rank} (local_rank: {place.device})"
        f"\n  exitcode  : {exit_code} (pid: {place.pid})"
    )


def _add_inits(
    snapshot: JobSnapshot, resolved: Resolved, phases: Sequence[str], times: Times
) -> None:
    """Give each process the communicator initializations that it has begun, with their times.
    `phases` has the phase in which each rank ended.
    """
    spec = resolved.spec
    # A rank initializes its communicators in stages: that of all ranks (named ""), then its group
    # of each kind.
    stages: dict[str, list[Group]] = {"": [snapshot.world]}
    for kind in spec.groups:
        stages[kind.name] = [
            snapshot.add_group(kind.name, members)
            for members in map(kind.members, range(kind.count))
            if resolved.groups.has_communicator(kind, len(members))
        ]
    steps_after_bootstrap = {
        step.phase.rpartition(".")[2]
        for step in resolved.plan.steps
        if not step.phase.startswith("bootstrap")
    }
    # In a group's initialization, a charged step has its timer in its name.
    steps_after_bootstrap |= {step.phase.replace(".", "_") for step in resolved.plan.charged}
    # For each phase: the index of its stage, and how far a rank is within that stage.
    reached = {
        phase: _progress_in_phase(phase, list(stages), steps_after_bootstrap)
        for phase in set(phases)
    }
    # It is not known where a rank has crashed. It is put where the least advanced other rank is.
    others = [point for phase, point in reached.items() if phase != CRASHED]
    reached[CRASHED] = min(others, key=lambda point: (point[0], point[1] or 0), default=(0, None))
    # Each rank's initializations follow one another, from the time at which it starts.
    clocks_s = [start_delay_s(spec.start_skew, rank, spec.seed) for rank in range(spec.nranks)]
    for stage_index, (name, groups) in enumerate(stages.items()):
        timers = _nccl_timers(times, name)
        if name and times and resolved.calibrated_group_plan is not None:
            timers |= _calibrated_group_timers(times, name, resolved.calibrated_group_plan)
        for group in groups:
            for position, rank in enumerate(group.members):
                rank_stage, progress = reached[phases[rank]]
                if rank_stage > stage_index:  # the rank has gone on to a later stage
                    progress = InitStage.DONE
                if rank_stage >= stage_index and progress is not None:  # it has begun this one
                    seconds = {timer: column[rank] for timer, column in timers.items()}
                    snapshot.processes[rank].inits.append(
                        Init(group, position, clocks_s[rank], progress, seconds)
                    )
                    clocks_s[rank] += seconds.get("total", 0.0)


def _progress_in_phase(
    phase: str, stages: list[str], steps_after_bootstrap: set[str]
) -> tuple[int, InitStage | None]:
    """Return the index in `stages` of the communicator that a rank in this phase initializes, and
    how far it is there (None: not begun). `stages` has the communicator of all ranks first, then
    the names of the kinds of groups. `steps_after_bootstrap` has the last parts of those steps'
    phases.
    """
    timer, *rest = phase.split(".")  # such as "bootstrap.recv" or "groups.tp.connect"
    if phase == DONE:
        return len(stages), None
    stage, step = 0, rest[-1] if rest else ""
    if timer == "groups":  # if the phase names no kind, the rank is about to begin the first
        stage = stages.index(rest[0]) if rest and rest[0] in stages else 1
    is_in_pytorch = timer == "pytorch" or step in _PYTORCH_STEPS
    if phase in (NEVER_STARTED, START_SKEW) or is_in_pytorch:  # NCCL has not been called yet
        return stage, None
    if timer == "bootstrap" or step not in steps_after_bootstrap:
        return stage, InitStage.BEGUN
    return stage, InitStage.CONNECTED if step == "barrier" else InitStage.BOOTSTRAPPED


def _nccl_timers(times: Times, kind: str) -> dict[str, list[float]]:
    """Return each rank's seconds under the timers that NCCL logs for an initialization. `kind` is a
    kind of process group, or "" for the communicator of all ranks.
    """
    if not times:  # the run has failed
        return {}
    zero, prefix = 0 * times["total"], f"groups.{kind}." if kind else "bootstrap."
    timers = {name: times.get(prefix + name, zero) for name in BOOTSTRAP_PARTS}
    if kind:
        # NCCL logs no timers of their own for these two, but they are part of its bootstrap.
        untimed = (times.get(prefix + name, zero) for name in ("connect", "accept"))
        timers["bootstrap"] = sum((*timers.values(), *untimed), zero)
        timers["total"] = times.get(f"groups.{kind}", zero)
    else:
        # Only emucoll makes a rank wait for admission and for all others to form. A real rank would
        # spend that time in its first AllGather, which NCCL times as "ring".
        admission = times.get(ADMISSION, zero)
        timers["ring"] = timers["ring"] + times.get("bootstrap.barrier", zero) + admission
        timers["bootstrap"] = times["bootstrap"] + admission
        timers |= {name: times.get(name, zero) for name in NCCL_INIT_PHASES if name not in timers}
        # NCCL's total is that of this communicator alone, without groups and PyTorch's start-up.
        timers["total"] = (
            times["total"] + admission - times.get("groups", zero) - times.get("pytorch", zero)
        )
    return {name: column.tolist() for name, column in timers.items()}


def _calibrated_group_timers(times: Times, kind: str, plan: Plan) -> dict[str, list[float]]:
    """Return the timers after the bootstrap, and the total, of a process group on a cluster that
    has times for them. Without them a calibration would take all of the group's time for `rest`.
    """
    zero, prefix = 0 * times["total"], f"groups.{kind}."
    timers = dict.fromkeys((name for name in NCCL_INIT_PHASES if name != "bootstrap"), zero)
    for step in plan.steps:
        timer, _, name = step.phase.partition(".")
        if timer in timers:
            phase = prefix + (f"{timer}_{name}" if isinstance(step, Charged) else name)
            timers[timer] = timers[timer] + times.get(phase, zero)
    in_pytorch = sum((times.get(prefix + name, zero) for name in _PYTORCH_STEPS), zero)
    timers["total"] = times.get(f"groups.{kind}", zero) - in_pytorch
    return {name: column.tolist() for name, column in timers.items()}


def ground_truth(spec: Spec, outcome: Outcome, result: RunResult) -> Answer:
    """Return the ground truth of a run: what a detector should find in the files of `--leave`."""
    n, error = spec.nranks, result.error
    if outcome.failure is None or error is None:
        late = [rank for rank in range(n) if start_delay_s(spec.start_skew, rank, spec.seed)]
        text = "these ranks started late" if late else "all ranks initialized"
        return Answer(verdict="late" if late else "healthy", what=text, ranks=late, nranks=n)
    if spec.inject:
        faults = ", ".join(map(str, spec.inject))
        return Answer(
            verdict="hang", what=faults, ranks=affected_ranks(spec, spec.inject), nranks=n
        )
    # Without an injected fault, the run's own diagnosis is all that is known.
    blamed = error.ranks or ([] if error.rank is None else [error.rank])
    return Answer(verdict="hang", what=error.what, ranks=blamed, nranks=n)
