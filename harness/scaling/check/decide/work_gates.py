"""Gates on what the user's code does in the largest runs that both sides have finished."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration
from emucoll.harness.results.schema import StoreContent
from emucoll.harness.scaling.check.decide.comparisons import (
    MAX_CONSTANT_FACTOR,
    Comparison,
    is_much_faster,
)
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.decide.profile_gates import Profiles
from emucoll.harness.scaling.check.decide.programs import Calls, blame_line
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.default_gates import WORK_ROWS
from emucoll.harness.scaling.check.spec import Gate
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.spec.units import parse_time

_OWN_TIME = "allgather_at_once_s"
"""The time after the last rank has begun depends on which rank that is, which is chance."""


def compare_work(
    small: RunRecord, series: str, base: SizeRun, candidate: SizeRun
) -> Iterator[Comparison]:
    """Yield the comparisons of the counts, and of an AllGather's own time. `small` is the largest
    of the small runs.
    """
    old, new = ({**run.counts, _OWN_TIME: run.allgather_at_once_s} for run in (base, candidate))
    is_faster = is_much_faster(base.reached_s, candidate.reached_s)
    is_faster |= is_much_faster(old[_OWN_TIME], new[_OWN_TIME])
    for row in WORK_ROWS:
        before, after, is_count = old.get(row.metric), new.get(row.metric), row.kind == "exact"
        if before is None or after is None:
            continue
        if is_count:
            slack = max(0.0, base.n * _rise_per_rank(small, row.metric) - row.share * before)
        else:
            slack = parse_time(str(row.slack))
        gate = Gate(kind=row.kind, metrics=(row.metric,), above_base=row.share, slack=slack)
        values = {base.n: Values([float(before)], [float(after)])}
        result = judge(gate, MetricSeries(row.metric, "" if is_count else "s", series, values))
        if not is_count:
            result = replace(result, note=_describe_allgathers(base, candidate))
        elif result.verdict == "fail":
            sends = Calls([base.sends] if base.sends else [], [candidate.sends])
            result = blame_line(gate, result, {base.n: sends})
        is_outweighed = result.verdict == "fail" and is_count and is_faster
        yield Comparison(result, [], "constant-rise" if is_outweighed else None)


def _describe_allgathers(*runs: SizeRun) -> str:
    old_steps, new_steps = (run.counts["allgather.steps"] for run in runs)
    old, new = (format_duration(run.allgather_s or 0.0) for run in runs)
    text = (
        f"In the job, where ranks begin at different times, the AllGather takes them a mean of "
        f"{new} instead of {old} after the last has begun."
    )
    if new_steps != old_steps:
        text += f" It has {new_steps:,} steps instead of {old_steps:,}."
    return text


def _rise_per_rank(small: RunRecord, metric: str) -> float:
    """Return what each rank adds to a count even in a small job, where that has been judged."""
    name = f"ranks.{metric.rpartition('.')[2]}"
    base, candidate = (
        side[0].get(name) if side else None for side in (small.base, small.candidate)
    )
    rise = candidate.value - base.value if base and candidate else 0.0
    return MAX_CONSTANT_FACTOR * max(0.0, rise) / small.run.spec.nranks


def describe_other_store(records: Sequence[RunRecord], profiles: Profiles) -> Iterator[str]:
    """Notice a change that leaves the same keys or values in the store as the base in small jobs,
    but others in large ones. A rounding error or a collision does that without an error.
    """
    small = [record.stores for record in records if record.stores is not None]
    runs = profiles.base.target_run, profiles.candidate.target_run
    base, candidate = (None if run is None else run.store_content for run in runs)
    if base is None or candidate is None or not small:
        return
    differing = _differing_parts(base, candidate).difference(
        *(_differing_parts(*pair) for pair in small)
    )
    # Further keys may be a new report that only large jobs write.
    if differing and candidate.keys <= base.keys:
        parts = " and ".join(sorted(differing))
        yield (
            f"In small jobs, both revisions leave the same {parts} in the store. With "
            f"{profiles.target:,} ranks, the candidate leaves other {parts} than the base. That "
            "may be an overflow, a rounding error or a collision."
        )


def _differing_parts(base: StoreContent, candidate: StoreContent) -> set[str]:
    hashes = {
        "keys": (base.keys_hash, candidate.keys_hash),
        "values": (base.values_hash, candidate.values_hash),
    }
    return {part for part, (old, new) in hashes.items() if old != new}
