"""`emucoll ft`: runs fault-tolerant training jobs, and measures what a failure costs them."""

from typing import Any

import click
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import QUIET, VERBOSE, Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.resilience.ft.coordination.schema import CoordinationResult
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec, parse_managers
from emucoll.harness.resilience.ft.schema import FtResult, FuzzResult
from emucoll.harness.resilience.ft.spec import FtSpec, parse_fault
from emucoll.harness.spec.options.option import (
    BANDWIDTH,
    COUNT,
    COUNTS,
    NUMBER,
    SIZE,
    START_SKEW,
    TIME,
    TIMES,
    Option,
    ParsedType,
)
from emucoll.harness.spec.options.run import OUTPUT, options_of_run
from emucoll.loading import look_in_working_folder

FAULT = ParsedType("what", parse_fault)
_POLICY_OPTIONS = [
    Option(
        "--policy torchft|strict|module:name",
        "How the coordinator decides which replicas train together [torchft].",
    ),
    Option("--min-replicas M", "Fewest replicas that may train together [half of all].", COUNT),
]
_RUN_OPTIONS = {
    "Size": [
        Option("--replicas R,…", "Number of replicas of the model.", COUNTS, required=True),
        Option(
            "--spares S,…",
            "Number of spare replicas, which contribute only in place of lost ones [0].",
            COUNTS,
        ),
        Option("--ranks-per-replica K", "Number of ranks in each replica.", COUNT, required=True),
        Option("--steps S", "Number of steps to train.", COUNT, required=True),
        Option(
            "--step-time T",
            "Time that ranks compute in each step [200ms].",
            TIME,
            dest="step_time_s",
        ),
        Option(
            "--gradient-elements E",
            "Number of 64-bit numbers that each rank reduces and keeps [64].",
            COUNT,
        ),
        Option("--seed S", "Seed of the gradients [1].", COUNT),
    ],
    "Coordination": [
        *_POLICY_OPTIONS,
        Option(
            "--coordinator builtin|torchft:PATH",
            "What decides which replicas train together: emucoll's own coordinator, or torchft's "
            "lighthouse [builtin].",
        ),
    ],
    "Recovery": [
        Option(
            "--checkpoint-every K",
            "Keep a checkpoint after every K steps, to which a job returns that has lost its "
            "state [never].",
            COUNT,
        ),
        Option(
            "--init T",
            "Time that a replica takes to initialize when it is started again [0].",
            TIME,
            dest="init_s",
        ),
        Option(
            "--plan NAME",
            "With --world virtual, simulate that initialization by this plan, as emucoll project "
            "does.",
        ),
        Option(
            "--state-size B",
            "Bytes of state that each rank hands on to one that returns [a few numbers].",
            SIZE,
        ),
        Option(
            "--heal-bandwidth B/s", "Speed at which that state is handed on [1GB/s].", BANDWIDTH
        ),
    ],
    "Conditions and faults": [
        Option(
            "--inject WHAT",
            "Fault to inject (repeatable): replica=1:kill@5s,back=3s ends the replica's process "
            "after 5 s, and starts it again 3 s later; replica=1:pause@5s,back=3s stops it for 3 "
            "s without telling any other [none].",
            FAULT,
            multiple=True,
        ),
        Option(
            "--start-skew DIST",
            "When replicas start: uniform:2s, or ranks:2=1s,3=1s with the replicas' numbers [all "
            "at once].",
            START_SKEW,
        ),
        Option(
            "--heartbeat-timeout T,…",
            "Time without a heartbeat after which a replica counts as lost [5s].",
            TIMES,
            dest="heartbeat_timeout_s",
        ),
        Option(
            "--join-timeout T,…",
            "Time that running replicas wait for one that is late [60s].",
            TIMES,
            dest="join_timeout_s",
        ),
        Option(
            "--collective-timeout T,…",
            "Time after which waiting for another replica in a collective fails [60s].",
            TIMES,
            dest="collective_timeout_s",
        ),
        Option(
            "--quorum-timeout T,…",
            "Time after which a replica that waits for a view ends, as torchft's manager does "
            "[60s; no limit with a policy other than torchft].",
            TIMES,
            dest="quorum_timeout_s",
        ),
        Option(
            "--deadline T", "End the job after this time in any case [1h].", TIME, dest="deadline_s"
        ),
    ],
    "Virtual time": [
        *options_of_run("world"),
        Option(
            "--cluster NAME|FILE", "With --world virtual, the cluster to model [h100-roce-98k]."
        ),
        Option(
            "--gpus N",
            "When several choices are compared, the number of GPUs that train [one per rank].",
            COUNT,
        ),
        Option(
            "--failures-per-1000-node-days F",
            "When several choices are compared, how often nodes fail [6.5].",
            NUMBER,
        ),
    ],
    OUTPUT: [
        Option("--out DIR", "Keep the result in this directory [not kept]."),
        *options_of_run("leave"),
        *LIVE_OPTIONS,
        VERBOSE,
    ],
}


@command(FtResult, _RUN_OPTIONS, spec_type=FtSpec, with_quiet=True)
def run(
    invocation: Invocation,
    leave: str | None,
    gpus: int | None,
    failures_per_1000_node_days: float | None,
    **options: Any,
) -> Output:
    """Train a job over real sockets while replicas are lost and return.

    With --world virtual, replicas, spares and timeouts may be lists; then every combination is
    simulated and compared.
    """
    if options["world"] == "loopback":
        start_fork_server()
    # These take long to import, and --help does not need them.
    from emucoll.harness.resilience.ft.answer import render_short_ft
    from emucoll.harness.resilience.ft.artifacts import write_job_artifacts
    from emucoll.harness.resilience.ft.report import render_ft
    from emucoll.harness.resilience.ft.run import run_job
    from emucoll.harness.resilience.ft.spec import expand_choices
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder

    look_in_working_folder()  # lets the user's own policy be imported from there
    specs = expand_choices(options)  # one for each combination of the listed values
    if len(specs) > 1:
        if leave is not None:
            raise UsageError("--leave writes the files of one job: give no lists")
        return _compare_jobs(invocation, specs, gpus, failures_per_1000_node_days)
    [spec] = specs
    # --leave names a folder for the logs and dumps that a real job would leave behind.
    if leave is not None:
        make_empty_folder(leave, "--leave")
    # These options matter only when several jobs are compared, and here there is one.
    for_comparisons = {"--gpus": gpus, "--failures-per-1000-node-days": failures_per_1000_node_days}
    for flag, value in for_comparisons.items():
        if value is not None:
            raise UsageError(
                f"{flag} {value:g} is for several choices, which lists make: "
                "--world virtual --replicas 8,12"
            )
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, spec.out, has_stacks=False) as out:
        result, exit_code = run_job(replace(spec, out=out), invocation.progress)
    restore_out(result, spec.out)
    # There is something to write if the job ended well, or if it recorded failures of replicas.
    if leave is not None and (result.ok or result.failures):
        write_job_artifacts(leave, spec, result)
    render = render_short_ft if invocation.wants_summary else render_ft
    return Output(result, render(result), exit_code)


def _compare_jobs(
    invocation: Invocation, specs: list[FtSpec], gpus: int | None, failure_rate: float | None
) -> Output:
    """Simulate several configurations of a job, and compare what failures would cost each of them
    on `gpus` GPUs (None: one per rank), at `failure_rate` failures per 1,000 node-days.
    """
    from emucoll.harness.resilience.ft.answer import render_short_grid
    from emucoll.harness.resilience.ft.compare_choices import (
        FAILURES_PER_1000_NODE_DAYS,
        CostAssumptions,
        compare,
    )
    from emucoll.harness.resilience.ft.report import render_grid

    if failure_rate is None:
        failure_rate = FAILURES_PER_1000_NODE_DAYS
    with allow_watching(invocation, out=None, has_stacks=False):
        comparison = compare(specs, CostAssumptions(gpus, failure_rate), invocation.progress)
    render = render_short_grid if invocation.wants_summary else render_grid
    return Output(comparison, render(comparison), OK if comparison.ok else WRONG)


_FUZZ_OPTIONS = [
    Option(
        "--seeds N", "Number of jobs to play, each with other faults [1000].", COUNT, default=1000
    ),
    Option("--first-seed S", "Seed of the first job [0].", COUNT, default=0),
    Option("--replicas R", "Number of replicas in each job [3].", COUNT, default=3),
    Option("--ranks-per-replica K", "Number of ranks in each replica [2].", COUNT, default=2),
    Option("--steps S", "Number of steps in each job [20].", COUNT, default=20),
    *_POLICY_OPTIONS,
    QUIET,
]


@command(FuzzResult, _FUZZ_OPTIONS, spec_type=FtSpec, with_quiet=True)
def fuzz(invocation: Invocation, seeds: int, first_seed: int, **options: Any) -> Output:
    """Run small jobs in virtual time with one to three random faults each, and check that no step
    is lost or done twice, that states are equal, that the time adds up, and that the job ends.
    """
    from emucoll.harness.resilience.ft.answer import render_short_fuzz
    from emucoll.harness.resilience.ft.fuzz import fuzz as run_fuzzer
    from emucoll.harness.resilience.ft.fuzz_case import make_fuzz_job
    from emucoll.harness.resilience.ft.report import render_fuzz

    look_in_working_folder()  # lets the user's own policy be imported from there
    result = run_fuzzer(make_fuzz_job(options), seeds, first_seed, invocation.progress)
    render = render_short_fuzz if invocation.wants_summary else render_fuzz
    return Output(result, render(result), OK if result.ok else WRONG)


_TORCHFT_OPTIONS = [
    Option("--replicas R,…", "Numbers of replicas.", COUNTS, required=True),
    Option("--ranks-per-replica K,…", "Numbers of ranks in each replica.", COUNTS, required=True),
    Option(
        "--managers M|all|none",
        "Number of replicas with a real manager and ranks; emucoll's own managers ask for the "
        "others [1].",
        ParsedType("managers", parse_managers),
    ),
    Option("--rounds N", "Number of rounds at each size [5].", COUNT),
    Option("--deadline T", "Most time for each size [120s].", TIME, dest="deadline_s"),
    QUIET,
]


@command(CoordinationResult, _TORCHFT_OPTIONS, spec_type=CoordinationSpec, with_quiet=True)
@click.argument("torchft", metavar="PATH")
def torchft(invocation: Invocation, **options: Any) -> Output:
    """Ask torchft's real coordinator and managers for views, as many ranks would. Shows how long a
    round takes, how that grows, and what breaks first.

    PATH is a wheel, or the folder that `pip install --no-deps --target` has filled.
    """
    from emucoll.harness.resilience.ft.coordination.report import render_coordination
    from emucoll.harness.resilience.ft.coordination.run import measure_coordination

    result, exit_code = measure_coordination(CoordinationSpec(**options), invocation.progress)
    return Output(result, render_coordination(result), exit_code)


@click.group("ft", commands=[run, fuzz, torchft])
def ft() -> None:
    """Fault-tolerant training: what a failure costs a job whose other replicas go on."""
