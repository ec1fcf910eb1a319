"""Answers in a few sentences whether fault tolerance is worth it, and what that rests on."""

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.answer import (
    Statement,
    as_sentence,
    closing_statements,
    failure_statements,
    join_words,
    render_statements,
)
from emucoll.harness.report.model import Table
from emucoll.harness.resilience.ett.report import MAX_SIZES_SHOWN
from emucoll.harness.resilience.ett.schema import EttPoint, EttResult
from emucoll.harness.resilience.ett.spec import DEFAULT_PROFILE, EttSpec
from emucoll.harness.results.storage import ETT_CHART_FILE
from emucoll.harness.scaling.project.schema import FAILS_WARNING
from emucoll.harness.spec.profiles.inputs import Input

MIN_GAIN_WORTHWHILE = 0.01
"""The least gain in effective training time for which fault tolerance is called worth it."""
_MIN_GAIN_ADVISED = 0.001
_ROUTINE_WARNINGS = (
    "extrapolated",
    "assumed",
    "first-order",
    "other-size",
    "no-failures",
    "group-of-one",
    FAILS_WARNING,
)
_CHANGES = {
    "init-half": "halving the initialization",
    "write-half": "halving the time to write a checkpoint",
    "detection-half": "halving the time to detect a failure",
    "restart-half": "halving the restart time",
    "stall-half": "halving the other replicas' wait",
    "interval-best": "the best checkpoint interval",
}
"""The changes that the answer may advise. No time can be removed altogether, and isolation is the
subject of the verdict.
"""


def render_short_ett(result: EttResult) -> str:
    """Return the answer for a terminal."""
    out = None if result.spec is None else result.spec.out
    closing = closing_statements(result, out, ETT_CHART_FILE, _ROUTINE_WARNINGS)
    return render_statements([*answer(result, with_comparison=True), *closing])


def answer(result: EttResult, with_comparison: bool = False) -> list[Statement]:
    """Return the answer. `with_comparison` adds a small table of several plans or sizes."""
    if not result.points or result.spec is None:
        return failure_statements(result)
    point, spec = main_point(result), result.spec
    inputs = {entry.name: entry for entry in result.inputs}
    statements = failure_statements(result)
    statements += [
        Statement("FAILS", as_sentence(warning.text), is_failure=True)
        for warning in result.warnings
        if warning.code == FAILS_WARNING
    ]
    statements.append(Statement("verdict", _describe_verdict(point)))
    if with_comparison and len(result.points) > 1:
        statements += _comparison(result)
    if point.mtbf_s is None:
        return statements
    statements.append(Statement("restart", _describe_restart(point, spec, inputs)))
    statements.append(Statement("assumes", _describe_assumptions(point, spec, inputs)))
    changes = [gain for gain in point.worth if gain.change in _CHANGES]
    if changes and changes[0].ett - point.ett >= _MIN_GAIN_ADVISED:
        best = changes[0]
        state = "Without" if point.isolation is None else "With"
        text = (
            f"{state} fault tolerance, {_CHANGES[best.change]} helps most. It raises effective "
            f"training time to {best.ett:.1%}."
        )
        statements.append(Statement("advice", text))
    return statements


def main_point(result: EttResult) -> EttPoint:
    """Return the first plan at the largest size, which the verdict is about."""
    return max(result.points, key=lambda point: point.n)


def without_and_with(point: EttPoint) -> tuple[float, float | None]:
    """Return the effective training time without and with isolation of failures. The second is
    None if the job never fails, or cannot be divided into replicas.
    """
    if point.without_isolation is not None:
        return point.without_isolation.ett, point.ett
    return point.ett, next((gain.ett for gain in point.worth if gain.change == "isolation"), None)


def _describe_verdict(point: EttPoint) -> str:
    without, isolated = without_and_with(point)
    size = pluralize(point.n, "GPU") + ("" if point.plan is None else f" with {point.plan}")
    if point.mtbf_s is None:
        return (
            f"Without failures, effective training time at {size} is {point.ett:.1%} (projected). "
            "To learn whether fault tolerance is worth it, give --failures-per-1000-node-days, or "
            f"--profile {DEFAULT_PROFILE} for published failures and restart times."
        )
    if isolated is None:
        return (
            f"Effective training time at {size} is {without:.1%} (projected). Fault tolerance "
            "cannot help, since the job is too small to be divided into replicas."
        )
    verdict = "is worth it" if isolated - without >= MIN_GAIN_WORTHWHILE else "gains little"
    if isolated <= without:
        verdict = "is not worth it"
    text = (
        f"Fault tolerance {verdict} at {size}: effective training time is {isolated:.1%} with it "
        f"and {without:.1%} without (projected)"
    )
    gains = [gain.gpu_hours_saved for gain in point.worth if gain.change == "isolation"]
    if gains and gains[0] >= 1:
        days = f"{point.job_length_s / 86_400:.3g}"
        text += f", which saves {float(f'{gains[0]:.3g}'):,.0f} GPU-hours in {days} days"
    return f"{text}."


def _describe_restart(point: EttPoint, spec: EttSpec, inputs: dict[str, Input]) -> str:
    """Say how long a failure stops the whole job, and where each part of that time comes from."""
    times = {"detection": "to detect it", "restart": "to restart", "init": "to initialize"}
    parts, total_s = [], 0.0
    for name, purpose in times.items():
        entry = inputs.get(f"recovery.{name}")
        # A restart that takes no time is named, too: the verdict rests on it.
        if entry is not None and (entry.value or name == "restart"):
            parts.append(f"{format_duration(entry.value)} {purpose} ({_source(entry, spec)})")
            total_s += entry.value
    if point.plan is not None:
        groups = " with its groups" if spec.groups else ""
        parts.append(
            f"{format_duration(point.init_s)} to initialize{groups} (projected on {spec.cluster})"
        )
        total_s += point.init_s
    return f"A failure stops the job for {format_duration(total_s)}: {join_words(parts)}."


def _describe_assumptions(point: EttPoint, spec: EttSpec, inputs: dict[str, Input]) -> str:
    """Say how often the job fails, and what fault tolerance is taken to do."""
    assert point.mtbf_s is not None, "a job without failures needs no assumptions about them"
    rate = _source(inputs["failures.per_1000_node_days"], spec)
    text = f"The job fails every {format_duration(point.mtbf_s)} ({rate})."
    if without_and_with(point)[1] is None:
        return text
    replicas, stall = inputs["replicas"], inputs["isolation.stall"]
    source = "from --groups" if replicas.origin == "calculated" else _source(replicas, spec)
    return (
        f"{text} With fault tolerance, 1 of {point.replicas or int(replicas.value):,} replicas "
        f"({source}) restarts, and the others wait {format_duration(stall.value)} "
        f"({_source(stall, spec)})."
    )


def _source(entry: Input, spec: EttSpec) -> str:
    """Return in a few words where an input comes from."""
    match entry.origin:
        case "flag":
            return entry.because
        case "default":
            return "the default"
        case "measured":
            return f"from the job in {spec.recovery}"
        case _:
            is_assumed = entry.because.startswith("assumption")
            return f"{'assumed in ' if is_assumed else ''}profile {spec.profile}"


def _comparison(result: EttResult) -> list[Statement]:
    """Return a table of both effective training times at each size and plan."""
    rows = []
    for point in result.points[:MAX_SIZES_SHOWN]:
        without, isolated = without_and_with(point)
        shares = f"{without:.1%}", "-" if isolated is None else f"{isolated:.1%}"
        rows.append([f"{point.n:,}", *shares, point.plan or ""])
    omitted = len(result.points[MAX_SIZES_SHOWN:])
    head = ("GPUs", "without fault tolerance", "with it", "")
    table = Table(head, rows, text_columns=0, extra_text_columns=("",))
    more = f"--json has {pluralize(omitted, 'more row')}." if omitted else ""
    return [Statement("", "", table=table), Statement("", more)]
