"""A check that the parts of a plan fit together: that its ranks can run it, and that its phases
have distinct names.
"""

import re
from collections.abc import Iterator

from emucoll.plans.steps import RING, Barrier, Gather, Lookup, Plan, Published
from emucoll.wire.address import ADDRESS_BYTES

_PHASE_PATTERN = re.compile(r"[a-z][a-z0-9_]*\.[A-Za-z0-9_-]+", re.ASCII)
"""The form of a phase's name: TIMER.NAME."""
_RESERVED_PHASES = {
    f"bootstrap.{name}"
    for name in (
        "accept", "barrier", "connect", "create", "create_store", "delay", "get_key", "listen",
        "recv", "send", "set_key",
    )
}  # fmt: skip
"""The phases of formations and of the harness, which a plan's steps may not use."""
_RESERVED_TIMERS = ("groups", "pytorch")
"""Timers for other things than a plan's steps."""
_INT_MAX = 2**31 - 1


def mistakes(plan: Plan) -> Iterator[str]:
    """Yield a message for each mistake in `plan`, whose parts must have the right types."""
    if plan.p2p not in plan.published:
        yield f"p2p is {plan.p2p!r}: expected one of its listeners, {', '.join(plan.published)}"
    if len(set(plan.published)) < len(plan.published):
        yield f"two listeners have the same name: {', '.join(plan.published)}"
    if not plan.gathers:
        yield "it has no AllGather"
    yield from _phase_mistakes(plan)
    known: set[str] = set()
    has_looked_up = False
    for step in plan.steps:
        match step:
            case Lookup():
                has_looked_up = True
                if plan.has_store_lookup and "store" not in plan.servers:
                    yield f"{step.phase} is a Lookup, which needs a store, but the plan has none"
            case Gather():
                yield from _gather_mistakes(plan, step, known)
                if step.is_coroutine and not has_looked_up and RING not in known:
                    yield (
                        f"{step.phase} is {step.schedule.name}, which connects to peers, so it "
                        f"must follow a Lookup or an AllGather of their {RING!r} addresses"
                    )
                known.update(published.listener for published in step.addresses)
            case Barrier() if plan.p2p not in known:
                yield (
                    f"{step.phase} connects to peers at their {plan.p2p!r} listeners, so it must "
                    "follow an AllGather of those addresses"
                )


def _phase_mistakes(plan: Plan) -> Iterator[str]:
    """Yield a message for each phase whose name is malformed, used twice or reserved."""
    phases = [step.phase for step in plan.steps]
    for phase in phases:
        if not isinstance(phase, str) or not _PHASE_PATTERN.fullmatch(phase):
            yield (
                f"phase {phase!r}: expected TIMER.NAME, as in allgathers.peer_info. TIMER is the "
                "NCCL timer that covers the step, or rest if none does"
            )
        elif phases.count(phase) > 1:
            yield f"two steps have the phase {phase!r}. Give them different names"
        elif phase in _RESERVED_PHASES or phase.partition(".")[0] in _RESERVED_TIMERS:
            yield f"phase {phase!r} is reserved by emucoll. Give the step another name"


def _gather_mistakes(plan: Plan, gather: Gather, known: set[str]) -> Iterator[str]:
    """Yield a message for each mistake in an AllGather. `known` has the names of the listeners
    whose addresses earlier steps have gathered.
    """
    size = gather.record_bytes
    if not isinstance(size, int) or not 0 <= size <= _INT_MAX:
        yield f"{gather.phase}: record_bytes is {size!r}: expected 0 to {_INT_MAX}"
        return
    addresses = gather.addresses
    if not isinstance(addresses, tuple) or not all(isinstance(a, Published) for a in addresses):
        yield (
            f"{gather.phase}: addresses are {addresses!r}: expected a tuple of Published, as in "
            '(Published("ring", 0),)'
        )
        return
    for listener, at in addresses:
        if listener not in plan.published or not 0 <= at <= size - ADDRESS_BYTES:
            yield (
                f"{gather.phase} cannot have the address of a listener {listener!r} at byte {at} "
                f"of its {size} bytes. The listeners are {', '.join(plan.published)}, and an "
                f"address takes {ADDRESS_BYTES} bytes"
            )
    if not gather.is_coroutine and gather.has_peers(2) and RING not in known:
        yield (
            f"{gather.phase} is {gather.schedule.name}, which connects to peers, so it must follow "
            f"an AllGather of their {RING!r} addresses"
        )
