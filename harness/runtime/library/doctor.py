"""Examines whether a real library can run on this machine, for `emucoll doctor`."""

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.report.model import Report, Statement
from emucoll.harness.runtime.doctor_report import build_report, doctor_result
from emucoll.harness.runtime.library.bootstrap.run import prepare as prepare_bootstrap
from emucoll.harness.runtime.library.build import prepare
from emucoll.harness.runtime.library.limits import check_limits, require_room
from emucoll.harness.spec.run import Spec
from emucoll.machine import read_machine


def examine(spec: Spec) -> Report:
    """Compare real ranks with this machine's limits, and see that the library can be linked. Raises
    UsageError if either fails.
    """
    if spec.launch is not None:
        raise UsageError(
            "doctor --library checks only this machine. Leave out --launcher, or use `emucoll "
            "run`, which checks the hosts before it starts the ranks."
        )
    machine = read_machine()
    require_room(spec, machine, spec.nranks, "this machine")
    prepare(spec.label)
    limits = check_limits(spec, machine, spec.nranks, spec.nranks)
    result = doctor_result(spec, fits=True, limits=limits, warnings=[])
    verdict = [
        Statement("OK", "The library can be linked, and the run fits this machine."),
        Statement("cost", f"The run needs {join_words([limit.because for limit in limits])}."),
    ]
    return build_report(result, verdict)


def examine_bootstrap(spec: Spec) -> Report:
    """See that the library can be linked, and that its ranks fit. Raises UsageError."""
    prepare_bootstrap(spec, lambda _: None)
    result = doctor_result(spec, fits=True, limits=[], warnings=[])
    text = (
        "The library can be linked, and its ranks fit this machine. Only a run can show whether "
        "they may share their arrays, as large jobs must."
    )
    return build_report(result, [Statement("OK", text)])
