"""`emucoll calibrate`: measures what the emulation costs on this machine."""

from typing import Any

import click

from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.calibrate.schema import CalibrateResult, CalibrateSpec
from emucoll.harness.spec.options.run import COUNT, defaults_of


@click.command("calibrate")
@defaults_of(CalibrateSpec)
@click.option("--name", metavar="NAME", help="Name for this machine's costs [local].")
@click.option("--repeat", type=COUNT, metavar="K", help="How often everything is measured [5].")
@click.option(
    "--out", metavar="FILE", help="File to write the costs to [profiles/hosts/NAME.toml]."
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.calibrate/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def calibrate(as_json: bool, quiet: bool, **options: Any) -> None:
    """Measure what connections, messages, bytes, ranks, servers and local loops cost on this
    machine, with at most 1,024 ranks, and write it to a file. Takes one to two minutes.
    """
    start_fork_server()
    # These take long to import, and --help does not need them.
    from emucoll.harness.scaling.calibrate.measure import calibrate as measure
    from emucoll.harness.scaling.calibrate.report import render_calibrate

    spec = CalibrateSpec(**options)
    progress = Progress(enabled=not quiet)

    def failed(run: RunResult) -> CalibrateResult:
        """Return the result of a failed calibration."""
        return CalibrateResult(spec=spec, environment=run.environment, ok=False, error=run.error)

    with exit_on_error(as_json, failed, progress):
        result = measure(spec, progress)
    finish(result, render_calibrate(result), as_json, 0)
