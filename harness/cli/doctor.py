"""`emucoll doctor`: checks whether a run fits this machine, limit by limit, and estimates its
cost.
"""

from typing import Any

import click

from emucoll.harness.cli.help_groups import RUN_GROUPS, GroupedCommand
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import DoctorResult, Estimate, Limit
from emucoll.harness.runtime.doctor_report import render_doctor
from emucoll.harness.runtime.preflight import choose_layout as arithmetic
from emucoll.harness.runtime.preflight.choose_layout import Layout
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.report import join_blocks, wrap_comment
from emucoll.harness.runtime.tcp.layout import deadline_warning, lay_out
from emucoll.harness.runtime.validation import refuse_impossible, refuse_missing_worker
from emucoll.harness.spec.options.run import make_spec, spec_options
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec


@click.command("doctor", cls=GroupedCommand, groups=RUN_GROUPS)
@spec_options
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.doctor/1).",
)
def doctor(as_json: bool, **options: Any) -> None:
    """Check this machine's limits for a run, without running it. Takes the options of `run`."""
    spec: Spec | None = None
    with exit_on_error(
        as_json, lambda failed: DoctorResult(spec=spec, ok=False, error=failed.error)
    ):
        spec = make_spec(options)
        resolved = resolve(spec)
        refuse_impossible(resolved)
        if spec.launch is not None:
            finish(*_examine_hosts(resolved), as_json, 0)
        layout = lay_out(resolved)
        refuse_missing_worker(spec, layout.workers)
    result = _result(spec, layout)
    finish(result, render_doctor(result, layout), as_json, 0 if layout.fits else 2)


def _result(spec: Spec, layout: Layout) -> DoctorResult:
    """Return the limits and estimates of a layout as a result."""
    estimates, too_long = layout.estimates, deadline_warning(spec, layout)
    limits = [_limit(limit.name, limit) for limit in layout.limits]
    because = (
        f"start {estimates.start_s:.1f} s + formation {estimates.formation_s:.1f} s + AllGather "
        f"{estimates.allgather_s:.1f} s; between {estimates.low_s:.0f} and {estimates.high_s:.0f} s"
    )
    return DoctorResult(
        kind="projected",
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=layout.fits,
        warnings=[] if too_long is None else [too_long],
        fits=layout.fits,
        limits=limits,
        estimate=Estimate(
            workers=layout.workers,
            start_window=layout.window,
            transfers=estimates.transfers,
            bytes=estimates.moved_bytes,
            low_s=estimates.low_s,
            high_s=estimates.high_s,
            seconds=estimates.seconds,
            memory_bytes=estimates.memory_bytes,
            because=because,
        ),
    )


def _limit(name: str, limit: arithmetic.Limit) -> Limit:
    """Return a limit as documents have it."""
    return Limit(
        name=name,
        have=limit.have,
        need=limit.need,
        because=limit.because,
        remedy=limit.remedy,
        fits=None if limit.have is None else limit.ok,
        severity=limit.severity,
    )


def _examine_hosts(resolved: Resolved) -> tuple[DoctorResult, str]:
    """Return the result and the text about a run that fits its hosts. Raises UsageError if it does
    not, and HarnessError.
    """
    from emucoll.harness.runtime.launch.report import distribution_lines
    from emucoll.harness.runtime.launch.run import limit_warnings, preflight

    found = preflight(resolved)
    result = DoctorResult(
        kind="projected",
        spec=resolved.spec,
        environment=read_environment(LOOP),
        seed=resolved.spec.seed,
        ok=True,
        warnings=limit_warnings(found),
        fits=True,
        limits=[_limit(f"{host}: {limit.name}", limit) for host, limit in found.limits],
    )
    warnings = (wrap_comment(f"WARNING {each.code}: {each.text}") for each in result.warnings)
    verdict = ["# It fits, and all hosts reach each other."]
    return result, join_blocks([distribution_lines(found), *warnings, verdict])
