"""Compares the logs of two real jobs, by phase and by rank.

Two operands are two jobs if no communicator has ranks in both.
"""

from collections.abc import Iterable, Sequence
from statistics import fmean

from msgspec.structs import replace

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Member
from emucoll.harness.diagnosis.init_analysis.schema import Problem
from emucoll.harness.diagnosis.nccl_logs.records import INIT_RESOLUTION_S
from emucoll.harness.scaling.compare.phase_rows import TOLERANCE
from emucoll.harness.scaling.compare.schema import RankRow, Row, Verdict

_JobTimes = dict[int, dict[str, float] | None]
"""The seconds of each rank by phase, over all its communicators; None if it has not finished."""


def compare_jobs(
    communicators: Sequence[Communicator], first_candidate_log: int
) -> tuple[list[Row], list[RankRow]]:
    """Compare the NCCL logs of two real jobs: return a row for each phase and a row for each rank.
    Both lists are empty if the logs are not of two separate jobs. Log files with an index below
    `first_candidate_log` are the base's, and the others the candidate's.
    """
    by_role: dict[str, list[Communicator]] = {"base": [], "candidate": []}
    for communicator in communicators:
        # A communicator without a size only collects lines that belong to no known rank.
        roles = _roles(communicator, first_candidate_log) if communicator.nranks else set()
        if len(roles) > 1:  # it has ranks in both sets of logs, so they are of one job
            return [], []
        for role in roles:
            by_role[role].append(communicator)
    if not all(by_role.values()):
        return [], []
    base, candidate = map(_job_times, by_role.values())
    # A rank that did not finish has None in place of its seconds by phase.
    rank_times = filter(None, (*base.values(), *candidate.values()))
    phases = dict.fromkeys(name for times in rank_times for name in times)
    ranks = [_rank_row(rank, base, candidate) for rank in sorted(base.keys() | candidate.keys())]
    return [_phase_row(name, base, candidate) for name in phases], ranks


def label_by_job(
    problems: Iterable[Problem], communicators: Sequence[Communicator], first_candidate_log: int
) -> list[Problem]:
    """Return the problems in two jobs' logs, each with its job named in its text: the candidate's
    first, then those of no communicator, then the base's. Log files from the index
    `first_candidate_log` on are the candidate's.
    """
    by_role: dict[str | None, list[Problem]] = {"candidate": [], None: [], "base": []}
    for problem in problems:
        if problem.communicator is None:
            by_role[None].append(problem)
            continue
        roles = _roles(communicators[problem.communicator], first_candidate_log)
        role = "candidate" if "candidate" in roles else "base"
        by_role[role].append(replace(problem, what=f"{problem.what} This happened in the {role}."))
    return [problem for labelled in by_role.values() for problem in labelled]


def _roles(communicator: Communicator, first_candidate_log: int) -> set[str]:
    """Return in whose logs the communicator has ranks: "base", "candidate", or both. Log files from
    the index `first_candidate_log` on are the candidate's.
    """
    log_indices = {process.source for process in communicator.processes_by_rank().values()}
    return {"candidate" if index >= first_candidate_log else "base" for index in log_indices}


def _job_times(communicators: list[Communicator]) -> _JobTimes:
    """Return the seconds by phase for each rank of a job's largest communicator. They are summed
    over all communicators that the rank's process initialized on the same GPU, such as splits.
    """
    world = max(communicators, key=lambda communicator: communicator.nranks or 0)
    return {
        # A member is one rank's initialization of one communicator.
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
        # `init` and `bootstrap` are NCCL's two timings lines; the log may lack either.
        parts = ({"total": member.init.total or 0.0} | member.init.parts) if member.init else {}
        if member.bootstrap is not None:
            parts |= {f"bootstrap.{name}": time for name, time in member.bootstrap.parts.items()}
        for name, seconds in parts.items():
            times[name] = times.get(name, 0.0) + seconds
    return times


def _phase_row(name: str, *jobs: _JobTimes) -> Row:
    """Compare one phase's mean seconds over the ranks. `jobs` are the base and the candidate, each
    with the seconds by rank and phase.
    """
    samples = ([times[name] for times in job.values() if times and name in times] for job in jobs)
    base, candidate = (fmean(seconds) if seconds else None for seconds in samples)
    if base is None or candidate is None:
        return Row(
            metric=name,
            base=base,
            candidate=candidate,
            unit="s",
            note="only one job has this phase",
        )
    verdict: Verdict = "worse" if candidate > base else "better"
    if max(base, candidate) <= TOLERANCE * min(base, candidate):
        verdict = "same"
    elif abs(candidate - base) <= 2 * INIT_RESOLUTION_S:  # the rounding errors of both logs
        verdict = "noise"
    ratio = candidate / base if base else None
    return Row(metric=name, base=base, candidate=candidate, ratio=ratio, verdict=verdict, unit="s")


def _rank_row(rank: int, base: _JobTimes, candidate: _JobTimes) -> RankRow:
    """Compare one rank's total time in both jobs, and name the phase of Init that changed most."""
    before, after = base.get(rank) or {}, candidate.get(rank) or {}
    changes = {
        name: after[name] - before[name]
        for name in before
        # Names with a dot are parts of bootstrap, and not phases of Init itself.
        if name in after and name != "total" and "." not in name
    }
    # A job has None for a rank that did not finish, and no entry for one that its logs lack.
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
