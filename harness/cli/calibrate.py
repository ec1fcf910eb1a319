"""`emucoll calibrate`: measures what the emulation costs on this machine."""

from typing import Any

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.calibrate.schema import CalibrateResult, CalibrateSpec
from emucoll.harness.spec.options.option import COUNT, Option

_OPTIONS = [
    Option("--name NAME", "Name for this machine's costs [local]."),
    Option("--repeat K", "How often everything is measured [5].", COUNT),
    Option("--out FILE", "File to write the costs to [profiles/hosts/NAME.toml]."),
]


@command(CalibrateResult, _OPTIONS, spec_type=CalibrateSpec, with_quiet=True)
def calibrate(invocation: Invocation, **options: Any) -> Output:
    """Measure what connections, messages, bytes, ranks, servers and local loops cost on this
    machine, with at most 1,024 ranks, and write it to a file. Takes one to two minutes.
    """
    start_fork_server()
    # These take long to import, and --help does not need them.
    from emucoll.harness.scaling.calibrate.measure import calibrate as measure_costs
    from emucoll.harness.scaling.calibrate.report import render_calibrate

    spec = CalibrateSpec(**options)

    def output_after_failure(failed: RunResult) -> Output:
        result = CalibrateResult(
            spec=spec, environment=failed.environment, ok=False, error=failed.error
        )
        return Output(result, text="", exit_code=failed.exit_code)

    invocation.on_failure = output_after_failure
    result = measure_costs(spec, invocation.progress)
    return Output(result, render_calibrate(result))
