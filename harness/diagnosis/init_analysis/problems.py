"""Finds what is wrong with a job from its logs, the worst first: ranks that contradict each other,
hangs, late ranks and NCCL's warnings.

Each problem has a sentence that begins with the ranks or processes concerned, and one with advice.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import get_args

from msgspec.structs import replace

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    LoggedWarning,
    Process,
)
from emucoll.harness.diagnosis.init_analysis.naming import (
    format_processes,
    format_ranks,
    format_ranks_are,
    join_sentences,
    rank_ranges,
)
from emucoll.harness.diagnosis.init_analysis.nccl_warnings import (
    AFTER_INIT,
    Relevance,
    explain_warning,
    interpret_warning,
    most_relevant_warning,
)
from emucoll.harness.diagnosis.init_analysis.schema import (
    LogCommunicator,
    Problem,
    ProblemKind,
)
from emucoll.harness.diagnosis.init_analysis.unfinished import (
    STUCK_AT_TEXTS,
    StuckRanks,
    find_stuck_ranks,
)
from emucoll.harness.diagnosis.nccl_logs.records import Warn
from emucoll.harness.formatting import as_sentence, join_words
from emucoll.harness.spec.releases import parse_release

MIN_LATE_SHARE = 0.1
"""Late ranks are reported as a problem if their delay is at least this share of the slowest rank's
Init.
"""
_SEVERITY_ORDER: tuple[ProblemKind, ...] = get_args(ProblemKind)
"""The kinds of problems, the worst first."""
MAX_LISTED = 1000
"""The highest number of ranges of ranks, and of processes, that a problem lists."""
_PRINTS_BOOTSTRAP_SINCE = (2, 23)
"""The first NCCL release that prints Bootstrap timings."""
_TRUNCATED_LOG_HINT = "It is also possible that the log is only truncated."
_SLOW_GPU_SETUP_ADVICE = (
    "Check what slows down the GPU setup of these ranks. Likely causes are a cold file system "
    "cache for the CUDA libraries, and a busy GPU or CPU."
)
_LATE_START_ADVICE = (
    "Check when the late processes started, and what they did before they called NCCL, such as "
    "loading data, compiling or waiting for a file."
)


def find_problems(
    communicators: Sequence[Communicator],
    descriptions: Sequence[LogCommunicator],
    warnings: Iterable[LoggedWarning],
    process_index: ProcessIndex,
    deduplicated_by_ray: bool = False,
) -> list[Problem]:
    """Return the problems of a job, the worst first. `descriptions` are those of the
    `communicators`, in the same order. In logs that are `deduplicated_by_ray`, missing lines are no
    sign of a hang.
    """
    problems: list[Problem] = []
    # Communicators with one commId but different sizes give one problem, and no further ones.
    mismatched: set[int] = set()
    for indices in _find_size_mismatches(communicators):
        mismatched.update(indices)
        problem = _size_mismatch_problem([communicators[index] for index in indices])
        problems.append(replace(problem, communicator=indices[0]))
    # Each other communicator may be blocked, and may have late ranks.
    secondary = set()  # these only wait for a process that is stuck in another communicator
    for index, communicator in enumerate(communicators):
        if index in mismatched:
            continue
        blocking = []
        if not deduplicated_by_ray and communicator.duplicate_claims:
            blocking.append(_duplicate_rank_problem(communicator))
        elif not deduplicated_by_ray and (stuck := find_stuck_ranks(communicator, process_index)):
            blocking.append(_explain_hang(communicator, stuck))
            if any(process.is_stuck for process in stuck.absent.processes):
                secondary.add(index)
        comm_id = "" if communicator.comm_id is None else f" ({communicator.comm_id})"
        prefix = f"Communicator {index}{comm_id}: " if len(communicators) > 1 else ""
        for problem in (*blocking, *_late_rank_problems(descriptions[index])):
            problems.append(replace(problem, communicator=index, what=prefix + problem.what))
    # Add the warnings that no problem quotes yet.
    reported = " ".join(problem.what for problem in problems)
    unreported = (warning for warning in warnings if warning.warn.text.rstrip(".") not in reported)
    problems += _warning_problems(unreported)
    return sorted(
        problems,
        key=lambda problem: (
            _SEVERITY_ORDER.index(problem.kind),
            problem.communicator in secondary,
        ),
    )


def summarize_problems(
    problems: Sequence[Problem],
    communicators: Sequence[LogCommunicator],
    deduplicated_by_ray: bool = False,
) -> str | None:
    """Return a summary: the worst problem, that Ray has left out too much to tell, or that all
    went well. Return None if the logs are inconclusive for another reason.
    """
    if problems:
        return problems[0].what
    if deduplicated_by_ray:
        return (
            "These logs do not show whether all ranks finished initializing, because Ray removed "
            "lines that resemble others. Set RAY_DEDUP_LOGS=0 to keep them."
        )
    # A communicator without a size only collects the Bootstrap lines of unknown ranks.
    sized = [communicator for communicator in communicators if communicator.nranks is not None]
    if not sized or any(communicator.incomplete for communicator in sized):
        return None
    if len(sized) > 1:
        return f"All ranks of {len(sized)} communicators completed their initialization."
    (only,) = sized
    if only.nranks == 1:
        return "The only rank completed its initialization."
    if not only.unseen:
        return f"All {only.nranks} ranks completed their initialization."
    return (
        f"These logs show {only.seen} of {only.nranks} ranks, and all of those completed their "
        "initialization."
    )


def _make_problem(
    kind: ProblemKind,
    ranks: Collection[int],
    processes: Iterable[Process],
    description: str,
    advice: str,
) -> Problem:
    """Return a problem that lists at most `MAX_LISTED` ranges of ranks and processes. The caller
    adds its communicator.
    """
    return Problem(
        kind=kind,
        ranks=rank_ranges(ranks)[:MAX_LISTED],
        processes=[f"{process.host}:{process.pid}" for process in processes][:MAX_LISTED],
        what=as_sentence(description),
        next=advice,
    )


# -- contradictions between ranks


def _find_size_mismatches(communicators: Sequence[Communicator]) -> list[list[int]]:
    """Return the indices of unfinished communicators that share a commId but differ in their number
    of ranks, in one list for each commId.
    """
    by_id: dict[str, list[int]] = {}
    for index, communicator in enumerate(communicators):
        if communicator.comm_id is not None and not communicator.is_done_anywhere:
            by_id.setdefault(communicator.comm_id, []).append(index)
    return [
        indices
        for indices in by_id.values()
        if len({communicators[index].nranks for index in indices}) > 1
    ]


def _size_mismatch_problem(sides: Sequence[Communicator]) -> Problem:
    """Return the problem for processes that passed different numbers of ranks with one commId.
    `sides` has a communicator for each number.
    """
    processes: list[Process] = []
    claims = []
    for side in sides:
        claimants = side.processes_by_rank().values()
        processes += claimants
        claims.append(f"{format_processes(claimants)} passed {side.nranks}")
    text = f"the processes of communicator {sides[0].comm_id} disagree on its number of ranks"
    text += f": {join_words(claims)}"
    advice = (
        "Start all processes with the same WORLD_SIZE (nodes × processes per node), and give each "
        "job its own port."
    )
    return _make_problem(
        "sizes-differ", ranks=[], processes=processes, description=text, advice=advice
    )


def _duplicate_rank_problem(communicator: Communicator) -> Problem:
    """Return the problem for ranks that are claimed by several processes."""
    ranks = sorted(communicator.duplicate_claims)
    processes: list[Process] = []
    for rank in ranks:
        claimants = (communicator.members[rank], *communicator.duplicate_claims[rank])
        processes += [member.process for member in claimants if member.process]
    if len(ranks) == 1:
        text = f"{format_processes(processes)} claim to be {format_ranks(ranks)}"
    else:
        text = f"{format_ranks(ranks)} are each claimed by several processes"
    if unclaimed := communicator.missing_ranks():
        text += f", and no process claims {format_ranks(unclaimed)}"
        advice = (
            "Give each process a different rank, through RANK or the variable that your launcher "
            "sets."
        )
    else:
        advice = (
            "The job was launched twice, or was launched again with the same NCCL_COMM_ID before "
            "the first launch had ended. Stop one of the two."
        )
    return _make_problem("rank-twice", ranks, processes, text, advice)


# -- late ranks


def _late_rank_problems(communicator: LogCommunicator) -> Iterator[Problem]:
    """Yield a problem for each group of late ranks whose delay is a large share of the
    initialization.
    """
    longest_s = {phase.name: phase.max_s for phase in communicator.phases}
    total_s = longest_s.get("total") or longest_s.get("bootstrap.total") or 0.0
    for group in communicator.late_groups:
        if group.late_s >= MIN_LATE_SHARE * total_s:
            # A cause is known only if NCCL's own GPU set-up took these ranks longer.
            advice = _LATE_START_ADVICE if group.cause is None else _SLOW_GPU_SETUP_ADVICE
            yield Problem(kind="late", ranks=group.ranks[:MAX_LISTED], what=group.text, next=advice)


# -- NCCL's warnings


def _warning_problems(warnings: Iterable[LoggedWarning]) -> Iterator[Problem]:
    """Yield a problem for each warning of NCCL that names a cause or an unexpected client. Those
    that only report the failure of another rank are left out.
    """
    for warning in warnings:
        meaning, origin = interpret_warning(warning.warn), warning.warn.origin
        process = f"{origin.host or 'pid'}:{origin.pid}"
        if meaning.relevance is Relevance.UNEXPECTED_CLIENT:
            text = f"Process {process}: {meaning.explanation}."
            yield Problem(kind="stranger", processes=[process], what=text, next=meaning.advice)
        elif meaning.relevance is Relevance.CAUSE:
            text = f"process {process} logged: {explain_warning(warning.warn)}"
            text = join_sentences(text, AFTER_INIT if warning.after_init else None)
            yield Problem(kind="warning", processes=[process], what=text, next=meaning.advice)


# -- hangs


def _explain_hang(communicator: Communicator, stuck: StuckRanks) -> Problem:
    """Explain why the `stuck` ranks of `communicator` did not complete their initialization, by the
    first that applies: a process failed, a process never joined, ranks are not in the logs, or all
    are there and stuck at one step.
    """
    return (
        _explain_by_failure(communicator, stuck)
        or _explain_by_absent_process(stuck)
        or _explain_by_unseen_ranks(stuck)
        or _explain_by_step(communicator, stuck)
    )


def _explain_by_failure(communicator: Communicator, stuck: StuckRanks) -> Problem | None:
    """Return a problem for the absent or stuck processes whose warnings name the cause of a
    failure, or None if there is none. If they name several causes, the first one counts.
    """
    present = communicator.processes_by_rank()
    # Collect the processes by rank: those that are awaited, and those that wait.
    involved = dict(stuck.absent.by_rank)
    involved |= {rank: present[rank] for rank in (*stuck.ranks, *stuck.ahead) if rank in present}
    by_cause: dict[tuple[str | None, str], dict[Process, Warn]] = {}
    for process in dict.fromkeys((*stuck.absent.processes, *involved.values())):
        warn = most_relevant_warning(process.warnings)
        if warn is not None and (meaning := interpret_warning(warn)).relevance is Relevance.CAUSE:
            by_cause.setdefault((meaning.explanation, meaning.advice), {})[process] = warn
    if not by_cause:
        return None
    (_, advice), warnings = next(iter(by_cause.items()))
    failed = [rank for rank in involved if involved[rank] in warnings]
    name = format_processes(warnings)
    subject = f"{format_ranks(failed)} ({name})" if failed else name
    text = f"{subject} failed: {explain_warning(next(iter(warnings.values())))}"
    others = {process for processes in by_cause.values() for process in processes}
    if waiting := [rank for rank in involved if involved[rank] not in others]:
        pronoun = "it" if len(warnings) == 1 else "them"
        text = join_sentences(text, f"{_format_ranks_wait(waiting)} for {pronoun}")
    return _make_problem("failed", failed, warnings, text, advice)


def _explain_by_absent_process(stuck: StuckRanks) -> Problem | None:
    """Return the problem if processes that are in the logs never joined, else None."""
    processes = stuck.absent.processes
    if not processes:
        return None
    # If it is unknown which process is which rank, name all missing ranks.
    ranks = sorted(stuck.absent.by_rank) or stuck.missing
    pronoun = "it" if len(processes) == 1 else "them"
    absence = "never began this initialization"
    advice = f"{_stack_advice(processes[0])} {_TRUNCATED_LOG_HINT}"
    if all(process.is_stuck for process in processes):
        absence += (
            ", because "
            f"{'it is stuck in another one' if len(processes) == 1 else 'they are stuck in others'}"
        )
        advice = (
            "Look at the other initialization first. All processes must create their "
            "communicators in the same order."
        )
    text = join_sentences(
        f"{format_ranks_are(ranks)} missing",
        f"{format_processes(processes)} {absence}",
        f"{_format_ranks_wait([*stuck.ranks, *stuck.ahead])} for {pronoun}",
    )
    return _make_problem("hang", ranks, processes, text, advice)


def _explain_by_unseen_ranks(stuck: StuckRanks) -> Problem | None:
    """Return the problem if ranks have no lines in the logs while no rank has left the bootstrap,
    else None.
    """
    if stuck.step is not InitProgress.BEGUN or not stuck.unseen:
        return None
    waiting = _format_ranks_wait(stuck.ranks)
    text = (
        f"{format_ranks_are(stuck.unseen)} not in these logs, and {waiting} for all ranks to "
        "begin the initialization"
    )
    advice = (
        f"Also pass the log of {format_ranks(stuck.unseen)}. If there is none, the process never "
        "started, or died before it called NCCL. Its launcher's log should say why."
    )
    return _make_problem("hang", stuck.unseen, processes=[], description=text, advice=advice)


def _explain_by_step(communicator: Communicator, stuck: StuckRanks) -> Problem:
    """Return a problem that only names the step at which the ranks are stuck. This is the fallback
    if no process has failed or is missing.
    """
    ranks, members = stuck.ranks, communicator.members
    processes = list(dict.fromkeys(filter(None, (members[rank].process for rank in ranks))))
    is_past_bootstrap = stuck.step is not InitProgress.BEGUN
    if is_past_bootstrap:
        text = f"{format_ranks_are(ranks)} {STUCK_AT_TEXTS[stuck.step]}"
    elif _prints_bootstrap_timings(communicator):
        text = (
            f"all {len(ranks)} ranks began the initialization, but none has finished the bootstrap"
        )
    else:
        text = f"{format_ranks(ranks)} began this initialization, but did not complete it"
    if stuck.ahead:
        pronoun = "it" if len(ranks) == 1 else "them"
        text = join_sentences(text, f"{_format_ranks_wait(stuck.ahead)} for {pronoun}")
    advice = _advice_for_step(communicator, stuck.step, processes)
    # A rank that is past the bootstrap has printed its timings if others have.
    with_timings = {rank for rank, member in members.items() if member.bootstrap}
    lacks_timings = any(rank not in with_timings for rank in ranks)
    if is_past_bootstrap and with_timings and lacks_timings:
        advice = f"Earlier lines are missing from the log, so first pass the complete log. {advice}"
    else:
        advice = f"{advice} {_TRUNCATED_LOG_HINT}"
    return _make_problem("hang", ranks, processes, text, advice)


def _advice_for_step(
    communicator: Communicator, step: InitProgress, processes: list[Process]
) -> str:
    """Return what to do about `processes` that are stuck at this step: in the bootstrap (BEGUN),
    while connecting (MAPPED), or elsewhere.
    """
    hosts = {member.host for member in communicator.members.values()}
    if step is InitProgress.BEGUN and len(hosts) > 1:
        return (
            "Check that these hosts can reach each other over the interface in NCCL's `Bootstrap: "
            "Using` lines. NCCL_SOCKET_IFNAME selects a different one."
        )
    # Nodes may share a host name, so NCCL's own count of nodes is checked, too.
    if step is InitProgress.MAPPED and (len(hosts) > 1 or max(communicator.nodes, default=1) > 1):
        return (
            "Check that the hosts can reach each other over the network in NCCL's `NET/` lines. "
            "NCCL_IB_HCA and NCCL_SOCKET_IFNAME select a different one."
        )
    if step is InitProgress.MAPPED:
        return (
            "GPUs on the same host connect directly or through shared memory. Try "
            "NCCL_P2P_DISABLE=1, and check that /dev/shm has free space."
        )
    if not processes:
        return "Run `py-spy dump --pid PID` to see where these processes are stuck."
    return _stack_advice(processes[0])


def _stack_advice(process: Process) -> str:
    """Return advice on how to see the stack of a process that seems stuck."""
    on_host = f" on {process.host}" if process.host else ""
    return f"Run `py-spy dump --pid {process.pid}`{on_host} to see where the process is stuck."


def _format_ranks_wait(ranks: Collection[int]) -> str:
    """Return `rank 3 waits` or `ranks 3 and 4 wait`."""
    return f"{format_ranks(ranks)} wait{'s' if len(ranks) == 1 else ''}"


def _prints_bootstrap_timings(communicator: Communicator) -> bool:
    """Return whether the ranks' NCCL releases print a line when a rank has left the bootstrap."""
    if communicator.is_child:
        return False  # a split prints no Bootstrap timings
    versions = {process.version or "" for process in communicator.processes_by_rank().values()}
    return any(parse_release(version)[:2] >= _PRINTS_BOOTSTRAP_SINCE for version in versions)
