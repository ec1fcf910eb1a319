"""Fits how the traffic of a program's source lines grows with the number of ranks."""

from collections.abc import Sequence

from msgspec.structs import asdict

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.program_lines import TRAFFIC, Quantity
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.schema import LineLaw

MAX_LINES = 8
"""For each quantity, the number of lines that are fitted: those with the most of it."""


def fit_lines(series: str, results: Sequence[RunResult]) -> list[LineLaw]:
    """Return the growth of the busiest lines in the runs of one program, the fastest first."""
    runs = [
        (
            result.spec.nranks,
            {(call.location, call.operation): call for call in result.program.calls},
        )
        for result in results
        if result.spec is not None and result.program is not None
    ]
    if len({nranks for nranks, _ in runs}) < 2:
        return []
    _, largest = max(runs, key=lambda run: run[0])

    def fit(quantity: Quantity, call: ProgramCall) -> LineLaw:
        by_size: dict[int, list[float]] = {}
        for nranks, calls in runs:
            same_line = calls.get((call.location, call.operation))
            by_size.setdefault(nranks, []).append(quantity.of(same_line) if same_line else 0)
        return LineLaw(
            **asdict(fit_metric(series, quantity.name, quantity.unit, by_size)),
            location=call.location,
            function=call.function,
            operation=call.operation,
            code=call.code,
        )

    fits = [
        fit(quantity, call)
        for quantity in TRAFFIC
        for call in sorted(largest.values(), key=quantity.of, reverse=True)[:MAX_LINES]
        if quantity.of(call)
    ]
    # Rounding keeps lines of the same growth in their order: requests before bytes, the most first.
    return sorted(fits, key=lambda line: -round(4 * (line.exponent or 0)))
