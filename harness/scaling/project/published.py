"""Initialization times that others have published, from `profiles/published/init-times.toml`, and
which of the model's inputs were derived from them.
"""

from collections.abc import Sequence

from emucoll.harness.scaling.project.schema import PublishedPoint
from emucoll.harness.spec.profiles.loader import Kind, Value, read_named_profile

PLAN_BY_SYSTEM = {"nccl": "nccl-2.22.3", "ncclx": "ncclx-2025"}
"""The published systems, each with the plan that resembles it."""
TOLERANCE = 1.5
"""The factor by which a figure may differ from the published one without being a miss."""
PUBLISHED_SIZES = (8192, 32768, 98304)
"""The numbers of ranks for which total times are published."""
BASIS_LEGEND = (
    "`reconstructed` means that the published time was known when the model or its inputs were "
    "chosen. `predicted` means that it was not. Only a predicted time can validate the model."
)
RECONSTRUCTED_FROM = {
    "nccl": "The source does not name NCCL's release. The plan nccl-2.22.3, in which the stagger "
    "takes longest, was chosen when the published totals were known. The costs of its loops were "
    "measured in the real library, independently of these totals.",
    "ncclx": "The plan ncclx-2025 and the store's cost cpu.store_read were added after the model "
    "had missed NCCLX's published totals.",
}
"""For each system, the inputs that were derived from its published times or chosen with knowledge
of them. Because of these, agreement with its totals does not validate the model.
"""
TIMING_LINE_PLAN, TIMING_LINE_RANKS = "nccl-2.27.7", 98304
"""The plan that stands for the job of the published timing line, and the job's size."""
TIMING_LINE_PHASES = ("bootstrap", "allgathers")
"""The phases of the timing line that plans have, too."""
TIMING_LINE_GUESS = (
    f"The log line names no release, so {TIMING_LINE_PLAN} is a guess based on its date. The line "
    "comes from a single rank, possibly in an emulation on CPUs. The projected phases are means "
    "over all ranks."
)
PREDICTED_BOOTSTRAP = (
    "The latencies, the costs of messages and the formations were set before this figure was "
    "collected, and have not changed since."
)
RECONSTRUCTED_AFTER_BOOTSTRAP = (
    "Nothing was fitted to this figure. However, it was already known when runs of the real "
    "library supplied the number of channels, the costs of loops, and the work in the phases topo "
    "and connections."
)
"""This and the above are the bases of the phases in NCCL's logs, unless a log has its own."""
_LAYOUT: dict[str, Kind] = dict.fromkeys(
    (
        *(f"{system}.{n}" for system in PLAN_BY_SYSTEM for n in PUBLISHED_SIZES),
        *(f"timing_line.{phase}" for phase in ("total", *TIMING_LINE_PHASES)),
    ),
    "time",
)
"""The keys that the file must have, all of which are times."""


def published_values() -> dict[str, Value]:
    """Return all published times in seconds: the totals as SYSTEM.N, and the parts of the timing
    line as timing_line.PHASE.
    """
    return read_named_profile(
        folder="published", name="init-times", layout=_LAYOUT, optional=set()
    ).values


def is_miss(factor: float) -> bool:
    """Return whether a figure that is `factor` times the published one is too far from it."""
    return not 1 / TOLERANCE <= factor <= TOLERANCE


def published_points(plans: Sequence[str]) -> list[PublishedPoint]:
    """Return the published total times of the systems that `plans` resemble."""
    values = published_values()
    return [
        PublishedPoint(
            system=system,
            plan=plan,
            n=n,
            seconds=values[f"{system}.{n}"].value,
            source=values[f"{system}.{n}"].why,
        )
        for system, plan in PLAN_BY_SYSTEM.items()
        if plan in plans
        for n in PUBLISHED_SIZES
    ]


def published_ratio(base: str, plan: str, n: int) -> float | None:
    """Return the published time of the plan `base` divided by that of `plan`, or None if one of
    them is unknown.
    """
    seconds = {
        point.plan: point.seconds for point in published_points((base, plan)) if point.n == n
    }
    return seconds[base] / seconds[plan] if base in seconds and plan in seconds else None
