"""Matches the real ranks' collectives and messages, and answers them for the whole group."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from emucoll.harness.runtime.script.failure import Disagreement, MissingRank, Unanswerable
from emucoll.harness.runtime.script.fit import pickles
from emucoll.harness.runtime.script.fit.objects import Listed
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.fit.search import HELD_OUT, Evidence
from emucoll.harness.runtime.script.fit.terms import Formula, Integers, Position
from emucoll.harness.runtime.script.messages import Call, GroupKey, Model, Payload, Reply, Trust
from emucoll.harness.runtime.script.recording import Event, Verdict
from emucoll.harness.runtime.script.roster import Roster
from emucoll.harness.runtime.script.sampling import BULK, Fitted, Site, predicts, refute

_FROM_ONE = ("broadcast", "scatter", "send", "recv")
_TO_ROOT = ("gather", "gather_object", "reduce")
_MAX_KEPT_BYTES = 1 << 30
"""The contributions that are kept for ranks that may start later."""


@dataclass(eq=False)
class Operation:
    """One collective of one group, or one message."""

    members: Integers
    """For a message, the sender and the receiver."""
    sites: list[Site]
    calls: dict[int, Call] = field(default_factory=dict)
    is_answered: bool = False
    model: Model | None = None
    verdict: Verdict = field(default_factory=Verdict)
    path_cpu_s: float = 0.0

    @property
    def first(self) -> Call:
        """The earliest call."""
        return next(iter(self.calls.values()))

    @property
    def contributors(self) -> Integers:
        """The ranks whose data the result depends on."""
        call = self.first
        if call.op in ("send", "recv"):
            return self.members[:1]
        return np.array([call.peer]) if call.op in _FROM_ONE else self.members


class Collectives:
    """Answers at once what the real ranks determine. The rest waits for `answer`."""

    def __init__(self, roster: Roster, shape: JobShape, uses_gloo: bool) -> None:
        self._roster, self._recording, self._shape = roster, roster.recording, shape
        self._uses_gloo = uses_gloo
        self._operations: dict[tuple[object, ...], Operation] = {}
        self._open: dict[Operation, None] = {}
        """The operations that a rank is waiting for."""
        self._sites: dict[tuple[object, ...], Site] = defaultdict(partial(Site, shape))
        self._real_members: dict[GroupKey, tuple[int, list[int]]] = {}
        self._from_any_source: dict[int, Call] = {}
        self._received: dict[tuple[object, ...], int] = defaultdict(int)
        self._kept_bytes = 0

    def receive(self, rank: int, call: Call) -> None:
        """Take a rank's call. Raises Disagreement."""
        event = self._recording.ranks[rank].events.setdefault(
            call.event, Event(call.label, call.stack, call.group, call.backend, 0)
        )
        event.nbytes = max(event.nbytes, call.nbytes)
        if call.op in ("send", "recv") and self._uses_gloo:
            return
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

    def _real_source(self, receiver: int, call: Call) -> int | None:
        for source in self._recording.ranks:
            channel = (call.group, source, receiver, call.tag)
            if (*channel, self._received[channel]) in self._operations:
                call.index = self._received[channel]
                return source
        return None

    def _join(self, rank: int, call: Call) -> None:
        operation = self._find(rank, call)
        if operation.calls and not _agree(operation.first, call):
            raise Disagreement(next(iter(operation.calls)), operation.first, rank, call)
        operation.calls[rank] = call
        self._recording.ranks[rank].events[call.event].verdicts.append(operation.verdict)
        if call.payload is not None:
            self._kept_bytes += getattr(call.payload, "nbytes", len(call.payload))
            for site in operation.sites:
                site.samples[rank], site.trusts[rank] = call.payload, call.trust
        if operation.is_answered:
            self._answer_late(operation, rank, call)
            return
        operation.path_cpu_s = max(operation.path_cpu_s, self._roster.path_cpu_s(rank))
        if call.op != "send" or len(operation.calls) > 1:
            self._open[operation] = None
            self._review(operation)

    def _find(self, rank: int, call: Call) -> Operation:
        members, kind = self._recording.members[call.group], self._recording.kind_of[call.group]
        site_key: tuple[object, ...] = (kind, call.index, call.signature)
        if call.op not in ("send", "recv"):
            if (key := (call.group, call.index)) not in self._operations:
                site = self._sites[*site_key, call.op]
                is_from_root = call.op in _FROM_ONE
                site.contributors[call.group] = np.array([call.peer]) if is_from_root else members
                self._operations[key] = Operation(members, [site])
            return self._operations[key]
        assert call.peer is not None
        source, target = (rank, call.peer) if call.op == "send" else (call.peer, rank)
        channel = (call.group, source, target, call.tag)
        self._received[channel] += call.op == "recv"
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

    def missing_ranks(self, operation: Operation) -> list[int]:
        """Return the real members that have not made the call yet."""
        real, call = self._recording.ranks, operation.first
        if call.op in ("send", "recv"):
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
        if call.op == "barrier" or has_no_reader or self._uses_gloo:
            self._resolve(operation, None, Verdict(), has_data=False)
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
        is_object_as_tensor = call.label != call.op
        if any(sent.is_bulk for sent in operation.calls.values()) and call.op != "recv":
            model = site.fit(self._roster, only_copies=True).model if call.op in _FROM_ONE else None
            self._resolve(operation, model, Verdict(Trust.GUESSED, BULK))
            return True
        if any(sent.splits for sent in operation.calls.values()) and call.op != "reduce_scatter":
            reason = "The ranks contribute different amounts of data."
            self._resolve(operation, None, Verdict(Trust.GUESSED, reason))
            return True
        fitted = self._predicted(operation) or site.fit(self._roster, is_object_as_tensor)
        if not fitted.evidence.is_confirmed:
            source = operation.contributors.tolist() if call.op in _FROM_ONE else []
            wanted = fitted.evidence.wanted if call.op == "recv" or not source else []
            if site.start_ranks([*source, *wanted], self._roster, call.stack):
                return True
            if fitted.model is None and is_object_as_tensor:
                raise Unanswerable(next(iter(operation.calls)), call, source[0])
        self._resolve(operation, fitted.model, fitted.verdict)
        return True

    def _predicted(self, operation: Operation) -> Fitted | None:
        """Return the model that a rank has sent along, if the real contributions confirm it."""
        calls, members = operation.calls, operation.members
        blobs = next((call.predicted for call in calls.values() if call.predicted), [])
        if len(blobs) != len(members) or len(calls) <= HELD_OUT:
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
        del self._open[operation]
        for rank, call in operation.calls.items():
            self._reply(operation, rank, call)

    def _answer_late(self, operation: Operation, rank: int, call: Call) -> None:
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

    def _reply(self, operation: Operation, rank: int, call: Call) -> None:
        if call.serial not in self._roster.waiting[rank]:
            return
        reply = Reply(call.serial, operation.verdict.trust, model=operation.model)
        if call.op not in ("gather", "reduce") or call.peer == rank:
            reply.known = {
                source: _share(sent, call, operation.members, rank)
                for source, sent in operation.calls.items()
                if sent.payload is not None
            }
        if call.op == "recv":
            reply.value = int(np.flatnonzero(self._recording.members[call.group] == call.peer)[0])
        self._roster.reply(rank, reply, operation.path_cpu_s)

    def _forget_answered(self) -> None:
        self._roster.can_grow, self._kept_bytes = False, 0
        for key, operation in list(self._operations.items()):
            if operation.is_answered and not self.missing_ranks(operation):
                del self._operations[key]
        used = {id(site) for operation in self._operations.values() for site in operation.sites}
        for key in [key for key, site in self._sites.items() if id(site) not in used]:
            del self._sites[key]

    def waits_for(self, rank: int, call: Call) -> list[int]:
        """Return the real ranks that keep a waiting call from being answered."""
        waited = (operation for operation in self._open if operation.calls.get(rank) is call)
        return next(map(self.missing_ranks, waited), [])


def _agree(first: Call, second: Call) -> bool:
    if first.op in ("send", "recv"):
        return True  # a buffer may be larger than the message
    return (first.op, first.peer, first.signature) == (second.op, second.peer, second.signature)


def _derived(rank: int, trust: Trust) -> str:
    return f"Rank {rank} may have computed its contribution from a {trust.name.lower()} answer."


def _share(sent: Call, wanted: Call, members: Integers, receiver: int) -> Payload:
    """Return the part of a contribution that a receiver gets."""
    assert sent.payload is not None
    if sent.op != "all_to_all":
        return sent.payload[wanted.columns or slice(None)]
    position = int(np.flatnonzero(members == receiver)[0])
    splits = sent.splits or [len(sent.payload) // len(members)] * len(members)
    return sent.payload[sum(splits[:position]) :][: splits[position]]
