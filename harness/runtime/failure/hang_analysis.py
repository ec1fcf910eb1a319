"""Explains a run that passed its deadline or stands still, with an error that names the rank or
server to look at.

`RULES`, at the end, are tried in order, and the first that applies makes the error. The rank that
they blame is chosen in `emucoll.harness.runtime.failure.culprit`. This module is pure.
"""

from collections import Counter
from collections.abc import Collection, Container

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.report.rank_ranges import name_numbers, name_ranks
from emucoll.harness.report.stacks import describe_cycle
from emucoll.harness.results.schema import RunError, Waiting
from emucoll.harness.runtime.failure.culprit import (
    NOT_STARTED,
    UNKNOWN,
    Wait,
    choose_culprit,
    decode_waits,
    follow_waits,
    redirect_waits_to_root,
)
from emucoll.harness.runtime.failure.error_context import (
    PEER_NAMES,
    describe_activity,
    describe_progress,
    worker_index,
)
from emucoll.harness.runtime.failure.injected_faults import (
    REMOVE_FAULTS,
    affected_ranks,
    cluster_faults_cause,
    describe_faults,
    find_blamed_faults,
    injected_cause,
)
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.state import DONE, EXTERNAL, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.state_machine import Stage, Standstill
from emucoll.harness.spec.faults import Fault, RankCorrupt, RankFault
from emucoll.harness.spec.run import Spec, is_endpoint
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE

_MAX_WAITING_LISTED = 1000
"""The largest number of waiting ranks that a result lists; the error's text counts them all."""
_MAX_PHASES_NAMED, _MAX_KEYS_NAMED = 5, 4
_MIN_SILENCE_S = 0.5
"""The seconds after which a peer of the root counts as silent: a rank sends its check-in at once,
however busy the machine is.
"""
_ABSENCE_TEXTS = {NEVER_STARTED: "never started", START_SKEW: "had not started yet"}
"""The phases of ranks that are certainly absent, each in words. An external rank may be present:
its phase does not show that.
"""


class Hang:
    """The facts about a hung run from which the rules work."""

    def __init__(self, spec: Spec, outcome: Outcome) -> None:
        """Sort the workers' reports of a hung run: which ranks are done, absent or waiting, which
        rank holds the others up, and which injected faults explain that.
        """
        self.spec, self.outcome = spec, outcome
        if isinstance(outcome.failure, Standstill):  # in virtual time: more time would not help
            self.is_standstill, self.ended_s = True, outcome.failure.at_s
            reason = f"the run got stuck at {self.ended_s:g} s of virtual time"
            self.deadline_hint = ""
        else:
            self.is_standstill, self.ended_s = False, spec.deadline_s
            reason = f"the deadline of {spec.deadline_s:g} s passed"
            self.deadline_hint = " If the run is only slow, raise --deadline."
        self.headline = f"{reason} while {describe_activity(outcome)}"

        all_ranks = sorted(
            wait
            for name, dump in outcome.waiting.items()
            for wait in decode_waits(dump, worker_index(name))
        )
        self.done = {wait.rank for wait in all_ranks if wait.phase == DONE}
        self.absent = [wait for wait in all_ranks if wait.phase in NOT_STARTED]
        unfinished = [wait for wait in all_ranks if wait.phase != DONE]
        if not self.is_root_blocked():  # a blocked root has not read the check-ins that were sent
            unfinished = redirect_waits_to_root(unfinished, spec.nranks)
        self.waits = {wait.rank: wait for wait in unfinished}
        self.stuck = [wait for wait in unfinished if wait.peer != NO_PEER]
        """The unfinished ranks that wait for a peer."""
        workers = (name for name in outcome.pids if name.startswith("worker"))
        self.silent_workers = sorted(name for name in workers if name not in outcome.waiting)
        """The workers that did not report what their ranks wait for."""

        first_silent = next(map(worker_index, self.silent_workers), None)
        self.culprit = choose_culprit(spec, self.waits, self.done, first_silent, self.ended_s)
        # A rank that has not started explains the hang by itself. A slow host or link can explain
        # a missed deadline, but no standstill.
        include_slowdowns = not self.is_standstill
        self.faults = [] if self.absent else self.blamed_faults(include_slowdowns)
        """The injected faults that explain the hang."""

    def is_root_blocked(self) -> bool:
        """Return whether the root, which reads one peer at a time, is held up by peers that send
        nothing: either connections queue behind such a peer now, or such peers have taken half of
        the time until the deadline.
        """
        stall = self.outcome.held_up
        if stall is None:
            return False
        if stall.silent_s >= _MIN_SILENCE_S and stall.waiting:
            return True
        # `silent_s` is the wait for the present peer, `wasted_s` that for peers rejected earlier.
        return stall.silent_s + stall.wasted_s >= self.spec.deadline_s / 2

    def blamed_faults(self, include_slowdowns: bool) -> list[Fault]:
        """Return the injected faults that keep the unfinished ranks from their peers."""
        pairs = [(wait.rank, wait.peer) for wait in self.waits.values()]
        return find_blamed_faults(self.spec, pairs, self.ended_s, include_slowdowns)

    def name_ranks(self, ranks: Collection[int]) -> str:
        """Return these ranks in words, with their hosts if they are all ranks of those hosts."""
        return name_ranks(ranks, self.spec.nranks, self.spec.ranks_per_host)

    def list_waiting(self, prioritized_peers: Collection[int] = ()) -> list[Waiting]:
        """Return the stuck ranks as the result lists them. The list is cut short, so ranks that
        wait for one of `prioritized_peers` come first.
        """
        stuck = sorted(self.stuck, key=lambda wait: wait.peer not in prioritized_peers)
        return [
            Waiting(rank=wait.rank, phase=wait.phase, for_=PEER_NAMES.get(wait.peer, wait.peer))
            for wait in stuck[:_MAX_WAITING_LISTED]
        ]

    def describe_phases(self, prioritized_peers: Collection[int] = ()) -> str | None:
        """Say how many stuck ranks are in the most common phases. In a tie, phases of ranks that
        wait for one of `prioritized_peers` come first.
        """
        stuck = sorted(self.stuck, key=lambda wait: wait.peer not in prioritized_peers)
        counts = Counter(wait.phase for wait in stuck).most_common(_MAX_PHASES_NAMED)
        phases = [f"{phase} ({pluralize(count, 'rank')})" for phase, count in counts]
        return f"The waiting ranks are in {join_words(phases)}." if phases else None

    def describe_waiters(self, peers: Collection[int]) -> str:
        """Say which ranks wait for `peers`, which the sentence calls "it" or "them"."""
        pronoun = "it" if len(peers) == 1 else "them"
        if waiters := [wait.rank for wait in self.stuck if wait.peer in peers]:
            verb = "is" if len(waiters) == 1 else "are"
            return f"{name_numbers('Rank', waiters)} {verb} waiting for {pronoun}."
        # No rank waits for these peers by name, but ranks may wait for everybody.
        if for_all := sum(wait.peer == PEER_ALL for wait in self.stuck):
            verb = "is" if for_all == 1 else "are"
            return f"{pluralize(for_all, 'rank')} {verb} waiting for all ranks to arrive."
        return f"No rank is waiting for {pronoun}."

    def describe_stuck_keys(self) -> str | None:
        """Name the store's unset keys, with the number of clients that wait for each."""
        keys = [
            f"{key[:80].decode(errors='backslashreplace')!r} ({pluralize(count, 'client')})"
            for key, count in self.outcome.stuck_keys[:_MAX_KEYS_NAMED]
        ]
        noun = "key" if len(keys) == 1 else "keys"
        return f"Clients are waiting for the store {noun} {join_words(keys)}." if keys else None

    def name_silent_workers(self) -> str:
        """Return the workers that did not answer, such as `workers 1 and 2`."""
        return name_numbers("worker", map(worker_index, self.silent_workers))

    def describe_silent_workers(self) -> str | None:
        """Say which workers did not answer, if there are any."""
        names = self.name_silent_workers()
        return as_sentence(f"{names} did not answer") if self.silent_workers else None


def evidence_lines(*observations: str | None) -> str:
    """Return an error's evidence, with each observation on a line of its own."""
    return "\n".join(filter(None, observations))


def several_ranks_are_missing(hang: Hang) -> RunError | None:
    """If several ranks have not started, blame all of them, and not just the one that most ranks
    wait for. Return None otherwise.
    """
    missing = [wait for wait in hang.absent if wait.phase in _ABSENCE_TEXTS]
    if len(missing) < 2:
        return None
    ranks, first = [wait.rank for wait in missing], missing[0]
    ranks_by_phase: dict[str, list[int]] = {}
    for wait in missing:
        ranks_by_phase.setdefault(wait.phase, []).append(wait.rank)
    findings = [
        f"{hang.name_ranks(ranks_by_phase[phase])} {_ABSENCE_TEXTS[phase]}"
        for phase in ranks_by_phase
    ]
    if faults := hang.blamed_faults(include_slowdowns=False):
        findings.append(describe_faults(faults))
    awaited = set(ranks)
    causes = [_injected_rank_cause(hang.spec, awaited)]
    remedy = f"Look at {hang.name_ranks(ranks)}.{hang.deadline_hint}"
    if causes[0] and NEVER_STARTED in ranks_by_phase:
        remedy = REMOVE_FAULTS
    if START_SKEW in ranks_by_phase:
        causes.append("--start-skew delays the start of some ranks.")
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}, because {', and '.join(findings)}",
        evidence=evidence_lines(
            f"{len(ranks):,} of {hang.spec.nranks:,} ranks are missing.",
            hang.describe_waiters(awaited),
            hang.describe_phases(awaited),
            hang.describe_stuck_keys(),
        ),
        cause=" ".join(filter(None, causes)),
        next=remedy,
        rank=first.rank,
        phase=first.phase,
        worker=first.worker,
        waiting=hang.list_waiting(prioritized_peers=awaited),
        ranks=ranks,
    )


def root_is_blocked(hang: Hang) -> RunError | None:
    """If the root is stuck reading a peer that sends nothing, blame that peer. The ranks behind it
    have sent their check-ins and wait for each other, but none of them is at fault.
    """
    spec, stall = hang.spec, hang.outcome.held_up
    # A rank that has not started is the better explanation, and is left to other rules.
    if stall is None or hang.absent or not hang.is_root_blocked():
        return None
    evidence = ["The root reads from one client at a time."]
    if stall.silent_s >= _MIN_SILENCE_S:
        client = f"The client {stall.peer}" if stall.peer else "A client that has now left"
        evidence.append(
            f"{client} has sent nothing for {stall.silent_s:.1f} s, with "
            f"{pluralize(stall.waiting, 'connection')} queued behind it."
        )
    if stall.wasted_s >= _MIN_SILENCE_S:
        evidence.append(f"The root lost {stall.wasted_s:.1f} s to clients that it then rejected.")
    evidence.append(f"The root has read {stall.checked_in:,} check-ins from {spec.nranks:,} ranks.")
    # The peer's address is preceded by a worker's name if the connection is one of this run's.
    if stall.peer is not None and stall.peer.startswith("worker"):
        cause = "That worker is stopped, or gets no CPU time."
    else:
        external = "the program of an external rank, " if spec.external_ranks else ""
        cause = (
            f"Something connects to the root's port and sends nothing. It may be {external}a port "
            "scanner, a health check or a rank of another job. NCCL's own root would wait for such "
            "a client forever."
        )
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}, because a silent client blocked the root",
        evidence=evidence_lines(*evidence, hang.describe_phases()),
        cause=cause,
        next="Use `ss -tnp` to find out what connects to the root. To make the root drop silent "
        f"clients sooner, lower --handshake-timeout, which is {spec.handshake_s:g} s.",
        phase=hang.outcome.stage.value,
        peer="root",
        waiting=hang.list_waiting(),
    )


def server_does_not_answer(hang: Hang) -> RunError | None:
    """If all ranks wait for the root or the store, directly or through others, blame the server."""
    spec, culprit = hang.spec, hang.culprit
    if culprit is not None:
        host, any_host = spec.host_map.host_of(culprit.rank), None
        if any(fault.disconnects(host, any_host, hang.ended_s) for fault in spec.inject):
            return None  # the rank is cut off, so the server that it waits for is not to blame
    # The culprit is the end of the chain of waits. Without one, see what all stuck ranks wait for.
    suspects = hang.stuck if culprit is None else [culprit]
    servers = Counter(wait.peer for wait in suspects if wait.peer in (PEER_ROOT, PEER_STORE))
    if not servers:
        return None
    [(server, _)] = servers.most_common(1)
    name, address = ("root", spec.root) if server == PEER_ROOT else ("store", spec.store)
    pid = hang.outcome.pids.get(name)
    # Only a server that this run has started has a process id.
    place = f"at {address}" if pid is None else f"process {pid}"
    waiters = [wait for wait in hang.stuck if wait.peer == server]
    first = waiters[0]
    cause = f"The {name} is stopped or overloaded, or it has lost a request."
    if server == PEER_ROOT:
        cause += _explain_external_root(spec)
    injected = cluster_faults_cause(spec)
    finding = describe_faults(hang.faults) or f"the {name} did not answer"
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}, because {finding}",
        evidence=evidence_lines(
            f"{len(waiters):,} of {spec.nranks:,} ranks are waiting for the {name} ({place}).",
            f"The first of them is rank {first.rank}, in phase {first.phase}.",
            hang.describe_phases([server]),
            hang.describe_stuck_keys(),
        ),
        cause=injected or cause,
        next=REMOVE_FAULTS if injected else f"Look at the {name}.{hang.deadline_hint}",
        rank=first.rank,
        phase=first.phase,
        peer=name,
        worker=first.worker,
        waiting=hang.list_waiting(prioritized_peers=[server]),
    )


def workers_do_not_answer(hang: Hang) -> RunError | None:
    """If only some workers have reported their ranks, and none of those ranks is the culprit, blame
    the other workers.
    """
    silent, spec = hang.silent_workers, hang.spec
    # The phase of a rank is UNKNOWN if its worker has not answered.
    is_culprit_reported = hang.culprit is not None and hang.culprit.phase != UNKNOWN
    has_any_worker_answered = bool(hang.outcome.waiting)
    if not silent or not has_any_worker_answered or is_culprit_reported:
        return None
    ranks = sorted(set(range(spec.nranks)) - hang.done - hang.waits.keys())  # the unreported ones
    workers = hang.name_silent_workers()
    verb = "runs" if len(silent) == 1 else "run"
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}, because {workers}, which {verb} {hang.name_ranks(ranks)}, did not "
        "answer",
        evidence=evidence_lines(describe_progress(spec, hang.outcome), hang.describe_phases()),
        cause="A worker that does not answer is stopped, or gets no CPU time.",
        next=f"Check the state of {workers} with `ps -o pid,stat,comm`.{hang.deadline_hint}",
        rank=ranks[0] if ranks else None,
        phase=UNKNOWN,
        worker=worker_index(silent[0]),
        waiting=hang.list_waiting(),
        ranks=ranks,
    )


def allgather_needs_more_time(hang: Hang) -> RunError | None:
    """If an AllGather was making progress and nothing is amiss, blame no rank: in a ring, each rank
    waits for its neighbour all the time.
    """
    spec, outcome = hang.spec, hang.outcome
    shares = [progress.share for progress in outcome.progress.values()]  # done, by worker
    has_made_progress = outcome.stage is Stage.GATHERING and any(shares)
    # The ranks of a running ring wait for each other, so one of them is always chosen as culprit.
    if hang.culprit is None or not has_made_progress:
        return None
    is_something_amiss = hang.is_standstill or hang.absent or hang.silent_workers
    if is_something_amiss or spec.inject or spec.external_ranks:
        return None
    return RunError(
        code=ErrorCode.DEADLINE,
        what=f"{hang.headline}, with {sum(shares) / len(shares):.0%} of it done",
        evidence=evidence_lines(describe_progress(spec, outcome), hang.describe_phases()),
        cause=f"The run needs more time.{_explain_hop_delay(spec)}",
        next="Raise --deadline, or shorten the run with fewer ranks or with --steps.",
        phase=outcome.stage.value,
        waiting=hang.list_waiting(),
    )


def one_rank_holds_it_up(hang: Hang) -> RunError | None:
    """Blame a single rank: a waiting rank that is hit by an injected fault which explains the hang,
    or else the culprit at the end of the chain of waits. Return None if there is no culprit.
    """
    spec, culprit = hang.spec, hang.culprit
    if culprit is None:
        return None
    faulty = affected_ranks(spec, hang.faults)
    if culprit.rank not in faulty:
        culprit = next((hang.waits[rank] for rank in faulty if rank in hang.waits), culprit)
    rank = culprit.rank
    cause, remedy = _injected_rank_cause(spec, [rank]), f"Look at rank {rank}.{hang.deadline_hint}"
    is_own_fault = cause is not None and culprit.phase != START_SKEW  # a skew needs more time
    if is_own_fault or (cause is None and (cause := cluster_faults_cause(spec))):
        remedy = REMOVE_FAULTS
    finding = f"rank {rank} {_ABSENCE_TEXTS.get(culprit.phase, 'held up the other ranks')}"
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}, because {describe_faults(hang.faults) or finding}",
        evidence=evidence_lines(
            _describe_culprit(hang, culprit),
            hang.describe_waiters([rank]),
            hang.describe_phases(),
            _describe_cycle_of(hang, rank),
            hang.describe_stuck_keys(),
            hang.describe_silent_workers(),
        ),
        cause=cause or _likely_cause(hang, culprit),
        next=remedy,
        rank=rank,
        phase=culprit.phase,
        peer=PEER_NAMES.get(culprit.peer, culprit.peer),
        worker=None if culprit.phase == EXTERNAL else culprit.worker,  # no worker runs that rank
        waiting=hang.list_waiting(prioritized_peers=[rank]),
    )


def _describe_culprit(hang: Hang, culprit: Wait) -> str:
    """Say what the rank that holds up the others is doing."""
    if culprit.phase in _ABSENCE_TEXTS:
        return f"Rank {culprit.rank} {_ABSENCE_TEXTS[culprit.phase]}."
    text = f"Rank {culprit.rank} is in phase {culprit.phase}"
    if culprit.peer == NO_PEER:
        return f"{text}, and is not waiting for any peer."
    article = "the " if culprit.peer in (PEER_ROOT, PEER_STORE) else ""
    peer = PEER_NAMES.get(culprit.peer, f"rank {culprit.peer}")
    text += f", waiting for {article}{peer}."
    if culprit.peer in hang.done:
        text += f" Rank {culprit.peer} has finished, but its data has not arrived."
    return text


def _injected_rank_cause(spec: Spec, ranks: Container[int]) -> str | None:
    """Return the injected faults of `ranks` as the cause of an error. A flipped byte holds nobody
    up, and is left out.
    """
    faults = (fault for fault in spec.faults(RankFault) if not isinstance(fault, RankCorrupt))
    return injected_cause(fault for fault in faults if fault.rank in ranks)


def _likely_cause(hang: Hang, culprit: Wait) -> str:
    """Return why the culprit may be stuck, if no injected fault explains it."""
    spec, servers = hang.spec, hang.outcome.servers.values()
    cause = NOT_STARTED.get(culprit.phase, "This rank or its peer is stuck or slow.")
    # The rank waits for the answer of a root that was given by address, and not started here.
    if culprit.phase == "bootstrap.recv" and is_endpoint(spec.root):
        return cause + _explain_external_root(spec)
    if culprit.phase == EXTERNAL and any(server.dropped_count for server in servers):
        return (
            f"{cause} It may also have been rejected (see the warning strangers-dropped), so check "
            "the magic number that it sends."
        )
    return cause + _explain_hop_delay(spec)


def _explain_hop_delay(spec: Spec) -> str:
    """Return a sentence to append to a cause, if messages are delayed."""
    delay_s = spec.hop_delay_s
    return f" --hop-delay delays every message by {delay_s:g} s." if delay_s else ""


def _explain_external_root(spec: Spec) -> str:
    """Return sentences to append to a cause, if somebody else has started the root."""
    if not is_endpoint(spec.root):
        return ""
    magic = "" if spec.unique_id is not None else " Pass the root's magic number with --unique-id."
    return (
        f" The root at {spec.root} silently drops a rank that sends the wrong magic number, or a "
        f"check-in of the wrong size.{magic} The plan or formation must match the root's NCCL "
        "release."
    )


def _describe_cycle_of(hang: Hang, rank: int) -> str | None:
    """Name the ranks that wait for each other in a cycle, if `rank` is in one."""
    chain = follow_waits(hang.waits, rank)
    is_cycle = len(chain) >= 2 and hang.waits[chain[-1]].peer == rank
    return as_sentence(describe_cycle(chain)) if is_cycle else None


RULES = (
    several_ranks_are_missing,
    root_is_blocked,
    server_does_not_answer,
    workers_do_not_answer,
    allgather_needs_more_time,
    one_rank_holds_it_up,
)
"""The explanations of a hang, by priority. Each returns None if it does not apply."""


def explain_by_waits(hang: Hang) -> RunError:
    """Return the error of the first rule that applies, or one that blames nobody."""
    for rule in RULES:
        if (error := rule(hang)) is not None:
            return error
    return RunError(
        code=ErrorCode.HANG if hang.is_standstill else ErrorCode.DEADLINE,
        what=hang.headline,
        evidence=evidence_lines(
            describe_progress(hang.spec, hang.outcome), hang.describe_silent_workers()
        ),
        cause="The run needs more time, or some of its processes do not answer.",
        next="Raise --deadline, or start fewer ranks.",
        phase=hang.outcome.stage.value,
    )
