"""Says what a check has not checked, so that a pass is not taken for more than it is."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import join_words, name_some, pluralize
from emucoll.harness.scaling.check.decide.endings import is_broken_run
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.decide.profile_gates import COMPUTATION, MEMORY, WAITING
from emucoll.harness.scaling.check.schema import Evidence, GateResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.workloads import rules_of
from emucoll.harness.scaling.estimate.wording import describe_unfinished

_MAX_NAMED_LINES = 3
_BASE_WITHOUT_TARGET = {"failed": "fails there, too", "not-tried": "would not finish it either"}


def describe_unchecked(found: Findings, evidence: Evidence) -> Iterator[str]:
    """Yield what the runs that were made, and the judged gates, could not have noticed."""
    if found.shortcut == "job-unchanged":
        yield "Neither the base nor the target ran. To run the target anyway, give --target."
        return
    yield from _describe_missing_runs(found)
    if not found.has_failed and evidence.changed_lines_not_run:
        yield _describe_lines_not_run(evidence.changed_lines_not_run)
    yield from found.limits
    yield from _describe_added_communicators(found)
    for reason, runs in found.skipped_by_reason.items():
        yield f"The runs {join_words(runs)} were skipped, {reason}"
    made = replace(found.spec, runs=tuple(record.run for record in found.records))
    if not found.is_settled and found.shortcut in (None, "same-code"):
        yield from _describe_uncovered(made, found.gates, evidence.largest_n)
    elif found.shortcut is not None and found.spec.max_np is not None:
        yield _describe_largest(made, evidence.largest_n)
    elif made.runs_target and not found.profiles and found.target_run is None:
        yield f"The check stopped at this failure, before {made.target:,} ranks ran."
    if made.has_default_gates and any(map(is_broken_run, found.gates)):
        return  # nobody will mistake that for more than it is
    for rules in dict.fromkeys(run.rules for run in made.runs):
        results = [
            record.latest for record in found.records if record.run.rules == rules and record.latest
        ]
        specs = [spec for spec in found.finished_runs() if rules_of(spec) == rules]
        yield from rules.unchecked(specs, results)


def _describe_missing_runs(found: Findings) -> Iterator[str]:
    """Yield what the candidate has not run or verified, unless a gate says so."""
    run, base_run = found.target_run, found.base_target_run
    has_passed = found.gates[0].verdict == "pass"
    if has_passed and (unverified := found.warning("candidate", "not-verified")):
        yield unverified
    if run is None or base_run is None or run.outcome == "finished":
        return
    advice = run.remedy or f"To try it by itself, use `{found.target_command}`."
    if has_passed:
        base = _BASE_WITHOUT_TARGET.get(base_run.outcome, "does not finish it either")
        yield f"{describe_unfinished(run)} The base {base}. {advice}"
    elif found.has_failed and run.outcome != "failed" and not any(map(is_broken_run, found.gates)):
        yield f"{describe_unfinished(run)} {advice}"


def _describe_added_communicators(found: Findings) -> Iterator[str]:
    """No gate sees what a script's new communicators cost, so name them for the largest job."""
    records = [*found.records, *found.compared_at_target]
    for record in sorted(records, key=lambda record: -record.run.spec.nranks):
        old, new = (runs[-1] if runs else [] for runs in record.script_lines)
        if not old or any(line.groups and line.communicators is None for line in old):
            continue  # There is no base, or it is a stored one that did not count them.
        before, after = (sum(line.communicators or 0 for line in lines) for lines in (old, new))
        if after > before:
            yield (
                f"With {record.run.spec.nranks:,} ranks, the change adds "
                f"{pluralize(after - before, 'communicator')} to the base's {before:,}. NCCL's "
                "buffers for them are left out of the GPU memory."
            )
            return


def _describe_lines_not_run(lines: Sequence[str]) -> str:
    if len(lines) <= _MAX_NAMED_LINES:
        noun = "line" if len(lines) == 1 else "lines"
        return f"No rank executed the changed {noun} {join_words(lines)}."
    by_file = Counter(line.rpartition(":")[0] for line in lines)
    if len(by_file) == 1:
        return f"No rank executed {len(lines):,} of the changed lines of {min(by_file)}."
    files = name_some([f"{count:,} in {file}" for file, count in by_file.most_common()])
    return f"No rank executed {len(lines):,} of the changed lines: {files}."


def _describe_uncovered(
    spec: CheckSpec, gates: Sequence[GateResult], largest: int
) -> Iterator[str]:
    """Yield a sentence for each thing that none of the judged `gates` can have seen."""
    if not spec.runs:
        return
    judged = [gate for gate in gates if gate.nranks is not None]  # emucoll's own have no size
    metrics, kinds = {gate.metric for gate in judged}, {gate.kind for gate in judged}
    has_few_large_sizes = spec.has_default_gates and bool(spec.runs[0].rules.few_sizes)
    is_covered = {
        "counts": "exact" in kinds,
        # A faster growth would show in the counts of thousands of ranks.
        "growth": "law" in kinds or WAITING in metrics or has_few_large_sizes,
        "the start-up time": any(name.endswith(("total_s", "formation_s")) for name in metrics),
        "computation": COMPUTATION in metrics or any(name.endswith("cpu_s") for name in metrics),
        "memory": MEMORY in metrics or any("rss_bytes" in name for name in metrics),
    }
    can_profile = any(run.can_be_profiled for run in spec.runs)
    if missing := [name for name, covered in is_covered.items() if not covered]:
        text = f"No gate covers {join_words(missing, 'or')}."
        if can_profile and spec.profile != "all" and {"computation", "memory"} & set(missing):
            text += " Put `profile = true` at the top of the check file, and use --base."
        yield text
    if COMPUTATION in metrics and spec.profile != "all":
        yield (
            "The figures at the target are projected from smaller simulations. Code that runs only "
            "in larger jobs was not seen. With `profile = true`, the check runs the target."
        )
    elif 0 < largest < spec.target and not spec.runs_target:
        yield _describe_largest(spec, largest)


def _describe_largest(spec: CheckSpec, largest: int) -> str:
    text = f"No run had more than {largest:,} ranks. Larger jobs may have other problems."
    if spec.has_default_gates:
        text += f" Without -np and --max-np, the check runs {spec.target:,} ranks."
    run = max(spec.runs, key=lambda run: (run.is_simulated, run.spec.nranks))
    return f"{text} To run the target by itself, use `{run.command(spec.target)}`."
