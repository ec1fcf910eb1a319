"""`emucoll sweep`: runs many combinations, and keeps each run."""

from typing import Any

import click

from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.help_groups import RUN_GROUPS, GroupedCommand
from emucoll.harness.cli.live_options import (
    live_options,
    pop_live_port,
    watched,
)
from emucoll.harness.cli.output import add_remarks, exit_on_error, finish
from emucoll.harness.report.progress import Progress
from emucoll.harness.scaling.sweep.store import DEFAULT_FOLDER
from emucoll.harness.spec import launch
from emucoll.harness.spec.options.grids import grid_options, make_specs, read_grids
from emucoll.harness.spec.options.run import COUNT
from emucoll.harness.spec.run import on_hosts


@click.command(
    "sweep",
    cls=GroupedCommand,
    groups={"Sweep": ("repeat", "resume"), **RUN_GROUPS},
)
@click.argument("file", required=False)
@grid_options
@click.option("--repeat", type=COUNT, metavar="K", help="How often each combination is run [1].")
@click.option(
    "--resume", is_flag=True, help="Keep the runs that are already there, and run only the others."
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.sweep/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@live_options
@click.pass_context
def sweep(
    context: click.Context,
    /,
    file: str | None,
    repeat: int | None,
    resume: bool,
    as_json: bool,
    quiet: bool,
    **options: Any,
) -> None:
    """Run every combination of sizes, formations, AllGathers, plans and records, each several
    times, and see how their cost grows. Takes the options of run, or a FILE that contains them.

    Each run is kept as soon as it has ended, so an interrupted sweep can go on with --resume.

    Exit codes: 0 ok, 1 a run failed, 2 usage, 3 the harness failed, 130 interrupted.
    """
    if options["world"] == "loopback":
        start_fork_server()
    from emucoll.harness.cli.html_report.build import render_picture
    from emucoll.harness.exit_codes import OK, USAGE, WRONG
    from emucoll.harness.results.saving import try_save
    from emucoll.harness.results.storage import (
        SWEEP_PICTURE_FILE,
        check_writable,
        save_with_picture,
    )
    from emucoll.harness.scaling.sweep.report import render_sweep
    from emucoll.harness.scaling.sweep.run import sweep as run_all
    from emucoll.harness.scaling.sweep.schema import SweepResult
    from emucoll.harness.scaling.sweep.spec import SweepSpec

    spec: SweepSpec | None = None
    live_port = pop_live_port(options)
    progress = Progress(enabled=not quiet)
    with exit_on_error(
        as_json, lambda run: SweepResult(spec=spec, ok=False, error=run.error), progress
    ):
        seed, out = options["seed"], options["out"] or DEFAULT_FOLDER
        if file is None:
            specs = make_specs(options, repeat or 1)
        else:
            _refuse_run_options(context)
            specs, repeat, seed_of_file = read_grids(file, repeat)
            hosts = launch.pop_launch(options)
            specs = [on_hosts(each, hosts) for each in specs]
            seed = seed if seed_of_file is None else seed_of_file
        spec = SweepSpec(
            runs=tuple(specs), repeat=1 if repeat is None else repeat, seed=seed, out=out
        )
        check_writable(out)
        with watched(progress, live_port, out):
            result = run_all(
                spec,
                resume,
                lambda what, share, left_s: progress.step("sweep", share, what, left_s),
            )
            add_remarks(result)
            picture, exit_code = render_picture(result), OK if result.ok else WRONG
            if not try_save(
                result, lambda: save_with_picture(result, picture, out, SWEEP_PICTURE_FILE)
            ):
                exit_code = exit_code or USAGE
    finish(result, render_sweep(result), as_json, exit_code)


def _refuse_run_options(context: click.Context) -> None:
    """Raise UsageError for options that say what to run, beside a file that says it."""
    from click.core import ParameterSource

    from emucoll.errors import UsageError

    beside = ("file", "repeat", "resume", "as_json", "quiet", "out", "seed", "live", "live_port")
    for option in context.command.params:
        name = option.name or ""
        given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if given and name not in (*beside, *launch.OPTIONS):
            raise UsageError(f"{option.opts[0]} and a file: the file says what is run; give one")
