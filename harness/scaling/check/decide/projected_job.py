"""Judges what a script's whole job would do at a target that could not be compared.

Frameworks often need more time or memory at the target than this machine has. A cost that all ranks
share may be negligible in the largest run, and hundreds of times as high at the target.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import Order
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.results.metrics import JOB_TOTALS
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.decide.scripts import blame_script_line, remove_varying_lines
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

_FASTEST = Order(2)
"""At worst, every rank does something for every other. A steeper rise is a step, not growth."""


def judge_projected_totals(
    gates: Sequence[Gate], smaller: RunRecord, larger: RunRecord, target: int
) -> Iterator[GateResult]:
    """Yield the results of the gates on the job's totals, from the runs of two sizes."""
    for gate in gates:
        for metric in gate.metrics:
            if metric in JOB_TOTALS and metric in larger.base[0] and metric in larger.candidate[0]:
                yield _judge(gate, metric, (smaller, larger), target)


def _judge(gate: Gate, metric: str, records: Sequence[RunRecord], target: int) -> GateResult:
    largest = records[-1]
    unit = largest.candidate[0][metric].unit
    by_size, lines = {}, {}
    for record in records:
        nranks, sides = record.run.spec.nranks, (record.base, record.candidate)
        by_size[nranks] = Values(*([run[metric].value for run in side] for side in sides))
        lines[nranks] = record.script_lines
    steady = remove_varying_lines(MetricSeries(metric, unit, largest.series, by_size), lines)
    smaller, larger = by_size
    bases = {n: min(values.base) for n, values in steady.series.sizes.items()}
    candidates = {n: min(values.candidate) for n, values in steady.series.sizes.items()}
    rises = {n: candidates[n] - bases[n] for n in bases}
    base = project(bases, target)
    if rises[smaller] > 0:  # a large constant of both sides would hide the growth of the rise
        candidate = base + project(rises, target)
    elif rises[larger] > 0:  # the candidate has overtaken the base
        candidate = project(candidates, target)
    else:
        candidate = base + rises[larger]
    values = {target: Values([base], [candidate])}
    result = judge(gate, MetricSeries(metric, unit, largest.series, values))
    note = f"The values are projected from {smaller:,} and {larger:,} ranks."
    result = replace(result, name=f"{result.name}, projected", kind="projection", note=note)
    if result.verdict == "pass":
        return result
    observed = replace(
        result,
        nranks=larger,
        base=bases[larger],
        candidate=candidates[larger],
        note=f"{note} The larger run shows the cause.",
    )
    blamed = blame_script_line(gate, observed, steady.lines)
    return replace(
        blamed,
        nranks=target,
        base=result.base,
        candidate=result.candidate,
        command=largest.run.command(),
    )


def project(by_size: Mapping[int, float], target: int, fastest: Order = _FASTEST) -> float:
    """Return a low estimate of a value at the target, from two sizes in ascending order."""
    (_, before), (largest, last) = by_size.items()
    if not 0 < before < last:
        return last
    fitted = fit_growth(by_size, noise=None).at(target)
    return min(fitted, last * fastest.at(target) / fastest.at(largest))
