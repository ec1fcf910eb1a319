"""`emucoll doctor`: checks whether a run fits this machine, limit by limit, and estimates its
cost.
"""

from typing import Any

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.formatting import format_bytes, format_duration, join_words, pluralize
from emucoll.harness.report.model import Section, Statement
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import DoctorResult, Estimate, Limit, RunWarning
from emucoll.harness.runtime.doctor_report import build_report, limits_section, machine_verdict
from emucoll.harness.runtime.preflight.choose_layout import Layout
from emucoll.harness.runtime.preflight.limits import Limit as PreflightLimit
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.tcp.layout import deadline_warning, lay_out
from emucoll.harness.runtime.validation import check_killed_workers, validate_run
from emucoll.harness.spec.options.run import SHARED_OPTIONS, common_groups_first, make_spec
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import installed_torch
from emucoll.harness.spec.workloads import workload_of

_SCRIPT_BYTES_PER_RANK = 200 * 2**20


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
    if spec.script is not None:
        return _examine_script(spec)
    if not workload_of(spec).uses_workers:
        return _examine_library(spec)
    if spec.world == "virtual":
        return _examine_simulation(spec)
    resolved = resolve(spec)
    validate_run(resolved)
    return _examine_this_machine(resolved) if spec.launch is None else _examine_hosts(resolved)


def _examine_this_machine(resolved: Resolved) -> Output:
    """Compare a run with this machine's limits, and estimate its time, memory and traffic."""
    spec, layout = resolved.spec, lay_out(resolved)
    # Only now is the number of workers known, and so whether --inject names one that exists.
    check_killed_workers(spec, layout.workers)
    may_miss_deadline = deadline_warning(spec, layout)
    warnings = [] if may_miss_deadline is None else [may_miss_deadline]
    limits = [_to_result_limit(limit.name, limit) for limit in layout.limits]
    result = _make_result(spec, layout.fits, limits, warnings)
    result.estimate = _estimate(spec, layout)
    report = build_report(result, machine_verdict(layout, result.estimate), limits_section(layout))
    return Output(result, report, OK if layout.fits else USAGE)


def _estimate(spec: Spec, layout: Layout) -> Estimate:
    estimates = layout.estimates
    if not workload_of(spec).has_metric("transfers"):  # the time is estimated from the transfers
        return Estimate(
            workers=layout.workers,
            memory_bytes=estimates.memory_bytes,
            because="The estimate leaves out the memory of the program's own modules and data. "
            "Only a run can show the program's time and traffic, and whether it opens more "
            "connections than emucoll assumes.",
        )
    return Estimate(
        workers=layout.workers,
        start_window=layout.window,
        transfers=estimates.transfers,
        bytes=estimates.moved_bytes,
        low_s=estimates.low_s,
        high_s=estimates.high_s,
        seconds=estimates.seconds,
        memory_bytes=estimates.memory_bytes,
        because=f"The run should take between {format_duration(estimates.low_s)} and "
        f"{format_duration(estimates.high_s)} (projected). The best estimate is "
        f"{format_duration(estimates.start_s)} to start the processes, "
        f"{format_duration(estimates.formation_s)} to form the ring, and "
        f"{format_duration(estimates.allgather_s)} for the AllGathers.",
    )


def _examine_simulation(spec: Spec) -> Output:
    """Make the checks of a run in virtual time, whose only limit is memory. Raises UsageError if
    it is impossible.
    """
    from emucoll.harness.runtime.simulation.run import MIN_BYTES_PER_RANK, prepare

    prepare(spec)
    have, need = read_environment(LOOP).memory_bytes, spec.nranks * MIN_BYTES_PER_RANK
    because = (
        f"The simulation needs more than {format_bytes(need)} of memory, which is "
        f"{format_bytes(MIN_BYTES_PER_RANK)} per rank."
    )
    fits = None if have is None else True
    limit = Limit(
        name="memory", have=have, need=need, because=because, fits=fits, severity="refuse"
    )
    result = _make_result(spec, fits=True, limits=[limit], warnings=[])
    verdict = [
        Statement(
            "OK", "The simulation would start. It uses no sockets, so only memory limits it."
        ),
        Statement("cost", because + (f" This machine has {format_bytes(have)}." if have else "")),
        Statement("next", "To see how much memory your ranks really need, run a smaller size."),
    ]
    return Output(result, build_report(result, verdict))


def _examine_hosts(resolved: Resolved) -> Output:
    """Compare a run with the limits of the hosts that its launcher reaches. Raises UsageError if it
    does not fit, and HarnessError.
    """
    from emucoll.harness.runtime.launch.report import distribution_table
    from emucoll.harness.runtime.launch.run import limit_warnings, preflight

    distribution = preflight(resolved)  # spreads the ranks over the hosts, or raises
    limits = [
        _to_result_limit(f"{host}: {limit.name}", limit) for host, limit in distribution.limits
    ]
    result = _make_result(
        resolved.spec, fits=True, limits=limits, warnings=limit_warnings(distribution)
    )
    verdict = [Statement("OK", "The run fits these hosts, and they all reach each other.")]
    hosts = Section("hosts", "Ranks by host", [distribution_table(distribution)])
    return Output(result, build_report(result, verdict, hosts))


def _examine_library(spec: Spec) -> Output:
    """Compare real ranks with this machine's limits, and see that the library can be linked. Raises
    UsageError if either fails.
    """
    from emucoll.harness.runtime.library.build import prepare
    from emucoll.harness.runtime.library.limits import check_limits, require_room
    from emucoll.harness.runtime.preflight.machine import read_machine

    if spec.launch is not None:
        raise UsageError(
            "doctor --library checks only this machine. Leave out --launcher, or use `emucoll "
            "run`, which checks the hosts before it starts the ranks."
        )
    if spec.real == "bootstrap":
        return _examine_bootstrap(spec)
    machine = read_machine()
    require_room(spec, machine, spec.nranks, "this machine")
    prepare(spec.label)
    limits = check_limits(spec, machine, spec.nranks, spec.nranks)
    result = _make_result(spec, fits=True, limits=limits, warnings=[])
    verdict = [
        Statement("OK", "The library can be linked, and the run fits this machine."),
        Statement("cost", f"The run needs {join_words([limit.because for limit in limits])}."),
    ]
    return Output(result, build_report(result, verdict))


def _examine_script(spec: Spec) -> Output:
    """See that PyTorch is installed and that the script is valid Python, and compare the memory of
    the first real ranks with what is free. Raises UsageError.
    """
    from emucoll.harness.runtime.script.run import memory_limit, parse_script

    version = installed_torch()
    parse_script(spec)
    real_ranks = spec.nranks if spec.real else len(spec.real_ranks) or min(2, spec.nranks)
    have, need = memory_limit(), real_ranks * _SCRIPT_BYTES_PER_RANK
    because = (
        f"Python and PyTorch need about {format_bytes(need)} of memory for "
        f"{pluralize(real_ranks, 'real rank')}, and {format_bytes(have)} are available."
    )
    if need > have:
        raise UsageError(f"{because}\nRun fewer real ranks.", error_code=ErrorCode.DOES_NOT_FIT)
    limit = Limit(
        name="memory", have=have, need=need, because=because, fits=True, severity="refuse"
    )
    result = _make_result(spec, fits=True, limits=[limit], warnings=[])
    verdict = [
        Statement("OK", f"The script can start, with PyTorch {version}."),
        Statement("cost", because),
        Statement(
            "next",
            "Only a run can show the memory of the script's own data, and whether emucoll can "
            "emulate all that it does.",
        ),
    ]
    return Output(result, build_report(result, verdict))


def _examine_bootstrap(spec: Spec) -> Output:
    """See that the library can be linked, and that its ranks fit. Raises UsageError."""
    from emucoll.harness.runtime.library.bootstrap.run import prepare

    prepare(spec, lambda _: None)
    result = _make_result(spec, fits=True, limits=[], warnings=[])
    text = (
        "The library can be linked, and its ranks fit this machine. Only a run can show whether "
        "they may share their arrays, as large jobs must."
    )
    return Output(result, build_report(result, [Statement("OK", text)]))


def _make_result(
    spec: Spec, fits: bool, limits: list[Limit], warnings: list[RunWarning]
) -> DoctorResult:
    return DoctorResult(
        kind="projected",  # nothing was run, so nothing was measured
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=fits,
        warnings=warnings,
        fits=fits,
        limits=limits,
    )


def _to_result_limit(name: str, limit: PreflightLimit) -> Limit:
    """Convert a limit that preflight has checked to its form in the JSON document."""
    return Limit(
        name=name,
        have=limit.have,
        need=limit.need,
        because=limit.because,
        remedy=limit.remedy,
        fits=None if limit.have is None else limit.ok,  # None: the limit is unknown here
        severity=limit.severity,
    )
