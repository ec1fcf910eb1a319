"""Puts an emulated run and a real communicator side by side, in rows of phases that have the same
meaning.

The run's phases have NCCL's names, so most rows are matched by name. Phases that NCCL does not have
are taken out: the barrier between formation and AllGather (`bootstrap.barrier`) is subtracted from
the run's bootstrap, and admission is outside it anyway. NCCL does not time connecting and
accepting, so these stand beside the part of its bootstrap that none of its timers covers.

The run is always the base and the job the candidate. The verdict is `noise` if the run was
saturated, or if the log has too few decimals to tell. This module does not depend on files, log
lines or how the rows are shown.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from emucoll.harness.diagnosis.init_analysis.phases import BOOTSTRAP_TOTAL, UNEXPLAINED
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogPhase
from emucoll.harness.diagnosis.nccl_logs.records import (
    BOOTSTRAP_PARTS,
    BOOTSTRAP_RESOLUTION_S,
    INIT_RESOLUTION_S,
)
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES
from emucoll.harness.results.schema import Kind, Phase, RunResult
from emucoll.harness.scaling.compare.schema import Row

TOLERANCE = 1.25
"""Two means are the same if they differ by no more than this factor: a single run on each side
cannot tell more.
"""

_NCCL_TIMED_PHASES = tuple(f"bootstrap.{name}" for name in BOOTSTRAP_PARTS)
"""The names of the phases within bootstrap that NCCL times."""


@dataclass(frozen=True, slots=True)
class _PhaseTime:
    """The mean duration of one of the run's phases."""

    seconds: float
    share: float | None
    """Its share of the whole bootstrap; None for phases outside it."""
    kind: Kind
    note: str | None = None


def emulated_communicators(
    result: RunResult, logs: Sequence[LogCommunicator]
) -> list[LogCommunicator]:
    """Return the communicators that `result` emulates: those with as many ranks, with timings, and
    not split from another one.
    """
    return [
        each for each in logs if each.nranks == result.nranks and each.phases and not each.is_split
    ]


def rows_of(result: RunResult, communicator: LogCommunicator) -> list[Row]:
    """Return one row for each phase in the log, in NCCL's order, with the run as the base and the
    job as the candidate.
    """
    emulated = _emulated_phase_times({phase.name: phase for phase in result.phases})
    names = {phase.name for phase in communicator.phases}
    rows = []
    share = None
    for phase in communicator.phases:
        if phase.name == "bootstrap" and BOOTSTRAP_TOTAL in names:
            share = phase.share  # relative to Init; the more precise total below has no such share
            continue
        row = _row(phase, emulated, bool(result.saturated))
        if phase.name == BOOTSTRAP_TOTAL:
            row = msgspec.structs.replace(row, candidate_share=share)
        rows.append(msgspec.structs.replace(row, communicator=communicator.index))
    return rows


def _row(phase: LogPhase, emulated: dict[str, _PhaseTime], saturated: bool) -> Row:
    """Return the row for one phase of the log. `emulated` holds the run's times by phase."""
    metric = "bootstrap" if phase.name == BOOTSTRAP_TOTAL else phase.name
    # The mean of many rounded numbers may be more precise, but all may be rounded the same way.
    resolution_s = BOOTSTRAP_RESOLUTION_S if phase.within else INIT_RESOLUTION_S
    base = emulated.get(metric)
    if base is None:
        return Row(
            metric=metric,
            candidate=phase.mean_s,
            candidate_share=phase.share,
            note="not part of the emulated run",
        )
    return Row(
        metric=metric,
        base=base.seconds,
        candidate=phase.mean_s,
        ratio=phase.mean_s / base.seconds if base.seconds else None,
        verdict="noise" if saturated else verdict(base.seconds, phase.mean_s, resolution_s),
        base_share=base.share,
        base_kind=base.kind,
        candidate_share=phase.share,
        note=base.note,
    )


def verdict(
    base_s: float, candidate_s: float, resolution_s: float
) -> Literal["same", "better", "worse", "noise"]:
    """Return whether the candidate is quicker (`better`) or slower (`worse`) than the base, or the
    same within `TOLERANCE`. Return `noise` if the difference may come from rounding.
    """
    if base_s < 2 * resolution_s and candidate_s < 2 * resolution_s:
        return "noise"
    if base_s / TOLERANCE <= candidate_s <= base_s * TOLERANCE:
        return "same"
    if abs(candidate_s - base_s) <= resolution_s:
        return "noise"
    return "worse" if candidate_s > base_s else "better"


def _emulated_phase_times(run: dict[str, Phase]) -> dict[str, _PhaseTime]:
    """Return the mean durations of the run's phases by NCCL's names for them."""
    found: dict[str, _PhaseTime] = {}
    means = {name: phase.mean_s for name, phase in run.items() if phase.mean_s is not None}
    if "bootstrap" in means:
        own = sum(means.get(name, 0.0) for name in EMUCOLL_ONLY_PHASES)
        whole = max(0.0, means["bootstrap"] - own)
        parts = {name: means[name] for name in _NCCL_TIMED_PHASES if name in means}
        gap = max(0.0, whole - sum(parts.values()))
        kind = run["bootstrap"].kind
        found = {
            name: _PhaseTime(seconds, _share(seconds, whole), run[name].kind)
            for name, seconds in parts.items()
        }
        found["bootstrap"] = _PhaseTime(whole, None, kind, "less the barrier" if own else None)
        note = "connect, accept"
        if "bootstrap.get_key" in means:
            note = "the store's part, connect, accept"
        found[UNEXPLAINED] = _PhaseTime(gap, _share(gap, whole), kind, note)
    if "allgathers" in means:  # otherwise `rest` is emucoll's own work, not NCCL's
        names = [name for name in ("allgathers", "rest") if name in means]
        found |= {name: _PhaseTime(means[name], None, run[name].kind) for name in names}
    return found


def _share(seconds: float, whole: float) -> float | None:
    """Return `seconds` as a share of `whole`, or None if `whole` is 0."""
    return seconds / whole if whole else None
