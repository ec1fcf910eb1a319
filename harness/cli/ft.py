"""`emucoll ft`: runs jobs that survive their failures, and measures what a failure costs
them.
"""

from typing import Any

import click
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.help_groups import OUTPUT, GroupedCommand, Groups
from emucoll.harness.cli.live_options import (
    live_options,
    pop_live_port,
    restore_out,
    verbose_option,
    wants_short_answer,
    watched,
)
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec, parse_managers
from emucoll.harness.resilience.ft.schema import FtResult, FuzzResult
from emucoll.harness.resilience.ft.spec import FtSpec, parse_fault
from emucoll.harness.results.schema import Document, RunResult
from emucoll.harness.spec.options.run import (
    BANDWIDTH,
    COUNT,
    COUNTS,
    NUMBER,
    SIZE,
    START_SKEW,
    TIME,
    TIMES,
    ParsedType,
    defaults_of,
    leave_option,
)
from emucoll.loading import look_in_working_folder

FAULT = ParsedType("what", parse_fault)


@click.group("ft")
def ft() -> None:
    """Fault-tolerant training: what a failure costs a job whose other replicas go on."""


_RUN_GROUPS: Groups = {
    "Size": (
        *("replicas", "spares", "ranks_per_replica", "steps", "step_time"),
        *("gradient_elements", "seed"),
    ),
    "Coordination": ("policy", "min_replicas", "coordinator"),
    "Recovery": ("checkpoint_every", "init", "plan", "state_size", "heal_bandwidth"),
    "Conditions and faults": (
        *("inject", "start_skew", "heartbeat_timeout", "join_timeout", "collective_timeout"),
        *("quorum_timeout", "deadline"),
    ),
    "Virtual time": ("world", "cluster", "gpus", "failures_per_1000_node_days"),
    OUTPUT: ("out", "leave", "live", "live_port", "verbose", "json", "quiet", "help"),
}


@ft.command("run", cls=GroupedCommand, groups=_RUN_GROUPS)
@defaults_of(FtSpec)
@click.option(
    "--replicas", type=COUNTS, required=True, metavar="R,…", help="Number of replicas of the model."
)
@click.option(
    "--spares",
    type=COUNTS,
    metavar="S,…",
    help="Number of spare replicas, which contribute only in place of lost ones [0].",
)
@click.option(
    "--ranks-per-replica",
    type=COUNT,
    required=True,
    metavar="K",
    help="Number of ranks in each replica.",
)
@click.option("--steps", type=COUNT, required=True, metavar="S", help="Number of steps to train.")
@click.option(
    "--step-time",
    "step_time_s",
    type=TIME,
    metavar="T",
    help="Time that ranks compute in each step [200ms].",
)
@click.option(
    "--inject",
    type=FAULT,
    multiple=True,
    metavar="WHAT",
    help="Fault to inject (repeatable): replica=1:kill@5s,back=3s ends the replica's process "
    "after 5 s, and starts it again 3 s later; replica=1:pause@5s,back=3s stops it for 3 "
    "s without telling any other [none].",
)
@click.option(
    "--policy",
    metavar="torchft|strict|module:name",
    help="How the coordinator decides which replicas train together [torchft].",
)
@click.option(
    "--min-replicas",
    type=COUNT,
    metavar="M",
    help="Fewest replicas that may train together [half of all].",
)
@click.option(
    "--coordinator",
    metavar="builtin|torchft:PATH",
    help="What decides which replicas train together: emucoll's own coordinator, or torchft's "
    "lighthouse [builtin].",
)
@click.option(
    "--checkpoint-every",
    type=COUNT,
    metavar="K",
    help="Keep a checkpoint after every K steps, to which a job returns that has lost its "
    "state [never].",
)
@click.option(
    "--init",
    "init_s",
    type=TIME,
    metavar="T",
    help="Time that a replica takes to initialize when it is started again [0].",
)
@click.option(
    "--plan",
    metavar="NAME",
    help="With --world virtual, simulate that initialization by this plan, as emucoll project "
    "does.",
)
@click.option(
    "--state-size",
    type=SIZE,
    metavar="B",
    help="Bytes of state that each rank hands on to one that returns [a few numbers].",
)
@click.option(
    "--heal-bandwidth",
    type=BANDWIDTH,
    metavar="B/s",
    help="Speed at which that state is handed on [1GB/s].",
)
@click.option(
    "--start-skew",
    type=START_SKEW,
    metavar="DIST",
    help="When replicas start: uniform:2s, or ranks:2=1s,3=1s with the replicas' numbers [all "
    "at once].",
)
@click.option(
    "--join-timeout",
    "join_timeout_s",
    type=TIMES,
    metavar="T,…",
    help="Time that running replicas wait for one that is late [60s].",
)
@click.option(
    "--heartbeat-timeout",
    "heartbeat_timeout_s",
    type=TIMES,
    metavar="T,…",
    help="Time without a heartbeat after which a replica counts as lost [5s].",
)
@click.option(
    "--collective-timeout",
    "collective_timeout_s",
    type=TIMES,
    metavar="T,…",
    help="Time after which waiting for another replica in a collective fails [60s].",
)
@click.option(
    "--quorum-timeout",
    "quorum_timeout_s",
    type=TIMES,
    metavar="T,…",
    help="Time after which a replica that waits for a view ends, as torchft's manager does "
    "[60s; no limit with a policy other than torchft].",
)
@click.option(
    "--gradient-elements",
    type=COUNT,
    metavar="E",
    help="Number of 64-bit numbers that each rank reduces and keeps [64].",
)
@click.option(
    "--world",
    type=click.Choice(["loopback", "virtual"]),
    help="Real sockets on this machine (loopback), or virtual time on a modelled cluster "
    "(virtual) [loopback].",
)
@click.option(
    "--cluster",
    metavar="NAME|FILE",
    help="With --world virtual, the cluster to model [h100-roce-98k].",
)
@click.option(
    "--gpus",
    type=COUNT,
    metavar="N",
    help="When several choices are compared, the number of GPUs that train [one per rank].",
)
@click.option(
    "--failures-per-1000-node-days",
    type=NUMBER,
    metavar="F",
    help="When several choices are compared, how often nodes fail [6.5].",
)
@click.option("--seed", type=COUNT, metavar="S", help="Seed of the gradients [1].")
@click.option(
    "--deadline",
    "deadline_s",
    type=TIME,
    metavar="T",
    help="End the job after this time in any case [1h].",
)
@click.option("--out", metavar="DIR", help="Keep the result in this directory [not kept].")
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.ft/1).",
)
@leave_option
@live_options
@verbose_option
def run(
    as_json: bool,
    verbose: bool,
    quiet: bool,
    leave: str | None,
    gpus: int | None,
    failures_per_1000_node_days: float | None,
    **options: Any,
) -> None:
    """Train a job over real sockets while replicas are lost and return.

    With --world virtual, replicas, spares and timeouts may be lists; then every combination is
    simulated and compared.
    """
    from emucoll.harness.resilience.ft.artifacts import leave_job
    from emucoll.harness.resilience.ft.choices import specs_of  # slow to import, as the next ones
    from emucoll.harness.resilience.ft.report import render_ft, render_grid, render_short_ft
    from emucoll.harness.resilience.ft.run import run_job
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder

    look_in_working_folder()  # for a policy of the user's own
    progress = Progress(enabled=not quiet)
    live_port = pop_live_port(options)
    result: Document
    with exit_on_error(as_json, _failed_result, progress):
        specs = specs_of(options)
        if leave is not None:
            if len(specs) > 1:
                raise UsageError("--leave writes the files of one job: give no lists")
            make_empty_folder(leave, "--leave")
        if len(specs) == 1:
            for_several = {
                "--gpus": gpus,
                "--failures-per-1000-node-days": failures_per_1000_node_days,
            }
            for flag, value in for_several.items():
                if value is not None:
                    raise UsageError(
                        f"{flag} {value:g} is for several choices, which lists make: "
                        "--world virtual --replicas 8,12"
                    )
            with watched(progress, live_port, specs[0].out, has_stacks=False) as out:
                job, exit_code = run_job(replace(specs[0], out=out), progress)
            restore_out(job, specs[0].out)
            if leave is not None and (job.ok or job.failures):
                leave_job(leave, specs[0], job)
            result, text = job, (render_short_ft if wants_short_answer(verbose) else render_ft)(job)
        else:
            from emucoll.harness.resilience.ft.compare_choices import (
                FAILURES_PER_1000_NODE_DAYS,
                CostAssumptions,
                compare,
            )

            rate = failures_per_1000_node_days
            costs = CostAssumptions(gpus, FAILURES_PER_1000_NODE_DAYS if rate is None else rate)
            with watched(progress, live_port, None, has_stacks=False):
                grid = compare(specs, costs, progress)
            result, text, exit_code = grid, render_grid(grid), OK if grid.ok else WRONG
    finish(result, text, as_json, exit_code)


@ft.command("fuzz")
@click.option(
    "--seeds",
    type=COUNT,
    default=1000,
    metavar="N",
    help="Number of jobs to play, each with other faults [1000].",
)
@click.option("--first-seed", type=COUNT, default=0, metavar="S", help="Seed of the first job [0].")
@click.option(
    "--replicas", type=COUNT, default=3, metavar="R", help="Number of replicas in each job [3]."
)
@click.option(
    "--ranks-per-replica",
    type=COUNT,
    default=2,
    metavar="K",
    help="Number of ranks in each replica [2].",
)
@click.option(
    "--steps", type=COUNT, default=20, metavar="S", help="Number of steps in each job [20]."
)
@click.option(
    "--policy",
    default="torchft",
    metavar="torchft|strict|module:name",
    help="How the coordinator decides which replicas train together [torchft].",
)
@click.option(
    "--min-replicas",
    type=COUNT,
    metavar="M",
    help="Fewest replicas that may train together [half of all].",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.ft-fuzz/1).",
)
def fuzz(as_json: bool, quiet: bool, seeds: int, first_seed: int, **options: Any) -> None:
    """Run small jobs in virtual time with one to three random faults each, and check that no step
    is lost or done twice, that states are equal, that the time adds up, and that the job ends.
    """
    from emucoll.harness.resilience.ft.fuzz import fuzz as play
    from emucoll.harness.resilience.ft.fuzz_case import make_fuzz_job
    from emucoll.harness.resilience.ft.report import render_fuzz

    look_in_working_folder()  # for a policy of the user's own
    progress = Progress(enabled=not quiet)
    with exit_on_error(as_json, lambda failed: FuzzResult(ok=False, error=failed.error), progress):
        result = play(make_fuzz_job(options), seeds, first_seed, progress)
    finish(result, render_fuzz(result), as_json, OK if result.ok else WRONG)


@ft.command("torchft")
@click.argument("torchft", metavar="PATH")
@defaults_of(CoordinationSpec)
@click.option("--replicas", type=COUNTS, required=True, metavar="R,…", help="Numbers of replicas.")
@click.option(
    "--ranks-per-replica",
    type=COUNTS,
    required=True,
    metavar="K,…",
    help="Numbers of ranks in each replica.",
)
@click.option(
    "--managers",
    type=ParsedType("managers", parse_managers),
    metavar="M|all|none",
    help="Number of replicas with a real manager and ranks; emucoll's own managers ask for the "
    "others [1].",
)
@click.option("--rounds", type=COUNT, metavar="N", help="Number of rounds at each size [5].")
@click.option(
    "--deadline", "deadline_s", type=TIME, metavar="T", help="Most time for each size [120s]."
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.ft-coordinator/1).",
)
def torchft(as_json: bool, quiet: bool, **options: Any) -> None:
    """Ask torchft's real coordinator and managers for views, as many ranks would. Shows how long a
    round takes, how that grows, and what breaks first.

    PATH is a wheel, or the folder that `pip install --no-deps --target` has filled.
    """
    from emucoll.harness.resilience.ft.coordination.report import render_coordination
    from emucoll.harness.resilience.ft.coordination.run import measure_coordination
    from emucoll.harness.resilience.ft.coordination.schema import CoordinationResult

    progress = Progress(enabled=not quiet)
    with exit_on_error(
        as_json, lambda failed: CoordinationResult(ok=False, error=failed.error), progress
    ):
        result, exit_code = measure_coordination(CoordinationSpec(**options), progress)
    finish(result, render_coordination(result), as_json, exit_code)


def _failed_result(failed: RunResult) -> FtResult:
    """Return the result of a failed job."""
    return FtResult(ok=False, error=failed.error)
