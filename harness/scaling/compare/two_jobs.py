"""Compares the logs of two real jobs, by phase and by rank.

Two operands are two jobs if no communicator has ranks in both.
"""

from collections.abc import Iterable, Sequence
from statistics import fmean

from msgspec.structs import replace

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Member
from emucoll.harness.diagnosis.init_analysis.schema import Trouble
from emucoll.harness.diagnosis.nccl_logs.records import INIT_RESOLUTION_S
from emucoll.harness.scaling.compare.phase_rows import TOLERANCE
from emucoll.harness.scaling.compare.schema import RankRow, Row, Verdict

_JobTimes = dict[int, dict[str, float] | None]
"""The seconds of each rank by phase, over all its communicators; None if it has not finished."""


def compare_jobs(
    communicators: Sequence[Communicator], first_candidate_log: int
) -> tuple[list[Row], list[RankRow]]:
    """Return a row for each phase and for each rank, or none if the logs are not of two jobs. Logs
    before the number `first_candidate_log` are those of the base.
    """
    by_role: dict[str, list[Communicator]] = {"base": [], "candidate": []}
    for communicator in communicators:
        roles = _roles(communicator, first_candidate_log) if communicator.nranks else set()
        if len(roles) > 1:
            return [], []
        for role in roles:
            by_role[role].append(communicator)
    if not all(by_role.values()):
        return [], []
    base, candidate = map(_job_times, by_role.values())
    rank_times = filter(None, (*base.values(), *candidate.values()))
    phases = dict.fromkeys(name for times in rank_times for name in times)
    ranks = [_rank_row(rank, base, candidate) for rank in sorted(base.keys() | candidate.keys())]
    return [_phase_row(name, base, candidate) for name in phases], ranks


def label_by_job(
    troubles: Iterable[Trouble], communicators: Sequence[Communicator], first_candidate_log: int
) -> list[Trouble]:
    """Return the troubles of two jobs, each prefixed with its job: the candidate's first, then
    those of no communicator, then the base's.
    """
    by_role: dict[str | None, list[Trouble]] = {"candidate": [], None: [], "base": []}
    for trouble in troubles:
        if trouble.communicator is None:
            by_role[None].append(trouble)
            continue
        roles = _roles(communicators[trouble.communicator], first_candidate_log)
        role = "candidate" if "candidate" in roles else "base"
        by_role[role].append(replace(trouble, what=f"in the {role}, {trouble.what}"))
    return [trouble for labelled in by_role.values() for trouble in labelled]


def _roles(communicator: Communicator, first_candidate_log: int) -> set[str]:
    """Return in whose logs the communicator has ranks: "base", "candidate", or both."""
    logs = {process.source for process in communicator.processes_by_rank().values()}
    return {"candidate" if log >= first_candidate_log else "base" for log in logs}


def _job_times(communicators: list[Communicator]) -> _JobTimes:
    """Return the seconds by phase for each rank of a job's largest communicator, summed over all
    initializations of the same process and GPU.
    """
    world = max(communicators, key=lambda communicator: communicator.nranks or 0)
    return {
        rank: _sum_phases(
            init for init in member.process.members if init.cuda_dev == member.cuda_dev
        )
        for rank, member in world.members.items()
        if member.process
    }


def _sum_phases(members: Iterable[Member]) -> dict[str, float] | None:
    """Return the seconds by phase, summed over initializations; None if one is unfinished."""
    times: dict[str, float] = {}
    for member in members:
        if member.is_pending:
            return None
        parts = {"total": member.init.total or 0.0} | member.init.parts if member.init else {}
        if member.bootstrap is not None:
            parts |= {f"bootstrap.{name}": time for name, time in member.bootstrap.parts.items()}
        for name, seconds in parts.items():
            times[name] = times.get(name, 0.0) + seconds
    return times


def _phase_row(name: str, *jobs: _JobTimes) -> Row:
    """Compare the mean seconds of one phase. `jobs` are the base and the candidate."""
    columns = ([times[name] for times in job.values() if times and name in times] for job in jobs)
    base, candidate = (fmean(column) if column else None for column in columns)
    if base is None or candidate is None:
        return Row(metric=name, base=base, candidate=candidate, unit="s", note="of one job only")
    verdict: Verdict = "worse" if candidate > base else "better"
    if max(base, candidate) <= TOLERANCE * min(base, candidate):
        verdict = "same"
    elif abs(candidate - base) <= 2 * INIT_RESOLUTION_S:
        verdict = "noise"
    ratio = candidate / base if base else None
    return Row(metric=name, base=base, candidate=candidate, ratio=ratio, verdict=verdict, unit="s")


def _rank_row(rank: int, base: _JobTimes, candidate: _JobTimes) -> RankRow:
    """Compare one rank's total time in both jobs, and name the phase of Init that changed most."""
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
