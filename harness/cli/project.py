"""`emucoll project`: estimates how long plans would take on a cluster, and how certain that is."""

from dataclasses import replace
from typing import Any

from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.output import add_remarks, try_save_with_chart
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.harness.spec.options.option import COUNT, COUNTS, NAMES, SIZE, Option, ParsedType
from emucoll.harness.spec.options.run import OUTPUT, PROCESS_GROUPS, RUN_OPTIONS, options_of_run
from emucoll.loading import look_in_working_folder

# The commands of the advice repeat --groups, so its text is kept beside the groups.
_GROUPS_AND_TEXT = ParsedType("groups", lambda text: (parse_grouping(text), text))
_OPTIONS = {
    "Job and cluster": [
        Option(
            "-np, --nranks N,…",
            "Numbers of ranks, such as `8192,98304`. The largest supported number is 33,554,432.",
            COUNTS,
            dest="n",
            required=True,
        ),
        Option(
            "--cluster NAME|FILE",
            "Cluster that the job runs on. Give a name from `emucoll clusters`, or your own "
            "cluster file.",
            required=True,
        ),
        Option(
            "--plan P,…",
            "Plans to project. Give names from `emucoll plans`, files from "
            "`emucoll profile --save-plan`, or `module:name` for your own plan. If the cluster "
            "file sets `nccl.version`, the plan of that release is the default.",
            NAMES,
        ),
        *options_of_run("ranks_per_host", "nvls", "channels"),
        Option(
            "--rank-order host|rack|random|FILE",
            "How the ranks are placed on hosts, which affects only the latencies. `host` fills one "
            "host after another. `rack` assigns ranks round-robin to the hosts of a rack, and "
            "needs a cluster file with `hosts_per_rack`. `random` shuffles the ranks. A FILE lists "
            "the host of each rank. Default: `host`.",
            rare=True,
        ),
    ],
    PROCESS_GROUPS: [
        replace(option, type=_GROUPS_AND_TEXT, default=((), None))
        if option.key == "groups"
        else option
        for option in RUN_OPTIONS[PROCESS_GROUPS]
    ],
    OUTPUT: [
        Option(
            "--draws D",
            "Sample the cluster's uncertain values D times, to give each time an interval. With 0, "
            "the command is faster and there are no intervals. Default: 100.",
            COUNT,
        ),
        Option("--seed S", "Random seed for the samples. Default: 1.", COUNT, rare=True),
        Option(
            "--advice/--no-advice",
            "Whether to simulate changes that you could make to the job, and rank them by the time "
            "that they save. The advice is for the first plan at the largest size. Default: yes.",
        ),
        Option("--out DIR", "Save the result and an HTML page with charts in this directory."),
        VERBOSE,
    ],
    "Single algorithms": [
        Option(
            "--formation F,…",
            "Formations to project, in addition to plans or instead of them. Each formation is "
            "combined with each AllGather. If you give only --allgather, the formation is "
            "`tcpstore`.",
            NAMES,
        ),
        Option(
            "--allgather A,…",
            "AllGathers to project. If you give only --formation, the AllGather is "
            "`ring-pipelined`.",
            NAMES,
        ),
        Option(
            "--record-bytes B",
            "Bytes that each rank contributes to the AllGathers of `--allgather`. Default: 28.",
            SIZE,
        ),
        Option(
            "--validation FILE",
            "Result of `emucoll validate --out FILE`. You need it to project an algorithm of your "
            "own, unless that algorithm is an AllGather written as an `async def` function.",
            multiple=True,
        ),
    ],
    "Servers": options_of_run("roots", "uid_stagger_rate", "uid_stagger_threshold"),
}


@command(ProjectResult, _OPTIONS, spec_type=ProjectSpec, with_quiet=True)
def project(invocation: Invocation, **options: Any) -> Output:
    r"""Predict how long initialization takes on a cluster.

    The command simulates each plan at each size, and reports the time of every phase with an
    interval. It also suggests changes that would save time, and estimates the size from which the
    job would fail to start. All times are projected, so they are only as good as the cluster file.

        # Compare two releases of NCCL.
        emucoll project -np 8192 --cluster h100-roce-16k \
            --plan nccl-2.22.3,nccl-2.30.7
        # Include the process groups of a Megatron job.
        emucoll project -np 1024 --cluster h100-roce-16k \
            --plan pytorch-2.13 --groups megatron:tp=8,pp=4

    The exit code is 0 even if the job would fail to start. It is 1 if your own AllGather delivers
    wrong data, and 3 if the simulation failed. It is 4 if a plan uses an algorithm that
    `emucoll validate` has not checked.

    For a guide, see docs/guides/predict-your-start-up.md.
    """
    from emucoll.harness.results.saving import lock_directory
    from emucoll.harness.results.storage import PROJECTION_FILE
    from emucoll.harness.scaling.project.answer import render_short_project
    from emucoll.harness.scaling.project.projection import project as run_projection
    from emucoll.harness.scaling.project.report import render_project

    look_in_working_folder()  # lets the user's own module:name be imported from there
    options["groups"], options["groups_text"] = options["groups"]
    spec, progress = ProjectSpec(**options), invocation.progress
    invocation.known_fields = {"spec": spec, "seed": spec.seed}  # for the JSON of a failure
    with lock_directory(spec.out):
        result = run_projection(
            spec, lambda stage, share: progress.step(stage, share, detail="", time_left_s=None)
        )
        add_remarks(result)  # warnings about the options, which are saved with the result
        try_save_with_chart(result, spec.out, PROJECTION_FILE)
    text = render_short_project(result) if invocation.wants_summary else render_project(result)
    # A result that could not be saved to --out is not ok.
    return Output(result, text, OK if result.ok else USAGE)
