"""The known bottlenecks and their remedies. There are only data and lookups here."""

from collections.abc import Sequence
from typing import NamedTuple

from emucoll.collectives.schedule import both_ways
from emucoll.formation.base import Formation
from emucoll.harness.results.program import ProgramCall
from emucoll.plans.local import RING_CHECK_BITMAP
from emucoll.plans.steps import Gather, Plan
from emucoll.programs.program import PROGRAM
from emucoll.servers.store_state import TOLD_KEYS

MERGED_GATHERS = "AllGathers"
"""The name for all AllGathers of a plan together, where it has several."""


def gather_phase_names(plan: Plan) -> dict[str, str]:
    """Map the phase of each of the plan's AllGathers to the one name under which a profile reports
    them together. Empty if there is only one, which keeps its own name.
    """
    phases = [gather.phase for gather in plan.gathers]
    return dict.fromkeys(phases, MERGED_GATHERS) if len(phases) > 1 else {}


class Bottleneck(NamedTuple):
    """A known bottleneck, and what avoids it."""

    name: str
    fix: str


STAGGER = Bottleneck("fixed stagger", "a stagger by rate (NCCL 2.23 and later), or several roots")
STAGGER_BY_RATE = Bottleneck("stagger by rate", "a higher NCCL_UID_STAGGER_RATE, or more roots")
ONE_ROOT = Bottleneck(
    "one root serves everybody in turn",
    "several roots (+multiroot), or a ring through a TCPStore (ncclx)",
)
COLLECTING_ROOT = ONE_ROOT._replace(fix=f"eager forwarding (NCCL 2.23 and later), {ONE_ROOT.fix}")
SEVERAL_ROOTS = Bottleneck(
    "a root serves its ranks in turn", "fewer ranks a root, or a ring through a TCPStore (ncclx)"
)
STORE = Bottleneck(
    "one store serves everybody", "a key per neighbour, multi-get, an event loop in C++"
)
SCANNED_STORE = Bottleneck(
    "one store serves everybody, each the longer the more there are",
    "a hash map where it looks through all of them, an event loop",
)
HOT_KEY = Bottleneck(
    "one key of the store is read by all", "a key per neighbour, multi-get, or fewer readers"
)
MANY_KEYS = Bottleneck(
    "many keys of the store are read by all", "an AllGather between the ranks, or fewer readers"
)
POLLED_KEY = Bottleneck(
    "one key of the store is asked for again and again", "WAIT, which is answered when it is time"
)
RING_CHECK = Bottleneck(
    "ring check by nested loops", "a bitmap (nccl #1789; nccl-2.28.9 and ncclx)"
)
PAIRWISE_LOOP = Bottleneck("a loop over pairs of ranks", "a hash, or one pass (nccl #1789)")
BACKLOG = Bottleneck(
    "a connect storm overflows a backlog",
    "a larger somaxconn, retries with jitter, a ping after connecting",
)
LATE_RANK = Bottleneck("one rank is late", "a deadline, and an error that reaches its neighbours")
CONNECTIONS = Bottleneck("connections grow with the ranks", "keep them, or connect when needed")
MEMORY = Bottleneck(
    "each rank keeps what grows with the ranks", "trim the record, share what is alike"
)
ONE_RANK_COMPUTES = Bottleneck(
    "one rank computes for all", "dividing the work among ranks, or doing less for each"
)
RETRIES = Bottleneck(
    "ranks try again and again", "waiting for a key instead of polling, or add instead of a race"
)
STORE_OF_PROGRAM = STORE._replace(fix="fewer requests of each rank, or one client for each host")
SUPERLINEAR_TRAFFIC = {
    "requests": Bottleneck(
        "each rank's requests grow with the ranks",
        "a counter and one key to wait for, or one multi_get in place of many gets",
    ),
    "bytes": Bottleneck(
        "each rank's bytes grow with the ranks", "sending each rank only the part that it needs"
    ),
    "connections": CONNECTIONS._replace(fix="a ring or a tree, or connecting when needed"),
}

FEWER_MESSAGES = (
    "fewer messages that wait for each other, fewer peers, or fewer bytes from one rank"
)
"""What avoids the bottleneck of an AllGather that is a coroutine."""
BOTH_WAYS = "both ways round (NCCL 2.28.7 and later)"
FEWER_RINGS = "fewer of them"
WITHOUT_SIZES = "without the sizes"
"""The three things that may avoid the bottleneck of ring AllGathers."""

STEEP_EXPONENT = 1.5
"""The exponent of CPU over ranks above which a loop within a loop is likely."""
_BY_PHASE = {
    "bootstrap.delay": STAGGER,
    "allgathers.ring_check": RING_CHECK,
    "rest.same_process": PAIRWISE_LOOP,
    "allgathers.duplicate_gpu": PAIRWISE_LOOP,
}
"""The bottlenecks by the phase in which they appear."""
_BY_ENTITY = {"root": ONE_ROOT, "store": STORE}
_BY_RESOURCE = {"connections": CONNECTIONS, "memory": MEMORY}


def ring_bottleneck(gathers: Sequence[Gather], n: int) -> Bottleneck:
    """Return the bottleneck of ring AllGathers at `n` ranks, with the remedies that these
    AllGathers do not use yet. The first takes longest; if it is a coroutine, it is named instead.
    """
    if gathers and gathers[0].is_coroutine:
        return Bottleneck(f"the messages of {gathers[0].schedule.name}", FEWER_MESSAGES)
    schedules = [gather.formulas for gather in gathers if not gather.is_coroutine]
    fixes = [FEWER_RINGS]
    if not all(both_ways(schedule, n, schedule.rounds(n)) for schedule in schedules):
        fixes.insert(0, BOTH_WAYS)
    if any(schedule.frames == "sized" for schedule in schedules):  # a size precedes each block
        fixes.append(WITHOUT_SIZES)
    return Bottleneck("the step chain of ring AllGathers", ", ".join(fixes))


MIN_POLLS_PER_RANK = 3.0
"""The requests for one key, per rank, from which on the key counts as polled."""


def bottleneck_of_keys(requests: Sequence[int], nranks: int) -> Bottleneck | None:
    """Classify a store's load from the number of requests for each of its hottest keys, the hottest
    first. The store reports at most TOLD_KEYS keys. Returns None if no key was read by all ranks.
    """
    # The rank that wrote a key need not read it.
    readers = nranks - 1
    read_by_all = [count for count in requests if count >= readers] if readers > 0 else []
    if not read_by_all:
        return None
    if read_by_all[0] >= MIN_POLLS_PER_RANK * nranks:
        return POLLED_KEY
    # If every key that the store can report was read by all, there are probably more of them.
    return MANY_KEYS if len(read_by_all) >= TOLD_KEYS else HOT_KEY


def bottleneck_of_line(
    call: ProgramCall, resource: str, is_superlinear: bool, entity: str
) -> Bottleneck | None:
    """Classify a count of a program's line, whose time is mostly that of `entity`."""
    if 2 * call.retries > call.calls:
        return RETRIES
    if is_superlinear:
        return SUPERLINEAR_TRAFFIC[resource]
    return STORE_OF_PROGRAM if entity == "store" else None


class BottleneckQuery(NamedTuple):
    """The finding for which a bottleneck is looked up."""

    entity: str
    phase: str
    resource: str
    activity: str | None = None
    """What the critical path spends the time on, such as "cpu" or "syn-retry"."""
    min_exponent: float = 0.0
    """The lower bound of the exponent with which it grows."""


def find_bottleneck(query: BottleneckQuery, plan: Plan, nroots: int) -> Bottleneck | None:
    """Return the bottleneck behind a finding; None where none is known.

    Remedies that the plan, with its `nroots` roots, already uses are not advised.
    """
    if query.activity == "syn-retry":  # a listener's accept queue was full
        return BACKLOG
    if query.entity not in ("rank", "root", "store"):  # it names a straggler, as "rank 7"
        return ONE_RANK_COMPUTES if (query.phase, query.resource) == (PROGRAM, "cpu") else LATE_RANK
    # Look up the general bottleneck, then refine it by what the plan already does.
    bottleneck = _BY_RESOURCE.get(query.resource) or _BY_PHASE.get(query.phase)
    bottleneck = bottleneck or _BY_ENTITY.get(query.entity)
    if bottleneck is STAGGER and _staggers_by_rate(plan.formation):
        return STAGGER_BY_RATE
    if bottleneck is ONE_ROOT and nroots > 1:
        return SEVERAL_ROOTS
    # A root that "collects" answers no rank before all have checked in.
    if bottleneck is ONE_ROOT and plan.formation.check_in.collects:
        return COLLECTING_ROOT
    # CPU that grows this steeply suggests a loop within a loop.
    is_steep = query.resource == "cpu" and query.min_exponent > STEEP_EXPONENT
    if bottleneck is STORE and is_steep:
        return SCANNED_STORE
    if bottleneck is None and is_steep and query.entity == "rank":
        return PAIRWISE_LOOP
    loops = {loop.phase: loop.work for loop in plan.locals}
    if bottleneck is RING_CHECK and loops.get(query.phase) is RING_CHECK_BITMAP:
        return None  # the bitmap is the remedy, and the plan has it
    return bottleneck


def _staggers_by_rate(formation: Formation) -> bool:
    """Return whether the delay before a rank's check-in depends on NCCL_UID_STAGGER_RATE."""
    rank, nranks, threshold = 1, 1 << 20, 1  # far above the threshold, so that the rank staggers
    slow_s, fast_s = (formation.stagger_s(rank, nranks, threshold, rate) for rate in (1.0, 2.0))
    return slow_s != fast_s
