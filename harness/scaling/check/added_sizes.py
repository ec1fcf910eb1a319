"""Runs the candidate at further sizes that the change calls for. These runs only have to work."""

from emucoll.harness.scaling.check.change import Change
from emucoll.harness.scaling.check.evidence import Observed
from emucoll.harness.scaling.check.records import RunRecord
from emucoll.harness.scaling.check.run_maker import RunMaker

_MAX_SUGGESTED_SIZES, _MAX_SUGGESTED_RANKS = 6, 4096
"""How many sizes are tried in order to reach changed code, and how large they may be."""
_WHOLE_GROUPS, _PARTIAL_HOST = 256, 5
"""A size that the usual parallel layouts divide, and the ranks of a partly filled host."""


def run_large_uneven_size(runs: RunMaker, change: Change, observed: Observed) -> None:
    """Run a little more than a third of the target. Pods, buildings and shards of the usual sizes
    all divide 98,304, and small jobs have only one of them, so no other run has a remainder.
    """
    change.coverage.marks.read()
    if observed.target_run.outcome != "finished" or not change.may_affect_runs():
        return
    nranks = (observed.target_run.n // 3 // _WHOLE_GROUPS + 1) * _WHOLE_GROUPS
    _try_size(runs, nranks if runs.has_refused_size else nranks + _PARTIAL_HOST)


def run_suggested_sizes(runs: RunMaker, change: Change, observed: Observed) -> None:
    """Run the small sizes that the conditions before unreached code suggest, such as one rank."""
    tried = {spec.nranks for spec in observed.finished}
    largest = min(_MAX_SUGGESTED_RANKS, max(tried, default=0))
    for _ in range(_MAX_SUGGESTED_SIZES):
        change.coverage.marks.read()
        sizes = (n for n in change.suggested_sizes() if n not in tried and 1 <= n <= largest)
        if (nranks := next(sizes, None)) is None or runs.has_crashed():
            return
        tried.add(nranks)
        _try_size(runs, nranks)


def _try_size(runs: RunMaker, nranks: int) -> None:
    """Run the candidate, and the base only if that fails."""
    assert runs.base is not None
    record = RunRecord(runs.records[0].run.with_size(nranks), "added size", is_optional=True)
    candidate = runs.run_alone(record, runs.candidate)
    if candidate.ok:
        return
    record.add(runs.run_alone(record, runs.base), candidate)
    runs.records.append(record)
    if record.refusal is not None:
        runs.skip_refused(record)
