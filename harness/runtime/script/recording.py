"""What the real ranks of a script have done, before it is summarized or simulated."""

import math
import re
from collections import Counter, deque
from dataclasses import dataclass, field

from emucoll.harness.results.script import Overwrite
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.messages import (
    CreatedGroups,
    Elapsed,
    Finished,
    GroupKey,
    KindKey,
    Stack,
    Trust,
)


@dataclass
class Verdict:
    """The quality of one answer. A rank that starts later may still refute it."""

    trust: Trust = Trust.EXACT
    reason: str | None = None


@dataclass(slots=True)
class Meeting:
    """When the real ranks have come to one collective or message, in the cluster's time."""

    first: Elapsed | None = None
    """The arrival of the first rank that waits. It is None if none does."""
    last: Elapsed = field(default_factory=Elapsed)
    last_rank: int = 0
    timeout_s: float = math.inf
    """That of the first rank."""
    creates_communicator: bool = False

    @property
    def wait(self) -> Elapsed:
        """The longest time that a rank has waited for another."""
        if self.first is None or self.last < self.first:
            return Elapsed()
        return self.last - self.first


@dataclass(slots=True)
class Event:
    """One call of a collective, of `send` or of `recv`."""

    op: str
    stack: Stack
    group: GroupKey
    backend: str
    """`nccl` or `gloo`, also in a group that has both."""
    nbytes: int
    verdicts: list[Verdict] = field(default_factory=list)
    meetings: list[Meeting] = field(default_factory=list)
    peer: int | None = None
    busy_s: float = 0.0
    """The rank's own time since its previous collective or message."""
    connects_peers: bool = False


@dataclass
class StoreUse:
    """The requests of one type that a rank has made with one stack."""

    calls: int = 0
    keys: int = 0
    key_bytes: int = 0
    nbytes: int = 0
    trust: Trust = Trust.EXACT
    longest_wait: Elapsed = field(default_factory=Elapsed)
    timeout_s: float = math.inf
    overwrite: Overwrite | None = None


@dataclass
class RankRecording:
    """What one real rank has done."""

    why: str
    is_late: bool = False
    """True if other ranks had got replies before this one started."""
    events: dict[int, Event] = field(default_factory=dict)
    """In the order of the calls."""
    store_uses: dict[tuple[str, Stack], StoreUse] = field(default_factory=dict)
    finished: Finished | None = None
    connections: list[Event] = field(default_factory=list)
    """Its waits for the other members of a group that connects when it is created."""
    read_trust: Trust = Trust.EXACT
    """That of the least reliable answer that it has read."""
    path: Elapsed = field(default_factory=Elapsed)
    """The script's time on the longest path to the rank's latest call. That path passes from one
    rank to another where the second waits for the first.
    """


@dataclass
class Recording:
    """What all real ranks have done."""

    nranks: int
    torch_version: str
    ranks: dict[int, RankRecording] = field(default_factory=dict)
    """In the order in which they started, beginning with rank 0."""
    kinds: dict[KindKey, CreatedGroups] = field(default_factory=dict)
    """In the order of their creation. The first is the default group."""
    members: dict[GroupKey, Integers] = field(default_factory=dict)
    """The groups that have a real member."""
    kind_of: dict[GroupKey, KindKey] = field(default_factory=dict)
    is_refuted: bool = False
    """True if a rank that started later has contradicted a fitted answer."""
    lacks_witnesses: bool = False
    """True if an answer could have been calculated, but too few ranks ran to confirm that."""
    unseen_branches: list[str] = field(default_factory=list)
    """A sentence for each condition that an absent rank may take the other way."""
    attempts: int = 1
    """How often the script was started, including this time."""
    lines_with_limits: deque[str] = field(default_factory=lambda: deque(maxlen=100))
    """The latest lines of the ranks' output with an error that the namespace may have caused."""

    @property
    def has_absent_ranks(self) -> bool:
        """True if fewer ranks have run as real processes than the job has."""
        return len(self.ranks) < self.nranks

    def ranks_like(self, rank: int) -> float:
        """Return for how many ranks a real one stands. Rank 0 stands only for itself."""
        return (self.nranks - 1) / (len(self.ranks) - 1) if rank else 1

    def name_kinds(self) -> dict[KindKey, str]:
        """Return a different name for each kind of groups, which can be part of a phase's name."""
        names: dict[KindKey, str] = {}
        counts: Counter[str] = Counter()
        for kind in dict.fromkeys((*self.kinds, *self.kind_of.values())):
            name = re.sub(r"[\s.]+", "_", kind.description or "group")
            name = name.replace("default_pg", "world")
            counts[name] += 1
            names[kind] = name if counts[name] == 1 else f"{name}-{counts[name]}"
        return names

    def add_kinds(self, kinds: dict[KindKey, CreatedGroups]) -> None:
        """Keep for each kind the view of the rank that knows the most groups."""
        for key, groups in kinds.items():
            if key not in self.kinds or len(groups.sizes) > len(self.kinds[key].sizes):
                self.kinds[key] = groups

    def final_trust(self, trust: Trust) -> Trust:
        """After a refutation, any fitted answer may have been computed from the wrong one."""
        return Trust.GUESSED if self.is_refuted and trust == Trust.FITTED else trust
