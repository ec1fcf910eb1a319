"""`emucoll profile`: finds what will dominate at a large size by running sizes that fit this
machine.
"""

import contextlib
from typing import Any

import click
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.help_groups import HOSTS_GROUP, OUTPUT, GroupedCommand, Groups
from emucoll.harness.cli.live_options import (
    live_options,
    pop_live_port,
    restore_out,
    verbose_option,
    wants_short_answer,
    watched,
)
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunFailed, RunResult, failure_result
from emucoll.harness.scaling.profile.spec import STEPS, ProfileSpec
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.run import (
    COUNT,
    COUNTS,
    SIZE,
    TIME,
    defaults_of,
    driver_option,
    launch_options,
)
from emucoll.loading import look_in_working_folder

_GROUPS: Groups = {
    "Sizes": ("nranks", "target", "cluster"),
    "Algorithm": (
        *("formation", "allgather", "record_bytes", "steps", "plan", "channels", "seed"),
    ),
    "Servers": ("root", "roots", "store"),
    "Measurement": ("repeat", "sample", "driver", "deadline"),
    **HOSTS_GROUP,
    OUTPUT: ("out", "live", "live_port", "verbose", "json", "quiet", "help"),
}


@click.command("profile", cls=GroupedCommand, groups=_GROUPS)
@defaults_of(ProfileSpec)
@click.option(
    "-np",
    "--nranks",
    "n",
    type=COUNTS,
    required=True,
    metavar="N,…",
    help="Numbers of ranks to run here; it takes five to tell n from n².",
)
@click.option(
    "--target",
    type=COUNT,
    required=True,
    metavar="N",
    help="Number of ranks that the profile is about.",
)
@click.option(
    "--plan",
    metavar="P",
    help="Whole initialization, instead of --formation, --allgather and --record-bytes (see "
    "emucoll plans).",
)
@click.option(
    "--formation", metavar="F", help="How the ring forms (see emucoll formations) [tcpstore]."
)
@click.option(
    "--allgather",
    metavar="A",
    help="AllGather algorithm (see emucoll allgathers), or none for the formation alone "
    "[ring-pipelined].",
)
@click.option(
    "--record-bytes", type=SIZE, metavar="B", help="Bytes that each rank contributes [28]."
)
@click.option(
    "--channels", type=COUNT, metavar="C", help="Number of channels in a plan's ring check [2]."
)
@click.option("--roots", type=COUNT, metavar="R", help="Number of roots [one per 128 ranks].")
@click.option(
    "--root",
    metavar="builtin|libnccl[:PATH]",
    help="Root server in the runs here: emucoll's own, or the root thread of a real libnccl "
    "[builtin].",
)
@click.option(
    "--store",
    metavar="builtin|torch",
    help="Store server in the runs here: emucoll's own, or PyTorch's [builtin].",
)
@click.option(
    "--cluster",
    metavar="NAME|FILE",
    help="Cluster on which the target is simulated [h100-roce-98k].",
)
@click.option("--repeat", type=COUNT, metavar="K", help="How often each size is run [3].")
@click.option(
    "--steps",
    type=COUNT,
    metavar="S",
    help=f"Most steps of each AllGather in the runs here [{STEPS}].",
)
@click.option(
    "--seed", type=COUNT, metavar="S", help="Seed of the records that ranks contribute [1]."
)
@click.option(
    "--deadline", "deadline_s", type=TIME, metavar="T", help="End a run after this time [600s]."
)
@click.option(
    "--sample/--no-sample",
    help="Run each size once more, and sample which functions use the CPU [yes].",
)
@click.option(
    "--out", metavar="DIR", help="Keep the result and a report in this directory [not kept]."
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.profile/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@driver_option
@launch_options
@live_options
@verbose_option
def profile(as_json: bool, quiet: bool, verbose: bool, **options: Any) -> None:
    """Find out what will dominate at a target size: run smaller sizes here, see how their cost
    grows, and simulate the target.

    Exit codes: 0 ok, 1 a run's rank failed, 2 usage, 3 a run failed, 4 there is no verdict.
    """
    start_fork_server()
    from emucoll.harness.cli.html_report.build import write_report
    from emucoll.harness.exit_codes import INTERRUPTED, OK, UNDECIDED, USAGE
    from emucoll.harness.results.saving import is_saved, try_save
    from emucoll.harness.scaling.profile.report import render_profile, render_short_profile
    from emucoll.harness.scaling.profile.run import profile as make
    from emucoll.harness.scaling.profile.schema import ProfileResult

    look_in_working_folder()
    result = ProfileResult(ok=False)

    def unfinished(run: RunResult) -> ProfileResult:
        """Return the result with what was measured before the failure."""
        result.error = run.error
        restore_out(result, options["out"])
        if result.figures and result.spec is not None and result.spec.out is not None:
            with contextlib.suppress(UsageError):
                write_report(result.spec.out)
        return result

    def known() -> str:
        """Return the text about what was measured before the failure."""
        return render_profile(result) if result.figures else ""

    progress = Progress(enabled=not quiet)
    with (
        exit_on_error(as_json, unfinished, progress, known),
        watched(progress, pop_live_port(options), options["out"]) as out,
    ):
        launch = pop_launch(options)
        spec = replace(ProfileSpec(**options), out=out, launch=launch)
        try:
            make(spec, lambda stage, share: progress.step("profile", share, stage, None), result)
        except KeyboardInterrupt:
            if not result.figures:
                raise
            raise RunFailed(failure_result("interrupted", exit_code=INTERRUPTED)) from None
        is_lost = not is_saved(result) or not (
            out is None or try_save(result, lambda: write_report(out))
        )
    exit_code = OK if result.ok else USAGE if is_lost else UNDECIDED
    restore_out(result, options["out"])
    render = render_short_profile if wants_short_answer(verbose) else render_profile
    finish(result, render(result), as_json, exit_code)
