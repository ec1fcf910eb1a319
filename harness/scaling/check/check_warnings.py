"""The warnings about what a check has run, and about the comparisons that it has left out."""

from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.changed_plans import corrections_since
from emucoll.harness.results.environment import environment_differences, read_environment
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.failures import files_missing_in_base
from emucoll.harness.scaling.check.judging import Judge, select_runs
from emucoll.harness.scaling.check.run_maker import RunMaker
from emucoll.harness.scaling.check.schema import Baseline, LoadedFiles
from emucoll.harness.scaling.check.script_sources import have_same_files
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.worktrees import count_changed_files
from emucoll.harness.spec.series import explain_real_switch


def loaded_files(runs: RunMaker) -> LoadedFiles:
    """Return the repository's files that the runs of each tree have loaded so far."""
    files = {
        tree: sorted({*imports.files, *runs.libraries.files(tree)})
        for tree, imports in runs.side_by_side.imports.items()
    }
    base = None if runs.base is None else files[runs.base]
    return LoadedFiles(base=base, candidate=files[runs.candidate])


def _has_loaded_same_files(runs: RunMaker) -> bool:
    loaded, tops = loaded_files(runs), [tree.top for tree in runs.side_by_side.trees]
    return (
        all(record.run.rules.warns_of_same_files and record.candidate for record in runs.records)
        and bool(loaded.base)
        and loaded.base == loaded.candidate
        and have_same_files(tops, loaded.candidate)
    )


def collect_warnings(
    spec: CheckSpec, runs: RunMaker, judge: Judge, baseline: Baseline | None, force: bool
) -> list[RunWarning]:
    """Return the warnings about what was checked, and about comparisons that were left out."""
    texts: dict[str, str] = {}  # by the warning's code
    if changed := count_changed_files(runs.candidate):
        texts["dirty"] = (
            f"The working tree has uncommitted changes in {pluralize(changed, 'file')}, and "
            "the check includes them."
        )
    # The baseline's machine matters only if --force has its measured values compared.
    baseline_machine = baseline.environment if baseline and force else None
    if differences := environment_differences(baseline_machine, read_environment(LOOP)):
        texts["other-machine"] = (
            f"The baseline was made on a different machine ({', '.join(differences)}). Its "
            "measured values are compared anyway, because of --force."
        )
    run_specs = [run.spec for run in spec.runs]
    if baseline and (corrections := corrections_since(baseline.plan_revision, run_specs)):
        texts["corrected-plan"] = (
            "The plan ran as it was when the baseline was made. It has been corrected since: "
            f"{corrections}. To use the corrected plan, run "
            f"`emucoll check {spec.file} --update`."
        )
    if judge.unpaired_metrics:
        texts["needs-base"] = (
            f"These comparisons were skipped: {', '.join(judge.unpaired_metrics)}. Measured "
            "values need a base that runs at the same time. Add --base REF, or add --force to "
            "compare them with the baseline anyway."
        )
    if judge.timing_dependent:
        texts["timing-dependent"] = (
            f"The counts of {', '.join(judge.timing_dependent)} depend on timing, so the gates "
            "leave out retries and calls whose number varies."
        )
        if any(run.workload.supports("charge_cpu") for run in spec.runs):
            texts["timing-dependent"] += (
                ' To gate all calls, use world = "virtual" without charge-cpu, which repeats '
                "exactly."
            )
    if missing := ", ".join(judge.missing_in_base):
        texts["new-metrics"] = f"These metrics were skipped because the base lacks them: {missing}."
    # The check goes on if the base fails a run because it lacks a feature of the candidate.
    if new_runs := [record for record in runs.records if record.base_failure is not None]:
        texts["new-runs"] = (
            f"The base lacks code, files or options for {len(new_runs)} of "
            f"{pluralize(len(runs.records), 'run')}, so their comparisons were skipped."
        )
        base = runs.side_by_side.trees[0]
        if files := {file for new in new_runs for file in files_missing_in_base(new, base)}:
            texts["new-runs"] += f" It does not have {join_words(sorted(files))}."
    if runs.base and runs.base.revision == runs.candidate.revision and not changed:
        texts["same-code"] = (
            "The base and the candidate are the same commit, so they cannot differ."
        )
    elif _has_loaded_same_files(runs):
        texts["same-code"] = (
            "The script and the modules that it imports from this repository are the same on "
            "both sides. Only other files, such as a configuration, can have made a difference."
        )
    if runs.base and runs.runs_made and not loaded_files(runs).candidate:
        texts["no-own-code"] = (
            "The runs import no module from this repository, so none of its code is tested."
        )
    law_runs = (select_runs(gate, runs.records) for gate in spec.gates if gate.kind == "law")
    for records in law_runs:
        if switch := explain_real_switch(record.run.spec for record in records):
            texts["real-switch"] = f"{switch} A law gate needs {MIN_SIZES} sizes in one series."
    warnings = [RunWarning(code=code, text=text) for code, text in texts.items()]
    return [*runs.warnings_about_files.values(), *warnings, *runs.libraries.warnings(baseline)]
