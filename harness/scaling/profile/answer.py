"""Answers in a few sentences what will dominate at the target, where it is, and what helps."""

from emucoll.harness.formatting import format_duration, format_size, pluralize
from emucoll.harness.report.answer import Statement, closing_statements, labelled, render_answer
from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, NONE_FITS, NOT_ENOUGH_SIZES
from emucoll.harness.results.analysis.growth import CONSTANT, MIN_SIZES, TERMS
from emucoll.harness.results.storage import REPORT_FILE
from emucoll.harness.runtime.answer import PLAIN_WARNINGS
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.profile.explanations import explain
from emucoll.harness.scaling.profile.findings import REAL_SERVER_OPTIONS
from emucoll.harness.scaling.profile.known_bottlenecks import MERGED_GATHERS
from emucoll.harness.scaling.profile.measure import ALL_PHASES
from emucoll.harness.scaling.profile.report import is_sockets_only, is_target_simulated
from emucoll.harness.scaling.profile.schema import UNITS, Finding, ProfileResult
from emucoll.harness.scaling.profile.simulate import SERVER_PHASE
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.programs.program import PROGRAM

_ROUTINE_WARNINGS = ("projected", "saturated", "no-barrier", "target-not-played", "plan-file")
_PLAIN_WARNINGS = PLAIN_WARNINGS | {
    "too-few-sizes": "There are too few sizes to extrapolate the CPU time and the memory that "
    f"were measured. Give -np at least {MIN_SIZES} sizes.",
    "below-threshold": "A server behaves differently at the smallest sizes, so its measured CPU "
    "time was not extrapolated. Add -v to see which sizes it needs.",
}
_COUNTED = {
    "requests": "the number of requests",
    "connections": "the number of connections",
    "bytes": "the amount of data",
}


def render_short_profile(result: ProfileResult) -> str:
    """Return the answer for a terminal."""
    spec, verdict = result.spec, result.verdict
    assert spec is not None, "a profile that has begun has a spec"
    statements = bottleneck_statements(result)
    statements.append(Statement("time", _describe_total(result, spec)))
    ran = f"emucoll ran {spec.label} on this machine at {describe_sizes(spec)}."
    if spec.launch is not None:
        ran = ran.replace("on this machine", "on several hosts")
    statements.append(Statement("ran", ran))
    if verdict is not None and _is_of_python_server(verdict, spec):
        text = (
            f"This is emucoll's own {verdict.entity}, which is written in Python. Add "
            f"{REAL_SERVER_OPTIONS[verdict.entity]} to measure the real one."
        )
        statements.append(Statement("note", text))
    closing = closing_statements(result, spec.out, REPORT_FILE, _ROUTINE_WARNINGS, _PLAIN_WARNINGS)
    return render_answer(result, [*statements, *closing])


def bottleneck_statements(result: ProfileResult) -> list[Statement]:
    """Return what the bottleneck is, where it is and what helps; nothing if none was found."""
    spec, verdict = result.spec, result.verdict
    if spec is None or verdict is None:
        return []
    text = f"At {spec.target:,} ranks, the bottleneck is {_name(verdict)}. "
    statements = [
        Statement("verdict", text + _describe_amount(result, verdict)),
        *_describe_code(verdict),
        *explanation_statements(verdict.known_fix),
    ]
    if (rival := result.fastest_growing) is not None:
        statements.append(Statement("later", _describe_rival(result, spec, verdict, rival)))
    return statements


def explanation_statements(known_fix: str | None) -> list[Statement]:
    """Return the cause and the remedy of a bottleneck, if they are known."""
    if (explanation := explain(known_fix)) is None:
        return []
    return [Statement("cause", explanation.cause), Statement("remedy", explanation.remedy)]


def describe_sizes(spec: ProfileSpec) -> str:
    """Return the sizes that were run, as in `5 sizes from 64 to 1,024 ranks, 3 times each`."""
    times = "once" if spec.repeat == 1 else f"{spec.repeat} times"
    if len(spec.n) == 1:
        return f"{pluralize(spec.n[0], 'rank')}, {times}"
    return f"{len(spec.n)} sizes from {min(spec.n):,} to {max(spec.n):,} ranks, {times} each"


def describe_growth(finding: Finding) -> str:
    """Return how a finding grows, as the predicate of a sentence."""
    laws = finding.laws or [finding.law]
    if len(laws) == len(TERMS) or {NONE_FITS, NOT_ENOUGH_SIZES, ALL_ZERO} & set(laws):
        if finding.exponent is None:
            return "grows at an unknown rate"
        return f"grows roughly as n^{finding.exponent:z.1f}"
    growing = " or ".join(law for law in laws if law != CONSTANT)
    if CONSTANT in laws:
        return f"is constant or grows as {growing}" if growing else "is constant"
    return f"grows as {growing}"


def _name(finding: Finding) -> str:
    """Return what a finding is about, as a noun with its attributes."""
    entity, phase = finding.entity, finding.phase
    owner = {"rank": "each rank", "root": "the root", "store": "the store"}.get(entity, entity)
    call = phase.removeprefix(f"{PROGRAM}.")
    place = f" in the phase {phase}"
    if phase in (SERVER_PHASE, ALL_PHASES):
        place = ""
    elif phase == MERGED_GATHERS:
        place = " in the AllGathers"
    elif phase == PROGRAM:
        place = " in the program's own code"
    elif call != phase:
        place = f" in the program's calls of {call}"
    match finding.resource:
        case "cpu":
            return f"the CPU time of {owner}{place}"
        case "wait" if entity in REAL_SERVER_OPTIONS:
            return f"the time that ranks wait for {owner}"
        case "wait":
            return f"the time that {'a rank' if entity == 'rank' else owner} waits{place}"
        case "memory":
            return "the memory of all ranks together"
        case _:
            # A result of a newer release may name a resource that this one does not know.
            counted = _COUNTED.get(finding.resource, finding.resource)
            return counted + (place or " of all ranks together")


def _describe_amount(result: ProfileResult, finding: Finding) -> str:
    """Say how a finding grows, and what it amounts to at the target."""
    is_simulated = finding.kind == "simulated" and is_target_simulated(result)
    label = "simulated" if is_simulated else "projected"
    if finding.at_target_low is not None and finding.at_target_high is not None:
        low, high = (
            _format(finding, end) for end in (finding.at_target_low, finding.at_target_high)
        )
        label += f"; 90% interval {low} to {high}"
    text = f"It {describe_growth(finding)}, and reaches {_format(finding, finding.at_target)}"
    text += f" ({label})"
    if (share := finding.share_at_target) is None:
        return f"{text}."
    whole = "the time that could be estimated" if is_sockets_only(result) else "the total time"
    if UNITS.get(finding.resource) == "s":
        return f"{text}, which is {share:.0%} of {whole}."
    seconds = result.whole_at_target_s
    time = "" if seconds is None else f"{format_duration(share * seconds)}, which is "
    return f"{text}. That takes {time}{share:.0%} of {whole}."


def _format(finding: Finding, amount: float) -> str:
    unit = UNITS.get(finding.resource)
    if unit is None:
        return f"{amount:,.0f}"
    return format_duration(amount) if unit == "s" else format_size(amount)


def _describe_code(finding: Finding) -> list[Statement]:
    if finding.location is None:
        return []
    # Only the finding's text has the source of a program's line.
    source = finding.text.partition(f"See {finding.location}: ")[2]
    text = f"The code is at {short_path(finding.location)}"
    return labelled("code", [f"{text}:", source] if source else [f"{text}."])


def _describe_rival(
    result: ProfileResult, spec: ProfileSpec, verdict: Finding, rival: Finding
) -> str:
    """Describe the finding that grows faster than the bottleneck."""
    name = _name(rival)
    if None in (verdict.share_at_target, rival.share_at_target):  # they cannot be compared
        text = f"{name[0].upper()}{name[1:]} grows faster than the bottleneck."
    else:
        text = f"In a large enough job, the bottleneck will instead be {name}."
    amount = _describe_amount(result, rival)
    text += " " + amount.replace(", and reaches", f", and at {spec.target:,} ranks it reaches")
    if rival.location is None:
        return text
    return f"{text} Its code is at {short_path(rival.location)}."


def _describe_total(result: ProfileResult, spec: ProfileSpec) -> str:
    if result.total_at_target_s is None:
        return "The total time at the target is not known, because nothing could be simulated."
    # `whole_at_target_s` is the simulated total plus any measured CPU that the simulation lacks.
    # With such CPU in it, the time is no longer purely simulated.
    whole_s = result.whole_at_target_s or result.total_at_target_s
    is_simulated = is_target_simulated(result) and whole_s == result.total_at_target_s
    return (
        f"The total time for {spec.target:,} ranks on {spec.cluster} is {format_duration(whole_s)} "
        f"({'simulated' if is_simulated else 'projected'})."
    )


def _is_of_python_server(finding: Finding, spec: ProfileSpec) -> bool:
    is_builtin = finding.entity in REAL_SERVER_OPTIONS.keys() - spec.real_servers
    return is_builtin and finding.kind == "measured" and finding.resource == "cpu"
