"""Lays the logs of two real jobs beside each other, by phase and by rank. This module is pure.

Two operands are two jobs if no communicator has ranks in both.
"""

from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Literal

import msgspec

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Member
from emucoll.harness.diagnosis.init_analysis.schema import Trouble
from emucoll.harness.diagnosis.nccl_logs.records import INIT_RESOLUTION_S
from emucoll.harness.scaling.compare.phase_rows import TOLERANCE
from emucoll.harness.scaling.compare.schema import RankRow, Row

_Job = dict[int, dict[str, float] | None]
"""The seconds of each rank by phase, over all its communicators; None if it has not finished."""


def compare_jobs(
    communicators: Sequence[Communicator], first_of_second: int
) -> tuple[list[Row], list[RankRow]]:
    """Return a row for each phase and for each rank; none unless the logs are of two jobs.
    `first_of_second` is the number of the second operand's first source.
    """
    sides: tuple[list[Communicator], list[Communicator]] = [], []
    for each in communicators:
        of = _operands_of(each, first_of_second)
        if each.nranks and len(of) > 1:
            return [], []
        if each.nranks and of:
            sides[of.pop()].append(each)
    if not all(sides):
        return [], []
    base, candidate = map(_job_of, sides)
    phases = dict.fromkeys(
        name for job in (base, candidate) for times in job.values() for name in times or ()
    )
    ranks = [_rank_row(rank, base, candidate) for rank in sorted(base.keys() | candidate.keys())]
    return [_phase_row(name, base, candidate) for name in phases], ranks


def by_job(
    troubles: Iterable[Trouble], communicators: Sequence[Communicator], first_of_second: int
) -> list[Trouble]:
    """Return the troubles of two jobs, each with the name of its job, the candidate's first."""
    named: dict[str, list[Trouble]] = {"candidate": [], "": [], "base": []}
    for each in troubles:
        if each.communicator is None:
            named[""].append(each)
            continue
        is_candidate = any(_operands_of(communicators[each.communicator], first_of_second))
        job = "candidate" if is_candidate else "base"
        named[job].append(msgspec.structs.replace(each, what=f"in the {job}, {each.what}"))
    return [each for own in named.values() for each in own]


def _operands_of(communicator: Communicator, first_of_second: int) -> set[bool]:
    """Return the operands in which a communicator has ranks: True stands for the second."""
    members = communicator.members.values()
    return {each.process.source >= first_of_second for each in members if each.process}


def _job_of(communicators: list[Communicator]) -> _Job:
    """Return a job's times by the ranks of its largest communicator."""
    world = max(communicators, key=lambda each: each.nranks or 0)
    return {
        rank: _sum(m for m in member.process.members if m.cuda_dev == member.cuda_dev)
        for rank, member in world.members.items()
        if member.process
    }


def _sum(members: Iterable[Member]) -> dict[str, float] | None:
    times: dict[str, float] = {}
    for member in members:
        if member.is_pending:
            return None
        parts = (
            {} if member.init is None else {"total": member.init.total or 0.0} | member.init.parts
        )
        if member.bootstrap is not None:
            parts |= {f"bootstrap.{name}": s for name, s in member.bootstrap.parts.items()}
        for name, seconds in parts.items():
            times[name] = times.get(name, 0.0) + seconds
    return times


def _phase_row(name: str, *jobs: _Job) -> Row:
    columns = ([times[name] for times in job.values() if times and name in times] for job in jobs)
    base, candidate = (fmean(column) if column else None for column in columns)
    if base is None or candidate is None:
        return Row(metric=name, base=base, candidate=candidate, unit="s", note="of one job only")
    verdict: Literal["same", "better", "worse", "noise"] = "worse" if candidate > base else "better"
    if max(base, candidate) <= TOLERANCE * min(base, candidate):
        verdict = "same"
    elif abs(candidate - base) <= 2 * INIT_RESOLUTION_S:
        verdict = "noise"
    ratio = candidate / base if base else None
    return Row(metric=name, base=base, candidate=candidate, ratio=ratio, verdict=verdict, unit="s")


def _rank_row(rank: int, base: _Job, candidate: _Job) -> RankRow:
    before, after = base.get(rank) or {}, candidate.get(rank) or {}
    changes = {
        name: after[name] - before[name]
        for name in before
        if name in after and name != "total" and "." not in name
    }
    notes = [
        f"{'did not finish' if rank in job else 'no Init line'} in the {role}"
        for role, job in (("base", base), ("candidate", candidate))
        if job.get(rank) is None
    ]
    return RankRow(
        rank=rank,
        base_s=before.get("total"),
        candidate_s=after.get("total"),
        phase=max(changes, key=lambda name: abs(changes[name])) if any(changes.values()) else None,
        note="; ".join(notes) or None,
    )
