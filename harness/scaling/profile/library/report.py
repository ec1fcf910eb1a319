"""Formats a library's profile as text: the verdict, the prediction, and then the evidence. Each
line without a leading `#` is a function, a timer or another quantity.
"""

import shlex
from collections.abc import Sequence

from emucoll.harness.formatting import (
    format_metric,
    format_or_dash,
    pluralize,
    short_seconds,
)
from emucoll.harness.report.common import saved_line, warning_notes
from emucoll.harness.report.model import Line, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.storage import REPORT_FILE
from emucoll.harness.scaling.profile.findings import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.library.spec import gpus_per_host
from emucoll.harness.scaling.profile.report import format_exponent, format_growth, largest_first
from emucoll.harness.scaling.profile.schema import GrowthFigure, Prediction, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec

_LABELS = {"memory": "host memory", "gpu-memory": "GPU memory", "gpu-calls": "GPU calls"}


def render_library_profile(result: ProfileResult) -> str:
    """Return the whole profile as text for stdout."""
    spec = result.spec
    assert spec is not None, "a profile that has begun has a spec"
    verdict = "no verdict" if result.verdict is None else f"VERDICT {result.verdict.text}"
    return render_text(
        [verdict, *describe_prediction(result)],
        describe_runs(result),
        *growth_tables(result),
        warning_notes(result),
        f"What this cannot tell: {describe_caveat(spec)}",
        [*_next_step_lines(result), saved_line(result, spec.out, report=REPORT_FILE)],
    )


def describe_runs(result: ProfileResult) -> str:
    """Return which library was run at which sizes."""
    spec, library = result.spec, result.library
    assert spec is not None and library is not None
    return (
        f"NCCL {library.version} with {format_or_dash(library.channels)} channels, one real rank "
        f"among {min(spec.n):,} to {max(spec.n):,}: {len(spec.n)} sizes, "
        f"{pluralize(spec.repeat, 'run')} of each"
    )


def describe_prediction(result: ProfileResult) -> list[str]:
    """Return the prediction, and how well the same method predicts the largest size."""
    prediction, held_out = result.prediction, result.held_out
    if prediction is None or held_out is None or not held_out.measured_s:
        return []
    parts = "" if prediction.sum_of == "whole" else f", as the sum of its {prediction.sum_of}"
    return [
        f"PREDICTED {_with_range(prediction)} of CPU for a rank among {prediction.n:,}{parts}. "
        f"From the smaller sizes alone this method gives {short_seconds(held_out.cpu_s)} at "
        f"{held_out.n:,} ranks, where {short_seconds(held_out.measured_s)} were measured "
        f"({held_out.cpu_s / held_out.measured_s - 1:+.0%})"
    ]


def _with_range(prediction: Prediction) -> str:
    low, high = short_seconds(prediction.low_s), short_seconds(prediction.high_s)
    return f"{short_seconds(prediction.cpu_s)} ({low} to {high})"


def describe_caveat(spec: ProfileSpec) -> str:
    """Return what a library's profile cannot see."""
    return (
        f"the network, the root and the GPU; code that only runs above {max(spec.n):,} ranks; and "
        "how much slower a loop gets once its data has left the cache."
    )


def next_steps(result: ProfileResult) -> list[str]:
    """Return each of `next_commands` after its purpose."""
    return [line.text + line.command for line in _next_step_lines(result)]


def _next_step_lines(result: ProfileResult) -> list[Line]:
    return [Line(f"{purpose}: ", command=line) for purpose, line in next_commands(result).items()]


def next_commands(result: ProfileResult) -> dict[str, str]:
    """Return by their purpose the commands that measure the target, and that use the saved plan."""
    spec = result.spec
    assert spec is not None and spec.library is not None
    hosts = "" if spec.ranks_per_host is None else f" --ranks-per-host {spec.ranks_per_host}"
    whole_hosts = spec.target - spec.target % gpus_per_host(spec)  # `run` takes nothing else
    run = f"emucoll run -np {whole_hosts} --library {shlex.quote(spec.library)}{hosts}"
    commands = {"To measure the target itself": run}
    if spec.save_plan is not None and is_saved(result):
        plan = f"--plan {shlex.quote(spec.save_plan)} -np {spec.target} --cluster {spec.cluster}"
        commands["To add the network to the saved plan"] = f"emucoll project {plan}"
    return commands


def growth_tables(result: ProfileResult) -> list[Table]:
    """Return the tables of functions, of timers and of the other quantities that have any rows."""
    if result.spec is None:
        return []
    cpu = [figure for figure in result.figures if figure.resource == "cpu"]
    functions = [figure for figure in cpu if figure.function is not None]
    timers = [figure for figure in cpu if figure.function is None]
    others = [figure for figure in result.figures if figure.resource != "cpu"]
    sizes = f"at {max(result.spec.n):,}", f"at {result.spec.target:,}"
    head = ("growth", "exponent", *sizes, "range")
    tables = [
        Table(
            ("function", *head, "share"),
            _cpu_rows(functions),
            caption="CPU by function, with the time of the kernel and of libc that it has caused",
            text_columns=3,
            is_data=True,
        ),
        Table(("NCCL's timer", *head, "share"), _cpu_rows(timers), text_columns=3, is_data=True),
        Table(("a rank's", *head), list(map(_row, others)), text_columns=3, is_data=True),
    ]
    return [table for table in tables if table.rows]


def _cpu_rows(parts: Sequence[GrowthFigure]) -> list[tuple[str, ...]]:
    """Return a row for each part of a rank's CPU that matters at the target, the largest first."""
    whole_s = sum(part.at_target or 0.0 for part in parts)
    return [
        (*_row(part), f"{part.at_target / whole_s:.0%}")
        for part in largest_first(parts)
        if part.at_target and part.at_target >= MIN_FINDING_SHARE * whole_s
    ]


def _row(figure: GrowthFigure) -> tuple[str, ...]:
    def amount(value: float | None) -> str:
        is_time = figure.unit == "s" and value is not None
        return short_seconds(value or 0.0) if is_time else format_metric(value, figure.unit)

    return (
        figure.function or figure.phase or _LABELS.get(figure.resource, figure.resource),
        format_growth(figure),
        format_exponent(figure),
        amount(figure.values[-1]),
        amount(figure.at_target),
        f"{amount(figure.at_target_low)} to {amount(figure.at_target_high)}",
    )
