"""The warnings about what a check has run, and about the comparisons that it has left out."""

from collections.abc import Collection

from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.environment import environment_differences, read_environment
from emucoll.harness.results.files import (
    FILES_CHANGED,
    NOT_CONFINED,
    READ_ONLY,
    REAL_FILES_CHANGED,
)
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.checkouts.script_sources import have_same_files
from emucoll.harness.scaling.check.checkouts.worktrees import count_changed_files
from emucoll.harness.scaling.check.collect.collector import Collector
from emucoll.harness.scaling.check.decide.comparisons import select_runs
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.schema import LoadedFiles
from emucoll.harness.spec.series import explain_real_switch


def loaded_files(runs: Collector) -> LoadedFiles:
    """Return the repository's files that the runs of each tree have loaded so far."""
    files = {
        tree: sorted({*imports.files, *runs.libraries.files(tree)})
        for tree, imports in runs.side_by_side.imports.items()
    }
    base = files[runs.trees["base"]] if "base" in runs.trees else None
    return LoadedFiles(base=base, candidate=files[runs.trees["candidate"]])


def _has_loaded_same_files(found: Findings, runs: Collector) -> bool:
    loaded, tops = loaded_files(runs), [tree.top for tree in runs.side_by_side.trees]
    return (
        all(record.run.rules.warns_of_same_files and record.candidate for record in found.records)
        and bool(loaded.base)
        and loaded.base == loaded.candidate
        and have_same_files(tops, loaded.candidate)
    )


def collect_warnings(
    found: Findings, runs: Collector, shared: Collection[str] = ()
) -> list[RunWarning]:
    """Return the warnings about what was checked, and about comparisons that were left out.
    `shared` are the uncommitted files that both sides have run.
    """
    warnings = _about_files(found)
    texts = _about_code(found, runs, shared) | _about_baseline(found) | _about_comparisons(found)
    for code, text in texts.items():
        warnings.append(RunWarning(code=code, text=text))
    warnings += runs.kept.warnings
    warnings += runs.libraries.warnings(found.evidence.baseline)
    return warnings


def _about_code(found: Findings, runs: Collector, shared: Collection[str]) -> dict[str, str]:
    """Return the warnings about which code has run, by their codes."""
    base, candidate = runs.trees.get("base"), runs.trees["candidate"]
    texts = {}
    if changed := count_changed_files(candidate, shared):
        texts["dirty"] = (
            f"The working tree has uncommitted changes in {pluralize(changed, 'file')}, and "
            "the check includes them."
        )
    if base and base.revision == candidate.revision and not changed:
        texts["same-code"] = (
            "The base and the candidate are the same commit, so they cannot differ."
        )
    elif _has_loaded_same_files(found, runs):
        texts["same-code"] = (
            "The script and the modules that it imports from this repository are the same on "
            "both sides. Only other files, such as a configuration, can have made a difference."
        )
    if base and found.evidence.observations and not loaded_files(runs).candidate:
        texts["no-own-code"] = (
            "The runs import no module from this repository, so none of its code is tested."
        )
    return texts


def _about_baseline(found: Findings) -> dict[str, str]:
    """Return the warnings about what has changed since a stored baseline, by their codes."""
    if (baseline := found.evidence.baseline) is None:
        return {}
    texts = {}
    # The baseline's machine matters only if --force has its measured values compared.
    baseline_machine = baseline.environment if found.evidence.force else None
    if differences := environment_differences(baseline_machine, read_environment(LOOP)):
        texts["other-machine"] = (
            f"The baseline was made on a different machine ({', '.join(differences)}). Its "
            "measured values are compared anyway, because of --force."
        )
    return texts


def _about_comparisons(found: Findings) -> dict[str, str]:
    """Return the warnings about comparisons that were left out, by their codes."""
    spec = found.spec
    texts = {}
    if found.unpaired_metrics:
        texts["needs-base"] = (
            f"These comparisons were skipped: {', '.join(found.unpaired_metrics)}. Measured "
            "values need a base that runs at the same time. Add --base REF, or add --force to "
            "compare them with the baseline anyway."
        )
    if found.timing_dependent:
        varying = ", ".join(dict.fromkeys(found.timing_dependent))
        texts["timing-dependent"] = (
            f"The counts of {varying} depend on timing, so the gates "
            "leave out retries and calls whose number varies."
        )
        if any(run.workload.supports("charge_cpu") for run in spec.runs):
            texts["timing-dependent"] += (
                ' To gate all calls, use world = "virtual" without charge-cpu, which repeats '
                "exactly."
            )
    if found.missing_in_base:
        missing = ", ".join(found.missing_in_base)
        texts["new-metrics"] = f"These metrics were skipped because the base lacks them: {missing}."
    # The check goes on if the base fails a run because it lacks a feature of the candidate.
    new_runs = [record.run for record in found.records if record.base_failure is not None]
    if new_runs:
        texts["new-runs"] = (
            f"The base lacks code, files or options for {len(new_runs)} of "
            f"{pluralize(len(found.records), 'run')}, so their comparisons were skipped."
        )
        files: set[str] = set()
        for run in new_runs:
            files.update(found.evidence.observed("candidate", run)[0].files_missing_in_base)
        if files:
            texts["new-runs"] += f" It does not have {join_words(sorted(files))}."
    for gate in spec.gates:
        specs = [record.run.spec for record in select_runs(gate, found.records)]
        if gate.kind == "law" and (switch := explain_real_switch(specs)):
            texts["real-switch"] = f"{switch} A law gate needs {MIN_SIZES} sizes in one series."
    return texts


def _about_files(found: Findings) -> list[RunWarning]:
    """Return the warnings of this check's runs about the user's files."""
    warnings = {}
    for seen in found.evidence.observations:
        if seen.is_kept:  # An earlier check has made this run.
            continue
        for warning in seen.result.warnings:
            # Either side can harm real files. Of other warnings, the candidate's last is enough.
            is_about_code = warning.code in (FILES_CHANGED, NOT_CONFINED, READ_ONLY)
            if warning.code == REAL_FILES_CHANGED:
                warnings[warning.text] = warning
            elif is_about_code and seen.side == "candidate":
                warnings[warning.code] = warning
    return list(warnings.values())
