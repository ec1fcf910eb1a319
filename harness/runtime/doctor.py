"""Examines whether a run in emucoll's workers would fit, for `emucoll doctor`."""

from emucoll.harness.formatting import format_bytes, format_duration
from emucoll.harness.report.model import Report, Section, Statement
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import Estimate, Limit
from emucoll.harness.runtime.doctor_report import (
    build_report,
    doctor_result,
    limits_section,
    machine_verdict,
)
from emucoll.harness.runtime.preflight.choose_layout import Layout
from emucoll.harness.runtime.preflight.limits import Limit as PreflightLimit
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.tcp.layout import deadline_warning, lay_out
from emucoll.harness.runtime.validation import check_killed_workers, validate_run
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of


def examine(spec: Spec) -> Report:
    """Examine the place where the ranks would run. Raises UsageError."""
    if spec.world == "virtual":
        return _examine_simulation(spec)
    resolved = resolve(spec)
    validate_run(resolved)
    return _examine_this_machine(resolved) if spec.launch is None else _examine_hosts(resolved)


def _examine_this_machine(resolved: Resolved) -> Report:
    """Compare a run with this machine's limits, and estimate its time, memory and traffic."""
    spec, layout = resolved.spec, lay_out(resolved)
    # Only now is the number of workers known, and so whether --inject names one that exists.
    check_killed_workers(spec, layout.workers)
    may_miss_deadline = deadline_warning(spec, layout)
    warnings = [] if may_miss_deadline is None else [may_miss_deadline]
    limits = [_to_result_limit(limit.name, limit) for limit in layout.limits]
    result = doctor_result(spec, layout.fits, limits, warnings)
    result.estimate = _estimate(spec, layout)
    return build_report(result, machine_verdict(layout, result.estimate), limits_section(layout))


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


def _examine_simulation(spec: Spec) -> Report:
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
    result = doctor_result(spec, fits=True, limits=[limit], warnings=[])
    verdict = [
        Statement(
            "OK", "The simulation would start. It uses no sockets, so only memory limits it."
        ),
        Statement("cost", because + (f" This machine has {format_bytes(have)}." if have else "")),
        Statement("next", "To see how much memory your ranks really need, run a smaller size."),
    ]
    return build_report(result, verdict)


def _examine_hosts(resolved: Resolved) -> Report:
    """Compare a run with the limits of the hosts that its launcher reaches. Raises UsageError if it
    does not fit, and HarnessError.
    """
    from emucoll.harness.runtime.launch.report import distribution_table
    from emucoll.harness.runtime.launch.run import limit_warnings, preflight

    distribution = preflight(resolved)  # spreads the ranks over the hosts, or raises
    limits = [
        _to_result_limit(f"{host}: {limit.name}", limit) for host, limit in distribution.limits
    ]
    result = doctor_result(
        resolved.spec, fits=True, limits=limits, warnings=limit_warnings(distribution)
    )
    verdict = [Statement("OK", "The run fits these hosts, and they all reach each other.")]
    hosts = Section("hosts", "Ranks by host", [distribution_table(distribution)])
    return build_report(result, verdict, hosts)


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
