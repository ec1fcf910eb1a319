"""Relates the phases of a run to those of a real job, and finds the one that took longest."""

from collections.abc import Collection

from msgspec.structs import replace

from emucoll.harness.results.schema import Phase, RunResult

EMUCOLL_ONLY_PHASES = ("bootstrap.barrier",)
"""The phases of a run that only emucoll has, and that have no counterpart in a job."""
NCCL_INIT_PHASES = ("kernels", "alloc", "bootstrap", "allgathers", "topo", "graphs", "connections")
"""The phases of NCCL's `Init timings` line, in its order. `rest` follows after all others."""
GPU_PHASES = ("kernels", "alloc", "topo", "connections")
"""Those in which a real rank also waits for its GPU, its NIC or their drivers."""

WAIT_FOR_LAST, AFTER_LAST = ".wait_for_last", ".after_last"
"""The endings of the two phases within a simulated AllGather that is written as a coroutine: until
the last rank has begun it, and from then on.
"""


def left_out_phases(phases: Collection[str]) -> list[str]:
    """Return the phases of a real NCCL initialization that are not among `phases`."""
    return [name for name in NCCL_INIT_PHASES if name not in phases]


def largest_phase(result: RunResult, ignored: Collection[str] = ()) -> Phase | None:
    """Return the phase with the most self time, with `mean_s` set to that time: its mean less those
    of the phases within it. emucoll's own barrier does not count, because no real job has it.
    """
    self_s = {phase.name: phase.mean_s or 0.0 for phase in result.phases}
    for phase in result.phases:
        if phase.within in self_s:  # `within` names the phase's parent
            self_s[phase.within] -= phase.mean_s or 0.0
    # A top-level phase has no parent. A parent that is not itself a phase marks time outside the
    # ranks' own total, such as the wait for their start, which does not count either.
    candidates = [
        replace(phase, mean_s=self_s[phase.name])
        for phase in result.phases
        if phase.name not in (*EMUCOLL_ONLY_PHASES, *ignored)
        and (phase.within is None or phase.within in self_s)
    ]
    return max(candidates, key=lambda phase: self_s[phase.name], default=None)
