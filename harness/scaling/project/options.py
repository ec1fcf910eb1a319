"""The options of `emucoll project` that both the command and Python take."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.options.keywords import parse_keywords
from emucoll.harness.spec.options.option import (
    COUNT,
    COUNTS,
    NAMES,
    SIZE,
    TIME,
    Option,
    OptionGroups,
    ParsedType,
)
from emucoll.harness.spec.options.parameters import PARAM, parse_parameters, with_parameters
from emucoll.harness.spec.options.run import OUTPUT, PROCESS_GROUPS, RUN_OPTIONS, options_of_run
from emucoll.loading import look_in_working_folder

# The commands of the advice repeat --groups, so its text is kept beside the groups.
_GROUPS_AND_TEXT = ParsedType("groups", lambda text: (parse_grouping(text), text))
PROJECT_OPTIONS: OptionGroups = {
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
            f"cluster file. Default: `{DEFAULT_CLUSTER}`.",
        ),
        Option(
            "--plan P,…",
            "Plans to project. Give names from `emucoll plans`, files from "
            "`emucoll profile --save-plan`, or `module:name` for your own plan. If the cluster "
            "file sets `nccl.version`, the plan of that release is the default.",
            NAMES,
        ),
        *options_of_run("ranks_per_host", "nvls", "channels", "start_skew"),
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
    "Your script, in place of --plan and --groups": [
        *options_of_run("script", "script_args", "until", "real_ranks"),
        Option(
            "--deadline T",
            "Time limit for each run of the script. Default: as for `emucoll run`.",
            TIME,
            dest="deadline_s",
            rare=True,
        ),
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
        replace(PARAM, **PARAM.in_sweep),
        Option(
            "--record-bytes B",
            "Bytes that each rank contributes to the AllGathers of `--allgather`. Default: 28.",
            SIZE,
        ),
        Option(
            "--budget T",
            "CPU time for the run of each size of your own formation or AllGather. A size that "
            "needs more is extrapolated. Default: 300s.",
            TIME,
            dest="budget_s",
            rare=True,
        ),
        Option(
            "--validation FILE",
            "Result of `emucoll validate --out FILE`. It gives the error of the model for an "
            "algorithm of your own. Without it, that of a built-in one is reported.",
            multiple=True,
        ),
    ],
    "Servers": options_of_run("roots", "uid_stagger_rate", "uid_stagger_threshold"),
}


def parse_project_spec(values: Mapping[str, object]) -> ProjectSpec:
    """Return the spec for options that are named with underscores, and whose values are written as
    on the command line or as lists. Raises UsageError.
    """
    options = parse_keywords(PROJECT_OPTIONS, values)
    if "n" not in options:
        raise UsageError("np is missing: expected numbers of ranks, such as np=[8192, 98304]")
    return make_project_spec(options)


def make_project_spec(options: Mapping[str, Any]) -> ProjectSpec:
    """Return the spec for the parsed values of PROJECT_OPTIONS."""
    look_in_working_folder()  # lets the user's own module:name be imported from there
    fields = dict(options)
    fields["groups"], fields["groups_text"] = options.get("groups", ((), None))
    kinds = ("formation", "allgather")
    designs = [{kind: name} for kind in kinds for name in fields.get(kind) or ()]
    designs = list(with_parameters(designs, parse_parameters(fields.pop(PARAM.name, None))))
    fields |= {kind: tuple(each[kind] for each in designs if kind in each) for kind in kinds}
    spec = ProjectSpec(**fields)
    _refuse_misplaced(spec)
    if (choose_plan := projection_of(spec).choose_plan) is None:
        return spec
    return msgspec.structs.replace(spec, plan=(choose_plan(),))


def _refuse_misplaced(spec: ProjectSpec) -> None:
    """Raise UsageError for an option that needs a script, or that a script replaces."""
    default = ProjectSpec(n=spec.n, cluster=spec.cluster)
    flags = {option.name: option.flag for group in PROJECT_OPTIONS.values() for option in group}
    for name, why in projection_of(spec).refusals.items():
        if getattr(spec, name) != getattr(default, name):
            raise UsageError(f"{flags[name]} {why}", error_code=ErrorCode.UNSUPPORTED_OPTION)
