"""`emucoll doctor`: checks whether a run fits this machine, limit by limit, and estimates its
cost.
"""

from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.formatting import format_bytes
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import DoctorResult, Estimate, Limit, RunWarning
from emucoll.harness.runtime.doctor_report import render_doctor
from emucoll.harness.runtime.preflight.limits import Limit as PreflightLimit
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.tcp.layout import deadline_warning, lay_out
from emucoll.harness.runtime.validation import check_killed_workers, validate_run
from emucoll.harness.spec.options.run import SHARED_OPTIONS, make_spec
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec


@command(DoctorResult, SHARED_OPTIONS, spec_type=Spec)
def doctor(invocation: Invocation, **options: Any) -> Output:
    """Check this machine's limits for a run, without running it. Takes the options of `run`."""
    spec = make_spec(options)
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    if spec.library is not None:
        return _examine_library(spec, spec.library)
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
    estimates = layout.estimates
    may_miss_deadline = deadline_warning(spec, layout)
    warnings = [] if may_miss_deadline is None else [may_miss_deadline]
    limits = [_to_result_limit(limit.name, limit) for limit in layout.limits]
    result = _make_result(spec, layout.fits, limits, warnings)
    result.estimate = Estimate(
        workers=layout.workers,
        start_window=layout.window,
        transfers=estimates.transfers,
        bytes=estimates.moved_bytes,
        low_s=estimates.low_s,
        high_s=estimates.high_s,
        seconds=estimates.seconds,
        memory_bytes=estimates.memory_bytes,
        because=f"start {estimates.start_s:.1f} s + formation {estimates.formation_s:.1f} s + "
        f"AllGather {estimates.allgather_s:.1f} s; between {estimates.low_s:.0f} and "
        f"{estimates.high_s:.0f} s",
    )
    if spec.program is not None:  # only running it tells how long it takes and what it sends
        result.estimate = Estimate(
            workers=layout.workers,
            memory_bytes=estimates.memory_bytes,
            because="emucoll's own memory; the program's modules and data come on top",
        )
    return Output(result, render_doctor(result, layout), OK if layout.fits else USAGE)


def _examine_simulation(spec: Spec) -> Output:
    """Make the checks of a run in virtual time, whose only limit is memory. Raises UsageError if
    it is impossible.
    """
    from emucoll.harness.runtime.simulation.run import MIN_BYTES_PER_RANK, prepare

    prepare(spec)
    have, need = read_environment(LOOP).memory_bytes, spec.nranks * MIN_BYTES_PER_RANK
    because = f"{spec.nranks:,} ranks × at least {format_bytes(MIN_BYTES_PER_RANK)}"
    fits = None if have is None else True
    limit = Limit(
        name="memory", have=have, need=need, because=because, fits=fits, severity="refuse"
    )
    text = render_text(
        f"{spec.nranks} ranks in virtual time: one process without sockets, limited by memory",
        f"It would start. It needs more than {format_bytes(need)} ({because}), and this machine "
        f"has {format_bytes(have)}. How much more depends on what the ranks run: a smaller run "
        "reports its memory.",
    )
    return Output(_make_result(spec, fits=True, limits=[limit], warnings=[]), text)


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
    warnings = (f"WARNING {warning.code}: {warning.text}" for warning in result.warnings)
    verdict = "It fits, and all hosts reach each other."
    return Output(result, render_text(distribution_table(distribution), *warnings, verdict))


def _examine_library(spec: Spec, path: str) -> Output:
    """Compare real ranks with this machine's limits, and see that the library can be linked. Raises
    UsageError if either fails.
    """
    from emucoll.harness.runtime.library.build import prepare
    from emucoll.harness.runtime.library.limits import check_limits, require_room
    from emucoll.harness.runtime.preflight.machine import read_machine

    if spec.launch is not None:
        raise UsageError("doctor --library examines this machine alone; `run` checks the hosts")
    machine = read_machine()
    require_room(spec, machine, spec.nranks, "this machine")
    prepare(path)
    limits = check_limits(spec, machine, spec.nranks, spec.nranks)
    needs = ", ".join(limit.because for limit in limits)
    text = render_text(f"The library can be linked, and the run fits. It needs {needs}.")
    return Output(_make_result(spec, fits=True, limits=limits, warnings=[]), text)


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
