"""Judges a script that a limit of emucoll has stopped, by the collectives that it had made."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.results.script_lines import SCRIPT_QUANTITY_BY_COUNT, LineCost, line_costs
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.decide.scripts import ScriptLines, blame_script_line
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

_CALLS, _BYTES = "script.collectives", "script.collective_bytes"
_OBJECT_GATHERS, _TENSOR_GATHERS = ("all_gather_object", "gather_object"), ("all_gather", "gather")


def judge_stopped(
    gates: Sequence[Gate], records: Sequence[RunRecord], target: int | None
) -> list[GateResult]:
    """Return a failed gate if the candidate had exceeded the base's count before it stopped. A run
    that has stopped cannot pass a gate. `target` is None if the check is only about its own sizes.
    """
    for record in records:
        for gate in gates:
            if gate.metrics[0] in (_CALLS, _BYTES):
                for result in _judge(gate, record, target):
                    if result.verdict == "fail":
                        return [result]
    return []


def _judge(gate: Gate, record: RunRecord, target: int | None) -> Iterator[GateResult]:
    base, candidate = record.base_of_undecided, record.undecided
    if base is None or base.script is None or candidate is None or candidate.script is None:
        return
    if not base.ok and not _have_same_stop(base, candidate):
        return  # the base might have made as many calls, if it had got as far
    metric, nranks, unit = gate.metrics[0], record.run.spec.nranks, ""
    scripts = [base.script, candidate.script]
    note = "The candidate made these calls before emucoll had to stop it."
    if metric == _BYTES:
        if target is None:
            return
        # A gathered tensor may be a shard, which shrinks as the job grows. So that this cannot
        # count against the candidate, only the base's tensors are taken to grow.
        scripts = [
            _scale(base.script, (*_OBJECT_GATHERS, *_TENSOR_GATHERS), nranks, target),
            _scale(candidate.script, _OBJECT_GATHERS, nranks, target),
        ]
        note += f" Their sizes are projected from {nranks:,} ranks."
        nranks, unit = target, "B"
    count = SCRIPT_QUANTITY_BY_COUNT[metric].of
    for before, after in _comparable_parts(*map(line_costs, scripts)):
        values = Values([sum(map(count, before))], [sum(map(count, after))])
        result = judge(gate, MetricSeries(metric, unit, record.series, {nranks: values}))
        result = replace(result, note=note, command=record.run.command())
        yield blame_script_line(gate, result, {nranks: ScriptLines([before], [after])})


def _scale(script: ScriptResult, gathers: Sequence[str], nranks: int, target: int) -> ScriptResult:
    """Return a result with only these gathers among all ranks, as large as at the target."""
    scaled = [
        replace(call, bytes=call.bytes * target // nranks)
        for call in script.collectives
        if call.op in gathers and call.group_size == nranks
    ]
    return replace(script, collectives=scaled)


def _comparable_parts(
    base: list[LineCost], candidate: list[LineCost]
) -> Iterator[tuple[list[LineCost], list[LineCost]]]:
    """Yield all lines, and then those of the functions that the candidate had reached. That needs
    the base to have these functions, since calls may have moved into a new one.
    """
    yield base, candidate
    reached = {line.function for line in candidate if line.collectives}
    if reached <= {line.function for line in base if line.collectives}:
        yield [line for line in base if line.function in reached], candidate


def _have_same_stop(base: RunResult, candidate: RunResult) -> bool:
    """Return whether both have raised the same error from the same code, wherever that is."""
    stops = []
    for result in (base, candidate):
        error = result.error
        if error is None or error.code != ErrorCode.UNDECIDED or not error.traceback:
            return False
        stops.append([line for line in error.traceback if not line.startswith("  File ")])
    return stops[0] == stops[1]
