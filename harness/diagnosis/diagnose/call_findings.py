"""Words the findings about calls in dumps, and compares the calls that ranks made for one
collective.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import RecordedCall
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

MAX_LISTED = 4
"""The highest number of groups, or of differing calls, in one sentence of evidence."""
_EQUAL_INPUT_COLLECTIVES = (
    "all_reduce",
    "allreduce",
    "broadcast",
    "reduce",
    "_all_gather_base",
    "_reduce_scatter_base",
    "all_gather_into",
)
"""Prefixes of the collectives to which all ranks must pass the same number of elements."""


class Suspicion(NamedTuple):
    """A finding, with the calls by rank that show it. Its lines are quoted from them."""

    finding: Finding
    calls: Mapping[int, RecordedCall]

    def amend(self, **fields: Any) -> Suspicion:
        """Return a copy whose finding has other values in these fields."""
        return self._replace(finding=self.finding._replace(**fields))


def suspect(
    kind: Kind,
    ranks: Iterable[int],
    calls: Mapping[int, RecordedCall],
    evidence: str,
    certain: bool = False,
) -> Suspicion:
    """Return a suspicion against `ranks`, with the phase and time of the earliest of `calls`."""
    first = min(calls.values(), key=lambda call: call.created_s)
    # Name the call site unless the evidence has it; an unknown one is "", which is in any text.
    site = f" (called at {first.call_site})" if first.call_site not in evidence else ""
    since = f"{datetime.fromtimestamp(first.created_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
    evidence = f"Dumps of {first.name}{site}: {evidence}"
    return Suspicion(Finding(kind, frozenset(ranks), first.name, evidence, certain, since), calls)


def format_call(call: RecordedCall) -> str:
    """Return a phrase such as `all_reduce of 1,024 × Float at train.py:7`."""
    site = f" at {call.call_site}" if call.call_site else ""
    size = f" of {call.elements:,} × {call.dtypes}" if call.dtypes or call.elements else ""
    return f"{call.operation}{size}{site}"


def explain_all_waiting(calls: dict[int, RecordedCall], entered: str) -> Suspicion:
    """Explain a collective that is open on all its ranks and has no proven mismatch. `calls` are by
    rank, and `entered` is the beginning of the evidence. Equal calls of a listed group settle
    where the job is stuck, although no culprit is certain, since all wait.
    """
    # If only some GPUs have begun the collective, the others hold it up.
    not_started = [rank for rank, call in calls.items() if not call.has_started]
    if 0 < len(not_started) < len(calls):
        evidence = f"{entered}, but it has not started on the GPU of {format_ranks(not_started)}"
        suspicion = suspect(Kind.NEVER_CAME, not_started, calls, evidence)
        return suspicion.amend(
            advice="Check what that GPU is still running, and look for Xid errors in dmesg."
        )
    sizes = {call.elements for call in calls.values()}
    # Some collectives allow different sizes, so this is only a hint.
    if len(sizes) > 1:
        evidence = (
            f"{entered}. They passed between {min(sizes):,} and {max(sizes):,} elements, which "
            "this collective allows"
        )
        suspicion = suspect(Kind.NOBODY_RETURNED, calls, calls, evidence)
        advice = (
            "First check that each rank expects the sizes that the others send. "
            f"{Kind.NOBODY_RETURNED.advice}"
        )
        return suspicion.amend(advice=advice)
    is_settled = all(call.group.members and not call.is_p2p for call in calls.values())
    return suspect(
        Kind.NOBODY_RETURNED, calls, calls, f"{entered} with the same arguments", is_settled
    )


def find_mismatch(
    calls: dict[int, RecordedCall], group_size: int, signature_counts: Counter[object]
) -> Suspicion | None:
    """Return a finding against the ranks whose call of one collective differs from the majority's,
    or None if all agree. In a tie, blame those whose signature is rarer in the whole job; if that
    is a tie too, blame all.
    """

    def weight(side: list[int]) -> tuple[int, int]:
        """Weigh ranks with equal calls by their count, then by how common that call is."""
        return len(side), signature_counts[calls[side[0]].signature]

    # Which fields must agree depends on the collective: some allow different sizes or dtypes.
    checks = {"operation": Kind.OTHER_COLLECTIVE}
    operation = next(iter(calls.values())).operation
    if operation.startswith((*_EQUAL_INPUT_COLLECTIVES, "all_gather", "all_to_all")):
        checks["dtypes"] = Kind.OTHER_DTYPE
    if operation.startswith(_EQUAL_INPUT_COLLECTIVES) or operation == "all_gather":
        checks["elements"] = Kind.OTHER_SIZE
    for field, kind in checks.items():
        ranks_by_value: defaultdict[object, list[int]] = defaultdict(list)
        for rank, call in calls.items():
            ranks_by_value[getattr(call, field)].append(rank)
        if len(ranks_by_value) > 1:
            sides = sorted(ranks_by_value.values(), key=weight, reverse=True)
            majority, runner_up = sides[:2]
            is_tie = weight(majority) == weight(runner_up)
            blamed = calls.keys() if is_tie else calls.keys() - set(majority)
            evidence = "; ".join(
                f"{format_ranks(side)} called {format_call(calls[side[0]])}"
                for side in sides[:MAX_LISTED]
            )
            expected = {rank: calls[rank] for rank in majority}
            is_absolute_majority = len(majority) > group_size / 2
            suspicion = suspect(kind, blamed, expected, evidence, certain=is_absolute_majority)
            return suspicion._replace(calls=calls)
    return None
