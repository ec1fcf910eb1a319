"""Summarize what the ranks of one process did. This serves real processes and virtual
time alike.
"""

from array import array
from collections.abc import Mapping

import msgspec

from emucoll.harness.results.work import Work
from emucoll.harness.runtime.ranks.initialization import Initialization
from emucoll.harness.runtime.ranks.state import EXTERNAL, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.rpc.messages import Finished, ProgramReport, Spans
from emucoll.trace import IDLE, Trace

_UNREPORTED_PHASES = frozenset({IDLE, "loop", NEVER_STARTED, EXTERNAL})
"""The entries of a trace that are no phase of a rank's initialization."""


def report_ranks(
    trace: Trace,
    initialization: Initialization,
    totals: array[float],
    work: Work,
    *,
    ranks: int,
    skewed: bool,
    began: float,
    ended: float,
    cpu_s: Mapping[str, float],
    peak_descriptors: int,
    held_descriptors: int,
    core_wait_s: float = 0.0,
    reads: int = 0,
    writes: int = 0,
    series: dict[str, list[float]] | None = None,
    started_at: float = 0.0,
    program: ProgramReport | None = None,
) -> Finished:
    """Return the report that a worker sends when all its ranks have finished.

    `totals` has each rank's total seconds, and `ranks` is the number of ranks that ran. `work`
    comes without retries and requests, which are added from the trace. `skewed` is True if some
    ranks were started late on purpose. `began` and `ended` are the times of the bring-up on the
    trace's clock. The other arguments go into the report as they are.
    """
    groups = initialization.group_results()
    unreported = _UNREPORTED_PHASES if skewed else _UNREPORTED_PHASES | {START_SKEW}
    spans = trace.spans
    return Finished(
        total_s=ended - began,
        core_wait_s=core_wait_s,
        gathers=initialization.gather_results(ranks),
        groups=groups,
        phases={
            name: wall.tobytes()
            for name, wall in zip(trace.names, trace.wall, strict=True)
            if name not in unreported
        },
        totals=totals.tobytes(),
        cpu_s=dict(cpu_s),
        work=msgspec.structs.replace(
            work,
            retries=trace.retries + sum(kind.retries for kind in groups),
            requests=trace.requests + sum(kind.requests for kind in groups),
        ),
        reads=reads,
        writes=writes,
        peak_descriptors=peak_descriptors,
        held_descriptors=held_descriptors,
        # Unexpected clients that were turned away: the first reasons, and the number of all.
        dropped=list(trace.dropped),
        dropped_count=trace.dropped.in_all,
        spans=None if spans is None else Spans(names=trace.names, began=began, **spans.packed()),
        series=series or {},
        started_at=started_at,
        began=began,
        program=program,
        is_ring_checked=initialization.is_ring_checked,
    )
