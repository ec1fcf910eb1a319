"""`emucoll run`: starts n ranks over real TCP, forms the ring, runs the AllGather, and verifies
every byte.
"""

import sys
from typing import Any

import click
from msgspec.structs import replace

from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.help_groups import RUN_GROUPS, GroupedCommand
from emucoll.harness.cli.live_options import (
    live_options,
    pop_live_port,
    restore_out,
    verbose_option,
    wants_short_answer,
    watched,
)
from emucoll.harness.cli.output import exit_on_error, finish, write_stderr
from emucoll.harness.report.failure import render_failure, render_stacks
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunResult
from emucoll.harness.spec.options.run import COUNT, leave_option, make_spec, spec_options
from emucoll.harness.spec.run import Spec


@click.command("run", cls=GroupedCommand, groups={**RUN_GROUPS, "Repeats": ("repeat", "warmup")})
@spec_options
@click.option(
    "--repeat", type=COUNT, default=1, metavar="K", help="Run K times, and tell the spread [1]."
)
@click.option(
    "--warmup",
    type=COUNT,
    default=0,
    metavar="W",
    help="Before that, run W times without counting [0].",
)
@leave_option
@live_options
@verbose_option
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.run/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def run(
    as_json: bool, quiet: bool, verbose: bool, repeat: int, warmup: int, **options: Any
) -> None:
    """Run ranks for real on this machine, or in virtual time.

    Exit codes: 0 ok, 1 wrong data or a rank raised, 2 usage or refused, 3 it hung or the harness
    failed, 130 interrupted.
    """
    if options["world"] == "loopback":
        start_fork_server()
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder
    from emucoll.harness.runtime.repeat import check_repeats, run_repeatedly
    from emucoll.harness.runtime.report import render
    from emucoll.harness.runtime.short_report import render_short_run
    from emucoll.harness.scaling.history.recorder import Keeper

    spec: Spec | None = None
    live_port = pop_live_port(options)
    progress = Progress(enabled=not quiet)

    def failed(result: RunResult) -> RunResult:
        """Add what is known of the input to the result."""
        if spec is not None:
            result.spec, result.seed, result.nranks = spec, spec.seed, spec.nranks
        return result

    with exit_on_error(as_json, failed, progress):
        spec = make_spec(options)
        check_repeats(spec, repeat, warmup)
        if spec.leave is not None:
            make_empty_folder(spec.leave, "--leave")
        keeper = Keeper(spec, progress.note)
        with watched(progress, live_port, spec.out) as out:
            result = run_repeatedly(replace(spec, out=out), repeat, warmup, progress)
        restore_out(result, spec.out)
        kept_as = keeper.keep(result)
    text = render(result)
    if wants_short_answer(verbose):
        text = render_short_run(result, kept_as)
    elif result.error is not None and sys.stdout.isatty():
        text += render_stacks(result.error.stacks, "# ")  # the tables have the rest of the failure
    elif result.error is not None and not as_json:
        write_stderr(render_failure(result))
    finish(result, text, as_json, result.exit_code)
