"""Records which ranks write to which keys of the store, and from which lines.

Small jobs show what a line means to do (`KeyHabits`). Large jobs show where two ranks have met at
one key (`CollisionLog`). `overwrites.py` compares the two.
"""

import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations_with_replacement
from types import FrameType
from typing import NamedTuple, TypeAlias
from zlib import crc32

from emucoll.harness.scaling.estimate.recording.users_lines import (
    Line,
    Owner,
    line_of,
    owner_of,
    running_line,
)
from emucoll.programs.calls import STARTED_AT
from emucoll.programs.process import CURRENT
from emucoll.source_files import awaiting_frames
from emucoll.wire.tcpstore import Op, Request

Stack: TypeAlias = tuple[Line, ...]
"""The user's lines that have led to a write, the outermost first. A helper that writes for several
callers has a stack for each.
"""
MAX_SHARDS = 4096
"""`append` and `compare_set` destroy no value, and code spreads them over a fixed number of keys on
purpose. Such keys are shared in large jobs only. So a line that already shares keys among this many
ranks is taken to mean it. The number is a judgement: more shards than a store has use for, and
fewer than the 15 or 16 bits at which an id wraps around.
"""
_MAX_PATTERNS = 16
"""The most collisions that are kept for two lines. Hashed keys may each have another pattern."""
_WRITES = frozenset({Op.SET, Op.MULTI_SET, Op.APPEND, Op.COMPARE_SET, Op.ADD})
# A global is faster to look up than the member of an enum.
_ADD, _COMPARE_SET, _DELETE_KEY = Op.ADD, Op.COMPARE_SET, Op.DELETE_KEY
_BITS = 24
"""The width of a packed rank. A simulation of more ranks would need 100 GiB."""
_NO_RANK = _MASK = (1 << _BITS) - 1
_RANK_SHIFT, _SITE_SHIFT, _CHECKSUM_SHIFT = _BITS, 2 * _BITS, 3 * _BITS
"""Where the fields of a `CollisionLog` entry begin. Its lowest bits hold the lowest writer."""
_DELETED, _COUNTER = 1 << 32, 2 << 32
"""Stand in place of a value's checksum, which has 32 bits."""


def pattern_of(key: bytes) -> bytes:
    """Return a key without its decimal and hexadecimal digits. That tells apart the kinds of key
    that one line writes, as in a loop or a `multi_set`.
    """
    return key.translate(None, b"0123456789abcdef")


@dataclass(slots=True)
class WriteSite:
    """One operation at one stack, and which ranks have made it in one run."""

    index: int
    stack: Stack
    op: Op
    lowest_rank: int = _NO_RANK
    second_rank: int = _NO_RANK
    """The two lowest ranks that write here."""
    shared_from: int = _NO_RANK
    """The lowest rank with which one of the site's keys has a second writer."""


class Collision(NamedTuple):
    """Two ranks have written different values to one key."""

    key: str
    """The key's bytes, decoded as Latin-1."""
    sites: tuple[WriteSite, WriteSite]
    ranks: tuple[int, int]
    """The earlier and the later writer."""


class _Sites:
    """Finds the site of a request of the running rank."""

    def __init__(self) -> None:
        self.all: list[WriteSite] = []
        self._by_stack: dict[tuple[Stack, Op], WriteSite] = {}
        self._by_instructions: dict[int, WriteSite] = {}

    def find(self, op: Op, caller: FrameType) -> WriteSite:
        """Return the site of the request that `caller` makes."""
        # A program's thread has a stack of its own, but a formation runs on top of the event loop.
        walk_frames = _thread_frames if CURRENT.get() is not None else awaiting_frames
        started_at = STARTED_AT.get()  # the code and the line number that have started this thread
        # Line numbers are too slow to compute for every write, so cache by bytecode offsets.
        path: list[int] = [op, 0 if started_at is None else started_at[1]]
        for frame in walk_frames(caller):
            path += id(frame.f_code), frame.f_lasti
        cache_key = hash(tuple(path))
        site = self._by_instructions.get(cache_key)
        if site is None:
            lines = map(running_line, walk_frames(caller))
            own = [line for line in lines if owner_of(line.file) is Owner.USER]
            # Each line counts once, so that a deeper recursion has the same stack.
            stack = tuple(dict.fromkeys(own))[::-1]
            if not stack and started_at is not None:  # as after `pool.submit(store.set, ...)`
                stack = (line_of(*started_at),)
            if (stack, op) not in self._by_stack:
                self.all.append(WriteSite(len(self.all), stack, op))
                self._by_stack[stack, op] = self.all[-1]
            site = self._by_instructions[cache_key] = self._by_stack[stack, op]
        return site


def _thread_frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_write(request: Request) -> bool:
    # Adding 0 is a way to poll, so it does not count.
    return request.op in _WRITES and (request.op is not _ADD or request.number != 0)


@dataclass
class KeyHabits:
    """What the lines of the user's code do with their keys in small jobs."""

    patterns: dict[Stack, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    """Every stack that writes, with those patterns of its keys that several ranks have written."""
    several_writers: set[Stack] = field(default_factory=set)
    """The stacks from which more than one rank has written anything."""
    shared: dict[frozenset[Stack], set[bytes]] = field(default_factory=lambda: defaultdict(set))
    """The patterns of the keys that different ranks have written from one stack, or from two."""


class SmallJobLog:
    """Keeps every writer of every key of one small job."""

    def __init__(self) -> None:
        self._sites = _Sites()
        self._writers: dict[bytes, dict[Stack, set[int]]] = defaultdict(lambda: defaultdict(set))
        self._checkers: dict[bytes, set[int]] = defaultdict(set)
        self._checked_first: set[bytes] = set()

    def note(self, rank: int, request: Request, _reply: object) -> None:
        """See Trace.on_store_request."""
        if request.op is Op.CHECK:
            for key in request.keys:
                self._checkers[key].add(rank)
        elif _is_write(request):
            stack = self._sites.find(request.op, sys._getframe(1)).stack
            for key in request.keys:
                if key not in self._writers and rank in self._checkers.get(key, ()):
                    self._checked_first.add(key)
                self._writers[key][stack].add(rank)

    def add_to(self, habits: KeyHabits) -> None:
        """Add which ranks have written from each stack, and which keys they have shared."""
        writers: dict[Stack, dict[bytes, set[int]]] = defaultdict(lambda: defaultdict(set))
        for key, ranks_by_stack in self._writers.items():
            for stacks in self._stacks_that_share(key):
                habits.shared[stacks].add(pattern_of(key))
            for stack, ranks in ranks_by_stack.items():
                writers[stack][pattern_of(key)] |= ranks
        for stack, ranks_by_pattern in writers.items():
            common = {pattern for pattern, ranks in ranks_by_pattern.items() if len(ranks) > 1}
            habits.patterns[stack] |= common  # even an empty set records that the stack has run
            if len(set().union(*ranks_by_pattern.values())) > 1:
                habits.several_writers.add(stack)

    def _stacks_that_share(self, key: bytes) -> Iterator[frozenset[Stack]]:
        """Yield each single stack and each pair from which different ranks have written a key."""
        # In `if not store.check([key]): store.set(key, ...)`, timing decides how many write.
        # So such a key counts as shared even if only one rank has written it in this run.
        is_race = key in self._checked_first and len(self._checkers[key]) > 1
        ranks = self._writers[key]
        for first, second in combinations_with_replacement(ranks, 2):
            if is_race or len(ranks[first] | ranks[second]) > 1:
                yield frozenset((first, second))


class CollisionLog:
    """Finds the keys of a large job that two ranks write with different values. It cannot know yet
    which of them are meant to be shared, so it keeps an example of each kind.
    """

    def __init__(self) -> None:
        self._sites = _Sites()
        self._keys: dict[bytes, int] = {}
        """For each key: its value's checksum, the site and the rank of the latest write, and its
        lowest writer. They are packed into one integer, since a tuple takes three times the memory.
        """
        self._examples: dict[tuple[int, int], dict[bytes, Collision]] = defaultdict(dict)
        self._lost_claims: dict[int, list[Collision]] = defaultdict(list)
        """By rank, the calls of `compare_set` that it has lost and not made up for."""

    def note(self, rank: int, request: Request, reply: object) -> None:
        """See Trace.on_store_request."""
        op, keys, values, _ = request
        if op is _DELETE_KEY and (entry := self._keys.get(keys[0])) is not None:
            # The next write destroys no value, so mark the key as deleted, but keep its writers.
            writers = entry % (1 << _CHECKSUM_SHIFT)
            self._keys[keys[0]] = (_DELETED << _CHECKSUM_SHIFT) | writers
        if not _is_write(request):
            return
        site = self._sites.find(op, sys._getframe(1))
        # Keep the two lowest ranks that write here.
        if rank < site.second_rank and rank != site.lowest_rank:
            site.lowest_rank, site.second_rank = sorted((site.lowest_rank, rank))
        if op is _ADD:
            self._write(site, rank, keys[0], _COUNTER)
        elif op is _COMPARE_SET:
            desired = values[1]
            self._compare_set(site, rank, keys[0], desired, has_won=reply == desired)
        else:
            for key, value in zip(keys, values, strict=True):
                self._write(site, rank, key, crc32(value))

    def _write(self, site: WriteSite, rank: int, key: bytes, checksum: int) -> None:
        lowest_rank = rank
        if (entry := self._keys.get(key)) is not None:
            lowest_rank = min(rank, entry & _MASK)
            collision = self._note_next_writer(entry, site, rank, key, checksum)
            # A `compare_set` that wins has named the value that it replaces, so it is no mistake.
            if collision is not None and site.op is not Op.COMPARE_SET:
                self._keep_example(collision)
        writers = (site.index << _SITE_SHIFT) | (rank << _RANK_SHIFT) | lowest_rank
        self._keys[key] = (checksum << _CHECKSUM_SHIFT) | writers

    def _note_next_writer(
        self, entry: int, site: WriteSite, rank: int, key: bytes, checksum: int
    ) -> Collision | None:
        """Note that a rank writes to a key that has an `entry`. Return the collision, if any."""
        lowest_rank, earlier_rank = entry & _MASK, (entry >> _RANK_SHIFT) & _MASK
        if earlier_rank == rank:
            return None
        earlier_site = self._sites.all[(entry >> _SITE_SHIFT) & _MASK]
        if rank != lowest_rank:
            higher_rank = max(rank, lowest_rank)  # any job that has this rank shares the key
            site.shared_from = min(site.shared_from, higher_rank)
            earlier_site.shared_from = min(earlier_site.shared_from, higher_rank)
        earlier_checksum = entry >> _CHECKSUM_SHIFT
        if earlier_checksum in (checksum, _DELETED):  # no value is lost
            return None
        return Collision(key.decode("latin-1"), (earlier_site, site), (earlier_rank, rank))

    def _compare_set(
        self, site: WriteSite, rank: int, key: bytes, value: bytes, has_won: bool
    ) -> None:
        """A win is a write. A loss counts as a collision unless the rank wins a later attempt."""
        if has_won:
            self._write(site, rank, key, crc32(value))
            # This may be a retry with the next free key, so drop losses at this site or pattern.
            if rank in self._lost_claims:
                self._lost_claims[rank] = [
                    lost
                    for lost in self._lost_claims[rank]
                    if lost.sites[1] is not site and pattern_in(lost) != pattern_of(key)
                ]
        elif (entry := self._keys.get(key)) is not None:
            lost = self._note_next_writer(entry, site, rank, key, crc32(value))
            self._keys[key] = entry & ~_MASK | min(rank, entry & _MASK)  # update the lowest writer
            is_election = site.shared_from <= MAX_SHARDS  # its losers are meant to lose
            if lost is not None and not is_election and lost not in self._lost_claims[rank]:
                self._lost_claims[rank].append(lost)

    def _keep_example(self, collision: Collision) -> None:
        """Keep the example with the lowest ranks, which the smallest job would show."""
        earlier, later = collision.sites
        examples = self._examples[earlier.index, later.index]
        pattern = pattern_in(collision)
        known = examples.get(pattern)
        if known is None and len(examples) >= _MAX_PATTERNS:
            return
        if known is None or max(collision.ranks) < max(known.ranks):
            examples[pattern] = collision

    def collisions(self, has_finished: bool) -> list[Collision]:
        """Return the examples. Until a run has finished, a rank may still make up for a loss."""
        if has_finished:
            for claims in self._lost_claims.values():
                for lost in claims:
                    self._keep_example(lost)
        return [example for examples in self._examples.values() for example in examples.values()]


def pattern_in(collision: Collision) -> bytes:
    """Return the pattern of a collision's key."""
    return pattern_of(collision.key.encode("latin-1"))
