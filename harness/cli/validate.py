"""`emucoll validate`: compares the model's predictions with runs that it was not made from."""

from typing import Any

import click

from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.report.progress import Progress
from emucoll.harness.scaling.validate.spec import ValidateSpec
from emucoll.harness.spec.options.run import COUNT, NAMES, defaults_of
from emucoll.loading import look_in_working_folder


@click.command("validate")
@defaults_of(ValidateSpec)
@click.option(
    "--regime",
    type=NAMES,
    metavar="R,…",
    help="Regimes to check: emulation, in which ranks share these cores, and latency-bound, in "
    "which messages are late [both].",
)
@click.option("--formation", type=NAMES, metavar="F,…", help="Formations to check [all].")
@click.option("--allgather", type=NAMES, metavar="A,…", help="AllGathers to check [all].")
@click.option("--repeat", type=COUNT, metavar="K", help="How often everything is run [5].")
@click.option(
    "--calibration",
    metavar="NAME|FILE",
    help="Costs that emucoll calibrate has measured before [measured in turns with the runs].",
)
@click.option(
    "--published",
    is_flag=True,
    help="Run nothing, and compare the model with published measurements.",
)
@click.option("--out", metavar="FILE", help="File to keep the result in [not kept].")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.validate/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def validate(as_json: bool, quiet: bool, **options: Any) -> None:
    """Check the model: calibrate this machine with few ranks, run more of them, and compare the
    predicted with the measured times.

    Exit codes: 0 ok, 2 usage, 3 a run failed, 4 the machine was too busy to tell.
    """
    if not options["published"]:
        start_fork_server()
    from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE
    from emucoll.harness.results.codec import to_json
    from emucoll.harness.results.saving import try_save
    from emucoll.harness.results.storage import check_file_writable, save_file
    from emucoll.harness.scaling.validate.report import render_validate
    from emucoll.harness.scaling.validate.run import validate as check_model
    from emucoll.harness.scaling.validate.schema import ValidateResult

    look_in_working_folder()
    spec: ValidateSpec | None = None
    progress = Progress(enabled=not quiet)
    with exit_on_error(
        as_json, lambda run: ValidateResult(spec=spec, ok=False, error=run.error), progress
    ):
        spec = ValidateSpec(**options)
        if spec.out is not None:
            check_file_writable(spec.out)
        result = check_model(spec, progress)
        out = spec.out
        is_lost = out is not None and not try_save(result, lambda: save_file(to_json(result), out))
    exit_code = UNDECIDED if result.decided is False else USAGE if is_lost else OK
    finish(result, render_validate(result), as_json, exit_code)
