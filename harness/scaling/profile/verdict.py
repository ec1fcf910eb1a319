"""The parts of a profile's verdict that follow its findings, and that workloads share."""

import math

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.model import Statement, labelled
from emucoll.harness.results.schema import JobFailure
from emucoll.harness.scaling.estimate.wording import (
    describe_shared,
    describe_skipped,
    describe_unfinished,
)
from emucoll.harness.scaling.profile.job_stacks import REST
from emucoll.harness.scaling.profile.phases import parse_group_phase
from emucoll.harness.scaling.profile.schema import (
    SOCKETS_ONLY,
    TARGET_NOT_SIMULATED,
    TIMED_IN_SMALL_JOBS,
    ProfileResult,
)
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.wording import (
    describe_cause,
    describe_group_phase,
    describe_range,
    has_warning,
)


def describe_sizes(spec: ProfileSpec) -> str:
    """Return the sizes that were run, as in `5 sizes from 64 to 1,024 ranks, 3 times each`."""
    times = "once" if spec.repeat == 1 else f"{spec.repeat} times"
    if len(spec.n) == 1:
        return f"{pluralize(spec.n[0], 'rank')}, {times}"
    return f"{len(spec.n)} sizes from {min(spec.n):,} to {max(spec.n):,} ranks, {times} each"


def describe_groups(result: ProfileResult) -> list[Statement]:
    """Return what the process groups take together, and their largest cost.

    Their time is spread over many findings, so it can be most of the total although none of them
    is the bottleneck.
    """
    phase_s = {
        phase: figure.at_target
        for figure in result.figures
        if figure.at_target and (phase := parse_group_phase(figure.phase))
    }
    if not phase_s or not (whole_s := result.whole_at_target_s):
        return []

    def amount(seconds: float) -> str:
        return f"{format_duration(seconds)} ({seconds / whole_s:.0%})"

    groups_s, largest = sum(phase_s.values()), max(phase_s, key=phase_s.__getitem__)
    text = (
        f"The process groups take {format_duration(groups_s)}, which is {groups_s / whole_s:.0%} "
        f"of the total time. Their largest cost is {describe_group_phase(largest)}, with "
        f"{amount(phase_s[largest])}."
    )
    part_s = sum(seconds for phase, seconds in phase_s.items() if phase.part == largest.part)
    if amount(part_s) != amount(phase_s[largest]):
        text += f" Over all kinds of groups, this activity takes {amount(part_s)}."
    statements = [
        Statement("groups", f"{text} These times are from the model of `emucoll project`.")
    ]
    # The first finding is the bottleneck, whose cause and remedy have been given already.
    for finding in result.findings[1:]:
        if finding.phase == largest.name and finding.known_fix:
            statements.append(Statement("", describe_cause(finding, result)))
    return statements


def describe_advice(result: ProfileResult) -> list[Statement]:
    """Return the remedies that were simulated, each with its saving and its command."""
    if result.advice is None:
        return []
    if not result.advice:
        return [Statement("remedy", "emucoll knows no change that saves time in its simulation.")]
    statements = []
    for advice in result.advice:
        how = " ".join(advice.setting.splitlines()).rstrip(".")
        text = f"To save {format_duration(advice.saves_s)} (simulated), {advice.change}: {how}."
        statements += [Statement("remedy", text), Statement("", advice.command, is_command=True)]
    return statements


def describe_widest_bar(result: ProfileResult) -> list[Statement]:
    """Say why the widest leaf of the flame graph is not the bottleneck, if it is not."""
    stacks, verdict = result.stacks_at_target, result.verdict
    widest = max(stacks, key=lambda stack: stack.seconds, default=None)
    if widest is None or verdict is None or widest.is_bottleneck:
        return []
    own_s = [stack.seconds for stack in stacks if stack.is_bottleneck]
    if verdict.share_at_target is None:
        why = "The graph shows only time, and the bottleneck is not ranked by a time."
    elif not own_s:  # results up to 0.5.0 do not mark the bottleneck
        return []
    elif sum(own_s) > widest.seconds:
        why = f"The bottleneck takes longer, but is divided among {len(own_s)} bars."
    elif widest.frames == [REST]:
        why = "That bar stands for many smaller costs."
    else:
        why = (
            "The verdict ranks by what removing a line of yours would save, and counts a cost that "
            "recurs at every step or may be noise differently."
        )
    bar = f"{': '.join(widest.frames[-2:])}, with {format_duration(widest.seconds)}"
    return [Statement("graph", f"The widest leaf of the flame graph is {bar}. {why}")]


def describe_total(result: ProfileResult, spec: ProfileSpec, basis: str = "simulated") -> Statement:
    """Return the job's time at the target. `basis` is how it was found, unless it is projected."""
    if (simulated_s := result.total_at_target_s) is None:
        why = "no fit supports a figure"
        if has_warning(result, SOCKETS_ONLY) or not result.findings:
            why = "it could not be simulated"
        text = f"The total time at the target is not known, because {why}."
        if result.whole_low_s:
            text += f" It is at least {format_duration(result.whole_low_s)} (simulated)."
        return Statement("time", text)
    whole_s, extra = result.whole_at_target_s or simulated_s, ""
    if whole_s > simulated_s and not math.isclose(whole_s, simulated_s):
        extra = (
            f" It includes {format_duration(whole_s - simulated_s)} of CPU time that the "
            "simulation lacks, and that was extrapolated from the measurements."
        )
    is_projected = result.whole_low_s is not None or has_warning(result, TARGET_NOT_SIMULATED)
    if is_projected or extra or spec.groups is not None:
        basis = "projected" + describe_range(result.whole_low_s, result.whole_high_s, "s")
    total = f"{format_duration(whole_s)} ({basis})"
    if spec.follows_causes and has_warning(result, TARGET_NOT_SIMULATED):
        largest = largest_finished(result)
        extra += (
            f" The target has {spec.target / largest:.3g} times the ranks of the largest job that "
            "has finished."
        )
    if result.fails:
        extra += " That assumes that the job does not fail."
    if spec.is_of_recovery:
        extra += " All times count from the first fault, so they leave out the start-up."
    return Statement(
        "time", f"The total time for {spec.target:,} ranks on {spec.cluster} is {total}.{extra}"
    )


def describe_job_failure(failure: JobFailure, target: int) -> str:
    """Return why the job would not start."""
    where = "" if failure.location is None else f" at {failure.location}"
    basis = "projected" if failure.is_projected else "simulated"
    return f"A job of {target:,} ranks would fail{where} ({basis}). {failure.what}"


def describe_job_failures(result: ProfileResult, spec: ProfileSpec) -> list[Statement]:
    """Return why the job would not start, which matters more than its bottleneck."""
    texts = [describe_job_failure(failure, spec.target) for failure in result.fails]
    return [statement._replace(is_failure=True) for statement in labelled("FAILS", texts)]


def largest_finished(result: ProfileResult) -> int:
    """Return the largest size that has finished."""
    assert result.spec is not None
    others = [run.n for run in result.other_runs if run.outcome == "finished"]
    return max(*result.spec.n, *result.simulated_sizes, *others, 0)


def describe_timed_jobs(result: ProfileResult) -> list[str]:
    """Return a sentence that explains why the findings name a size that has not finished."""
    sizes = [finding.largest_size or 0 for finding in result.findings if finding.kind == "measured"]
    has_finished = result.target_run is not None and result.target_run.outcome == "finished"
    if has_finished or max(sizes, default=0) <= largest_finished(result):
        return []
    return [f"It also timed your code on a few ranks of larger jobs, up to {max(sizes):,} ranks."]


def describe_unseen(result: ProfileResult, command: str) -> list[Statement]:
    """Return what the runs have not shown. `command` runs the target."""
    target_run, statements = result.target_run, []
    if target_run is not None and target_run.outcome in ("too-slow", "not-tried"):
        text = (
            f"{describe_unfinished(target_run)} The largest size that finished is "
            f"{largest_finished(result):,} ranks, so a failure or a cost that begins above it may "
            f"have been missed. {target_run.remedy or 'This command runs the target:'}"
        )
        statements.append(Statement("", text))
        if target_run.remedy is None:
            statements.append(Statement("", command, is_command=True))
    texts = [describe_unfinished(run) for run in result.other_runs if run.outcome != "finished"]
    texts += [describe_skipped(target_run)] if target_run and target_run.skipped else []
    texts += [warning.text for warning in result.warnings if warning.code == TIMED_IN_SMALL_JOBS]
    statements += [Statement("", text) for text in (*texts, *result.unseen_branches)]
    statements[:1] = (first._replace(label="limits") for first in statements[:1])
    return [
        *labelled("shared", describe_shared(target_run.shared if target_run else ())),
        *statements,
    ]
