"""Fits how the traffic of source lines grows with the number of ranks."""

from collections.abc import Sequence

from msgspec.structs import asdict

from emucoll.harness.results.program_lines import Quantity, SourceLine
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.script_lines import traffic_by_line
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.schema import LineLaw

MAX_LINES = 8
"""For each quantity, the number of lines that are fitted: those with the most of it."""


def fit_lines(series: str, results: Sequence[RunResult]) -> list[LineLaw]:
    """Return the growth of the busiest lines in the runs of one series, the fastest first."""
    runs: list[tuple[int, dict[tuple[str, str], list[SourceLine]]]] = []
    quantities: Sequence[Quantity] = ()
    for result in results:
        if result.spec is not None and result.ok:
            quantities, lines = traffic_by_line(result)
            runs.append((result.spec.nranks, {}))
            for line in lines:  # a script's line has an entry for each size of its collectives
                runs[-1][1].setdefault((line.location, line.operation), []).append(line)
    if len({nranks for nranks, _ in runs}) < 2:
        return []
    _, largest = max(runs, key=lambda run: run[0])

    def busiest(quantity: Quantity) -> list[SourceLine]:
        totals = [(sum(map(quantity.of, same)), same[0]) for same in largest.values()]
        totals.sort(key=lambda each: -each[0])
        return [line for total, line in totals[:MAX_LINES] if total]

    def fit(quantity: Quantity, call: SourceLine) -> LineLaw:
        by_size: dict[int, list[float]] = {}
        for nranks, calls in runs:
            same_line = calls.get((call.location, call.operation), ())
            by_size.setdefault(nranks, []).append(sum(map(quantity.of, same_line)))
        return LineLaw(
            **asdict(fit_metric(series, quantity.name, quantity.unit, by_size, kind="exact")),
            location=call.location,
            function=call.function,
            operation=call.operation,
            code=call.code,
        )

    fits = [fit(quantity, call) for quantity in quantities for call in busiest(quantity)]
    # Rounding keeps lines of the same growth in their order: requests before bytes, the most first.
    return sorted(fits, key=lambda line: -round(4 * (line.exponent or 0)))
