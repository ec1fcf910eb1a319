"""`emucoll ft`: runs fault-tolerant training jobs, and measures what a failure costs them."""

from collections.abc import Callable
from typing import Any

import click
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command, is_on_command_line
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.help import DocumentedGroup
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.exit_codes import INTERRUPTED, OK, WRONG
from emucoll.harness.report.model import Report
from emucoll.harness.resilience.ft.coordination.schema import CoordinationResult
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec, parse_managers
from emucoll.harness.resilience.ft.known_violations import SearchInterrupted
from emucoll.harness.resilience.ft.program_search.options import (
    PROGRAM_OPTIONS,
    SCRIPT_OPTIONS,
    SEED_OPTIONS,
    make_script_search_spec,
    make_search_spec,
)
from emucoll.harness.resilience.ft.schema import FtResult, FuzzResult
from emucoll.harness.resilience.ft.search_spec import ScriptSearchSpec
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
        "Rules by which the coordinator chooses a quorum. `torchft` follows torchft's rules. "
        "`strict` also requires each quorum to share a replica with the previous quorum. "
        "`module:name` is your own Python function. Default: `torchft`.",
    ),
    Option(
        "--min-replicas M",
        "Smallest number of replicas in a quorum. Default: half of the replicas, rounded up.",
        COUNT,
    ),
]
_RUN_OPTIONS = {
    "Job": [
        Option("--replicas R,…", "Number of replicas of the model.", COUNTS, required=True),
        Option("--ranks-per-replica K", "Number of ranks in each replica.", COUNT, required=True),
        Option("--steps S", "Number of training steps.", COUNT, required=True),
        Option(
            "--step-time T",
            "How long the ranks compute in each step. Default: 200ms.",
            TIME,
            dest="step_time_s",
        ),
        Option(
            "--spares S,…",
            "Number of spare replicas. A spare keeps its state up to date, and contributes "
            "gradients only while another replica is lost. Default: 0.",
            COUNTS,
        ),
        *options_of_run("world"),
        Option(
            "--cluster NAME|FILE",
            "Cluster to simulate with `--world virtual`. Default: `h100-roce-98k`.",
        ),
        Option(
            "--gradient-elements E",
            "Number of 64-bit values that each rank reduces in a step and keeps as its state. "
            "Default: 64.",
            COUNT,
            rare=True,
        ),
        Option(
            "--seed S", "Random seed for the gradients and delays. Default: 1.", COUNT, rare=True
        ),
    ],
    "Faults": [
        Option(
            "--inject WHAT",
            "Inject a fault. `replica=1:kill@5s,back=3s` kills replica 1 after 5 seconds, and "
            "restarts it 3 seconds later. Without `back`, the replica never returns. `kill@step20` "
            "kills it after 20 steps. In place of `kill`, `pause` freezes the process and leaves "
            "its connections open. In virtual time, `deaf` drops the packets to the replica, and "
            "`mute` drops the packets from it.",
            FAULT,
            multiple=True,
        ),
        Option(
            "--start-skew DIST",
            "Start the replicas at different times. `uniform:2s` spreads the starts over 2 "
            "seconds. `ranks:2=1s,3=1s` delays replicas 2 and 3 by one second. By default, all "
            "replicas start together.",
            START_SKEW,
        ),
    ],
    "Timeouts": [
        Option(
            "--heartbeat-timeout T,…",
            "A replica counts as lost if it sends no heartbeat for this long. This timeout must be "
            "shorter than --collective-timeout. Default: 5s.",
            TIMES,
            dest="heartbeat_timeout_s",
        ),
        Option(
            "--join-timeout T,…",
            "How long the coordinator waits for a replica that is alive but late, before it forms "
            "a quorum without that replica. Default: 60s.",
            TIMES,
            dest="join_timeout_s",
        ),
        Option(
            "--collective-timeout T,…",
            "A collective fails if it waits this long for another replica. Default: 60s.",
            TIMES,
            dest="collective_timeout_s",
        ),
        Option(
            "--quorum-timeout T,…",
            "A replica exits if it waits this long for a quorum, and it is not restarted. "
            "Default: 60s with the policy `torchft`, and no limit with other policies.",
            TIMES,
            dest="quorum_timeout_s",
        ),
        Option(
            "--deadline T",
            "Time limit for the whole job. Default: 1h.",
            TIME,
            dest="deadline_s",
            rare=True,
        ),
    ],
    OUTPUT: [
        Option(
            "--out DIR",
            "Save the result in this directory, for `emucoll report` and `emucoll ett --recovery`.",
        ),
        *options_of_run("leave"),
        *LIVE_OPTIONS,
        VERBOSE,
    ],
    "Coordination": [
        *_POLICY_OPTIONS,
        Option(
            "--coordinator builtin|torchft:PATH",
            "Which coordinator to run. `builtin` is emucoll's own. `torchft:PATH` starts the real "
            "lighthouse from the torchft installation at PATH. Default: `builtin`.",
        ),
    ],
    "Recovery": [
        Option(
            "--checkpoint-every K",
            "Save a checkpoint every K steps. If all replicas are lost, the job resumes from the "
            "last checkpoint. Default: no checkpoints.",
            COUNT,
        ),
        Option(
            "--init T",
            "How long a restarted replica takes to initialize. Default: 0.",
            TIME,
            dest="init_s",
        ),
        Option(
            "--plan NAME",
            "Project the initialization time of a restarted replica from this plan, instead of "
            "using --init. This requires `--world virtual`.",
        ),
        Option(
            "--state-size B",
            "Size of the model state that each rank sends to a returning replica, such as `2GB`. "
            "Default: 0.",
            SIZE,
        ),
        Option(
            "--heal-bandwidth B/s",
            "Bandwidth at which a rank sends its model state. Default: 1GB/s.",
            BANDWIDTH,
        ),
    ],
    "Comparing configurations": [
        Option(
            "--gpus N",
            "Number of GPUs of the real job, for estimating the GPU-hours of each configuration. "
            "Default: one GPU for each rank.",
            COUNT,
        ),
        Option(
            "--failures-per-1000-node-days F",
            "Number of failures that 1,000 nodes have in one day, for the same estimate. "
            "Default: 6.5.",
            NUMBER,
        ),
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
    r"""Run a training job in which replicas fail, and measure the cost.

    Each replica is a copy of the model with its own ranks. In each step, a coordinator chooses
    the replicas that train together. This set is the quorum, which the output calls a view. The
    command reports how long each failure stalls the job, and verifies that all replicas keep the
    same state.

        emucoll ft run --replicas 4 --ranks-per-replica 8 --steps 30 \
            --heartbeat-timeout 1s --inject replica=1:kill@1s,back=1s

    With `--world virtual`, you can give lists to --replicas, --spares and the four timeouts. The
    command then simulates every combination, up to 1,000, and recommends the best configuration.

    The exit code is 1 if the replicas computed wrong sums, diverged, or lost or repeated a step. It
    is also 1 if no configuration can be recommended. It is 3 if the deadline passed, or if the
    coordinator or too many replicas were lost.

    For a guide, see docs/guides/choose-timeouts.md.
    """
    if options["world"] == "loopback":
        start_fork_server()
    # These take long to import, and --help does not need them.
    from emucoll.harness.resilience.ft.artifacts import write_job_artifacts
    from emucoll.harness.resilience.ft.report import build_report
    from emucoll.harness.resilience.ft.run import run_job
    from emucoll.harness.resilience.ft.spec import expand_choices
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder

    look_in_working_folder()  # lets the user's own policy be imported from there
    specs = expand_choices(options)  # one for each combination of the listed values
    if len(specs) > 1:
        if leave is not None:
            raise UsageError("--leave writes the files of one job, so it cannot be used with lists")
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
                f"{flag} {value:g} applies only when several choices are compared. Give a list of "
                "values, as in --world virtual --replicas 8,12"
            )
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, spec.out, has_stacks=False) as out:
        result, exit_code = run_job(replace(spec, out=out), invocation.progress)
    restore_out(result, spec.out)
    # There is something to write if the job ended well, or if it recorded failures of replicas.
    if leave is not None and (result.ok or result.failures):
        write_job_artifacts(leave, spec, result)
    return Output(result, build_report(result), exit_code)


def _compare_jobs(
    invocation: Invocation, specs: list[FtSpec], gpus: int | None, failure_rate: float | None
) -> Output:
    """Simulate several configurations of a job, and compare what failures would cost each of them
    on `gpus` GPUs (None: one per rank), at `failure_rate` failures per 1,000 node-days.
    """
    from emucoll.harness.resilience.ft.compare_choices import (
        FAILURES_PER_1000_NODE_DAYS,
        CostAssumptions,
        compare,
    )
    from emucoll.harness.resilience.ft.report import build_grid_report

    if failure_rate is None:
        failure_rate = FAILURES_PER_1000_NODE_DAYS
    with allow_watching(invocation, out=None, has_stacks=False):
        comparison = compare(specs, CostAssumptions(gpus, failure_rate), invocation.progress)
    return Output(comparison, build_grid_report(comparison), OK if comparison.ok else WRONG)


_FUZZED_POLICY_OPTIONS = [
    Option("--replicas R", "Number of replicas in each job. Default: 3.", COUNT, default=3),
    Option(
        "--ranks-per-replica K", "Number of ranks in each replica. Default: 2.", COUNT, default=2
    ),
    Option("--steps S", "Number of training steps in each job. Default: 20.", COUNT, default=20),
    *_POLICY_OPTIONS,
]


_FUZZ_OPTIONS = {
    "Your own recovery code": PROGRAM_OPTIONS,
    "A trainer's checkpoints": SCRIPT_OPTIONS,
    "A quorum policy": _FUZZED_POLICY_OPTIONS,
    "Random faults": SEED_OPTIONS,
    OUTPUT: [],
}


@command(FuzzResult, _FUZZ_OPTIONS, spec_type=FtSpec, with_quiet=True)
def fuzz(invocation: Invocation, seeds: int, first_seed: int, **options: Any) -> Output:
    """Search for faults that break your recovery code, or a quorum policy.

    With --program, the command crashes, restarts and pauses a rank before each of its calls of the
    store or the network, and before each change to a file. It then tries pairs and triples of
    faults. A schedule fails if a rank raises an exception, if the job hangs, or if your invariant
    does not hold.

        emucoll ft fuzz --program mine:main -np 4 --invariant mine:one_leader

    With --script, it kills a trainer at each state of its files. Each restart must go on from a
    complete checkpoint. Both searches discard what your code changes in your files.

        emucoll ft fuzz --script train.py -np 16 -- --steps 3 --save-every 1

    Without either, it tests the policy that chooses which replicas train the next step together.
    It simulates many small jobs, with one to three random faults in each. It verifies that each job
    ends, that no step is lost or done twice, that all replicas have the same state, and that the
    reported times add up.

        emucoll ft fuzz --seeds 200 --policy strict

    If something fails, the exit code is 1, and a printed command reproduces it with as few faults
    as possible. It is 2 if your program cannot be searched, for example because it fails without
    any fault. It is 4 if the search found nothing, but could not try all single faults.

    For a guide, see docs/guides/test-your-recovery-code.md.
    """
    of_search = {
        option.name: options.pop(option.name) for option in (*PROGRAM_OPTIONS, *SCRIPT_OPTIONS)
    }
    _refuse_options_of_other_searches()
    if is_on_command_line("script"):
        from emucoll.harness.resilience.ft.script_search import report, search

        script = make_script_search_spec(of_search)
        return _search(
            lambda: search.search(script, invocation.progress), report.build_script_report
        )
    if is_on_command_line("program"):
        from emucoll.harness.resilience.ft.program_search.report import build_search_report
        from emucoll.harness.resilience.ft.program_search.search import search as search_program

        of_program = {option.name: of_search[option.name] for option in PROGRAM_OPTIONS}
        spec = make_search_spec({**of_program, "seeds": seeds, "first_seed": first_seed})
        return _search(lambda: search_program(spec, invocation.progress), build_search_report)

    from emucoll.harness.resilience.ft.fuzz import fuzz as run_fuzzer
    from emucoll.harness.resilience.ft.fuzz_case import make_fuzz_job
    from emucoll.harness.resilience.ft.report import build_fuzz_report

    look_in_working_folder()  # lets the user's own policy be imported from there
    result = run_fuzzer(make_fuzz_job(options), seeds, first_seed, invocation.progress)
    return Output(result, build_fuzz_report(result), OK if result.ok else WRONG)


def _refuse_options_of_other_searches() -> None:
    options = (option for group in _FUZZ_OPTIONS.values() for option in group)
    for option in (option for option in options if is_on_command_line(option.name)):
        if is_on_command_line("script"):
            if option.name not in ScriptSearchSpec.__struct_fields__:
                raise UsageError(f"{option.flag} does not apply to --script")
        elif option in SCRIPT_OPTIONS:
            raise UsageError(f"{option.flag} needs --script")
        elif is_on_command_line("program"):
            if option in _FUZZED_POLICY_OPTIONS:
                raise UsageError(f"{option.flag} does not apply to --program")
        elif option in PROGRAM_OPTIONS:
            raise UsageError(f"{option.flag} needs --program")


def _search(
    search: Callable[[], tuple[FuzzResult, int]], build_report: Callable[[FuzzResult], Report]
) -> Output:
    try:
        result, exit_code = search()
    except SearchInterrupted as interruption:
        result, exit_code = interruption.result, INTERRUPTED
    return Output(result, build_report(result), exit_code)


_TORCHFT_OPTIONS = [
    Option("--replicas R,…", "Numbers of replicas.", COUNTS, required=True),
    Option("--ranks-per-replica K,…", "Numbers of ranks in each replica.", COUNTS, required=True),
    Option(
        "--managers M|all|none",
        "Number of replicas that get a real torchft manager. emucoll emulates the managers of the "
        "other replicas. Use `none` to test the lighthouse alone with thousands of replicas. "
        "Default: 1.",
        ParsedType("managers", parse_managers),
    ),
    Option("--rounds N", "Number of quorums to measure at each size. Default: 5.", COUNT),
    Option("--deadline T", "Time limit for each size. Default: 120s.", TIME, dest="deadline_s"),
]


@command(CoordinationResult, _TORCHFT_OPTIONS, spec_type=CoordinationSpec, with_quiet=True)
@click.argument("torchft", metavar="PATH")
def torchft(invocation: Invocation, **options: Any) -> Output:
    r"""Measure how torchft's real lighthouse and managers scale.

    The command starts torchft's servers, and lets emulated ranks ask them for a quorum. It reports
    how long a quorum takes, how this time grows, and what fails first. It needs neither PyTorch nor
    a GPU. PATH is a wheel of torchft, or a directory into which you have installed torchft.
    The Python that it was built for must be in your PATH. torchft has no build for 3.14 or newer.

        python3.13 -m pip install --no-deps --target torchft-dir torchft==0.2.0
        emucoll ft torchft torchft-dir --replicas 12 \
            --ranks-per-replica 256,1024,4096

    The exit code is 1 if no quorum formed at one of the sizes.
    """
    from emucoll.harness.resilience.ft.coordination.report import build_report
    from emucoll.harness.resilience.ft.coordination.run import measure_coordination

    result, exit_code = measure_coordination(CoordinationSpec(**options), invocation.progress)
    return Output(result, build_report(result), exit_code)


@click.group("ft", cls=DocumentedGroup, commands=[run, fuzz, torchft])
def ft() -> None:
    """Emulate fault-tolerant training, in which replicas fail.

    In fault-tolerant training, as with torchft, a job continues without a failed replica, and takes
    the replica back after it has restarted.

    For a guide, see docs/guides/choose-timeouts.md.
    """
