"""`emucoll calibrate`: measures what the emulation costs on this machine."""

from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.calibrate.schema import DEFAULT_BASE, CalibrateResult, CalibrateSpec
from emucoll.harness.spec.options.option import COUNT, Option

_OPTIONS = {
    "Derive a cluster file from logs": [
        Option(
            "--from-logs PATH",
            "File, directory or archive with the NCCL logs of a real job. More paths can follow.",
            multiple=True,
        ),
        Option(
            "--extends CLUSTER",
            "Cluster that provides the values which the logs do not show. "
            f"Default: `{DEFAULT_BASE}`.",
        ),
        Option(
            "--hosts N",
            "Number of hosts in your whole cluster. Default: the number in the cluster of "
            "--extends.",
            COUNT,
        ),
        Option(
            "--plan P",
            "Plan that matches the logged job. Give it if the logs do not name a release, as with "
            "NCCLX. Default: the plan of the NCCL release in the logs.",
        ),
    ],
    "Measure this machine": [
        Option("--name NAME", "Name under which the costs are saved. Default: `local`."),
        Option("--repeat K", "Measure each cost K times, and use the median. Default: 5.", COUNT),
    ],
    "Output": [
        Option(
            "--out FILE",
            "File to write, which --from-logs requires. Without --from-logs, the default is "
            "`profiles/hosts/NAME.toml`.",
        ),
    ],
}


@command(CalibrateResult, _OPTIONS, spec_type=CalibrateSpec, with_quiet=True)
@click.argument("paths", nargs=-1, metavar="[PATH…]")
def calibrate(invocation: Invocation, paths: tuple[str, ...], **options: Any) -> Output:
    """Derive a cluster file from NCCL logs, or measure this machine.

    With --from-logs, the command reads the logs of a small real job and writes a cluster file for
    `emucoll project`. The file records the latency, the spread of the ranks' start times, the NCCL
    release, the channels, and the time of the phases that emucoll cannot run. Run the job on at
    least two hosts, with `NCCL_DEBUG=INFO` and `NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV`.

        emucoll calibrate --from-logs nccl-logs/ --out measured.toml
        emucoll project -np 16384 --cluster measured.toml

    Without --from-logs, the command measures the CPU time that connections, messages and requests
    cost on this machine, for `emucoll validate`. This uses up to 1,024 ranks and takes one to two
    minutes.

    The exit code is 2 if the logs cannot be used, or if 1,024 ranks do not fit this machine. It is
    3 if a run failed.

    For a guide, see docs/guides/predict-your-start-up.md.
    """
    logs = tuple(options.pop("from_logs", None) or ())
    if paths and not logs:
        raise UsageError(f"unexpected argument {paths[0]!r}: to read logs, use --from-logs PATH")
    spec = CalibrateSpec(from_logs=(*logs, *paths), **options)
    if logs:
        return _calibrate_from_logs(invocation, spec)
    start_fork_server()
    # These take long to import, and --help does not need them.
    from emucoll.harness.scaling.calibrate.measure import calibrate as measure_costs
    from emucoll.harness.scaling.calibrate.report import build_report

    def output_after_failure(failed: RunResult) -> Output:
        result = CalibrateResult(
            spec=spec, environment=failed.environment, ok=False, error=failed.error
        )
        return Output(result, text="", exit_code=failed.exit_code)

    invocation.on_failure = output_after_failure
    result = measure_costs(spec, invocation.progress)
    return Output(result, build_report(result))


def _calibrate_from_logs(invocation: Invocation, spec: CalibrateSpec) -> Output:
    from emucoll.harness.scaling.calibrate.logs.report import build_report
    from emucoll.harness.scaling.calibrate.logs.run import calibrate_from_logs

    invocation.known_fields, progress = {"spec": spec}, invocation.progress
    result = calibrate_from_logs(
        spec, lambda share: progress.step("reading", share, detail="", time_left_s=None)
    )
    return Output(result, build_report(result))
