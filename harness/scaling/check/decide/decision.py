"""Decides a check from its evidence, and says which runs it still needs.

`_apply_rules` goes through the stages, from the cheapest to the most expensive. A stage either adds
its gates to the findings, or raises `MissingRuns`. A gate gets its verdict from one of the rules in
`schema.RULES` when it is added, and keeps it. The check has the worst verdict of any gate.
"""

from emucoll.harness.scaling.check.decide import added_runs, small_runs
from emucoll.harness.scaling.check.decide.comparisons import compare_all, require_repeats
from emucoll.harness.scaling.check.decide.endings import is_broken_run
from emucoll.harness.scaling.check.decide.findings import Findings, MissingRuns
from emucoll.harness.scaling.check.decide.large_runs import judge_target_runs
from emucoll.harness.scaling.check.decide.library_functions import name_slow_function
from emucoll.harness.scaling.check.decide.missing_evidence import (
    interruption,
    judge_missing_evidence,
)
from emucoll.harness.scaling.check.decide.sampled_runs import judge_largest_size
from emucoll.harness.scaling.check.decide.stopped_scripts import judge_stopped
from emucoll.harness.scaling.check.evidence import CheckEvidence, Request

_WORST_FIRST = ("fail", "inconclusive", "pass")


def next_runs(evidence: CheckEvidence) -> Request | None:
    """Return the runs that the verdict needs next, or None if the evidence is complete. Raises
    UsageError if the results show that the check cannot be made, as when the base is broken.
    """
    try:
        _apply_rules(Findings(evidence))
    except MissingRuns as missing:
        return missing.request
    return None


def decide(evidence: CheckEvidence) -> Findings:
    """Return the findings, whose first gate has the verdict. Incomplete evidence never passes."""
    found = Findings(evidence)
    try:
        _apply_rules(found)
    except MissingRuns:
        found.gates.append(interruption(evidence.spec))
    found.gates.insert(0, small_runs.judge_no_run_failed(found))
    found.gates.sort(key=lambda gate: _WORST_FIRST.index(gate.verdict))
    return found


def _apply_rules(found: Findings) -> None:
    """Add all gates to the findings. A check without a file leaves out the later stages once it has
    failed, which `found.is_settled` says.
    """
    spec = found.spec

    # 1. If only prose or tests have changed, one small run of the candidate settles it.
    if small_runs.is_job_unchanged(found):
        return

    # 2. Both sides make the small runs. A run that fails in the candidate fails the check.
    small_runs.require_all(found)
    if found.is_settled:
        return

    # 3. Their values are compared with the bounds. Two kinds of comparison wait for the target:
    # a rise of work that may be harmless, and times that probably pass.
    comparisons = compare_all(found, spec.gates, found.records)
    found.gates += [comparison.judge() for comparison in comparisons if comparison.is_decided]
    if not found.is_settled:
        require_repeats(
            found, [comparison for comparison in comparisons if not comparison.seems_to_pass]
        )
    if spec.has_default_gates and not found.is_settled:
        # A script that emucoll had to stop still fails if its collectives were too many by then.
        target = spec.target if spec.target_runs else None
        found.gates += judge_stopped(spec.gates, found.records, target)

    # 4. The candidate must work in all small jobs and with late ranks, wherever the base does.
    if added_runs.are_wanted(found):
        added_runs.judge_variants(found)
        if found.is_settled:
            return

    # 5. The candidate runs the target, and is compared with the base there if changed code has run.
    at_target = judge_largest_size(found)
    if not found.is_settled and all(gate.verdict != "fail" for gate in at_target):
        at_target += judge_target_runs(found)
    if not any(map(is_broken_run, at_target)):  # more work is then another matter
        found.gates += [
            comparison.judge(at_target)
            for comparison in comparisons
            if not (comparison.is_decided or comparison.to_repeat)
        ]
    found.gates += at_target

    # 6. It must work at the sizes that the changed code names, and at a large uneven size.
    if added_runs.are_wanted(found):
        added_runs.judge_further_sizes(found)
    if not found.is_settled:
        require_repeats(found, comparisons)

    # 7. If nothing has failed, the check still passes only if no evidence is missing.
    if found.has_failed:
        name_slow_function(found)
    else:
        found.gates += judge_missing_evidence(found)
