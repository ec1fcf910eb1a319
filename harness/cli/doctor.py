"""`emucoll doctor`: checks whether a run fits this machine, limit by limit, and estimates its
cost.
"""

from pkgutil import resolve_name
from typing import Any

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.report.model import Report
from emucoll.harness.results.schema import DoctorResult
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.options.run import SHARED_OPTIONS, common_groups_first, make_spec
from emucoll.harness.spec.run import Spec


@command(DoctorResult, common_groups_first(SHARED_OPTIONS), spec_type=Spec)
def doctor(invocation: Invocation, **options: Any) -> Output:
    """Check whether a run fits this machine, without starting it.

    Give the options that you would give to `emucoll run`. The command compares the run's needs with
    limits such as open files, ports and memory, and explains how to raise a limit that is too low.
    It also estimates the time and the memory of the run.

        emucoll doctor -np 98304

    The exit code is 0 if the run fits, even with warnings. It is 2 if the run does not fit.
    """
    spec = make_spec(options)
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    report: Report = resolve_name(runner_of(spec).examine)(spec)
    return Output(report.result, report, OK if report.result.ok else USAGE)
