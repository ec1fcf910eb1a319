"""Builds the report of a run, whatever its ranks ran."""

import shlex
from pkgutil import resolve_name

from msgspec.structs import replace

from emucoll.harness.report.model import Report
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.report.emulated import RunReporter
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.run import Spec


def reporter_for(result: RunResult) -> RunReporter:
    """Return the builder of the result's report."""
    spec = result.spec or Spec(nranks=result.nranks or 0)
    reporter: type[RunReporter] = resolve_name(runner_of(spec).reporter)
    return reporter(result, spec)


def build_report(
    result: RunResult,
    kept_as: str | None = None,
    command: str = "emucoll run …",
    history_id: str | None = None,
) -> Report:
    """Return the report. `kept_as` is the name by which `emucoll report` finds a run that has no
    `--out`, and `command` is how to repeat the run. A run that has just ended has its `history_id`
    instead of `kept_as`.
    """
    reporter = reporter_for(result)
    report = reporter.build(command)
    if result.spec is None:  # the command line was not understood, so nothing is known to have run
        return replace(report, title="emucoll", verdict=(), setup=None, saved=None)
    if (name := kept_as or history_id) is None or result.spec.out is not None:
        return report
    saved = f"For an HTML report, run `emucoll report {shlex.quote(name)}`."
    if history_id is not None:
        again = f"To see this result again, run `emucoll show {history_id}`."
        report = replace(report, setup=[report.setup, again])
    return replace(report, saved=reporter.describe_saving(saved))
