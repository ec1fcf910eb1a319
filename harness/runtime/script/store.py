"""The stores of a script's job. What absent ranks would write is fitted to the real ranks' writes,
when a real rank wants to read it.
"""

import math
import pickle
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.formatting import format_duration
from emucoll.harness.results.script import Overwrite
from emucoll.harness.runtime.script.fit.objects import Listed, Templates
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.fit.search import FEWEST_SAMPLES
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.messages import Elapsed, Reply, Stack, StoreRequest, Trust
from emucoll.harness.runtime.script.recording import StoreUse, Verdict
from emucoll.harness.runtime.script.roster import Roster
from emucoll.harness.runtime.script.sampling import Fitted, Site, predicts, refute
from emucoll.harness.runtime.script.sleepers import Sleepers

_NUMBERS = re.compile(r"[0-9a-f]{8,}|\d+")
_NO_WRITE = pickle.dumps(None)
_Key: TypeAlias = tuple[str, str]
"""The name of a store, and a key in it."""
_Question: TypeAlias = tuple[Stack, str, str, tuple[str, ...]]
"""The place, the operation, the store and the keys of a request."""
_MAX_REPEATS = 1000
"""A rank that gets the same uncertain answer so often, while nothing else happens, will not stop
asking. PyTorch's barrier asks 180 times within its longest default timeout.
"""


class _Entry(NamedTuple):
    value: bytes
    trust: Trust
    """That of the value. A key can be fitted although its value is guessed."""
    key_trust: Trust = Trust.EXACT
    path: Elapsed = Elapsed()


@dataclass(eq=False)
class _Write:
    """The same `set`, `add` or `append` on all ranks that make it."""

    op: str
    keys: Site
    values: Site
    has_pickles: bool
    number: int
    """How many other writes the real ranks had begun before this one."""
    trust: Trust = Trust.EXACT
    absent: Integers | None = None
    """The ranks for which the write was made from the models, once that has happened."""
    fitted: list[Fitted] = field(default_factory=list)
    counts: dict[int, int] = field(default_factory=dict)
    """What `add` has returned to the absent ranks."""
    ended_sleeps: set[tuple[int, Stack]] = field(default_factory=set)
    """The sleeps that were ended to see whether their rank makes this write next."""


def _question_of(request: StoreRequest) -> _Question:
    return request.stack, request.op, request.store, request.keys


def _pattern(key: _Key) -> str:
    return _NUMBERS.sub("#", "/".join(key))


class Stores:
    """Answers at once what the real ranks have written. The rest waits for `answer`."""

    def __init__(self, roster: Roster, shape: JobShape, sleepers: Sleepers) -> None:
        self._sleepers = sleepers
        self._roster, self._recording, self._shape = roster, roster.recording, shape
        self._entries: dict[_Key, _Entry] = {}
        self._writes: dict[tuple[Stack, str, int], _Write] = {}
        self._occurrences: Counter[tuple[int, Stack, str]] = Counter()
        self._unapplied: dict[str, dict[_Write, None]] = defaultdict(dict)
        """By the pattern of their key, the writes that have not been made for the absent ranks."""
        self._pending: list[tuple[int, StoreRequest]] = []
        self._first_sets: dict[tuple[Stack, _Key], tuple[int, int]] = {}
        """The first rank that has set a key from a stack, and the hash of its value."""
        self._answers: Counter[tuple[int, _Question]] = Counter()
        """How often each rank has had an answer to a question."""
        self._writes_before: dict[tuple[_Question, int], int] = {}
        """The number of writes that had begun when any rank first got such an answer."""
        self._repeats: Counter[tuple[int, _Question]] = Counter()
        """The inexact answers and the timeouts since the job last got further."""

    def receive(self, rank: int, request: StoreRequest) -> None:
        """Take a rank's request."""
        use = self._count(rank, request, sum(map(len, (*request.keys, *request.values))), calls=1)
        use.keys += len(request.keys)
        use.key_bytes += sum(map(len, request.keys))
        if request.op == "set":
            use.overwrite = use.overwrite or self._find_overwrite(rank, request)
        if request.op in ("set", "append"):
            for key, value in zip(request.keys, request.values, strict=True):
                if not self._was_made(rank, request, key, value) or request.op == "set":
                    entry = _Entry(value, request.trust, path=self._roster.path(rank))
                    self._write(request.op, (request.store, key), entry)
        elif request.amount and (made := self._was_made(rank, request, request.keys[0], b"")):
            self._reply(rank, request, made.counts[rank], made.trust)
        else:
            self._pending.append((rank, request))
        self._serve()

    def _find_overwrite(self, rank: int, request: StoreRequest) -> Overwrite | None:
        for key, value in zip(request.keys, request.values, strict=True):
            place = request.stack, (request.store, key)
            first_rank, first_hash = self._first_sets.setdefault(place, (rank, hash(value)))
            if first_rank != rank and first_hash != hash(value):
                return Overwrite(key=key, ranks=sorted([first_rank, rank]))
        return None

    def _count(self, rank: int, request: StoreRequest, nbytes: int, calls: int = 0) -> StoreUse:
        uses = self._recording.ranks[rank].store_uses if request.is_scripts else {}
        use = uses.setdefault((request.op, request.stack), StoreUse())
        use.calls, use.nbytes = use.calls + calls, use.nbytes + nbytes
        return use

    def _was_made(self, rank: int, request: StoreRequest, key: str, value: bytes) -> _Write | None:
        """Sample a write. Return it if it was already made for this rank, before that started."""
        if not self._recording.has_absent_ranks:
            return None
        self._occurrences[rank, request.stack, request.op] += 1
        name = request.stack, request.op, self._occurrences[rank, request.stack, request.op]
        if name not in self._writes:
            sites = Site(self._shape), Site(self._shape)
            self._writes[name] = _Write(request.op, *sites, _is_pickle(value), len(self._writes))
        write = self._writes[name]
        samples = (
            pickle.dumps((request.store, key, request.amount)),
            value
            if write.has_pickles and _is_pickle(value)
            else pickle.dumps(value.decode("latin-1")),
        )
        if write.absent is None:
            write.keys.samples[rank], write.values.samples[rank] = samples
            write.trust = max(write.trust, request.trust)
            self._unapplied[_pattern((request.store, key))][write] = None
            return None
        if rank not in write.absent:
            return None
        for fitted, sample in zip(write.fitted, samples, strict=True):
            if (
                fitted.model
                and fitted.evidence.is_confirmed
                and not predicts(fitted.model, rank, sample)
            ):
                refute(Verdict(), rank, self._roster)
        return write if write.op != "add" or rank in write.counts else None

    def _write(self, op: str, key: _Key, entry: _Entry) -> _Entry:
        if op != "set" and (old := self._entries.get(key)):
            value = (
                old.value + entry.value
                if op == "append"
                else b"%d" % (_number(old.value) + int(entry.value))
            )
            trust, path = max(old.trust, entry.trust), max(old.path, entry.path)
            entry = _Entry(value, trust, min(old.key_trust, entry.key_trust), path)
        if key not in self._entries or self._entries[key].value != entry.value:
            self.note_progress()
        self._entries[key] = entry
        return entry

    def _keys(self, request: StoreRequest) -> list[_Key]:
        return [(request.store, key) for key in request.keys]

    def _needed_writes(self, rank: int, request: StoreRequest) -> list[_Write]:
        """Return the absent ranks' writes that could change the reply."""
        if not self._recording.has_absent_ranks or request.op in ("compare_set", "delete_key"):
            return []
        if request.op == "list_keys":
            return [write for writes in self._unapplied.values() for write in writes]
        # A rank that is catching up needs no write that began after the others had passed this
        # place. It could not have made that write yet, and would be taken for a rank that skips it.
        question = _question_of(request)
        known = self._writes_before.get((question, self._answers[rank, question]), math.inf)
        return [
            write
            for key in self._keys(request)
            for write in self._unapplied.get(_pattern(key), ())
            if write.number < known and (write.op != "set" or key not in self._entries)
        ]

    def _serve(self) -> None:
        """Answer the requests that can be answered now. One of them may free another."""
        while served := next((each for each in self._pending if self._try(*each)), None):
            self._pending = [each for each in self._pending if each is not served]

    def _try(self, rank: int, request: StoreRequest) -> bool:
        if self._needed_writes(rank, request):
            return False
        op, keys = request.op, self._keys(request)
        entries = [self._entries[key] for key in keys if key in self._entries]
        is_complete = len(entries) == len(keys)
        if not is_complete and (
            op in ("get", "wait") or (op == "check" and self._recording.has_absent_ranks)
        ):
            return False
        path = max((entry.path for entry in entries), default=Elapsed())
        if op in ("get", "wait") and self._times_out(rank, request, path):
            return True
        value: object = is_complete
        if op == "get":
            value = [entry.value for entry in entries]
            self._count(rank, request, sum(len(entry.value) for entry in entries))
        elif op == "add":
            added = _Entry(b"%d" % request.amount, request.trust if request.amount else Trust.EXACT)
            entries = [self._write("add", keys[0], added._replace(path=self._roster.path(rank)))]
            value = int(entries[0].value)
        elif op == "compare_set":
            expected, desired = request.values
            value = entries[0].value if entries else expected
            if (entries[0].value if entries else b"") == expected:
                value = self._write("set", keys[0], _Entry(desired, request.trust)).value
        elif op == "delete_key":
            self._entries.pop(keys[0], None)
        elif op == "list_keys":
            found = {
                key: each for (store, key), each in self._entries.items() if store == request.store
            }
            value, entries = list(found), list(found.values())
        reads_values = op in ("get", "add", "compare_set")
        trusts = (entry.trust if reads_values else entry.key_trust for entry in entries)
        path = max((entry.path for entry in entries), default=Elapsed())
        self._reply(rank, request, value, max(trusts, default=Trust.EXACT), path)
        return True

    def _times_out(self, rank: int, request: StoreRequest, written_at: Elapsed) -> bool:
        """End a wait whose key would certainly come too late on the cluster. The script may catch
        that and try again.
        """
        began_at = self._roster.path(rank)
        wait = max(written_at - began_at, Elapsed())
        if wait.bounds_s()[0] <= request.timeout_s:
            use = self._count(rank, request, 0)
            if use.longest_wait < wait:
                use.longest_wait, use.timeout_s = wait, request.timeout_s
            return False
        why = f"since the key {request.keys[0]} comes {format_duration(wait.total_s)} later"
        reply = Reply(request.serial, value=why, has_timed_out=True)
        self._roster.reply(rank, reply, began_at + Elapsed(sleep_s=request.timeout_s))
        return True

    def _reply(
        self,
        rank: int,
        request: StoreRequest,
        value: object,
        trust: Trust,
        path: Elapsed | None = None,
    ) -> None:
        use = self._count(rank, request, 0)
        use.trust = max(use.trust, trust)
        question = _question_of(request)
        self._writes_before.setdefault((question, self._answers[rank, question]), len(self._writes))
        self._answers[rank, question] += 1
        self._repeats[rank, question] += trust != Trust.EXACT
        self._roster.reply(rank, Reply(request.serial, trust, value=value), path)

    def questions(self) -> Iterator[tuple[int, tuple[int, StoreRequest]]]:
        """Yield the waiting requests, with how early in the script they are."""
        return ((pending[1].serial, pending) for pending in list(self._pending))

    def answer(self, pending: tuple[int, StoreRequest]) -> bool:
        """Make the absent ranks' writes that a request needs, or start ranks that will show them.
        Return False if there are none.
        """
        rank, request = pending
        if writes := self._needed_writes(rank, request):
            if not (self._wake_sleeper(writes[0]) or self._start_ranks(writes[0], request.stack)):
                self._apply(writes[0])
                self._serve()
            return True
        if request.op != "check":
            return False
        self._pending.remove(pending)
        has_enough = len(self._recording.ranks) >= FEWEST_SAMPLES
        self._reply(rank, request, False, Trust.FITTED if has_enough else Trust.GUESSED)
        return True

    def _wake_sleeper(self, write: _Write) -> bool:
        """Let a rank that sleeps go on before it is taken for one that skips this write."""
        for rank, stack in self._sleepers.that_may_end():
            has_written = write.keys.samples.get(rank, _NO_WRITE) != _NO_WRITE
            if not (has_written or (rank, stack) in write.ended_sleeps):
                write.ended_sleeps.add((rank, stack))
                self._sleepers.wake(rank)
                return True
        return False

    def _start_ranks(self, write: _Write, stack: Stack) -> bool:
        everyone = np.arange(self._recording.nranks)
        write.keys.contributors[None] = everyone
        write.keys.forget_fit()  # a rank that had no write may have made it since
        write.keys.samples = {
            r: write.keys.samples.get(r, _NO_WRITE) for r in self._recording.ranks
        }
        keys = write.keys.fit(self._roster)
        if write.keys.start_ranks(keys.evidence.wanted, self._roster, stack):
            return True
        assert isinstance(keys.model, Listed | Templates)
        writers = everyone[keys.model.sizes(everyone) != len(_NO_WRITE)]
        write.values.contributors[None] = np.union1d(writers, list(write.values.samples))
        write.values.forget_fit()
        values = write.values.fit(self._roster)
        if write.values.start_ranks(values.evidence.wanted, self._roster, stack):
            return True
        if not values.evidence.is_confirmed:
            values = values._replace(model=write.values.fit(self._roster, is_guess=True).model)
        write.fitted = [keys, values]
        return False

    def _apply(self, write: _Write) -> None:
        """Make a write for all absent ranks. They come before the real ranks that still wait."""
        for writes in self._unapplied.values():
            writes.pop(write, None)
        write.absent = np.setdiff1d(write.values.contributors[None], list(self._recording.ranks))
        keys, values = write.fitted
        assert isinstance(keys.model, Listed | Templates)
        assert isinstance(values.model, Listed | Templates)
        key_trust = max(keys.verdict.trust, write.trust)
        write.trust = max(key_trust, values.verdict.trust)
        blobs = keys.model.pickles(write.absent), values.model.pickles(write.absent)
        for rank, key_blob, value in zip(write.absent.tolist(), *blobs, strict=True):
            store, key, amount = pickle.loads(key_blob)
            if write.op == "add":
                entry = self._write(
                    "add", (store, key), _Entry(b"%d" % amount, write.trust, key_trust)
                )
                write.counts[rank] = int(entry.value)
            elif write.op == "append" or (store, key) not in self._entries:
                value = value if write.has_pickles else pickle.loads(value).encode("latin-1")
                self._write(write.op, (store, key), _Entry(value, write.trust, key_trust))

    def note_progress(self) -> None:
        """Note that a rank has done something that a polling rank may be waiting for."""
        self._repeats.clear()

    def stuck_ranks(self) -> dict[int, Stack]:
        """Return the ranks that keep asking the same question in vain, each with its place."""
        stuck = (asked for asked, count in self._repeats.items() if count > _MAX_REPEATS)
        return {rank: stack for rank, (stack, *_) in stuck}

    def is_retrying(self, rank: int) -> bool:
        """Return whether a rank waits again for an absent rank's key, and nothing has happened."""
        questions = (_question_of(request) for waiting, request in self._pending if waiting == rank)
        has_asked = any(self._repeats[rank, question] for question in questions)
        return has_asked and self._recording.has_absent_ranks

    def give_up(self) -> bool:
        """End the earliest wait for a key, when nothing else can happen. Return whether any did."""
        if not self._pending:
            return False
        rank, request = min(self._pending, key=lambda pending: pending[1].serial)
        key = next(key for key in self._keys(request) if key not in self._entries)[1]
        numbers = [int(number) for number in re.findall(r"\d{1,9}", key)][-1:]
        named = [number for number in numbers if number < self._recording.nranks]
        why = f"named in the store's key {key}"
        writers: Sequence[int] = range(self._recording.nranks)
        if request.server_host is not None:
            named = writers = list(self._roster.hosts.ranks_of(request.server_host))
            why = "on the host of a store"
        if self._roster.add(named, why):
            return True
        self._pending.remove((rank, request))
        self._repeats[rank, _question_of(request)] += 1
        is_certain = all(writer in self._recording.ranks for writer in writers)
        trust = Trust.EXACT if is_certain else Trust.GUESSED
        should_stop = any(map(self._roster.is_stopped, self._recording.ranks))
        self._count(rank, request, 0).trust = Trust.EXACT if should_stop else trust
        why = f"since no {'rank' if is_certain else 'real rank'} sets the key {key}"
        reply = Reply(request.serial, trust, value=why, has_timed_out=True, should_stop=should_stop)
        self._roster.reply(rank, reply)
        return True


def _is_pickle(value: bytes) -> bool:
    return value[:2] in (b"\x80\x04", b"\x80\x05") and value.endswith(b".")


def _number(value: bytes) -> int:
    return int(value) if value.lstrip(b"-").isdigit() else 0
