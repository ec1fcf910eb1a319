"""The rules by which a check is inconclusive although no gate has failed."""

from collections.abc import Iterator

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import name_some, pluralize
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.evidence import ChangeFacts
from emucoll.harness.scaling.check.schema import GATE_BY_RULE, GateResult, Rule
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.wording import describe_unfinished


def judge_missing_evidence(found: Findings) -> list[GateResult]:
    """Return an inconclusive gate for each kind of evidence that a pass lacks."""
    gaps = [*found.gaps, *_gaps_in_runs(found)]
    # These causes also explain why the target is missing.
    if not any(rule in ("unfinished-run", "nothing-compared") for rule, _ in gaps):
        gaps += (("unfinished-target", reason) for reason in _missing_target(found))
    gates = []
    for rule in GATE_BY_RULE:
        if reasons := dict.fromkeys(reason for other, reason in gaps if other == rule):
            gate = _gate(rule, *reasons)
            gates.append(_with_next_step(gate, found) if rule == "unfinished-target" else gate)
    # Code that has not run is no news if a run is missing. A check file chooses its sizes itself.
    if found.evidence.change is not None and found.spec.has_default_gates and not gates:
        gates += _judge_unreached_code(found.evidence.change, found.has_finished_target)
    return gates


def _with_next_step(gate: GateResult, found: Findings) -> GateResult:
    """Add the command that runs the target, unless it could not finish."""
    if found.target_run is not None and found.target_run.remedy is not None:
        return replace(gate, note=f"{gate.note} {found.target_run.remedy}")
    return replace(gate, command=found.target_command)


def interruption(spec: CheckSpec) -> GateResult:
    """Return the gate that stands for those whose runs were not made."""
    note = f"The check was interrupted before it had judged {spec.max_np or spec.target:,} ranks."
    return replace(_gate("interrupted", note), of="profiles")


def _gaps_in_runs(found: Findings) -> Iterator[tuple[Rule, str]]:
    change = found.evidence.change
    for record in found.records:
        if record.undecided is not None:
            side = "base" if record.is_undecided_in_base else "candidate"
            run = (
                f"{side}'s run of {record.series} with {pluralize(record.run.spec.nranks, 'rank')}"
            )
            reason = record.explain(record.undecided)
            yield "unfinished-run", f"emucoll could not finish the {run}. {reason}"
    # New runs beside old ones may go without a base. But a base that can make none of the runs, as
    # after a module was renamed, would let any regression through.
    lacks_runs = any(record.base_failure for record in found.records)
    needs_base = lacks_runs or all(gate.needs_base for gate in found.spec.gates)
    has_skipped_all = needs_base and found.left_out and not found.has_compared
    has_skipped_all = has_skipped_all and "outdated-baseline" not in dict(found.gaps)
    if has_skipped_all or (change is not None and change.runs_only_driver):
        yield "nothing-compared", "Every gate that needs a base was skipped."
    # A design that has gained a parameter is no new code, so it may have got worse unseen.
    for record in found.records:
        error = record.base_failure.error if record.base_failure else None
        if error is not None and error.code == ErrorCode.UNKNOWN_PARAMETER:
            reason = f"In the base, {error.what} To compare the two, leave out that parameter."
            yield "nothing-compared" if has_skipped_all else "less-checked", reason
    if change is not None and change.unbuilt_sources:
        files = name_some(change.unbuilt_sources)
        reason = f"{files} changed, but both sides ran the same generated or compiled code."
        yield "less-checked", reason
    unverified = found.warning("candidate", "not-verified")
    if unverified and found.spec.has_default_gates and not found.warning("base", "not-verified"):
        yield "less-checked", unverified


def _missing_target(found: Findings) -> Iterator[str]:
    run = found.target_run or SizeRun(n=found.spec.target, outcome="not-tried")
    base_run = found.base_target_run
    if run.is_finished:
        return
    if base_run is not None and base_run.is_finished:
        yield f"The base has finished {run.n:,} ranks. {describe_unfinished(run)}"
    elif found.spec.demands_target:
        yield describe_unfinished(run)
        if base_run is not None and base_run.outcome == "failed":
            yield "The base fails there, too."


def _judge_unreached_code(change: ChangeFacts, has_run_target: bool) -> Iterator[GateResult]:
    # Code that only raises an error counts only if a threshold below the target may lead there.
    unreached = [
        line
        for line in change.unreached
        if not line.only_reports_error or (line.is_behind_threshold and not has_run_target)
    ]
    if unreached:
        location, condition, place, *_ = unreached[0]
        note = (
            f"The changed line {location} did not run, because `{condition}` at {place} never led "
            "there with the sizes and the ranks that ran."
        )
        if len(unreached) > 1:
            note += f" The same holds for {pluralize(len(unreached) - 1, 'other line')}."
    elif change.loop_not_run is not None:
        location = change.loop_not_run
        note = (
            f"The changed line {location} communicates in a loop over the job's size, but no rank "
            "has run it, so its cost is unknown."
        )
    else:
        return
    yield replace(_gate("unreached-code", note), location=location, changed_line=location)


def _gate(rule: Rule, *reasons: str) -> GateResult:
    gate = GateResult(
        name=GATE_BY_RULE[rule],
        kind="exact",
        verdict="inconclusive",
        rule=rule,
        metric="unfinished",
        of="all runs",
        candidate=len(reasons),
        bound=0,
        note=" ".join(reasons),
    )
    if rule == "nothing-compared":
        return replace(gate, metric="compared", candidate=0, bound=None)
    return gate
