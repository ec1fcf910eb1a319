"""The known bottlenecks and their remedies. There are only data and lookups here."""

from collections.abc import Sequence
from typing import NamedTuple

from emucoll.collectives.schedule import both_ways
from emucoll.formation.base import Formation
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.profile.phases import MERGED_GATHERS, GroupPhase
from emucoll.harness.spec.group_members import first_uneven_kind
from emucoll.harness.spec.job_settings import WITHOUT_GLOO, members_only_setting
from emucoll.harness.spec.run import Spec
from emucoll.plans.local import RING_CHECK_BITMAP
from emucoll.plans.steps import Gather, Plan
from emucoll.programs.program import PROGRAM
from emucoll.servers.store_state import REPORTED_KEYS


def gather_phase_names(plan: Plan) -> dict[str, str]:
    """Map the phase of each of the plan's AllGathers to the one name under which a profile reports
    them together. Empty if there is only one, which keeps its own name.
    """
    phases = [gather.phase for gather in plan.gathers]
    return dict.fromkeys(phases, MERGED_GATHERS) if len(phases) > 1 else {}


class Bottleneck(NamedTuple):
    """Why a known bottleneck arises, and what to do about it."""

    cause: str
    fix: str


_MORE_ROOTS = (
    "several roots, with TORCH_NCCL_RANKS_PER_ROOT or ncclCommInitRankScalable (add +multiroot to "
    "the plan)"
)
STAGGER = Bottleneck(
    "Each rank sleeps before it checks in with the root, and higher ranks sleep longer.",
    "Use NCCL 2.23 or later, whose sleep is shorter.",
)
STAGGER_BY_RATE = STAGGER._replace(
    fix="Raise NCCL_UID_STAGGER_RATE, or use more roots (TORCH_NCCL_RANKS_PER_ROOT in PyTorch)."
)
ONE_ROOT = Bottleneck(
    "A single root serves all ranks, one after another.",
    f"Use {_MORE_ROOTS}, or form the ring through a store as NCCLX does.",
)
COLLECTING_ROOT = Bottleneck(
    f"{ONE_ROOT.cause} It answers only when all of them have checked in.",
    f"Use NCCL 2.23 or later, whose root answers early. It can also have {_MORE_ROOTS}.",
)
SEVERAL_ROOTS = Bottleneck(
    "Each root serves its ranks one after another.",
    "Use more roots (TORCH_NCCL_RANKS_PER_ROOT in PyTorch), or form the ring through a store as "
    "NCCLX does.",
)
STORE = Bottleneck(
    "A single store serves all ranks, one request after another.",
    "Let each rank read only its neighbour's key, fetch several keys with one request, or use a "
    "store with an event loop in C++.",
)
SCANNED_STORE = Bottleneck(
    "The store needs more time for each request when it has more clients.",
    "Use a hash map where the store scans all of its clients, and use an event loop.",
)
HOT_KEY = Bottleneck(
    "All ranks read the same key of the store.",
    "Let each rank read only its neighbour's key, fetch several keys with one request, or let "
    "fewer ranks read the key.",
)
MANY_KEYS = Bottleneck(
    "Every rank reads many keys of the store.",
    "Exchange the data with an AllGather, or let fewer ranks read it.",
)
POLLED_KEY = Bottleneck(
    "The ranks poll one key of the store.",
    "Use the store's wait request, which is answered as soon as the key is set.",
)
RING_CHECK = Bottleneck(
    "Each rank verifies its rings with two nested loops over all ranks.",
    "Use a bitmap for that check, as NCCLX and NCCL from 2.28.7 on do (see nccl #1789).",
)
PAIRWISE_LOOP = Bottleneck(
    "The growth suggests a loop over all pairs of ranks.",
    "Replace the loop with a hash table or a single pass.",
)
BACKLOG = Bottleneck(
    "So many ranks connect at once that an accept queue overflows.",
    "Raise net.core.somaxconn. NCCL's listeners take at most 16,384 connections even then, so let "
    "fewer ranks connect to one of them at once.",
)
LATE_RANK = Bottleneck(
    "One rank is late, and the others wait for it.",
    "Set a deadline, and report the error to that rank's neighbours.",
)
LATE_START = Bottleneck(
    "The ranks start at different times (--start-skew), and all of them wait for the last one.",
    "Start the ranks closer together, for example by pulling the container image beforehand.",
)
CONNECTIONS = Bottleneck(
    "Each rank opens more connections as the job grows.",
    "Reuse connections, or open each one only when it is needed.",
)
MEMORY = Bottleneck(
    "Each rank keeps more data as the job grows.",
    "Make the records smaller, and share the data that is the same for many ranks.",
)
RING_STEPS = "A ring AllGather needs more steps for more ranks, and each step waits for the last."

# Bottlenecks of programs.
ONE_RANK_COMPUTES = Bottleneck(
    "One rank does work for all others.",
    "Divide that work among the ranks, or do less of it per rank.",
)
RETRIES = Bottleneck(
    "Most of these calls are retries.",
    "Wait for a key instead of polling it, and use add where ranks race to update a key.",
)
STORE_OF_PROGRAM = STORE._replace(
    fix="Send fewer requests from each rank, or let one rank per host use the store."
)
SUPERLINEAR_TRAFFIC = {
    "requests": Bottleneck(
        "Each rank that comes here sends more requests as the job grows.",
        "Replace many calls of get with one multi_get. For a barrier, count the ranks with add, "
        "and wait for a single key.",
    ),
    "bytes": Bottleneck(
        "Each rank that comes here transfers more bytes as the job grows.",
        "Send each rank only the part that it needs.",
    ),
    "connections": CONNECTIONS._replace(
        fix="Connect the ranks in a ring or a tree, or open each connection only when it is needed."
    ),
}

# Bottlenecks of process groups. The remedies are those that `emucoll project` advises.
GLOO_ADDRESSES = Bottleneck(
    "Each member of a gloo group reads the addresses of all members from the store, which serves "
    "one request after another.",
    f"To leave these groups out, {WITHOUT_GLOO}. To profile that, add gloo=0 to the layout.",
)
GLOO_MESH = GLOO_ADDRESSES._replace(
    cause="Each member of a gloo group connects to all other members, one at a time."
)
GROUP_COMMUNICATORS = Bottleneck(
    "Each group initializes a communicator of its own.",
    "Use one group where several have the same ranks, and do not create groups that the job never "
    "uses.",
)
GROUP_CALLS = "Every rank calls new_group for every group, even if it is not a member."
GROUP_BARRIER = Bottleneck(
    "A barrier through the store follows each call of new_group.",
    "Use PyTorch 2.1 or later, and do not set TORCH_DIST_INIT_BARRIER.",
)
GROUP_COLORS = Bottleneck(
    "Each split begins with an AllGather of all ranks, however small its groups are.",
    "Create new groups instead of splitting. To profile that, use --group-init new_group or new.",
)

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
        return Bottleneck(
            f"The time goes into the messages of the AllGather {gathers[0].schedule.name}.",
            "Use fewer messages that wait for each other, fewer peers, or fewer bytes from any one "
            "rank.",
        )
    schedules = [gather.formulas for gather in gathers if not gather.is_coroutine]
    fixes = ["Run fewer AllGathers."]
    # Both directions alone are slower than one, as long as a size precedes each block.
    if not all(both_ways(schedule, n, schedule.rounds(n)) for schedule in schedules):
        fixes.insert(0, "Send in both directions and leave out each block's size, as NCCLX did.")
    elif any(schedule.frames == "sized" for schedule in schedules):
        fixes.append("Do not send each block's size as a separate message.")
    return Bottleneck(RING_STEPS, " ".join(fixes))


def bottleneck_of_groups(phase: GroupPhase, spec: Spec) -> Bottleneck | None:
    """Return the bottleneck behind a phase of the spec's process groups; None if none is known."""
    if phase.part == "calls":
        return _bottleneck_of_calls(spec) if spec.group_callers == "all" else None
    gloo_kinds = {kind.name for kind in spec.groups if kind.backend == "gloo"}
    return {
        "colors": GROUP_COLORS,
        # The few requests for NCCL's unique ids queue behind the many of the gloo groups.
        "store": GLOO_ADDRESSES if gloo_kinds else GROUP_COMMUNICATORS,
        "formation": GLOO_MESH if phase.kind in gloo_kinds else GROUP_COMMUNICATORS,
        "steps": GROUP_COMMUNICATORS,
        "store_barrier": GROUP_BARRIER,
    }[phase.part]


def _bottleneck_of_calls(spec: Spec) -> Bottleneck:
    if (uneven := first_uneven_kind(spec.groups, spec.nranks)) is not None:
        return Bottleneck(
            GROUP_CALLS,
            f"Create fewer groups. Letting only the members call would hang in the {uneven.name} "
            "groups, whose members have joined different numbers of groups.",
        )
    return Bottleneck(
        GROUP_CALLS,
        f"Let only a group's members call: {members_only_setting(spec)}. To profile that, add "
        "--group-callers members.",
    )


MIN_POLLS_PER_RANK = 3.0
"""The requests for one key, per rank, from which on the key counts as polled."""


def bottleneck_of_keys(requests: Sequence[int], nranks: int) -> Bottleneck | None:
    """Classify a store's load from the number of requests for each of its hottest keys, the hottest
    first. The store reports at most REPORTED_KEYS keys. Returns None if all ranks have read no
    key in common.
    """
    # The rank that wrote a key need not read it.
    readers = nranks - 1
    read_by_all = [count for count in requests if count >= readers] if readers > 0 else []
    if not read_by_all:
        return None
    if read_by_all[0] >= MIN_POLLS_PER_RANK * nranks:
        return POLLED_KEY
    # If every key that the store can report was read by all, there are probably more of them.
    return MANY_KEYS if len(read_by_all) >= REPORTED_KEYS else HOT_KEY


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
    if query.phase == START_SKEW:
        return LATE_START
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
