"""Simulates the remedies for a built-in workload, with the advice of `emucoll project`."""

from collections.abc import Iterator

from msgspec.structs import asdict, replace

from emucoll.harness.scaling.estimate.projection.simulators import Simulators, simulate
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER, ProfileSpec
from emucoll.harness.scaling.project.advice import advise
from emucoll.harness.scaling.project.changes import Change
from emucoll.harness.scaling.project.schema import Advice
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import checked_task
from emucoll.harness.spec.options.run import DEFAULTS

_SHARED_OPTIONS = (
    *("cluster", "channels", "seed", "ranks_per_host", "nvls", "record_bytes", "start_skew"),
    *("roots", "uid_stagger_rate", "uid_stagger_threshold"),
    *("group_init", "group_callers", "group_barrier", "used_groups"),
)
_ALLGATHERS = {
    "ring-bidir": ("send in both directions around the ring", "use NCCL 2.28.7 or later"),
    "ring-bidir-headerless": (
        "send in both directions, without a message for each block's size",
        "this is the AllGather of Meta's NCCLX of 2025",
    ),
}
"""The AllGathers that a real library has, each with its change and with how to get it."""


def try_remedies(spec: ProfileSpec) -> list[Advice]:
    """Return the changes that shorten the job at the target, the best first. Raises UsageError and
    HarnessError if that job cannot be projected.
    """
    job = _as_projection(spec)
    times = simulate(checked_task(job))
    with Simulators() as simulators:
        further = list(_further_changes(job))
        advice, _ = advise(job, times, checked_task, simulators, lambda *_: None, further)
    return advice


def _as_projection(spec: ProfileSpec) -> ProjectSpec:
    options = {name: value for name, value in asdict(spec).items() if name in _SHARED_OPTIONS}
    job = ProjectSpec(n=(spec.target,), groups=spec.groups or (), **options)
    if not spec.workload.supports("formation"):
        return replace(job, plan=(spec.label,))
    allgather = spec.allgather or DEFAULTS.allgather or NO_ALLGATHER
    return replace(job, formation=(spec.formation or DEFAULTS.formation,), allgather=(allgather,))


def _further_changes(job: ProjectSpec) -> Iterator[Change]:
    """Yield the changes that `project` leaves to its options."""
    if job.start_skew is not None:
        how = "for example, pull the container image beforehand"
        yield Change("skew", "start the ranks together", how, {"start_skew": None})
    if not job.pairs:
        return
    if job.formation != ("tcpstore",):
        fields = {"formation": ("tcpstore",), "roots": None}
        yield Change("roots", "form the ring through a TCPStore", "Meta's NCCLX does that", fields)
    for name, (text, how) in _ALLGATHERS.items():
        if job.allgather[0] not in (name, NO_ALLGATHER):
            yield Change("allgather", text, how, {"allgather": (name,)})
