"""The table from each workload to the code that runs it, examines it and reports on it.

The entries are names for `pkgutil.resolve_name`, so that a command imports only what it needs. The
simulator alone takes half a second to import, and workers inherit all that is loaded.
"""

from typing import NamedTuple

from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import ScriptWorkload
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of


class Runner(NamedTuple):
    """The code of one workload, each part as `module:name`."""

    run: str
    """A function from a `Spec` and a `Progress` to a `RunResult`."""
    examine: str
    """A function from a `Spec` to the `Report` of `emucoll doctor`."""
    reporter: str = "emucoll.harness.runtime.report.emulated:RunReporter"
    run_on_hosts: str | None = None
    """The function that replaces `run` with `--launcher`."""
    run_in_virtual_time: str | None = None
    """The function that replaces `run` with `--world virtual`, if the workload has both worlds."""
    ranks: str | None = None
    """The class that runs the user's code in workers and simulations, in place of a plan."""
    complete_result: str | None = None
    """A function that adds to the result what these ranks have done."""
    explain_exception: str | None = None
    """A function that finds the cause of an exception in one of these ranks."""


_EMULATED = Runner(
    run="emucoll.harness.runtime.tcp.loopback:run",
    examine="emucoll.harness.runtime.doctor:examine",
    run_on_hosts="emucoll.harness.runtime.launch.run:run",
    run_in_virtual_time="emucoll.harness.runtime.simulation.run:run",
)
RUNNERS: dict[type[Workload], Runner] = {
    FormationWorkload: _EMULATED,
    PlanWorkload: _EMULATED,
    ProgramWorkload: _EMULATED._replace(
        reporter="emucoll.harness.runtime.report.program:ProgramReporter",
        ranks="emucoll.harness.runtime.ranks.program:ProgramRanks",
        complete_result="emucoll.harness.runtime.result.program:add_program",
        explain_exception="emucoll.harness.runtime.failure.program:explain_program_error",
    ),
    ScriptWorkload: Runner(
        run="emucoll.harness.runtime.script.run:run",
        examine="emucoll.harness.runtime.script.doctor:examine",
        reporter="emucoll.harness.runtime.report.script:ScriptReporter",
    ),
    LibraryWorkload: Runner(
        run="emucoll.harness.runtime.library.run:run",
        examine="emucoll.harness.runtime.library.doctor:examine",
        reporter="emucoll.harness.runtime.report.library:LibraryReporter",
        run_on_hosts="emucoll.harness.runtime.launch.library_run:run",
    ),
    BootstrapWorkload: Runner(
        run="emucoll.harness.runtime.library.bootstrap.run:run",
        examine="emucoll.harness.runtime.library.doctor:examine_bootstrap",
        reporter="emucoll.harness.runtime.report.library_bootstrap:BootstrapReporter",
    ),
}


def runner_of(spec: Spec) -> Runner:
    """Return the table's entry for what the ranks of `spec` run."""
    return RUNNERS[type(workload_of(spec))]
