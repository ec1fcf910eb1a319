"""Answers in a few sentences whether fault tolerance is worth it, and what that rests on."""

from emucoll.harness.formatting import (
    as_sentence,
    format_duration,
    format_or_dash,
    join_words,
    pluralize,
)
from emucoll.harness.report.model import Statement, Table, labelled
from emucoll.harness.resilience.ett.schema import (
    GOAL_ETT,
    ChangeGain,
    EttPoint,
    EttResult,
    GoalTimes,
)
from emucoll.harness.resilience.ett.spec import DEFAULT_PROFILE, EttSpec
from emucoll.harness.scaling.project.schema import FAILS_WARNING
from emucoll.harness.scaling.project.verdict import gloo_statements, hang_statements
from emucoll.harness.spec.profiles.inputs import Input

MIN_GAIN_WORTHWHILE = 0.01
"""The least gain in effective training time for which fault tolerance is called worth it."""
MAX_SIZES_SHOWN = 12
"""The most sizes whose breakdown and possible gains are shown. The JSON has them for all sizes."""
_MIN_GAIN_ADVISED = 0.001


def build_verdict(result: EttResult, spec: EttSpec) -> list[Statement]:
    """Return the answer, which is about `main_point`."""
    if not result.points:
        return []
    point = main_point(result)
    statements = [
        Statement("FAILS", as_sentence(warning.text), is_failure=True)
        for warning in result.warnings
        if warning.code == FAILS_WARNING
    ]
    statements += hang_statements(result)
    inputs = {entry.name: entry for entry in result.inputs}
    if inputs["failures.per_1000_node_days"].origin == "default":
        return statements + _ask_for_failure_rate(point)
    text = _describe_verdict(point) + _describe_break_even(point, inputs["recovery.restart"])
    statements.append(Statement("verdict", text, table=_comparison(result)))
    if point.mtbf_s is None:
        return statements
    sources = {entry.name: _describe_source(entry, spec, result.assumed) for entry in result.inputs}
    statements.append(Statement("restart", _describe_restart(point, spec, inputs, sources)))
    statements.append(Statement("assumes", _describe_assumptions(point, inputs, sources)))
    statements.append(Statement("", _describe_checkpoints(point, inputs, sources)))
    statements += gloo_statements(result)
    advice = _advise(point.worth, point.ett, describe_case(point))
    _, isolated_ett = without_and_with(point)
    if isolated_ett is not None:
        advice += _advise(point.worth_with_isolation, isolated_ett, "with fault tolerance")
    if advice:
        advice[-1] += " You cannot gain more by halving any other time."
    statements += labelled("advice", advice)
    if point.goal:
        statements.append(Statement("goal", _describe_goal(point.goal)))
    return statements


def _ask_for_failure_rate(point: EttPoint) -> list[Statement]:
    """Return the answer if nothing gives a failure rate. Nobody's job has the calculated 100 %."""
    text = (
        f"Effective training time at {describe_job(point)} is unknown, because no failure rate "
        "was given. The tables and the JSON describe a job that never fails."
    )
    if point.parts.checkpoint:
        text += f" Checkpoints take {point.parts.checkpoint:.1%} of its time (projected)."
    how = (
        "Give your own figures with --failures-per-1000-node-days and --restart. For published "
        f"failure rates, use --profile h100-98k or --profile {DEFAULT_PROFILE}."
    )
    return [Statement("verdict", text), Statement("next", how)]


def _advise(gains: list[ChangeGain], current_ett: float, case: str) -> list[str]:
    """Return the best change to a job in words, or nothing if it gains too little."""
    # No time can be removed altogether, and isolation is the subject of the verdict.
    changes = [
        gain for gain in gains if gain.change.endswith("-half") or gain.change == "interval-best"
    ]
    if not changes or changes[0].ett - current_ett < _MIN_GAIN_ADVISED:
        return []
    return [
        f"{as_sentence(changes[0].text)} For the job {case}, this raises effective training time "
        f"to {changes[0].ett:.1%}."
    ]


def _describe_goal(goal: list[GoalTimes]) -> str:
    """Say which stall and recovery times bring the job with fault tolerance to the goal."""
    sufficient, too_long = [], []
    for times in goal:
        recovery = format_duration(times.recovery_s)
        if times.stall_s is None:
            too_long.append(recovery)
        else:
            stall = format_duration(times.stall_s)
            sufficient.append(f"a stall of {stall} and a recovery of {recovery}")
    text = f"Meta reports over {GOAL_ETT:.0%} for Llama 3 on 16,384 GPUs. With fault tolerance, "
    if sufficient:
        text += f"this job reaches {GOAL_ETT:.0%} with {', or '.join(sufficient)}."
    else:
        text += "this job stays below that."
    text += " Recovery is detection, restart and initialization together."
    if too_long:
        text += f" If it takes {too_long[-1]}, no stall is short enough."
    return text


def describe_job(point: EttPoint) -> str:
    """Return the size and the plan, such as `16,384 GPUs with ncclx`."""
    return pluralize(point.n, "GPU") + ("" if point.plan is None else f" with {point.plan}")


def describe_case(point: EttPoint) -> str:
    """Return whether the job, as the user specified it, has fault tolerance."""
    return f"{'without' if point.isolation is None else 'with'} fault tolerance"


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
    size = describe_job(point)
    if point.mtbf_s is None:
        return (
            f"Without failures, effective training time at {size} is {point.ett:.1%} (projected). "
            "To learn whether fault tolerance is worth it, give --failures-per-1000-node-days, or "
            f"--profile {DEFAULT_PROFILE} for published failures and restart times."
        )
    if isolated is None:
        return (
            f"Effective training time at {size} is {without:.1%} (projected). Fault tolerance "
            "cannot help, because the job is too small to be divided into replicas."
        )
    verdict = "is worth it" if isolated - without >= MIN_GAIN_WORTHWHILE else "gains little"
    if isolated <= without:
        verdict = "is not worth it"
    text = (
        f"Fault tolerance {verdict} at {size}: effective training time is {isolated:.1%} with it "
        f"and {without:.1%} without (projected)."
    )
    gains = [gain.gpu_hours_saved for gain in point.worth if gain.change == "isolation"]
    if gains and gains[0] >= 1:
        days = f"{point.job_length_s / 86_400:.3g}"
        saved = f"{float(f'{gains[0]:.3g}'):,.0f} GPU-hours"
        text += f" It saves {saved} on training that would otherwise take {days} days."
    return text


def _describe_break_even(point: EttPoint, restart: Input) -> str:
    """Say from which restart time fault tolerance gains, and whether the job's is a default."""
    if point.mtbf_s is None:
        return ""
    text = ""
    if restart.origin == "default":
        text = " This assumes a restart time of 0 s, the default, so give yours with --restart."
    if without_and_with(point)[1] is None:
        return text
    if point.break_even_restart_s is None:
        return f"{text} Fault tolerance does not break even at any restart time."
    if point.break_even_restart_s == 0:
        return f"{text} Fault tolerance pays off even if a restart takes no time."
    break_even = format_duration(point.break_even_restart_s)
    return f"{text} Fault tolerance breaks even at a restart time of {break_even}."


def _describe_restart(
    point: EttPoint, spec: EttSpec, inputs: dict[str, Input], sources: dict[str, str]
) -> str:
    """Say how long a failure stops the whole job, and where each part of that time comes from."""
    times = {"detection": "to detect it", "restart": "to restart", "init": "to initialize"}
    parts, total_s = [], 0.0
    for name, purpose in times.items():
        entry = inputs.get(f"recovery.{name}")
        # A default of no time is named, too: the verdict rests on it.
        if entry is not None and (entry.value or entry.origin == "default" or name == "restart"):
            parts.append(f"{format_duration(entry.value)} {purpose} ({sources[entry.name]})")
            total_s += entry.value
    if point.plan is not None:
        groups = " with its groups" if spec.groups else ""
        parts.append(
            f"{format_duration(point.init_s)} to initialize{groups} (projected on {spec.cluster})"
        )
        total_s += point.init_s
    return f"A failure stops the job for {format_duration(total_s)}: {join_words(parts)}."


def _describe_assumptions(
    point: EttPoint, inputs: dict[str, Input], sources: dict[str, str]
) -> str:
    """Say how often the job fails, and what fault tolerance is taken to do."""
    assert point.mtbf_s is not None, "a job without failures needs no assumptions about them"
    rate = sources["failures.per_1000_node_days"]
    nodes = pluralize(point.nodes, "node")
    text = f"The job has {nodes}, and fails every {format_duration(point.mtbf_s)} ({rate})."
    if without_and_with(point)[1] is None:
        return text
    replicas, stall = inputs["replicas"], inputs["isolation.stall"]
    source = "from --groups" if replicas.origin == "calculated" else sources[replicas.name]
    count = f"{point.replicas or int(replicas.value):,} replicas"
    wait = f"the others wait {format_duration(stall.value)} ({sources[stall.name]})"
    if source == sources[stall.name]:
        text += f" With fault tolerance, 1 of {count} restarts, and {wait}."
    else:
        text += f" With fault tolerance, it has {count} ({source}). One restarts, and {wait}."
    confined = inputs["isolation.confined_share"]
    text += f" That holds for {confined.value:.0%} of failures ({sources[confined.name]})."
    if replicas.origin == "calculated":
        text += (
            " Each replica must be able to train alone. If weights or optimizer states are sharded "
            "across them, as with FSDP, give the real number with --isolation."
        )
    return text


def _describe_checkpoints(
    point: EttPoint, inputs: dict[str, Input], sources: dict[str, str]
) -> str:
    """Say what a checkpoint costs, and how much training a failure can undo."""
    write = inputs["checkpoint.write"]
    source = (
        "from its size and the storage" if write.origin == "calculated" else sources[write.name]
    )
    text = f"A checkpoint takes {format_duration(write.value)} ({source})"
    if "checkpoint.interval" in inputs:
        interval = format_duration(inputs["checkpoint.interval"].value)
        return f"{text}, and follows {interval} of training ({sources['checkpoint.interval']})."
    if not point.checkpoint_write_s:
        return f"{text}, so a failure undoes no training."
    return f"{text}, and is written at the best interval."


def _describe_source(entry: Input, spec: EttSpec, assumed: list[str]) -> str:
    """Return in a few words where an input comes from."""
    match entry.origin:
        case "flag":
            return entry.because
        case "default":
            return "the default"
        case "measured":
            return f"from the job in {spec.recovery}"
        case _:
            return f"{'assumed in ' if entry.name in assumed else ''}profile {spec.profile}"


def _comparison(result: EttResult) -> Table | None:
    """Return both effective training times at each size and plan, if there are several."""
    if len(result.points) < 2:
        return None
    rows = [
        (describe_job(point), *(format_or_dash(ett, ".1%") for ett in without_and_with(point)))
        for point in result.points[:MAX_SIZES_SHOWN]
    ]
    if omitted := len(result.points[MAX_SIZES_SHOWN:]):
        rows.append((f"{omitted:,} more in --json", "", ""))
    return Table(("job", "without fault tolerance", "with it"), rows)
