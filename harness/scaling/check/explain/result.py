"""Makes the result of a check from its findings: what was verified, and which line is to blame."""

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from emucoll.harness.results.environment import read_environment
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.checkouts.builds import BuildFailed
from emucoll.harness.scaling.check.checkouts.missing_content import describe_missing_content
from emucoll.harness.scaling.check.collect.change import Change
from emucoll.harness.scaling.check.collect.change_watch import ChangeWatch
from emucoll.harness.scaling.check.collect.collector import Collector
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.decide.profile_gates import blame_cause
from emucoll.harness.scaling.check.explain.check_warnings import collect_warnings, loaded_files
from emucoll.harness.scaling.check.explain.unchecked import describe_unchecked
from emucoll.harness.scaling.check.schema import CheckResult, Evidence, GateResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.workloads import rules_of
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.profile.schema import SHARED_KEY
from emucoll.harness.scaling.profile.target_flame_graph import difference_svg
from emucoll.harness.scaling.profile.wording import has_warning


def build_result(found: Findings, collector: Collector, watch: ChangeWatch | None) -> CheckResult:
    """Return the document of a check. It has the verdicts of the findings."""
    spec, gates, evidence = found.spec, found.gates, _summarize(found)
    for profiles in found.profiles:
        gates = [blame_cause(gate, profiles) for gate in gates]
    shared_files = [*collector.build_notes, *collector.kept.describe_use()]
    missing = list(collector.side_by_side.missing_content.values())
    shared_files += describe_missing_content(missing[0], missing[-1])
    if watch is not None:
        gates = list(_with_changed_lines(gates, spec, watch.change))
        shared_files += watch.borrowed.describe()
        evidence = replace(
            evidence,
            changed_lines_run=watch.change.count_lines_run(),
            changed_lines_not_run=watch.change.lines_not_run(watch.unloaded_tests()),
        )
    if roots := _source_roots(collector):  # a check finds these by itself, but `run` does not
        prefix = f"PYTHONPATH={shlex.quote(os.pathsep.join(roots))}:$PYTHONPATH"
        gates = [
            replace(gate, command=gate.command and f"{prefix} {gate.command}") for gate in gates
        ]
    notes = " ".join(gate.note or "" for gate in gates)
    limits = [text for text in describe_unchecked(found, evidence) if text not in notes]
    limits += shared_files
    if (base := collector.trees.get("base")) is not None:  # its folder will be gone
        limits = [text.replace(f"{base.folder}/", "") for text in limits]
    pictures = (difference_svg(pair.base, pair.candidate) for pair in found.profiles)
    return CheckResult(
        kind="measured",
        spec=spec,
        environment=read_environment(LOOP),
        ok=True,  # the check could be made, whatever its verdict
        warnings=collect_warnings(found, collector, watch.borrowed.scripts if watch else ()),
        verdict=gates[0].verdict,  # the worst
        gates=gates,
        target_run=found.target_run or SizeRun(n=spec.target, outcome="not-tried"),
        base_target_run=found.base_target_run,
        evidence=evidence,
        left_out=found.left_out,
        not_checked=limits,
        difference_svg=next(filter(None, pictures), None),
        base=found.evidence.base_name,
        candidate=collector.trees["candidate"].name,
        loaded=loaded_files(collector),
    )


def _source_roots(collector: Collector) -> list[str]:
    """Return the `src` folders from which the candidate has imported, from the working folder."""
    tree = collector.trees["candidate"]
    folders = (
        folder for file in loaded_files(collector).candidate for folder in Path(file).parents
    )
    roots = {tree.top / folder for folder in folders if folder.name == "src"}
    importable = {Path(entry).resolve() for entry in (str(tree.folder), *sys.path)}
    return sorted(os.path.relpath(root, tree.folder) for root in roots - importable)


def failed_build(failure: BuildFailed) -> GateResult:
    """Return the only gate of a candidate that does not build."""
    return GateResult(
        name="build of the candidate",
        kind="exact",
        verdict="fail",
        rule="works",
        metric="failed",
        of="build",
        candidate=1,
        bound=0,
        note=failure.reason,
        output=failure.output,
    )


def _summarize(found: Findings) -> Evidence:
    """Return what the candidate's runs have shown."""
    finished, run = found.finished_runs(), found.target_run
    if run is not None and not run.is_finished:
        finished = [spec for spec in finished if spec.nranks < run.n]  # only a part has got there
    verified = [
        sentence
        for rules in dict.fromkeys(map(rules_of, finished))
        for sentence in rules.verified([spec for spec in finished if rules_of(spec) == rules])
    ]
    profiles = [pair.candidate for pair in found.profiles if found.spec.profile == "all"]
    if profiles and not any(
        profile.fails or has_warning(profile, SHARED_KEY) for profile in profiles
    ):
        verified.append("No rank overwrote a key of another rank.")
    return Evidence(
        largest_n=max((spec.nranks for spec in finished), default=0),
        verified=[] if found.warning("candidate", "not-verified") else verified,
        changed_lines_not_run=[],
        shortcut=found.shortcut,
    )


def _with_changed_lines(
    gates: Sequence[GateResult], spec: CheckSpec, change: Change
) -> Iterator[GateResult]:
    """Give each failed gate the nearest changed line. A gate without a line of its own gets that of
    another gate on its runs, or else the changed one.
    """
    is_native = any(run.rules.is_built for run in spec.runs)
    located = {gate.of: gate.location for gate in gates if gate.verdict == "fail" and gate.location}
    any_location = next(iter(located.values()), None)
    for gate in gates:
        if gate.verdict != "fail" and gate.rule != "differs-when-large":
            yield gate
            continue
        location = gate.location
        if spec.has_default_gates:
            location = location or located.get(gate.of, any_location)
        # The line of an installed package is near none of the change.
        own = location if change.is_in_tree(location) else gate.user_location
        nearest = change.nearest_line(own or location, is_native)
        if nearest is not None:
            location = location or nearest.function or nearest.location
        yield replace(gate, location=location, changed_line=nearest and nearest.location)
