"""The options of `emucoll profile`, except those about output, for the command and for Python."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.spec import (
    NO_ALLGATHER,
    STEPS,
    ProfileSpec,
    default_allgather,
    is_profiled_by_line,
    is_release,
)
from emucoll.harness.spec.groups import check_groups
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.layouts import Grouping, Layout, make_group_kinds, scalable_layout
from emucoll.harness.spec.options.keywords import parse_keywords
from emucoll.harness.spec.options.option import COUNT, COUNTS, TIME, Option, OptionGroups
from emucoll.harness.spec.options.parameters import fold_parameters
from emucoll.harness.spec.options.run import (
    OUTPUT,
    OWN_CODE,
    PROCESS_GROUPS,
    REAL_LIBRARY,
    RUN_OPTIONS,
    SEVERAL_HOSTS,
    options_of_run,
)
from emucoll.harness.spec.workloads import workload_type
from emucoll.loading import is_path, look_in_working_folder

DEFAULT_TARGET = 98_304
_SIZES_OF_A_RELEASE = (32, 64, 128, 256, 512)
"""Each rank of a release exchanges megabytes of topology, so its runs over sockets are slow."""
_STEPS_OF_A_RELEASE = 8
"""Just enough for a rank to learn the addresses of its host's ranks, which their barrier needs."""
_SIZES_OF_OWN_CODE = (8, 16, 32, 64, 128)
_GROUPS_HELP = (
    "Create process groups after the communicator of all ranks. Give the layout of a framework, "
    "such as `megatron-0.19:tp=8,pp=16`, or a grid such as `tp=8,pp=16,dp=*`. The data parallelism "
    "grows with the number of ranks, so every size must hold whole replicas."
)
_DELAY_HELP = {
    "start_skew": "Start the ranks at different times. `uniform:5s` spreads the starts over 5 "
    "seconds. `normal:2s:500ms` gives a mean and a standard deviation. `ranks:7=20s` delays only "
    "rank 7. By default, all ranks start together.",
    "inject": "Slow down a rank, a host or a link, as in `rank=7:slow=10`, `host=1:slow=10` or "
    "`link=0/1:delay=1ms`. With --program, you can also crash or pause a rank, as in "
    "`rank=1:crash@mine.py:17,back=5s`, to profile the time from then on. The rank or host "
    "must exist at the smallest size.",
}
PROFILE_OPTIONS: OptionGroups = {
    "Sizes": [
        Option(
            "-np, --nranks N,…",
            "Numbers of ranks to run on this machine, as a list or as a series that doubles, such "
            "as `128..2048`. Give at least five sizes, so that emucoll can distinguish n from n². "
            "With --library, the largest size should be at least an eighth of the target. "
            "Default: `128..2048`, `32..512` for a built-in plan, or `1024..16384` for a library. "
            "A built-in plan with --groups is by default only simulated. "
            "Your own program or formation is by default only simulated, at small sizes and at the "
            "target. A script gets the sizes that fit into --budget.",
            COUNTS,
            dest="n",
            default=None,
        ),
        Option(
            "--target N",
            "Number of ranks of the large job whose bottleneck you want to find. "
            f"Default: {DEFAULT_TARGET}, or the size that --groups specifies.",
            COUNT,
            default=None,
        ),
        Option(
            "--budget T",
            "Time that the profile should take. With more time, it reaches larger sizes and "
            "repeats more runs. For your own program, formation or AllGather, it is the CPU time "
            "for the run of the target. The sizes of -np and a plan's small sizes always run, even "
            "if they take longer. Default: 300s, or 60s for a plan. With -np, there is no default.",
            TIME,
            dest="budget_s",
            default=None,
        ),
        Option(
            "--max-np N",
            "Simulate or run at most N ranks, even if -np has larger sizes. The "
            "answer comes sooner, but misses what only the target would show.",
            COUNT,
            default=None,
        ),
        Option(
            "--explain/--no-explain",
            "Whether to look for causes and savings although the target has finished.",
            dest="explains",
            default=None,
            hidden=True,
        ),
        Option(
            "--cluster NAME|FILE",
            "Cluster on which the large job is simulated. Default: `h100-roce-98k`.",
        ),
        Option(
            "--ranks-per-host H",
            "Number of ranks on a host. Default: the GPUs per host of the cluster, or 8 with "
            "--library.",
            COUNT,
        ),
        *options_of_run("nvls"),
    ],
    "Algorithm": [
        *options_of_run("plan", "formation", "allgather", "record_bytes"),
        Option(
            "--steps S",
            "Run at most S steps of each AllGather on this machine. The measured CPU time is "
            f"scaled up to all steps. Default: {STEPS}, or {_STEPS_OF_A_RELEASE} for a built-in "
            "plan without -np.",
            COUNT,
            default=None,
        ),
        *options_of_run("channels", "seed"),
    ],
    OWN_CODE: options_of_run("script", "script_args", "until", "real_ranks", "program", "param"),
    REAL_LIBRARY: [
        Option(
            "--library PATH",
            "Profile a real build of NCCL. One rank runs the library, and emucoll impersonates all "
            "other ranks. PATH is `libnccl_static.a`, or a `libnccl.so` that links the CUDA "
            "runtime dynamically.",
        ),
        Option(
            "--real one|bootstrap",
            "Which ranks run the real library. `one`, the default, profiles a rank's functions. "
            "`bootstrap` profiles the root, the sleeps and the messages of all ranks.",
            click.Choice(["all", "one", "bootstrap"], case_sensitive=False),
            rare=True,
        ),
        Option(
            "--save-plan FILE",
            "Save the library's AllGathers and CPU times as a plan. You can give this file to the "
            "--plan option of `emucoll run` and `emucoll project`.",
        ),
    ],
    OUTPUT: [],  # the command has options here, which Python does not accept
    PROCESS_GROUPS: [
        replace(option, help=_GROUPS_HELP, default=None) if option.key == "groups" else option
        for option in RUN_OPTIONS[PROCESS_GROUPS]
    ],
    "Delays and faults, in the simulations only": [
        replace(option, help=_DELAY_HELP[option.key]) for option in options_of_run(*_DELAY_HELP)
    ],
    "Measurement": [
        Option(
            "--repeat K",
            "Run each size K times. Default: 3, or 1 with --groups, with --script, and for a "
            "built-in plan without -np.",
            COUNT,
            default=None,
        ),
        Option(
            "--sample/--no-sample",
            "Whether a sampling profiler finds the functions that use the CPU. Sampling needs an "
            "extra run of each size, except with --library. Default: yes, but no with --groups, "
            "and for a built-in plan without -np.",
            default=None,
        ),
        Option(
            "--sample-controller/--no-sample-controller",
            "Whether to sample emucoll's controller, too. A real job has no such process. "
            "Default: no.",
            rare=True,
        ),
        *options_of_run("driver"),
        Option("--deadline T", "Time limit for each run. Default: 600s.", TIME, dest="deadline_s"),
    ],
    "Servers": [
        Option(
            "--root builtin|libnccl[:PATH]",
            "Which root the runs on this machine use. `builtin` is emucoll's own root, and "
            "`libnccl` starts the root of a real NCCL. Default: `builtin`.",
        ),
        *options_of_run("roots", "uid_stagger_rate", "uid_stagger_threshold"),
        Option(
            "--store builtin|torch",
            "Which store the runs on this machine use. `builtin` is emucoll's own store, and "
            "`torch` starts the TCPStore of the installed PyTorch. Default: `builtin`.",
        ),
    ],
    SEVERAL_HOSTS: RUN_OPTIONS[SEVERAL_HOSTS],
}


def parse_profile_spec(values: Mapping[str, object]) -> ProfileSpec:
    """Return the spec for options that are named with underscores, and whose values are written as
    on the command line or as lists. Raises UsageError.
    """
    return make_profile_spec(parse_keywords(PROFILE_OPTIONS, values))


def make_profile_spec(options: Mapping[str, Any]) -> ProfileSpec:
    """Return the spec for the parsed values of PROFILE_OPTIONS. Raises UsageError."""
    look_in_working_folder()  # lets the user's own module:name be imported from there
    fields = fold_parameters(options)
    fields["launch"] = pop_launch(fields)
    grouping = fields.get("groups") or ()
    fields["groups"] = layout = scalable_layout(grouping)
    if grouping and layout is None:
        raise UsageError(
            "a profile cannot use groups that a file lists rank by rank, because it runs several "
            "sizes. Give --groups a layout, such as megatron:tp=8,pp=16 or tp=8,dp=*."
        )
    unit = 1 if layout is None else layout.min_nranks
    if fields.get("target") is None:
        fields["target"] = _default_target(grouping, layout)
    if (target := fields["target"]) % unit:
        raise UsageError(
            f"--target {target} does not fit --groups, which needs a multiple of {unit} ranks"
        )
    if grouping:  # a size that the user has given to dp must be that of the target
        check_groups(make_group_kinds(grouping, target), target)
    workload = workload_type(fields)
    defaults: dict[str, Any] = {"repeat": workload.profile_repeats}
    # A run with a framework's groups takes many times as long as one without.
    if grouping and workload.supports("groups"):
        defaults = {"repeat": 1, "sample": False}
    if fields.get("n") is None:
        fields["chooses_sizes"] = True
        usual = workload.profile_sizes
        others = ("allgather", "record_bytes", "plan", "groups")
        if is_path(fields.get("formation") or "") and not any(map(fields.get, others)):
            fields["allgather"] = default_allgather(fields["formation"])
        formation, allgather = fields.get("formation"), fields.get("allgather")
        is_own_formation = is_path(formation or "") and allgather == NO_ALLGATHER
        is_alone = workload.supports("formation") and not fields.get("groups")
        if is_alone and (is_own_formation or is_profiled_by_line(formation, allgather)):
            usual = _SIZES_OF_OWN_CODE
        if _has_only_simulated_times(fields):
            usual, samples = _SIZES_OF_A_RELEASE, bool(fields.get("sample_controller"))
            defaults = {"repeat": 1, "sample": samples, "steps": _STEPS_OF_A_RELEASE}
        fields["n"] = _default_sizes(usual, unit, target)
    if (max_np := fields.get("max_np")) is not None:
        fields["n"] = _limit_sizes(fields["n"], max_np, unit, fields.get("chooses_sizes", False))
    return ProfileSpec(
        **defaults | {name: value for name, value in fields.items() if value is not None}
    )


def _has_only_simulated_times(fields: Mapping[str, Any]) -> bool:
    """Return whether the times gain nothing from larger runs, or from samples of emucoll's code."""
    has_own_servers = all(fields.get(name) in (None, "builtin") for name in ("root", "store"))
    return is_release(fields.get("plan")) and has_own_servers and workload_type(fields).uses_workers


def _default_target(grouping: Grouping, layout: Layout | None) -> int:
    """Return the size of the job if the groups specify it, and else the usual one that fits."""
    if layout is None:
        return DEFAULT_TARGET
    if isinstance(grouping, Layout) and grouping.is_open:
        return max(2, DEFAULT_TARGET // layout.min_nranks) * layout.min_nranks
    return layout.ranks_per_replica * layout.sizes[layout.growing]


def _limit_sizes(
    sizes: Sequence[int], max_np: int, unit: int, are_default: bool
) -> tuple[int, ...]:
    """Return the sizes up to `max_np`. Smaller ones are added to default sizes if too few remain
    for a fit. Raises UsageError if not even two remain.
    """
    kept = [n for n in sizes if n <= max_np]
    if len(kept) == len(sizes):
        return tuple(sizes)
    smaller = min(sizes) // 2
    while are_default and len(kept) < MIN_POINTS and smaller >= max(2, unit):
        if smaller <= max_np:
            kept.insert(0, smaller)
        smaller //= 2
    if len(kept) < 2:
        advice = "Raise it." if are_default else "Raise it, or give smaller sizes to -np."
        raise UsageError(f"--max-np {max_np} leaves fewer than two sizes to run. {advice}")
    return tuple(kept)


def _default_sizes(usual: Sequence[int], unit: int, target: int) -> tuple[int, ...]:
    """Return a doubling series like `usual`, of multiples of `unit` that do not exceed `target`.
    Raises UsageError if that leaves fewer than two sizes.
    """
    first = max(2, unit)
    while 2 * first <= min(usual[0], target >> (len(usual) - 1)):
        first *= 2
    if target < 2 * first:
        raise UsageError(f"--target is {target}: expected at least {2 * first}")
    return tuple(first << step for step in range(len(usual)) if first << step <= target)
