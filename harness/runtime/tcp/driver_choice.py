"""Decides whether a single run over sockets is large enough to wait for the compiled engine."""

from emucoll import compiling
from emucoll.harness.runtime.processes.compiled_loops import needs_compiling
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of

COMPILE_S = 4.0
"""About how many seconds it takes to compile the engine, on the machine on which the costs below
were measured. Only their ratios matter.
"""
_SAVED_S_PER_RANK = 200e-6
"""What the engine saves at the store."""
_SAVED_S_PER_BLOCK = {"cut-through": 0.02e-6, "lockstep": 10e-6}
"""What it saves in an AllGather, by the flow of the schedule."""


def runs_engine_here(spec: Spec) -> bool:
    """Return whether a run of the spec would use the compiled engine on this machine."""
    is_local = spec.world == "loopback" and spec.launch is None
    return is_local and workload_of(spec).uses_engine


def is_faster_in_python(spec: Spec, runs: int) -> bool:
    """Return whether so many runs of the spec would end sooner with `--driver python`, because the
    engine is not compiled yet.
    """
    if not runs_engine_here(spec):
        return False
    # Each kind of groups has about as many AllGathers as the communicator of all ranks.
    communicators, n = (1 + len(spec.groups)) * (1 + spec.restarts), spec.nranks
    saved_s = n * _SAVED_S_PER_RANK
    for gather in resolve(spec).plan.gathers:
        if not gather.has_peers(n):  # the engine runs only rings
            saved_s += n * gather.rounds(n, spec.steps) * _SAVED_S_PER_BLOCK[gather.schedule.flow]
    is_small = runs * communicators * saved_s < COMPILE_S
    return is_small and not compiling.is_always_wanted() and needs_compiling()
