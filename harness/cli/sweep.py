"""`emucoll sweep`: runs many combinations, and saves each run."""

import os
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command, is_on_command_line
from emucoll.harness.cli.forkserver import start_fork_server_for
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching
from emucoll.harness.cli.output import add_remarks, try_save_with_chart
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE, WRONG
from emucoll.harness.scaling.sweep.schema import SweepResult
from emucoll.harness.scaling.sweep.spec import SweepSpec
from emucoll.harness.scaling.sweep.store import DEFAULT_FOLDER
from emucoll.harness.spec import launch
from emucoll.harness.spec.options.grids import GRID_OPTIONS, make_specs, read_sweep_file
from emucoll.harness.spec.options.option import COUNT, TIME, Option
from emucoll.harness.spec.options.run import OUTPUT, RUN_OPTIONS_BY_KEY, common_groups_first
from emucoll.harness.spec.run import Spec, on_hosts
from emucoll.harness.spec.workloads import workload_type

_OPTIONS = {
    "Sweep": [
        Option("--repeat K", "Run each combination K times. Default: 1.", COUNT),
        Option(
            "--resume",
            "Reuse the runs that are already in the --out directory, and do only the missing runs. "
            "You can add sizes or repeats, but your code and files must not have changed.",
        ),
        Option(
            "--target N",
            "Number of ranks for which the combinations are ranked. Default: 98304, or as many as "
            "the cluster holds.",
            COUNT,
            default=None,
        ),
        Option(
            "--project/--no-project",
            "Whether to rank the combinations by their projected times at the target. By default, "
            "the sweep does so if there are several.",
            default=None,
        ),
        Option(
            "--budget T",
            "CPU time for each combination's run of the target. One that needs more is "
            "extrapolated from smaller runs. Default: 2min.",
            TIME,
            dest="budget_s",
            default=None,
        ),
    ],
    **common_groups_first(GRID_OPTIONS),
    OUTPUT: [*GRID_OPTIONS[OUTPUT], *LIVE_OPTIONS, VERBOSE],
}
_COMMON_FLAGS = (
    "-np",
    "--formation",
    "--allgather",
    "--param",
    "--target",
    "--repeat",
    "--resume",
    "--out",
    "--json",
)


@command(SweepResult, _OPTIONS, spec_type=Spec, with_quiet=True, common=_COMMON_FLAGS)
@click.argument("file", required=False)
def sweep(
    invocation: Invocation,
    file: str | None,
    repeat: int | None,
    resume: bool,
    target: int | None,
    project: bool | None,
    budget_s: float | None,
    **options: Any,
) -> Output:
    """Run many sizes and algorithms, and rank them for a large job.

    A sweep accepts the options of `emucoll run`. You can give comma-separated lists to -np,
    --formation, --allgather, --record-bytes, --plan, --program, --param, --script and --library,
    and the sweep runs every combination. It needs at least five sizes to report growth. It can have
    at most 100,000 runs, including repeats.

        emucoll sweep -np 16..256 --formation tcpstore,nccl-root

    The verdict ranks all combinations, including your own formations, AllGathers and programs, by
    their simulated time at the target. Scripts and libraries are ranked only by their runs.

    You can also describe the runs in a TOML FILE. Each `[[runs]]` table in the file has options as
    its keys, such as `np = [256, 1024]`.

    Each run is saved as soon as it ends, so you can continue an interrupted sweep with --resume. If
    a run fails, the other runs still take place and the exit code is 1. It is 4 if only limits of
    emucoll have stopped a script.

    For details, see docs/topics/results.md.
    """
    start_fork_server_for(options)
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.results.file_names import SWEEP_CHART_FILE
    from emucoll.harness.results.storage import check_writable
    from emucoll.harness.scaling.sweep.report import build_report
    from emucoll.harness.scaling.sweep.run import sweep as run_sweep
    from emucoll.harness.scaling.sweep.verdict import is_undecided

    progress = invocation.progress
    seed, out = options["seed"], options["out"] or DEFAULT_FOLDER
    cluster = None
    if options["world"] == "loopback" and workload_type(options).uses_workers:
        # Runs over sockets have no cluster, so the option is only about the target.
        cluster, options["cluster"] = options["cluster"], None
    if file is None:
        specs = make_specs(options, repeat or 1)
    else:
        # The file says what is run. The command line may still choose hosts, repeats and the seed.
        _reject_run_options(file)
        specs, repeat, file_seed = read_sweep_file(file, repeat)
        hosts = launch.pop_launch(options)
        specs = [on_hosts(run_spec, hosts) for run_spec in specs]
        if file_seed is not None and not is_on_command_line("seed"):
            seed = file_seed
    spec = SweepSpec(
        runs=tuple(specs),
        repeat=1 if repeat is None else repeat,
        seed=seed,
        out=out,
        target=target,
        cluster=cluster,
        project=project,
        budget_s=budget_s,
    )
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    check_writable(out)
    with allow_watching(invocation, out):
        result = run_sweep(
            spec,
            resume,
            lambda detail, share, left_s: progress.step("sweep", share, detail, left_s),
        )
        add_remarks(result)  # warnings about the options, which are saved with the result
        exit_code = OK
        if not result.ok:
            exit_code = UNDECIDED if is_undecided(result.points) else WRONG
        is_saved = try_save_with_chart(result, out, SWEEP_CHART_FILE)
        if not is_saved and exit_code == OK:  # a failed run matters more than an unwritable --out
            exit_code = USAGE
    return Output(result, build_report(result), exit_code)


def _reject_run_options(file: str) -> None:
    """Raise UsageError if the command line has an option that belongs into the sweep's file."""
    advice = "Put it into the file instead."
    if not os.path.exists(file):
        advice = (
            f"{file!r} is taken for one, but does not exist. If it belongs to a value, write that "
            "without spaces, as in 8,16 or 2min."
        )
    elif file.endswith(".py"):
        advice = f"To run a torchrun script, write `--script {file}`."
    allowed_beside_file = ("out", "seed", "cluster", *launch.OPTIONS)
    for option in RUN_OPTIONS_BY_KEY.values():
        if is_on_command_line(option.name) and option.key not in allowed_beside_file:
            raise UsageError(f"{option.flag} cannot be combined with a sweep file. {advice}")
