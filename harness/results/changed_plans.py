"""Finds results that name the same plan or cluster, and yet come from different ones."""

from collections.abc import Iterable

from emucoll.harness.formatting import join_words, printable
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.spec.profiles.clusters import CLUSTER_REVISION
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans.revisions import CORRECTIONS, CURRENT_REVISION, FIRST_REVISION


def revision_of(result: RunResult) -> int | None:
    """Return the revision of emucoll's plans that a run had; None if it had no such plan or
    failed.
    """
    if not result.ok or result.spec is None or not workload_of(result.spec).has_revised_plan:
        return None
    return result.plan_revision or FIRST_REVISION


def corrections_since(revision: int, specs: Iterable[Spec], until: int = CURRENT_REVISION) -> str:
    """Describe what later revisions have changed in the plans of these runs. The text is empty if
    they have changed nothing.
    """
    revised_in = {number for spec in specs for number in workload_of(spec).revised_in}
    later = sorted(number for number in revised_in if revision < number <= until)
    return "; ".join(CORRECTIONS[number] for number in later)


def is_of_earlier_model(result: RunResult) -> bool:
    """Return whether the same run would now have another plan, or another model of its cluster."""
    if result.simulation is not None and result.simulation.cluster_revision < CLUSTER_REVISION:
        return True
    if result.spec is None or (revision := revision_of(result)) is None:
        return False
    return bool(corrections_since(revision, [result.spec]))


def changed_plan_warnings(results: Iterable[RunResult]) -> list[RunWarning]:
    """Return a warning if emucoll's plans were corrected between these runs, and one for each plan
    file that was changed.
    """
    specs_by_revision: dict[int, list[Spec]] = {}
    contents: dict[str, set[str]] = {}
    for result in results:
        if result.spec is not None and (revision := revision_of(result)) is not None:
            specs_by_revision.setdefault(revision, []).append(result.spec)
        if (spec := result.spec) is not None and spec.plan_file is not None:
            contents.setdefault(spec.label, set()).add(spec.plan_file.fingerprint)
    warnings = []
    for revision, specs in sorted(specs_by_revision.items()):
        if corrections := corrections_since(revision, specs, until=max(specs_by_revision)):
            text = f"Some runs used their plan as it was before a correction: {corrections}."
            warnings.append(RunWarning(code="corrected-plan", text=text))
            break
    for name, fingerprints in contents.items():
        if len(fingerprints) > 1:
            versions = join_words(sorted(fingerprints))
            text = f"{name} was changed between the runs. Its versions are {versions}."
            warnings.append(RunWarning(code="changed-plan", text=printable(text)))
    return warnings
