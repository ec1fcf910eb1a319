"""Matches the real ranks' collectives and messages, and answers them for the whole group."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from emucoll.harness.runtime.script.agreement import Communicators, require_agreement
from emucoll.harness.runtime.script.arrivals import Arrivals
from emucoll.harness.runtime.script.failure import Deadlock, MissingRank, Unanswerable
from emucoll.harness.runtime.script.fit import pickles
from emucoll.harness.runtime.script.fit.objects import Listed
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.search import FEWEST_SAMPLES, HELD_OUT, Evidence
from emucoll.harness.runtime.script.fit.terms import Formula, Integers, Position
from emucoll.harness.runtime.script.lines import describe_caller
from emucoll.harness.runtime.script.messages import (
    CONNECT_OP,
    MESSAGE_OPS,
    CollectiveCall,
    Elapsed,
    GroupKey,
    Model,
    Payload,
    Reply,
    Trust,
)
from emucoll.harness.runtime.script.recording import Meeting, Verdict
from emucoll.harness.runtime.script.roster import Roster
from emucoll.harness.runtime.script.sampling import BULK, FROM_GUESS, Fitted, Site, predicts, refute

_FROM_ROOT = ("broadcast", "scatter")
_FROM_ONE = (*_FROM_ROOT, "send", "recv")
_TO_ROOT = ("gather", "gather_object", "reduce")
_MAX_KEPT_BYTES = 1 << 30
"""The contributions that are kept for ranks that may start later."""
_SKIPPED = "Its tensors are too large to compute here, so they hold placeholders."
_RING_WITNESSES = 3
"""More real ranks than this have to wait for a neighbour before all ranks are taken to do so."""


@dataclass(eq=False)
class Operation:
    """One collective of one group, or one message."""

    members: Integers
    """For a message, the sender and the receiver."""
    sites: list[Site]
    """For a call with a root, the same call in all groups, and then that of all roots in turn."""
    calls: dict[int, CollectiveCall] = field(default_factory=dict)
    is_answered: bool = False
    model: Model | None = None
    verdict: Verdict = field(default_factory=Verdict)
    meeting: Meeting = field(default_factory=Meeting)
    path: Elapsed = field(default_factory=Elapsed)
    """The longest path of the ranks that have come before the answer."""
    nccl_error: str | None = None
    answered_at: int = 0

    @property
    def first(self) -> CollectiveCall:
        """The earliest call."""
        return next(iter(self.calls.values()))

    @property
    def is_skipped(self) -> bool:
        """True if a contributing rank has sent no data, because its tensors are too large."""
        is_from_one = self.first.op in _FROM_ONE
        return any(
            call.is_skipped and (not is_from_one or rank == self.contributors[0])
            for rank, call in self.calls.items()
        )

    @property
    def contributors(self) -> Integers:
        """The ranks whose data the result depends on."""
        call = self.first
        if call.op in MESSAGE_OPS:
            return self.members[:1]
        return np.array([call.peer]) if call.op in _FROM_ONE else self.members


class Collectives:
    """Answers at once what the real ranks determine. The rest waits for `answer`."""

    def __init__(self, roster: Roster, shape: JobShape) -> None:
        self._roster, self._recording, self._shape = roster, roster.recording, shape
        self._communicators = Communicators(roster)
        self._operations: dict[tuple[object, ...], Operation] = {}
        self._open: dict[Operation, None] = {}
        """The operations that a rank is waiting for."""
        self._sites: dict[tuple[object, ...], Site] = defaultdict(partial(Site, shape))
        self._real_members: dict[GroupKey, tuple[int, list[int]]] = {}
        self._from_any_source: dict[int, CollectiveCall] = {}
        self._received: dict[tuple[object, ...], int] = defaultdict(int)
        self._turns: dict[tuple[object, ...], int] = defaultdict(int)
        """How often each rank has been the root of each kind of call."""
        self._kept_bytes = 0
        self._passed: dict[int, int] = defaultdict(int)
        """The largest `answered_at` that each rank has been sent."""
        self._arrivals = Arrivals(roster.recording)

    def receive(self, rank: int, call: CollectiveCall) -> None:
        """Take a rank's call. Raises Disagreement."""
        self._arrivals.record(rank, call)
        if call.op == "recv" and call.peer is None:
            self._from_any_source[rank] = call
        else:
            self._join(rank, call)
        for receiver, waiting in list(self._from_any_source.items()):
            if (source := self._real_source(receiver, waiting)) is not None:
                waiting.peer = source
                self._join(receiver, self._from_any_source.pop(receiver))
        if self._kept_bytes > _MAX_KEPT_BYTES:
            self._forget_answered()

    def _real_source(self, receiver: int, call: CollectiveCall) -> int | None:
        for source in self._recording.ranks:
            channel = (call.group, source, receiver, call.tag)
            if (*channel, self._received[channel]) in self._operations:
                call.index = self._received[channel]
                return source
        return None

    def _join(self, rank: int, call: CollectiveCall) -> None:
        operation = self._find(rank, call)
        if call.is_repeated:
            call.payload = operation.calls[rank].payload
        else:
            self._admit(operation, rank, call)
        operation.calls[rank] = call
        if call.op == "barrier":
            self._start_samples_early(operation)
        self._arrivals.meet(rank, call, operation.meeting, operation.verdict, operation.is_answered)
        if operation.nccl_error is not None:
            self._open.pop(operation, None)
            for member, own in operation.calls.items():
                self._roster.reply(member, Reply(own.serial, nccl_error=operation.nccl_error))
        elif operation.is_answered:
            self._answer_late(operation, rank, call)
        elif call.op not in MESSAGE_OPS or call.awaits_reply or len(operation.calls) > 1:
            self._open[operation] = None
            self._review(operation)

    def _start_samples_early(self, operation: Operation) -> None:
        """Start the ranks that the first answer will probably need. After this barrier, they might
        find files that they must not find. Until all real ranks have reached it, the files that
        have to be hidden from them are not known.
        """
        real = list(self._recording.ranks)
        call = next((call for call in operation.calls.values() if call.guards_files), None)
        if call and len(real) < FEWEST_SAMPLES and not self.missing_ranks(operation):
            everyone = Population(self._shape, np.arange(self._recording.nranks))
            why = f"started before the barrier at {describe_caller(call.stack)['location']}"
            self._roster.add(everyone.unlike(real, FEWEST_SAMPLES - len(real)), why)

    def _admit(self, operation: Operation, rank: int, call: CollectiveCall) -> None:
        """Compare a new call with those of the other members, and keep its contribution."""
        require_agreement(operation.calls, operation.members, rank, call)
        error = self._communicators.admit(operation.calls, operation.members, rank, call)
        operation.nccl_error = operation.nccl_error or error
        if not operation.is_answered:
            operation.path = max(operation.path, self._roster.path(rank))
        if call.payload is not None:
            self._kept_bytes += getattr(call.payload, "nbytes", len(call.payload))
            for site in operation.sites:
                site.samples[rank], site.trusts[rank] = call.payload, call.trust

    def _find(self, rank: int, call: CollectiveCall) -> Operation:
        members, kind = self._recording.members[call.group], self._recording.kind_of[call.group]
        site_key: tuple[object, ...] = (kind, call.index, call.signature)
        if call.op not in MESSAGE_OPS:
            if (key := (call.group, call.index)) not in self._operations:
                site = self._sites[*site_key, call.op]
                is_from_root = call.op in _FROM_ONE
                site.contributors[call.group] = np.array([call.peer]) if is_from_root else members
                sites = [site, self._site_of_turn(call)] if is_from_root else [site]
                self._operations[key] = Operation(members, sites)
            return self._operations[key]
        assert call.peer is not None
        source, target = (rank, call.peer) if call.op == "send" else (call.peer, rank)
        channel = (call.group, source, target, call.tag)
        self._received[channel] += call.op == "recv" and not call.is_repeated
        if (message_key := (*channel, call.index)) not in self._operations:
            # Messages share samples if they have the same receiver, or the same distance to it.
            distance = (target - source) % self._recording.nranks
            sites = [
                self._sites[*site_key, call.tag, *pattern]
                for pattern in (("by", distance), ("to", target))
            ]
            for site in sites:
                site.contributors[call.group] = members
            self._operations[message_key] = Operation(np.array([source, target]), sites)
        return self._operations[message_key]

    def _site_of_turn(self, call: CollectiveCall) -> Site:
        """Return the samples of a loop in which the members are the root one after another."""
        turn = call.group, call.peer, call.op, call.signature
        self._turns[turn] += 1
        kind = self._recording.kind_of[call.group]
        site = self._sites[kind, "turn", self._turns[turn], call.signature, call.op]
        site.contributors[call.group] = self._recording.members[call.group]
        return site

    def missing_ranks(self, operation: Operation) -> list[int]:
        """Return the real members that have not made the call yet."""
        real, call = self._recording.ranks, operation.first
        if call.op in MESSAGE_OPS:
            members = [rank for rank in operation.members.tolist() if rank in real]
        else:
            count, members = self._real_members.get(call.group, (0, []))
            if count != len(real):
                members = np.intersect1d(operation.members, list(real)).tolist()
                self._real_members[call.group] = len(real), members
        return [rank for rank in members if rank not in operation.calls]

    def review_all(self) -> None:
        """Check the open operations after a rank has finished. Raises MissingRank."""
        for operation in list(self._open):
            self._review(operation)

    def require_all_members(self) -> None:
        """Raise MissingRank if a rank has left out a call in which no other rank still waits. The
        rank may have started after the answer, or NCCL may have buffered a message for it.
        """
        for operation in self._operations.values():
            call = operation.first
            # NCCL connects two ranks at their first message, which takes both.
            needs_peer = call.awaits_reply or (call.backend == "nccl" and call.index == 0)
            if call.op in MESSAGE_OPS and not needs_peer:
                continue
            for rank in self.missing_ranks(operation):
                if not self._roster.is_stopped(rank):
                    raise MissingRank(next(iter(operation.calls)), call, rank)

    def _review(self, operation: Operation) -> None:
        missing, call = self.missing_ranks(operation), operation.first
        for rank in missing:
            if self._roster.is_stopped(rank):
                for waiting, own in operation.calls.items():
                    self._recording.ranks[waiting].events.pop(own.event, None)
                    self._roster.reply(waiting, Reply(own.serial, should_stop=True))
                del self._open[operation]
                return
            if self._recording.ranks[rank].finished is not None:
                raise MissingRank(next(iter(operation.calls)), call, rank)
        if missing:
            return
        has_no_reader = call.op in _TO_ROOT and call.peer not in self._recording.ranks
        if call.op in ("barrier", CONNECT_OP) or has_no_reader or call.is_carried:
            self._resolve(operation, None, Verdict(), has_data=False)
        elif call.op == "send" and len(operation.calls) == 1:
            return  # its receiver is absent, and may be sending too
        elif operation.is_skipped or (call.is_skipped and call.op == "broadcast"):
            self._resolve(operation, None, Verdict(Trust.GUESSED, _SKIPPED), has_data=False)
        elif len(contributors := operation.contributors) <= len(operation.calls) and all(
            rank in operation.calls for rank in contributors.tolist()
        ):
            self._resolve(operation, None, Verdict())

    def questions(self) -> Iterator[tuple[int, Operation]]:
        """Yield the operations that lack only absent ranks, each with how early it comes."""
        for operation in list(self._open):
            if not self.missing_ranks(operation):
                yield min(call.serial for call in operation.calls.values()), operation

    def answer(self, operation: Operation) -> bool:
        """Answer from a model, or start ranks that will improve it. Raises Unanswerable."""
        call = operation.first
        site = max(operation.sites, key=lambda site: len(site.samples))
        if call.op in _FROM_ROOT:  # the root itself is a better witness than other roots
            site = operation.sites[0]
        is_object_as_tensor = call.label != call.op
        if call.op in MESSAGE_OPS and self._unblock_ring(operation):
            return True
        if call.op == "send":
            self._resolve(operation, None, Verdict())
            return True
        if any(sent.is_bulk for sent in operation.calls.values()) and call.op != "recv":
            model = site.fit(self._roster, only_copies=True).model if call.op in _FROM_ONE else None
            self._resolve(operation, model, Verdict(Trust.GUESSED, BULK))
            return True
        if any(sent.splits for sent in operation.calls.values()) and call.op != "reduce_scatter":
            reason = "The ranks contribute different amounts of data."
            self._resolve(operation, None, Verdict(Trust.GUESSED, reason))
            return True
        fitted = self._predicted(operation) or site.fit(self._roster, is_object_as_tensor)
        verdict = fitted.verdict
        if not fitted.evidence.is_confirmed:
            source = operation.contributors.tolist() if call.op in _FROM_ONE else []
            wanted = fitted.evidence.wanted if call.op == "recv" or not source else []
            if wanted and site.remains_a_guess:
                wanted, verdict = [], Verdict(Trust.GUESSED, FROM_GUESS)
            if not call.needs_no_rule and site.start_ranks(
                [*source, *wanted], self._roster, call.stack, is_root=call.op in _FROM_ROOT
            ):
                return True
            if fitted.model is None and call.op in _FROM_ROOT:
                site = operation.sites[-1]
                fitted = site.fit(self._roster, is_object_as_tensor)
                verdict = fitted.verdict
            if fitted.model is None and is_object_as_tensor:
                raise Unanswerable(next(iter(operation.calls)), call, source[0])
            if not fitted.evidence.is_confirmed:
                guess = site.fit(self._roster, is_object_as_tensor, is_guess=True)
                fitted = fitted._replace(model=guess.model)
        self._resolve(operation, fitted.model, verdict)
        return True

    def _unblock_ring(self, operation: Operation) -> bool:
        """If all real ranks wait in the same `send` or `recv`, their absent peers probably do so
        too. Start one to see, and return whether it has started. Raises Deadlock for a ring.
        """
        call, waits = operation.first, self.waits()
        if len(waits) < max(2, len(self._recording.ranks)) or any(
            (other.op, other.stack, other.is_poll) != (call.op, call.stack, False)
            for other, _ in waits.values()
        ):
            return False
        distances, has_first = set(), False
        for rank, (other, _) in waits.items():
            members = self._recording.members[other.group].tolist()
            if other.peer is None:
                return False
            distances.add((members.index(other.peer) - members.index(rank)) % len(members))
            has_first |= members[0] == rank
        has_real_pair = any(missing for _, missing in waits.values())
        if len(distances) == 1 and has_first and has_real_pair and len(waits) > _RING_WITNESSES:
            raise Deadlock(waits, is_ring=True)
        assert call.peer is not None
        return self._roster.add([call.peer], f"a peer at {describe_caller(call.stack)['location']}")

    def answer_poll(self) -> bool:
        """Tell a rank that its message has not arrived yet. Return whether one has asked."""
        for rank, requests in self._roster.waiting.items():
            for call in requests.values():
                if isinstance(call, CollectiveCall) and call.is_poll:
                    self._from_any_source.pop(rank, None)
                    self._roster.reply(rank, Reply(call.serial, has_timed_out=True))
                    return True
        return False

    def _predicted(self, operation: Operation) -> Fitted | None:
        """Return the model that a rank has sent along, if the real contributions confirm it."""
        calls, members = operation.calls, operation.members
        blobs = next((call.predicted for call in calls.values() if call.predicted), [])
        if len(blobs) != len(members):
            return None
        if len(calls) <= HELD_OUT:
            self._recording.lacks_witnesses |= not self._roster.can_grow
            return None
        by_rank = np.zeros(self._recording.nranks, dtype=np.int64)
        by_rank[members] = np.arange(len(members))
        if all(
            pickles.are_equal(blobs[by_rank[r]], bytes(c.payload or b"")) for r, c in calls.items()
        ):
            position = Formula(0, ((1, Position(by_rank, len(members))),))
            return Fitted(Listed(position, blobs), Evidence(), len(calls))
        return None

    def _resolve(
        self, operation: Operation, model: Model | None, verdict: Verdict, has_data: bool = True
    ) -> None:
        sources = {r: c for r, c in operation.calls.items() if c.payload is not None and has_data}
        trusts = {rank: call.trust for rank, call in sources.items()}
        if model is not None:  # its samples may come from other groups
            trusts |= {
                rank: trust for site in operation.sites for rank, trust in site.trusts.items()
            }
        for rank, own_trust in trusts.items():
            if (trust := self._recording.final_trust(own_trust)) > verdict.trust:
                verdict = Verdict(trust, _derived(rank, trust))
        operation.verdict.trust, operation.verdict.reason = verdict.trust, verdict.reason
        operation.model, operation.is_answered = model, True
        operation.answered_at = 1 + max(self._passed[rank] for rank in operation.calls)
        del self._open[operation]
        for rank, call in operation.calls.items():
            self._reply(operation, rank, call)

    def _answer_late(self, operation: Operation, rank: int, call: CollectiveCall) -> None:
        model, verdict = operation.model, operation.verdict
        is_testable = model is not None and verdict.trust == Trust.FITTED
        if is_testable and call.payload is not None and not predicts(model, rank, call.payload):  # type: ignore[arg-type]
            refute(verdict, rank, self._roster)
        if call.op in _TO_ROOT and call.peer == rank and verdict.trust == Trust.EXACT:
            # No real rank has needed this result before.
            operation.is_answered, self._open[operation] = False, None
            self._review(operation)
        else:
            self._reply(operation, rank, call)

    def _reply(self, operation: Operation, rank: int, call: CollectiveCall) -> None:
        if call.serial not in self._roster.waiting[rank]:
            return
        reply = Reply(call.serial, operation.verdict.trust, model=operation.model)
        reply.is_skipped, reply.answered_at = operation.is_skipped, operation.answered_at
        self._passed[rank] = max(self._passed[rank], operation.answered_at)
        if call.op not in ("gather", "reduce", "send") or call.peer == rank:
            reply.known = {
                source: _share(sent, call, operation.members, rank)
                for source, sent in operation.calls.items()
                if sent.payload is not None
            }
        if call.op == "recv":
            reply.value = int(np.flatnonzero(self._recording.members[call.group] == call.peer)[0])
        self._roster.reply(rank, reply, operation.path)

    def _forget_answered(self) -> None:
        self._roster.can_grow, self._kept_bytes = False, 0
        for key, operation in list(self._operations.items()):
            # The script may not have waited for a message yet.
            is_awaited = all(
                call.awaits_reply or call.op not in MESSAGE_OPS for call in operation.calls.values()
            )
            if operation.is_answered and is_awaited and not self.missing_ranks(operation):
                del self._operations[key]
        used = {id(site) for operation in self._operations.values() for site in operation.sites}
        for key in [key for key, site in self._sites.items() if id(site) not in used]:
            del self._sites[key]

    def waits(self) -> dict[int, tuple[CollectiveCall, list[int]]]:
        """Return the call in which each rank waits, with the real ranks that it waits for."""
        waits = {}
        for rank in self._roster.running:
            for call in self._roster.waiting[rank].values():
                if isinstance(call, CollectiveCall):
                    waited = (
                        operation for operation in self._open if operation.calls.get(rank) is call
                    )
                    waits[rank] = call, next(map(self.missing_ranks, waited), [])
        return waits


def _derived(rank: int, trust: Trust) -> str:
    return f"Rank {rank} may have computed its contribution from a {trust.name.lower()} answer."


def _share(
    sent: CollectiveCall, wanted: CollectiveCall, members: Integers, receiver: int
) -> Payload:
    """Return the part of a contribution that a receiver gets."""
    assert sent.payload is not None
    if sent.op != "all_to_all":
        return sent.payload[wanted.columns or slice(None)]
    position = int(np.flatnonzero(members == receiver)[0])
    splits = sent.splits or [len(sent.payload) // len(members)] * len(members)
    return sent.payload[sum(splits[:position]) :][: splits[position]]
