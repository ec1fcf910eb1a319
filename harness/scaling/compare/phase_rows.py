"""Puts an emulated run and a real communicator side by side, in rows of phases that have the same
meaning.

The run's phases have NCCL's names, so most rows are matched by name. Phases that NCCL does not have
are taken out: the barrier between formation and AllGather (`bootstrap.barrier`) is subtracted from
the run's bootstrap, and admission is outside it anyway. NCCL does not time connecting and
accepting, so these stand beside the part of its bootstrap that none of its timers covers.

The run is always the base and the job the candidate. The verdict is `noise` if the run was
saturated, or if the log has too few decimals to tell.
"""

from collections.abc import Sequence
from dataclasses import dataclass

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
from emucoll.harness.scaling.compare.schema import Row, Verdict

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
    result: RunResult, communicators: Sequence[LogCommunicator]
) -> list[LogCommunicator]:
    """Return the communicators that `result` emulates: those with as many ranks, with timings, and
    not split from another one.
    """
    return [
        comm
        for comm in communicators
        if comm.nranks == result.nranks and comm.phases and not comm.is_split
    ]


def compare_phases(result: RunResult, communicator: LogCommunicator) -> list[Row]:
    """Return one row for each phase of a real job's communicator, in NCCL's order, with the
    emulated run `result` as the base and the job as the candidate.
    """
    emulated = _emulated_phase_times({phase.name: phase for phase in result.phases})
    names = {phase.name for phase in communicator.phases}
    rows = []
    bootstrap_share = None
    # NCCL may log its bootstrap twice: as a phase of "Init timings", and then more precisely as the
    # total of "Bootstrap timings". The latter gets the row, with the former's share of Init.
    for phase in communicator.phases:
        if phase.name == "bootstrap" and BOOTSTRAP_TOTAL in names:
            bootstrap_share = phase.share
            continue
        row = _row(phase, emulated, saturated=bool(result.saturated))
        if phase.name == BOOTSTRAP_TOTAL:
            row = msgspec.structs.replace(row, candidate_share=bootstrap_share)
        rows.append(msgspec.structs.replace(row, communicator=communicator.index))
    return rows


def _row(phase: LogPhase, emulated: dict[str, _PhaseTime], saturated: bool) -> Row:
    """Return the row that compares one phase of an NCCL log (the candidate) with the emulated run
    (the base). `emulated` holds the run's times by phase. `saturated` means that the emulation's
    own CPU limited the run, so that its times allow no verdict.
    """
    metric = "bootstrap" if phase.name == BOOTSTRAP_TOTAL else phase.name
    # NCCL logs the phases within bootstrap with more decimals than those of Init. A mean over the
    # ranks is taken to be no more precise, since all of them may be rounded the same way.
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


def verdict(base_s: float, candidate_s: float, resolution_s: float) -> Verdict:
    """Return whether the candidate is quicker (`better`) or slower (`worse`) than the base, or the
    same within the factor `TOLERANCE`. Return `noise` if the difference may come from rounding;
    `resolution_s` is the rounding error of the log's times.
    """
    # Both are less than one unit of the log's last digit.
    if base_s < 2 * resolution_s and candidate_s < 2 * resolution_s:
        return "noise"
    if base_s / TOLERANCE <= candidate_s <= base_s * TOLERANCE:
        return "same"
    if abs(candidate_s - base_s) <= resolution_s:
        return "noise"
    return "worse" if candidate_s > base_s else "better"


def _emulated_phase_times(phases: dict[str, Phase]) -> dict[str, _PhaseTime]:
    """Return the mean durations of a run's phases under NCCL's names for them. The barrier that
    only emucoll has is subtracted from the bootstrap.
    """
    times: dict[str, _PhaseTime] = {}
    means = {name: phase.mean_s for name, phase in phases.items() if phase.mean_s is not None}
    if "bootstrap" in means:
        barrier_s = sum(means.get(name, 0.0) for name in EMUCOLL_ONLY_PHASES)
        bootstrap_s = max(0.0, means["bootstrap"] - barrier_s)
        parts = {name: means[name] for name in _NCCL_TIMED_PHASES if name in means}
        unexplained_s = max(0.0, bootstrap_s - sum(parts.values()))
        kind = phases["bootstrap"].kind
        times = {
            name: _PhaseTime(seconds, _share(seconds, bootstrap_s), phases[name].kind)
            for name, seconds in parts.items()
        }
        barrier_note = "barrier subtracted" if barrier_s else None
        times["bootstrap"] = _PhaseTime(bootstrap_s, share=None, kind=kind, note=barrier_note)
        # The time that none of NCCL's timers covers gets a row, with a note on what it consists of.
        note = "connect, accept"
        if "bootstrap.get_key" in means:  # the ring was formed through a store
            note = "store, connect, accept"
        share = _share(unexplained_s, bootstrap_s)
        times[UNEXPLAINED] = _PhaseTime(unexplained_s, share, kind, note)
    # NCCL's Init also has the phases `allgathers` and `rest`. In a run without the former, `rest`
    # is emucoll's own work and does not correspond to NCCL's.
    if "allgathers" in means:
        for name in ("allgathers", "rest"):
            if name in means:
                times[name] = _PhaseTime(means[name], share=None, kind=phases[name].kind)
    return times


def _share(seconds: float, total_s: float) -> float | None:
    return seconds / total_s if total_s else None
