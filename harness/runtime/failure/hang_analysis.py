"""Explains a run that passed its deadline or stands still, with an error that names the rank or
server to look at.

`RULES`, at the end, are tried in order, and the first that applies makes the error. The rank that
they blame is chosen in `emucoll.harness.runtime.failure.culprit`. This module is pure.
"""

from collections import Counter
from collections.abc import Collection, Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.report.rank_ranges import name_ranks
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
)
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.state import DONE, EXTERNAL, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.state_machine import Stage, Standstill
from emucoll.harness.spec.faults import Fault, RankCorrupt, RankFault
from emucoll.harness.spec.run import Spec, is_endpoint
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE

_MAX_WAITING_LISTED = 1000
"""The largest number of waiting ranks that a result lists; the error's text counts them all."""
_MAX_NAMED, _MAX_CIRCLE_SHOWN = 8, 16
"""How many ranks or workers a sentence names, and how many ranks of a circle."""
_MIN_SILENCE_S = 0.5
"""The seconds after which a peer of the root counts as silent: a rank sends its check-in at once,
however busy the machine is.
"""
_ABSENCE_TEXTS = {NEVER_STARTED: "never came", START_SKEW: "had not started yet"}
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
        if isinstance(outcome.trouble, Standstill):  # in virtual time: more time would not help
            self.is_standstill, self.ended_s = True, outcome.trouble.at_s
            reason = f"nothing is under way at {self.ended_s:g} s of virtual time"
            self.deadline_hint = ""
        else:
            self.is_standstill, self.ended_s = False, spec.deadline_s
            reason = f"the deadline of {spec.deadline_s:g} s passed"
            self.deadline_hint = "; if it only needs more time, give it with --deadline"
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

    def phases_text(self, prioritized_peers: Collection[int] = ()) -> str:
        """Return how many stuck ranks are in the five most common phases. In a tie, phases of ranks
        that wait for one of `prioritized_peers` come first.
        """
        stuck = sorted(self.stuck, key=lambda wait: wait.peer not in prioritized_peers)
        counts = Counter(wait.phase for wait in stuck).most_common(5)
        return "ranks that wait: " + ", ".join(f"{count} in {phase}" for phase, count in counts)

    def waiters_text(self, peers: Collection[int]) -> str:
        """Return which ranks wait for `peers`. The text calls these "it" or "them"."""
        pronoun = "it" if len(peers) == 1 else "them"
        waiters = [wait.rank for wait in self.stuck if wait.peer in peers]
        named = ", ".join(map(str, waiters[:_MAX_NAMED]))
        if len(waiters) == 1:
            return f"rank {named} waits for {pronoun}"
        if waiters:
            more = f" and {len(waiters) - _MAX_NAMED} more" if len(waiters) > _MAX_NAMED else ""
            return f"ranks {named}{more} wait for {pronoun}"
        # No rank waits for these peers by name, but ranks may wait for everybody.
        if for_all := sum(wait.peer == PEER_ALL for wait in self.stuck):
            included = "this one" if len(peers) == 1 else "them"
            return f"{for_all} ranks wait for all ranks, {included} among them"
        return f"no rank waits for {pronoun}"

    def stuck_keys_text(self) -> str:
        """Return `; ` and the store's unset keys with their numbers of waiting clients, if any."""
        keys = ", ".join(f"{key[:80]!r} ({count})" for key, count in self.outcome.stuck_keys[:4])
        return f"; keys that clients of the store wait for: {keys}" if keys else ""

    def silent_workers_text(self) -> str:
        """Return `; ` and the workers that did not answer, if any."""
        names = ", ".join(self.silent_workers[:_MAX_NAMED])
        return f"; no answer from {names}" if names else ""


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
    causes = _injected_rank_causes(hang.spec, ranks)
    if len(causes) > 1:
        causes = [f"{causes[0]} and {len(causes) - 1} more"]
    if START_SKEW in ranks_by_phase:
        causes.append("--start-skew makes ranks late")
    awaited = set(ranks)
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}: {', and '.join(findings)}",
        evidence=f"{len(ranks)} of {hang.spec.nranks} ranks are not there; "
        f"{hang.waiters_text(awaited)}; {hang.phases_text(awaited)}{hang.stuck_keys_text()}",
        cause="; ".join(causes),
        next=f"look at {hang.name_ranks(ranks)}{hang.deadline_hint}",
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
    evidence = ["the root reads one peer at a time"]
    if stall.silent_s >= _MIN_SILENCE_S:
        peer = stall.peer or "one that has gone"
        behind = "1 connection waits" if stall.waiting == 1 else f"{stall.waiting} connections wait"
        evidence.append(f"{peer} has said nothing for {stall.silent_s:.1f} s; {behind} behind it")
    if stall.wasted_s >= _MIN_SILENCE_S:
        evidence.append(f"{stall.wasted_s:.1f} s went to peers that it has turned away")
    evidence.append(f"it has read {stall.checked_in} check-ins of {spec.nranks} ranks")
    # The peer's address is preceded by a worker's name if the connection is one of this run's.
    if stall.peer is not None and stall.peer.startswith("worker"):
        cause = "that worker is stopped, or gets no CPU"
    else:
        external = "the program of an external rank, or " if spec.external_ranks else ""
        cause = (
            f"something connects to the root's port and sends nothing: {external}a port scanner, a "
            "health check or a rank of another job. NCCL's own root waits for such a peer for ever"
        )
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}: the root is held up by a peer that says nothing",
        evidence="; ".join([*evidence, hang.phases_text()]),
        cause=cause,
        next="find out who connects there (`ss -tnp`); the root goes on sooner with a shorter "
        f"--handshake-timeout than {spec.handshake_s:g} s",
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
    cause = f"the {name} is stopped, overloaded, or lost what it was sent"
    if server == PEER_ROOT:
        cause += _external_root_text(spec)
    injected = cluster_faults_cause(spec)
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}: {describe_faults(hang.faults) or f'the {name} does not answer'}",
        evidence=f"{len(waiters)} of {spec.nranks} ranks wait for the {name} ({place}), the first "
        f"of them rank {first.rank} in phase {first.phase}; "
        f"{hang.phases_text([server])}{hang.stuck_keys_text()}",
        cause=injected or cause,
        next=REMOVE_FAULTS if injected else f"look at the {name}{hang.deadline_hint}",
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
    verb = "does" if len(silent) == 1 else "do"
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}: {', '.join(silent[:_MAX_NAMED])} {verb} not answer: "
        f"{hang.name_ranks(ranks)}",
        evidence=f"{describe_progress(spec, hang.outcome)}; {hang.phases_text()}",
        cause="it is stopped, or gets no CPU",
        next=f"look at its process (`ps -o pid,stat,comm`){hang.deadline_hint}",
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
    delay = f"; every message is {spec.hop_delay_s:g} s late" if spec.hop_delay_s else ""
    return RunError(
        code=ErrorCode.DEADLINE,
        what=f"{hang.headline}: {sum(shares) / len(shares):.0%} was done",
        evidence=f"{describe_progress(spec, outcome)}; {hang.phases_text()}",
        cause=f"too little time{delay}",
        next="give more time with --deadline, or run fewer ranks or --steps",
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
    peer = PEER_NAMES.get(culprit.peer, f"rank {culprit.peer}") or "nobody"
    if culprit.peer in hang.done:
        peer = f"{peer}, which is done: what it sent has not come"
    remedy = f"look at rank {rank}{hang.deadline_hint}"
    if rank_causes := _injected_rank_causes(spec, [rank]):
        [cause] = rank_causes  # one rank has at most one
    elif cluster_cause := cluster_faults_cause(spec):
        cause, remedy = cluster_cause, REMOVE_FAULTS
    else:
        cause = _likely_cause(hang, culprit)
    return RunError(
        code=ErrorCode.HANG,
        what=f"{hang.headline}: {describe_faults(hang.faults) or f'rank {rank} holds it up'}",
        evidence=f"rank {rank} is in phase {culprit.phase} and waits for {peer}; "
        f"{hang.waiters_text([rank])}; {hang.phases_text()}{_cycle_text(hang, rank)}"
        f"{hang.stuck_keys_text()}{hang.silent_workers_text()}",
        cause=cause,
        next=remedy,
        rank=rank,
        phase=culprit.phase,
        peer=PEER_NAMES.get(culprit.peer, culprit.peer),
        worker=None if culprit.phase == EXTERNAL else culprit.worker,  # no worker runs that rank
        waiting=hang.list_waiting(prioritized_peers=[rank]),
    )


def _injected_rank_causes(spec: Spec, ranks: Sequence[int]) -> list[str]:
    """Return, as the cause of an error, the first injected fault of each of `ranks` that has one. A
    flipped byte holds nobody up, and is left out.
    """
    first_faults: dict[int, Fault] = {}
    for fault in spec.faults(RankFault):
        if not isinstance(fault, RankCorrupt):
            first_faults.setdefault(fault.rank, fault)
    return [f"injected: --inject {first_faults[rank]}" for rank in ranks if rank in first_faults]


def _likely_cause(hang: Hang, culprit: Wait) -> str:
    """Return why the culprit may be stuck, if no injected fault explains it."""
    spec, servers = hang.spec, hang.outcome.servers.values()
    # NOT_STARTED has a cause for each phase of a rank that has not started.
    cause = NOT_STARTED.get(
        culprit.phase, "the rank, or the peer that it waits for, is stuck or slow"
    )
    # The rank waits for the answer of a root that was given by address, and not started here.
    if culprit.phase == "bootstrap.recv" and is_endpoint(spec.root):
        return cause + _external_root_text(spec)
    # The rank is another program, and a server has turned a client away.
    if culprit.phase == EXTERNAL and any(server.dropped_count for server in servers):
        return f"{cause}; or it came and was turned away (warning strangers-dropped): see its magic"
    if spec.hop_delay_s:
        return f"{cause}; every message is {spec.hop_delay_s:g} s late (--hop-delay)"
    return cause


def _external_root_text(spec: Spec) -> str:
    """Return `; ` and what may be wrong with a root that someone else has started: it drops
    mismatched ranks without an answer. The text is empty if the run has started the root.
    """
    if not is_endpoint(spec.root):
        return ""
    magic = "" if spec.unique_id is not None else " without --unique-id the magic may be another;"
    return (
        f"; the root at {spec.root} drops whoever has another magic, and a check-in of another "
        f"size:{magic} the plan or formation has to be of its release"
    )


def _cycle_text(hang: Hang, rank: int) -> str:
    """Return `; ` and the ranks that wait for each other in a circle, if `rank` is in one."""
    chain = follow_waits(hang.waits, rank)
    is_cycle = len(chain) >= 2 and hang.waits[chain[-1]].peer == rank
    if not is_cycle:
        return ""
    shown = list(map(str, chain))
    if len(shown) > _MAX_CIRCLE_SHOWN:
        shown[_MAX_CIRCLE_SHOWN - 1 :] = ["…"]
    return f"; {len(chain)} ranks wait in a circle: {' → '.join(shown)} → {rank}"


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
        evidence=describe_progress(hang.spec, hang.outcome) + hang.silent_workers_text(),
        cause="too little time, or processes that do not answer",
        next="give more time with --deadline, or start fewer ranks",
        phase=hang.outcome.stage.value,
    )
