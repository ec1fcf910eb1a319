"""`emucoll ett`: calculates the effective training time of a job, and what would raise it."""

from typing import Any

from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.output import add_remarks, try_save_with_chart
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.resilience.ett.spec import DEFAULT_PLAN, DEFAULT_PROFILE, EttSpec
from emucoll.harness.spec.options.option import (
    BANDWIDTH,
    COUNT,
    COUNTS,
    NAMES,
    NUMBER,
    SHARE,
    SIZE,
    TIME,
    TIME_OR_AUTO,
    Option,
)
from emucoll.harness.spec.options.run import OUTPUT, PROCESS_GROUPS, RUN_OPTIONS, options_of_run
from emucoll.loading import look_in_working_folder

_OPTIONS = {
    "Job": [
        Option(
            "-n, -np, --nranks N,…",
            "Numbers of GPUs. Required unless --profile gives a number.",
            COUNTS,
            dest="n",
        ),
        Option(
            "--profile NAME|FILE",
            "Description of a training job, which provides the defaults for failures, restarts and "
            "checkpoints. Give `llama3-16k`, `h100-98k`, `ft-hsdp-98k`, or your own TOML file. If "
            f"you give --groups but no failure rate, the default is `{DEFAULT_PROFILE}`.",
        ),
        Option(
            "--job-length T",
            "How long the job runs, for the calculation of GPU-hours. Default: 720h.",
            TIME,
            dest="job_length_s",
        ),
    ],
    "Failures": [
        Option(
            "--failures-per-1000-node-days R",
            "Number of failures that 1,000 nodes have in one day. Default: 0.",
            NUMBER,
        ),
        Option(
            "--gpus-per-node G",
            "Number of GPUs in a node. Default: that of --cluster, or else 8.",
            COUNT,
        ),
        Option(
            "--detection T",
            "Time from a failure until it is noticed. Default: 0.",
            TIME,
            dest="detection_s",
        ),
        Option(
            "--restart T",
            "Time from noticing a failure until the job begins to initialize again. Default: 0.",
            TIME,
            dest="restart_s",
        ),
    ],
    "Checkpoints": [
        Option(
            "--checkpoint-write T",
            "How long training pauses while a checkpoint is written. Default: 0.",
            TIME,
            dest="checkpoint_write_s",
        ),
        Option(
            "--checkpoint-size B",
            "Total size of a checkpoint, such as `2TB`. Together with --storage-bandwidth, this "
            "replaces --checkpoint-write.",
            SIZE,
            dest="checkpoint_size_bytes",
        ),
        Option(
            "--storage-bandwidth B/s",
            "Sustained write bandwidth of the checkpoint storage, such as `500GB/s`.",
            BANDWIDTH,
        ),
        Option(
            "--checkpoint-interval T|auto",
            "Training time between two checkpoints. `auto` chooses the interval that loses the "
            "least time. Default: `auto`.",
            TIME_OR_AUTO,
            dest="checkpoint_interval_s",
        ),
    ],
    "Initialization": [
        Option(
            "--init T", "How long the job takes to initialize. Default: 0.", TIME, dest="init_s"
        ),
        Option(
            "--plan P,…",
            "Project the initialization time of these plans, instead of using --init. This "
            f"requires --cluster. With --groups, the default is `{DEFAULT_PLAN}`.",
            NAMES,
        ),
        Option("--cluster NAME|FILE", "Cluster for which the initialization time is projected."),
        Option(
            "--validation FILE",
            "Result of `emucoll validate --out FILE`. You need it if a plan uses an algorithm of "
            "your own.",
            multiple=True,
            rare=True,
        ),
        *options_of_run("ranks_per_host", "nvls", "channels"),
    ],
    "Fault tolerance": [
        Option(
            "--isolation REPLICAS",
            "Assume that the job has this many replicas, and that a failure stops only one "
            "replica. By default, a failure stops the whole job.",
            COUNT,
        ),
        Option(
            "--stall T",
            "How long the other replicas pause when one replica fails. Default: 0.",
            TIME,
            dest="stall_s",
        ),
        Option(
            "--confined-share S",
            "Fraction of the failures that affect only one replica. The other failures stop the "
            "whole job. Default: 1.",
            SHARE,
        ),
        Option(
            "--recovery DIR",
            "Read the number of replicas, the stall and the recovery time from the result of "
            "`emucoll ft run --out DIR`.",
        ),
    ],
    OUTPUT: [
        Option("--out DIR", "Save the result and an HTML page with charts in this directory."),
        VERBOSE,
    ],
    PROCESS_GROUPS: RUN_OPTIONS[PROCESS_GROUPS],
    "Servers": options_of_run("roots", "uid_stagger_rate", "uid_stagger_threshold"),
    "Accuracy": [
        Option(
            "--monte-carlo N",
            "Number of random failures to simulate as a cross-check of the formula. With 0, the "
            "cross-check is skipped. Default: 100000.",
            COUNT,
            rare=True,
        ),
        Option("--seed S", "Random seed for the simulated failures. Default: 1.", COUNT, rare=True),
    ],
}


@command(EttResult, _OPTIONS, spec_type=EttSpec)
def ett(invocation: Invocation, **options: Any) -> Output:
    r"""Calculate how much training time a job loses to failures.

    The effective training time (ETT) is the fraction of a job's time in which training makes
    progress. The command calculates the ETT from a formula. It also shows how much you would gain
    from faster initialization, faster checkpoints or fault tolerance.

        # Start from the description of a job with 98,304 GPUs.
        emucoll ett --profile h100-98k
        # Describe your own job by its size, process groups and cluster.
        emucoll ett -np 256 --groups megatron:tp=8,pp=4 \
            --cluster h100-roce-16k

    An option overrides the value from --profile. The defaults below apply where neither gives a
    value. With --groups, the initialization time is projected, and the number of replicas follows
    from the groups.

    The exit code is 4 if a plan uses an algorithm that `emucoll validate` has not checked.

    For details, see docs/topics/fault-tolerance.md.
    """
    # These take long to import, and --help does not need them.
    from emucoll.harness.resilience.ett.report import build_report
    from emucoll.harness.resilience.ett.training_time import calculate_ett
    from emucoll.harness.results.file_names import ETT_CHART_FILE
    from emucoll.harness.results.saving import lock_directory

    look_in_working_folder()  # lets the user's own plans be imported from there
    spec = make_ett_spec(options)
    invocation.known_fields = {"spec": spec, "seed": spec.seed}  # for the JSON of a failure
    with lock_directory(spec.out):
        result = calculate_ett(spec)
        add_remarks(result)  # warnings about the options, which are saved with the result
        try_save_with_chart(result, spec.out, ETT_CHART_FILE)
    # A result that could not be saved to --out is not ok.
    return Output(result, build_report(result), OK if result.ok else USAGE)


def make_ett_spec(options: dict[str, Any]) -> EttSpec:
    """Return the spec that the options ask for, without checking it. `--checkpoint-interval auto`
    becomes a field of its own, `best_interval`.
    """
    if options["checkpoint_interval_s"] == "auto":
        options = {**options, "checkpoint_interval_s": None, "best_interval": True}
    return EttSpec(**options)
