"""Divides the time of a phase into the bars of the flame graph: timer, phase, code and cause."""

from collections import defaultdict
from collections.abc import Mapping

from emucoll.harness.scaling.profile.emulated.real_code import find_real_code
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.phases import GROUPS, SERVER_PHASE
from emucoll.harness.scaling.profile.schema import StackTime
from emucoll.harness.scaling.profile.simulate import Part
from emucoll.harness.spec.resolved import Resolved

_CAUSES = {
    "cpu": "computation",
    "sleep": "sleep",
    "bytes": "bandwidth",
    "latency": "network latency",
    "syn-retry": "full accept queue",
    "steps": "steps of the AllGather",
    "barrier": "barrier",
}


def phase_stacks(
    run: Resolved, parts: Mapping[Part, float], locations: Mapping[str, str]
) -> list[StackTime]:
    """Return the stacks of these parts of the critical path. `locations` has the code of the phases
    that stand for no real function.
    """
    seconds: dict[tuple[str, ...], float] = defaultdict(float)
    for part, part_s in parts.items():
        frames = _timer_and_phase(run, part)
        if (real := find_real_code(run, part.entity, part.phase)) is not None:
            frames.append(f"{real.function} ({real.file})")
        elif part.phase in locations:
            line, _, function = locations[part.phase].rpartition(" in ")
            frames.append(f"{function} ({line})")
        is_queued = part.phase.startswith(f"{GROUPS}.") and part.phase.endswith(".store")
        seconds[*frames, "requests to the store" if is_queued else _CAUSES[part.activity]] += part_s
    return [
        StackTime(
            frames=list(path),
            activity="computation" if path[-1] == _CAUSES["cpu"] else "waiting",
            seconds=stack_s,
        )
        for path, stack_s in seconds.items()
    ]


def _timer_and_phase(run: Resolved, part: Part) -> list[str]:
    """A phase has the name of its row in the table of findings."""
    if part.entity == "rank":
        timer = part.phase.partition(".")[0]  # the name of a phase begins with that of NCCL's timer
        if merged := gather_phase_names(run.plan).get(part.phase):
            return [timer, f"{merged}: {part.phase}"]
        return list(dict.fromkeys([timer, part.phase]))
    # A server has no timers, so it goes under the one in which ranks wait for it.
    is_pytorchs = part.entity == "store" and run.plan.front is not None
    return ["pytorch" if is_pytorchs else "bootstrap", f"{part.entity}: {SERVER_PHASE}"]
