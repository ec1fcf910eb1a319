"""Finds results that name the same plan and yet ran different ones."""

from collections.abc import Iterable

from emucoll.harness.formatting import join_words, printable
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans.revisions import CORRECTIONS, FIRST_REVISION


def revision_of(result: RunResult) -> int | None:
    """Return the revision of emucoll's plans that a run had; None if it had no such plan or
    failed.
    """
    if not result.ok or result.spec is None or not workload_of(result.spec).has_revised_plan:
        return None
    return result.plan_revision or FIRST_REVISION


def changed_plan_warnings(results: Iterable[RunResult]) -> list[RunWarning]:
    """Return a warning if emucoll's plans were corrected between these runs, and one for each plan
    file that was changed.
    """
    revisions: set[int] = set()
    contents: dict[str, set[str]] = {}
    for result in results:
        if (revision := revision_of(result)) is not None:
            revisions.add(revision)
        if (spec := result.spec) is not None and spec.plan_file is not None:
            contents.setdefault(spec.label, set()).add(spec.plan_file.fingerprint)
    warnings = []
    if len(revisions) > 1:
        text = f"Some runs used their plan as it was before a correction: {CORRECTIONS}."
        warnings.append(RunWarning(code="corrected-plan", text=text))
    for name, fingerprints in contents.items():
        if len(fingerprints) > 1:
            versions = join_words(sorted(fingerprints))
            text = f"{name} was changed between the runs. Its versions are {versions}."
            warnings.append(RunWarning(code="changed-plan", text=printable(text)))
    return warnings
