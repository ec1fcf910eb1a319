"""Turns an ended run into the scene of `--leave`: how far each rank came, and how long that took.

The answer names the injected faults. Only without any does it repeat the run's own diagnosis.
"""

from array import array
from collections.abc import Sequence

from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.artifacts.nccl_logs import BOOTSTRAP_PARTS
from emucoll.harness.runtime.artifacts.snapshot import Answer, Group, Init, Reach, Scene
from emucoll.harness.runtime.failure.network_faults import affects_rank
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.state import ADMISSION, CRASHED, DONE, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.result.assemble import Times
from emucoll.harness.runtime.state_machine import RankFailure
from emucoll.harness.spec.network_faults import HostFault
from emucoll.harness.spec.releases import release_of
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec, format_injection
from emucoll.harness.spec.start_times import skew_s


def scene_of(resolved: Resolved, outcome: Outcome, times: Times) -> Scene:
    """Return the run's ranks as processes of a real job. `times` is empty if it has failed."""
    spec, plan = resolved.spec, resolved.plan
    scene = Scene(spec.host_map, repr(spec))
    # Lines have the form of 2.23 and later.
    if (release := release_of(plan.text.partition("NCCL ")[2])) >= (2, 23):
        scene.version = ".".join(map(str, release))
    phases = [DONE if outcome.trouble is None else "bootstrap"] * spec.nranks
    for each in outcome.waiting.values():
        for slot, index in enumerate(array("H", each.phases)):
            phases[each.first + slot] = each.names[index]
    for process, phase in zip(scene.processes, phases, strict=True):
        if phase == NEVER_STARTED:
            process.state = "never-started"
        elif phase == CRASHED:
            _end_process(scene, process.rank, -9)
        elif phase.endswith(("unique_ids", "store_barrier")):
            process.error = (
                f"DistStoreError: wait timeout after {spec.deadline_s * 1e3:.0f}ms, keys: /{phase}"
            )
    if isinstance(outcome.trouble, RankFailure):
        report = outcome.trouble.report
        scene.processes[report.rank].warning = printable(report.what)
        if report.kind == "raised":
            _end_process(scene, report.rank, 1)
    for fault in spec.inject if outcome.trouble is not None else ():
        if isinstance(fault, HostFault) and fault.what == "dead":
            for rank in scene.hosts.ranks_of(fault.host):
                scene.processes[rank].state, scene.processes[rank].error = "dead", None
    _add_inits(scene, resolved, phases, times)
    return scene


def _end_process(scene: Scene, rank: int, exit_code: int) -> None:
    """Let a process be dead, with torchrun's report of that."""
    process, place = scene.processes[rank], scene.places[rank]
    process.state = "dead"
    process.error = (
        f"ChildFailedError:\nRoot Cause (first observed failure):\n[0]:\n  host      : {place.host}"
        f"\n  rank      : {rank} (local_rank: {place.device})"
        f"\n  exitcode  : {exit_code} (pid: {place.pid})"
    )


def _add_inits(scene: Scene, resolved: Resolved, phases: Sequence[str], times: Times) -> None:
    """Give each process the initializations that it has begun."""
    spec = resolved.spec
    stages: dict[str, list[Group]] = {"": [scene.world]}
    for kind in spec.groups:
        stages[kind.name] = [
            scene.add_group(kind.name, members)
            for members in map(kind.members, range(kind.count))
            if resolved.groups.has_communicator(kind, len(members))
        ]
    later = {
        step.phase.rpartition(".")[2]
        for step in resolved.plan.steps
        if not step.phase.startswith("bootstrap")
    }
    reached = {phase: _reached(phase, list(stages), later) for phase in set(phases)}
    # Nobody knows where a rank has crashed, but it came as far as the first that waits for it.
    waiting = [at for phase, at in reached.items() if phase != CRASHED]
    reached[CRASHED] = min(waiting, key=lambda at: (at[0], at[1] or 0), default=(0, None))
    now_s = [skew_s(spec.start_skew, rank, spec.seed) for rank in range(spec.nranks)]
    for number, (name, groups) in enumerate(stages.items()):
        columns = _timers(times, name)
        for group in groups:
            for position, rank in enumerate(group.members):
                stage, reach = reached[phases[rank]]
                reach = Reach.DONE if stage > number else reach if stage == number else None
                if reach is not None:
                    seconds = {timer: column[rank] for timer, column in columns.items()}
                    scene.processes[rank].inits.append(
                        Init(group, position, now_s[rank], reach, seconds)
                    )
                    now_s[rank] += seconds.get("total", 0.0)


def _reached(phase: str, stages: list[str], later: set[str]) -> tuple[int, Reach | None]:
    """Return in which communicator a rank in this phase is, and how far; None if it has not begun.
    `later` has the steps after the bootstrap.
    """
    timer, *rest = phase.split(".")
    if phase == DONE:
        return len(stages), None
    stage, step = 0, rest[-1] if rest else ""
    if timer == "groups":
        stage = stages.index(rest[0]) if rest and rest[0] in stages else 1
    if (
        phase in (NEVER_STARTED, START_SKEW)
        or timer == "pytorch"
        or step in ("calls", "unique_ids", "store_barrier", "_store")
    ):
        return stage, None
    if timer == "bootstrap" or step not in later:
        return stage, Reach.BEGUN
    return stage, Reach.CONNECTED if step == "barrier" else Reach.BOOTSTRAPPED


def _timers(times: Times, kind: str) -> dict[str, list[float]]:
    """Return NCCL's timers by rank, of a kind of groups or, for "", of all ranks."""
    if not times:
        return {}
    zero, prefix = 0 * times["total"], f"groups.{kind}." if kind else "bootstrap."
    timers = {name: times.get(prefix + name, zero) for name in BOOTSTRAP_PARTS}
    if kind:
        untimed = (times.get(prefix + name, zero) for name in ("connect", "accept"))
        timers["bootstrap"] = sum((*timers.values(), *untimed), zero)
        timers["total"] = times.get(f"groups.{kind}", zero)
    else:
        # A real rank would spend emucoll's own waits in its first AllGather.
        admission = times.get(ADMISSION, zero)
        timers["ring"] = timers["ring"] + times.get("bootstrap.barrier", zero) + admission
        timers["bootstrap"] = times["bootstrap"] + admission
        timers["allgathers"] = times.get("allgathers", zero)
        timers["total"] = (
            times["total"] + admission - times.get("groups", zero) - times.get("pytorch", zero)
        )
    return {name: column.tolist() for name, column in timers.items()}


def answer_of(spec: Spec, outcome: Outcome, result: RunResult) -> Answer:
    """Return what a detector should find in the run's files."""
    ranks, n = range(spec.nranks), spec.nranks
    if outcome.trouble is None or result.error is None:
        late = [rank for rank in ranks if skew_s(spec.start_skew, rank, spec.seed)]
        what = "these ranks started late" if late else "all ranks came up"
        return Answer(verdict="late" if late else "healthy", what=what, ranks=late, nranks=n)
    error = result.error
    if spec.inject:
        hit = [
            rank for rank in ranks if any(affects_rank(each, rank, spec) for each in spec.inject)
        ]
        return Answer(
            verdict="hang", what=", ".join(map(format_injection, spec.inject)), ranks=hit, nranks=n
        )
    blamed = error.ranks or ([] if error.rank is None else [error.rank])
    return Answer(verdict="hang", what=error.what, ranks=blamed, nranks=n)
