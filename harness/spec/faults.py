"""The faults of `emucoll run --inject`: one class for each kind.

A spec stores a fault by its target: `RankFault`, `ServerKill`, `WorkerKill`, `HostFault`,
`LinkFault` or `Outage`. These classes define the JSON. Where a target can have several kinds of
fault, each kind is a subclass that narrows the target's fields and adds none.

To add a kind, write such a subclass and add its word to the target's `what`. The parser, its error
messages and the help find it by themselves. Then let it act where `spec.faults(NewKind)` is read.
"""

# Methods that override those of `Fault` are documented there.
# ruff: noqa: D102

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, ClassVar, Literal, TypeAlias, get_args

import msgspec

from emucoll.errors import UsageError
from emucoll.hosts import HostMap
from emucoll.programs.calls import RETURN, SLEEP
from emucoll.sim.faults import Link
from emucoll.spans import NO_PEER, PEER_ALL, PEER_STORE

STORE_HOST = -1
"""The number of the host on which the store runs in virtual time."""
_MAX_SLOW_FACTOR = 1_000_000

RANK = r"rank=(?P<rank>\d{1,9})"
_HOST = r"host=(?P<host>\d{1,9})"
_HOST_RANGE = r"store|\d{1,9}(?:-\d{1,9})?"
_LINK = rf"link=(?P<hosts>{_HOST_RANGE})/(?P<others>{_HOST_RANGE})"

_TIME = r"(?P<at_s>[^a-z_,:#][^,:#]*)"
_CALL = r"(?P<call>[a-z_]+|(?:[a-z-]+:)?[\w./-]+:\d{1,9})(?:#(?P<nth>\d{1,9}))?"
BACK = r"(?:\s*,\s*back=(?P<back_s>.+))?"
_OPERATIONS = (
    *("set", "get", "add", "compare_set", "check", "wait", "barrier", "append", "delete_key"),
    *("multi_get", "multi_set", "num_keys", "list_keys", "queue_push", "queue_pop", "queue_len"),
    *("connect", "read", "write", RETURN),
)
"""The calls of a program before which a fault can strike."""
FILE_OPERATIONS = ("open", "write", "half-write", "rename", "remove", "mkdir", "link")
"""These are named together with their line, as in `rename:mine.py:17`."""

_Positive: TypeAlias = Annotated[float, msgspec.Meta(gt=0)]
HostRange: TypeAlias = tuple[int, int]
"""The first and the last host on one side of a link."""


class Fault(msgspec.Struct, frozen=True, kw_only=True, tag_field="target"):
    """What every kind of fault declares. `str(fault)` is the text that `--inject` takes."""

    pattern: ClassVar[str]
    """The syntax, as a regular expression with a named group for each field."""
    form: ClassVar[str]
    """The syntax as error messages show it."""
    help_form: ClassVar[str | None] = None
    """The syntax as the help shows it, if that differs from `form`."""
    examples: ClassVar[tuple[str, ...]]
    """Valid texts, of which an error suggests the nearest. `{n}` is the number that was typed."""
    worlds: ClassVar[tuple[str, ...]] = ("loopback", "virtual")
    """The values of `--world` that support the fault."""
    is_slowdown: ClassVar[bool] = False
    """True if the fault can make a run miss its deadline without stopping anything."""

    def __repr__(self) -> str:
        # Name the class that is stored, such as RankFault, and not its subclass, such as RankSlow.
        # The communicator ids in the files of --leave are a hash of the spec's repr, and must
        # depend only on what is stored.
        stored_class = next(base for base in _TARGET_CLASSES if isinstance(self, base))
        fields = (f"{name}={value!r}" for name, value in msgspec.structs.asdict(self).items())
        return f"{stored_class.__name__}({', '.join(fields)})"

    def check_values(self) -> None:
        """Raise ValueError, with what was expected, if a parsed value is out of range."""

    def targets(self) -> list[tuple[str, int]]:
        """Return the ranks, hosts or workers that the fault names, such as `[("rank", 3)]`."""
        return []

    def check(self, world: str, counts: Mapping[str, int]) -> None:
        """Raise UsageError if the fault names a rank, host or worker that the run lacks, or if it
        exists only in virtual time and `world` is real sockets ("loopback"). `counts` has the run's
        number of each: "rank", "host" and "worker".
        """
        for noun, number in self.targets():
            if not 0 <= number < counts[noun]:
                expected = f"expected 0 to {counts[noun] - 1}"
                raise UsageError(f"--inject {self}: there is no {noun} {number}, {expected}")
        if world == "loopback" and "loopback" not in self.worlds:
            raise UsageError(
                f"--inject {self}: this fault needs --world virtual, which has hosts and links. "
                "With --library, --real bootstrap runs in virtual time."
            )

    def describe(self) -> str:
        """Return a clause for the error of a run that failed by this fault: `rank 3 crashed`."""
        return f"{self} was injected"

    def affects(self, rank: int, hosts: HostMap) -> bool:
        """Return whether the fault is one of this rank or of its host."""
        targets = self.targets()
        return ("rank", rank) in targets or ("host", hosts.host_of(rank)) in targets

    def blocks(self, rank: int, peer: int, hosts: HostMap, now_s: float) -> bool:
        """Return whether at `now_s` the fault lets nothing pass between `rank` and the `peer` that
        it waits for. `peer` is a rank, or a negative constant of `emucoll.spans` such as
        PEER_STORE.
        """
        if peer == PEER_STORE:
            return self.disconnects(hosts.host_of(rank), STORE_HOST, now_s)
        peer_host = hosts.host_of(peer) if peer >= 0 else None  # negative peers are no ranks
        return self.disconnects(hosts.host_of(rank), peer_host, now_s)

    def disconnects(self, host: int, other: int | None, now_s: float) -> bool:
        """Return whether at `now_s` the fault lets nothing pass between two hosts. If `other` is
        None, return whether `host` is cut off from at least one host.
        """
        return False

    def network_rule(self, nhosts: int) -> Link | None:
        """Return the fault as a rule of the simulated network; None if it acts elsewhere."""
        return None


# -- ranks


class RankFault(Fault, frozen=True, kw_only=True, tag="rank"):
    """A fault that is injected into one rank."""

    rank: int
    what: Literal["never-start", "raise", "slow", "corrupt", "crash"]
    factor: float | None = None
    """For `slow`, how many times longer the rank's work takes."""
    at_s: float | None = None
    """For `crash`, when the rank crashes."""
    where: Literal["header", "first", "last", "forwarded"] | None = None
    """For `corrupt`, the part of the data in which a byte is flipped."""

    excludes_other_faults: ClassVar[bool] = False
    """True if the rank ends so early that no other fault of it could happen."""

    def __str__(self) -> str:
        return f"rank={self.rank}:{self.what}"

    def targets(self) -> list[tuple[str, int]]:
        return [("rank", self.rank)]

    def conflicts_with(self, other: RankFault) -> bool:
        """Return whether two faults of the same rank cannot both happen."""
        # `where` is the byte that `corrupt` flips; a rank may corrupt several different ones.
        is_same_kind = (self.what, self.where) == (other.what, other.where)
        return is_same_kind or self.excludes_other_faults or other.excludes_other_faults


class RankNeverStart(RankFault, frozen=True, kw_only=True):
    """The rank is never started."""

    what: Literal["never-start"] = "never-start"

    pattern = rf"{RANK}:never-start"
    form = "rank=R:never-start"
    examples = ("rank={n}:never-start",)
    excludes_other_faults = True


class RankRaise(RankFault, frozen=True, kw_only=True):
    """The rank raises an exception when it begins to form the ring."""

    what: Literal["raise"] = "raise"

    pattern = rf"{RANK}:raise"
    form = "rank=R:raise"
    examples = ("rank={n}:raise",)
    excludes_other_faults = True


class RankSlow(RankFault, frozen=True, kw_only=True):
    """The rank's own work takes `factor` times as long."""

    what: Literal["slow"] = "slow"
    factor: float

    pattern = rf"{RANK}:slow=(?P<factor>[^:=]+)"
    form, help_form = "rank=R:slow=FACTOR", "rank=R:slow=F"
    examples = ("rank={n}:slow=10",)
    is_slowdown = True

    def __str__(self) -> str:
        return f"rank={self.rank}:slow={repr(self.factor).removesuffix('.0')}"

    def check_values(self) -> None:
        if not 1 < self.factor <= _MAX_SLOW_FACTOR:
            raise ValueError(
                f"expected a factor above 1 and up to {_MAX_SLOW_FACTOR}, as in slow=10"
            )

    def describe(self) -> str:
        return f"rank {self.rank} is {self.factor:,.10g} times as slow as others"


class RankCorrupt(RankFault, frozen=True, kw_only=True):
    """One byte that the rank sends in the last AllGather is flipped."""

    what: Literal["corrupt"] = "corrupt"
    where: Literal["header", "first", "last", "forwarded"]

    pattern = rf"{RANK}:corrupt=(?P<where>header|first|last|forwarded)"
    form = "rank=R:corrupt=header|first|last|forwarded"
    examples = tuple(f"rank={{n}}:corrupt={at}" for at in ("header", "first", "last", "forwarded"))

    def __str__(self) -> str:
        return f"rank={self.rank}:corrupt={self.where}"


class RankCrash(RankFault, frozen=True, kw_only=True):
    """The rank's process ends at `at_s`, and the kernel resets its connections."""

    what: Literal["crash"] = "crash"
    at_s: float

    pattern = rf"{RANK}:crash@{_TIME}"
    form = "rank=R:crash@T"
    examples = ("rank={n}:crash@5s",)
    worlds = ("virtual",)

    def __str__(self) -> str:
        return f"rank={self.rank}:crash@{self.at_s:g}s"

    def describe(self) -> str:
        return f"rank {self.rank} crashed"

    def blocks(self, rank: int, peer: int, hosts: HostMap, now_s: float) -> bool:
        return self.at_s <= now_s and self.rank in (rank, peer)


# -- processes


class ServerKill(Fault, frozen=True, kw_only=True, tag="server"):
    """The root or the store is killed when half of the ranks have checked in."""

    server: Literal["root", "store"]

    pattern = r"(?P<server>root|store):kill"
    form = "root:kill, store:kill"
    examples = ("root:kill", "store:kill")
    worlds = ("loopback",)

    def __str__(self) -> str:
        return f"{self.server}:kill"


class WorkerKill(Fault, frozen=True, kw_only=True, tag="worker"):
    """One worker is killed when its first block arrives."""

    worker: int

    pattern = r"worker=(?P<worker>\d{1,9}):kill"
    form, help_form = "worker=W:kill", "worker=K:kill"
    examples = ("worker={n}:kill",)
    worlds = ("loopback",)

    def __str__(self) -> str:
        return f"worker={self.worker}:kill"

    def targets(self) -> list[tuple[str, int]]:
        return [("worker", self.worker)]


# -- hosts


class HostFault(Fault, frozen=True, kw_only=True, tag="host"):
    """A fault that is injected into one host of a simulated cluster."""

    host: int
    what: Literal["slow", "dead"]
    factor: float | None = None
    """For `slow`, how many times longer the host's work takes."""
    at_s: float | None = None
    """For `dead`, when the host stops answering."""

    worlds = ("virtual",)

    def __str__(self) -> str:
        return f"host={self.host}:{self.what}"

    def targets(self) -> list[tuple[str, int]]:
        return [("host", self.host)]


class HostSlow(HostFault, frozen=True, kw_only=True):
    """The work of all ranks on the host takes `factor` times as long."""

    what: Literal["slow"] = "slow"
    factor: float

    pattern = rf"{_HOST}:slow=(?P<factor>[^:=]+)"
    form = "host=H:slow=FACTOR"
    examples = ("host={n}:slow=10",)
    is_slowdown = True

    def __str__(self) -> str:
        return f"host={self.host}:slow={self.factor:g}"

    def check_values(self) -> None:
        if not 1 < self.factor <= _MAX_SLOW_FACTOR:
            raise ValueError("expected a factor above 1, as in slow=10")

    def describe(self) -> str:
        return f"host {self.host} is {self.factor:,.10g} times as slow as others"


class HostDead(HostFault, frozen=True, kw_only=True):
    """From `at_s` on, nothing reaches or leaves the host, and its peers get no error."""

    what: Literal["dead"] = "dead"
    at_s: float

    pattern = rf"{_HOST}:dead@(?P<at_s>.+)"
    form = "host=H:dead@T"
    examples = ("host={n}:dead@5s",)

    def __str__(self) -> str:
        return f"host={self.host}:dead@{self.at_s:g}s"

    def disconnects(self, host: int, other: int | None, now_s: float) -> bool:
        # Ranks on the dead host still reach each other.
        return self.at_s <= now_s and host != other and self.host in (host, other)

    def network_rule(self, nhosts: int) -> Link:
        """Return a rule of the simulated network that cuts this host off from all others."""
        dead_host = range(self.host, self.host + 1)
        all_hosts = range(STORE_HOST, nhosts)  # the store's host is number -1
        return Link(dead_host, all_hosts, cut_from_s=self.at_s)


# -- links


class LinkFault(Fault, frozen=True, kw_only=True, tag="link"):
    """A fault of the network between two ranges of hosts. It applies in both directions."""

    hosts: HostRange
    """The first and the last host on one side."""
    others: HostRange
    """The first and the last host on the other side. On either side, -1 means the host of the
    store.
    """
    delay_s: float = 0.0
    """The delay that is added to each message."""
    loss: float = 0.0
    """The probability that a packet is lost."""
    cut_from_s: float | None = None
    """When the link is cut."""
    cut_to_s: float | None = None
    """When the link works again."""

    worlds = ("virtual",)

    def __str__(self) -> str:
        return f"link={_format_host_range(self.hosts)}/{_format_host_range(self.others)}"

    def targets(self) -> list[tuple[str, int]]:
        return [("host", host) for host in (*self.hosts, *self.others) if host != STORE_HOST]

    def describe(self) -> str:
        if self.hosts == self.others:
            return f"the network between {_name_hosts(self.hosts)}"
        return f"the link between {_name_hosts(self.hosts)} and {_name_hosts(self.others)}"

    def affects(self, rank: int, hosts: HostMap) -> bool:
        return False  # neither side of a link is to blame

    def blocks(self, rank: int, peer: int, hosts: HostMap, now_s: float) -> bool:
        # A link can be blamed only if the rank waits for one certain peer.
        has_one_peer = peer not in (NO_PEER, PEER_ALL)
        return has_one_peer and super().blocks(rank, peer, hosts, now_s)

    def disconnects(self, host: int, other: int | None, now_s: float) -> bool:
        link = self.network_rule()
        if not link.is_cut(now_s):
            return False
        if other is None:  # any other host will do, so it is enough to be on one side of the link
            return host in (*link.hosts, *link.others)
        return link.joins(host, other)

    def network_rule(self, nhosts: int = 0) -> Link:
        """Return the fault as a rule of the simulated network. A link names the hosts of both its
        sides, so it does not need `nhosts`.
        """
        hosts, others = (range(first, last + 1) for first, last in (self.hosts, self.others))
        return Link(hosts, others, self.delay_s, self.loss, self.cut_from_s, self.cut_to_s)


class LinkDelay(LinkFault, frozen=True, kw_only=True):
    """Every packet takes `delay_s` longer."""

    delay_s: _Positive

    pattern = rf"{_LINK}:delay=(?P<delay_s>.+)"
    form = "link=A-B/C-D:delay=T"
    examples = ("link={n}/8-15:delay=1ms",)
    is_slowdown = True

    def __str__(self) -> str:
        return f"{super().__str__()}:delay={self.delay_s:g}s"

    def check_values(self) -> None:
        if not self.delay_s:
            raise ValueError("expected a delay above 0, as in delay=1ms")

    def describe(self) -> str:
        return f"{super().describe()} adds a delay of {self.delay_s:g} s"


class LinkLoss(LinkFault, frozen=True, kw_only=True):
    """The share `loss` of all packets is lost, and TCP sends them again."""

    loss: _Positive

    pattern = rf"{_LINK}:loss=(?P<loss>[^:=]+)"
    form = "link=A-B/C-D:loss=SHARE"
    examples = ("link={n}/8-15:loss=0.01",)
    is_slowdown = True

    def __str__(self) -> str:
        return f"{super().__str__()}:loss={self.loss:g}"

    def check_values(self) -> None:
        if not 0 < self.loss < 1:
            raise ValueError("expected a share between 0 and 1. To lose all messages, use cut@T.")

    def describe(self) -> str:
        return f"{super().describe()} loses {self.loss:.0%} of all messages"


class LinkCut(LinkFault, frozen=True, kw_only=True):
    """Nothing passes from `cut_from_s` until `cut_to_s`, or for good if that is None."""

    cut_from_s: float

    pattern = rf"{_LINK}:cut@(?P<cut_from_s>[^-]+)(?:-(?P<cut_to_s>.+))?"
    form = "link=A-B/C-D:cut@T or cut@T-T (hosts, or store)"
    examples = ("link={n}/8-15:cut@2s-9s",)

    def __str__(self) -> str:
        end = "" if self.cut_to_s is None else f"-{self.cut_to_s:g}s"
        return f"{super().__str__()}:cut@{self.cut_from_s:g}s{end}"

    def check_values(self) -> None:
        if self.cut_to_s is not None and self.cut_to_s <= self.cut_from_s:
            raise ValueError("the cut ends before it begins")

    def describe(self) -> str:
        return f"{super().describe()} is cut"


# -- the processes of a program


class Outage(Fault, frozen=True, kw_only=True, tag="outage"):
    """A rank of a program, or its store, crashes or pauses, and may come back."""

    rank: int | None = None
    """The rank that is struck. It is None for the store."""
    what: Literal["crash", "pause", "term", "dead", "lost-reply"]
    """`term` is SIGTERM, and `dead` is the silent death of the rank's host."""
    at_s: float | None = None
    """When the fault strikes, unless it waits for a call."""
    call: str | None = None
    """The call before which the fault strikes: an operation such as `set`, `file.py:line`,
    `rename:file.py:line` for a change to a file, or `return` for the end of the program.
    """
    nth: int = 1
    """Which of these calls it is. The calls of a rank are counted over all its restarts."""
    caller: int | None = None
    """For a fault of the store, the rank that makes the call."""
    back_s: float | None = None
    """The time after which the process is restarted or resumes. It is None if it never does."""

    worlds = ("virtual",)

    def __str__(self) -> str:
        target = "store" if self.rank is None else f"rank={self.rank}"
        when = f"{self.at_s or 0:g}s"
        if self.call is not None:
            caller = "" if self.caller is None else f"rank={self.caller}:"
            when = f"{caller}{self.call}" + (f"#{self.nth}" if self.nth > 1 else "")
        back = "" if self.back_s is None else f",back={self.back_s:g}s"
        return f"{target}:{self.what}@{when}{back}"

    @property
    def local_operation(self) -> str | None:
        """The `rename` of a call such as `rename:mine.py:17`."""
        parts = (self.call or "").split(":")
        return parts[0] if len(parts) == 3 else None

    @property
    def is_for_good(self) -> bool:
        """Whether the process ends and does not come back."""
        return self.back_s is None and self.what != "lost-reply"

    @property
    def calling_rank(self) -> int | None:
        """The rank whose call the fault waits for; None if it strikes at a time."""
        if self.call is None:
            return None
        return self.caller if self.rank is None else self.rank

    def targets(self) -> list[tuple[str, int]]:
        return [("rank", rank) for rank in (self.rank, self.caller) if rank is not None]

    def check_values(self) -> None:
        if self.what == "pause" and not self.back_s:
            raise ValueError("a pause needs its length, as in pause@5s,back=10s")
        if self.what in ("dead", "lost-reply") and self.back_s is not None:
            raise ValueError(f"{self.what} takes no time after which the rank is back")
        if self.what == "lost-reply" and self.call is None:
            raise ValueError("expected a call of the store, as in lost-reply@add")
        if self.local_operation not in (None, SLEEP, *FILE_OPERATIONS):
            raise ValueError(f"the operations on files are {', '.join(FILE_OPERATIONS)}")
        if self.nth < 1:
            raise ValueError("calls are counted from 1")
        if self.call is not None and ":" not in self.call and self.call not in _OPERATIONS:
            raise ValueError(
                "expected a time such as 5s, a line such as mine.py:17, a change to a file such as "
                f"rename:mine.py:17, or one of the calls {', '.join(_OPERATIONS)}"
            )

    def describe(self) -> str:
        subject = "the store" if self.rank is None else f"rank {self.rank}"
        if self.what == "dead":
            return f"the host of {subject} died silently"
        if self.what == "lost-reply":
            return f"{subject} lost the store's reply and its connection"
        ending = "got SIGTERM" if self.what == "term" else "crashed"
        if self.back_s is None:
            return f"{subject} {ending}"
        if self.what == "pause":
            return f"{subject} paused for {self.back_s:g} s"
        since = "after its exit" if self.what == "term" else "later"
        return f"{subject} {ending} and was restarted {self.back_s:g} s {since}"


class RankOutage(Outage, frozen=True, kw_only=True):
    """All threads of the rank stop. After a crash, it comes back as a new process."""

    rank: int

    pattern = rf"{RANK}:(?P<what>crash|pause|term|dead|lost-reply)@(?:{_TIME}|{_CALL}){BACK}"
    form = "rank=R:crash|pause|term|dead|lost-reply@T|CALL[,back=T]"
    examples = (
        *("rank={n}:crash@5s,back=1s", "rank={n}:pause@5s,back=10s"),
        *("rank={n}:crash@mine.py:17#2", "rank={n}:pause@set,back=10s"),
        *("rank={n}:term@5s", "rank={n}:lost-reply@add"),
    )


class StoreOutage(Outage, frozen=True, kw_only=True):
    """The store stops. After a crash, it comes back without its keys."""

    rank: None = None

    pattern = rf"store:(?P<what>crash|pause)@(?:{_TIME}|rank=(?P<caller>\d{{1,9}}):{_CALL}){BACK}"
    form = "store:crash|pause@T|rank=R:CALL[,back=T]"
    examples = ("store:crash@5s,back=1s", "store:pause@rank={n}:mine.py:17,back=10s")


def _format_host_range(hosts: HostRange) -> str:
    first, last = hosts
    if first == STORE_HOST:
        return "store"
    return str(first) if first == last else f"{first}-{last}"


def _name_hosts(hosts: HostRange) -> str:
    """Return `the store`, `host 1`, `hosts 1 and 2` or `hosts 1 to 8`."""
    first, last = hosts
    if first == last:
        return "the store" if first == STORE_HOST else f"host {first}"
    return f"hosts {first} {'and' if last == first + 1 else 'to'} {last}"


# -- all kinds

Injection: TypeAlias = RankFault | ServerKill | WorkerKill | HostFault | LinkFault | Outage
"""A fault as a spec stores it."""
_TARGET_CLASSES: tuple[type[Injection], ...] = get_args(Injection)
KINDS = [kind for target in _TARGET_CLASSES for kind in target.__subclasses__() or [target]]
"""Every kind of fault, in the order in which messages list them."""
HELP_FORMS = ", ".join(kind.help_form or kind.form for kind in KINDS if "loopback" in kind.worlds)
"""The faults that the help of `--inject` lists."""


def as_kind(fault: Injection) -> Injection:
    """Return a decoded fault as an instance of the right subclass, such as RankSlow for a RankFault
    whose `what` is "slow". That is the first subclass whose field types it fits. A fault that fits
    none, such as one from a newer release, is returned unchanged.
    """
    for kind in type(fault).__subclasses__():
        with suppress(msgspec.ValidationError):
            return msgspec.convert(msgspec.structs.asdict(fault), kind)
    return fault
