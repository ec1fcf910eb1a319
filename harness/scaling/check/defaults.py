"""The runs and the gates of a check without a file, in the form that a check file would have."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.workloads import CHECKS
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.spec import DEFAULT_CLUSTER, LONG_BUDGET_S
from emucoll.harness.scaling.project.spec import check_budget, check_range
from emucoll.harness.spec.options.option import COUNT, START_SKEW, TIME, Option
from emucoll.harness.spec.options.parameters import PARAM, fold_parameters
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.script import MAX_RANKS
from emucoll.harness.spec.workloads import workload_type
from emucoll.loading import look_in_working_folder

WORKLOAD_OPTIONS = [
    Option("--program MODULE:FUNCTION", "Check this program with the default gates."),
    Option(
        "--script FILE|MODULE",
        "Check this torchrun script with the default gates. Put its own arguments after `--`.",
    ),
    Option("--script-args ARG", "An argument of the script.", multiple=True, hidden=True),
    Option("--until PLACE", "Stop the script at this function, as `emucoll run` does."),
    Option("--real-ranks LIST", "Run the script on exactly these ranks, as `emucoll run` does."),
    Option(
        "-np, --nranks N,…",
        "Run the script only with these numbers of ranks. Default: `300,512,4096`, and the target.",
    ),
    Option(
        "--deadline T",
        "Time after which a run of the script fails (default `600s`), or within which the check "
        "of a library ends, not counting its builds (default `15min`).",
        rare=True,
    ),
    Option("--formation MODULE:NAME", "Check this formation with the default gates."),
    Option("--allgather MODULE:NAME", "Check this AllGather with the default gates."),
    PARAM,
    Option("--library PATH", "Check this build of NCCL with the default gates. It needs --build."),
    Option("--build CMD", "Shell command that writes the library. Each revision runs it."),
]
TARGET_OPTIONS = [
    Option(
        "--target N",
        "Size of the job that the check is about. The check is inconclusive unless the candidate "
        f"finishes it. Without this option, the check runs {DEFAULT_TARGET} ranks.",
        COUNT,
        default=None,
    ),
    Option(
        "--budget T",
        f"Time for each run of the target. Default: {LONG_BUDGET_S:g}s.",
        TIME,
        default=None,
    ),
    Option(
        "--max-np N",
        "Run N ranks in place of the target. That is quicker, but a pass holds only up to that "
        "size.",
        COUNT,
        default=None,
    ),
    Option(
        "--start-skew DIST",
        "Start the simulated ranks at different times, as `emucoll run` does, so that a timeout "
        "that is too short fails the check. Example: `uniform:60s`.",
    ),
]
OPTIONS = [*WORKLOAD_OPTIONS, *TARGET_OPTIONS]
_CONFIGURED = {
    **dict.fromkeys(("script_args", "until", "real_ranks", "nranks"), ("script",)),
    "deadline": ("script", "library"),
    "build": ("library",),
}
"""The options that name no code, each with the options whose code it configures."""
_RUNS_SHARE_OF_DEADLINE = 1 / 3


def _given_options(options: Mapping[str, object]) -> dict[str, Any]:
    """Return those of the options that have a value."""
    return {name: value for name, value in options.items() if value not in (None, ())}


def _flag_of(key: str) -> str:
    """Return the flag of one of OPTIONS."""
    return next(option.flag for option in OPTIONS if option.key == key)


def check_subject(has_file: bool, workload: Mapping[str, object], has_revision: bool) -> None:
    """Raise UsageError unless a check has either a file, or a workload and a revision."""
    given = _given_options(workload)
    flag = next((option.flag for option in WORKLOAD_OPTIONS if option.key in given), None)
    if has_file and (keys := sorted({"max_np", "start_skew"} & given.keys())):
        raise UsageError(
            f"{_flag_of(keys[0])} applies only to a check without a file. A check file has its own "
            "sizes, and its runs can have a start-skew."
        )
    if has_file and flag == PARAM.flag:
        raise UsageError("--param cannot be combined with a check file. Put it into its [[runs]].")
    if has_file and flag is not None:
        raise UsageError(f"{flag} replaces the check file. Leave out one of them.")
    if not has_file and flag is None:
        raise UsageError(
            "there is nothing to check\nGive a check FILE, or name your code with --script, "
            "--program, --formation, --allgather or --library."
        )
    if not has_file and not has_revision:
        raise UsageError(
            f"a check with {flag} needs a revision to compare with\nAdd one, as in --base main. A "
            "stored baseline needs a check file."
        )


def with_target(spec: CheckSpec, options: Mapping[str, object]) -> CheckSpec:
    """Return a check with the values of TARGET_OPTIONS. Raises UsageError."""
    # This import is too slow for `check --help`.
    from emucoll.harness.scaling.check.decide.profile_gates import MIN_SIZE

    given = _given_options(options)
    if "target" in given:
        target = COUNT.parse(str(given["target"]))
        spec = replace(spec, target=target, demands_target=True, has_given_target=True)
        check_range("--target", spec.target, 2 * MIN_SIZE, MAX_RANKS)
    if "max_np" in given:
        if "target" in given:
            raise UsageError("--target demands a size that --max-np leaves out. Give one of them.")
        max_np = COUNT.parse(str(given["max_np"]))
        check_range("--max-np", max_np, MIN_SIZE, spec.target - 1)
        spec = replace(spec, max_np=max_np)
    if "budget" in given:
        budget_s = TIME.parse(str(given["budget"]))
        check_budget(budget_s)
        spec = replace(spec, budget_s=budget_s)
    if "start_skew" in given:
        START_SKEW.parse(str(given["start_skew"]))
        spec = replace(spec, start_skew=str(given["start_skew"]))
    return spec


def default_check(options: Mapping[str, object]) -> CheckSpec:
    """Return the check of the workload that OPTIONS name. Raises UsageError."""
    look_in_working_folder()  # lets the user's own module:name be imported from there
    given = _given_options({option.key: options.get(option.key) for option in WORKLOAD_OPTIONS})
    given = fold_parameters(given)
    for key, needed in _CONFIGURED.items():
        if key in given and given.keys().isdisjoint(needed):
            raise UsageError(f"{_flag_of(key)} applies only to --{' and --'.join(needed)}")
    workload, named = workload_type(given), [key for key in given if key not in _CONFIGURED]
    if not all(map(workload.supports, named)):
        flags = " and ".join(f"--{key}" for key in named)
        raise UsageError(f"{flags} cannot be combined. Check one workload at a time.")
    rules, name = CHECKS[workload], " ".join(f"--{key} {given[key]}" for key in named)
    spec = with_target(CheckSpec(file=name, runs=(), gates=()), options)
    has_target = spec.max_np is None and (spec.demands_target or "nranks" not in given)
    largest = spec.max_np or spec.target
    if rules.few_sizes and "nranks" not in given and largest < DEFAULT_TARGET:
        sizes = [n for n in rules.few_sizes if n < largest]
        given["nranks"] = sizes if sizes and has_target else [*sizes, largest]
    if rules.deadline is not None:
        # Each run has a deadline of its own, and the last one starts that long before the check's.
        deadline_s = TIME.parse(str(given.get("deadline", rules.deadline)))
        given["deadline"] = f"{deadline_s * _RUNS_SHARE_OF_DEADLINE:g}s"
        spec = replace(spec, last_start_s=deadline_s * (1 - _RUNS_SHARE_OF_DEADLINE))

    small = _parse(spec, rules.default_check(given))
    is_limited = spec.max_np is not None or (spec.demands_target and not rules.few_sizes)
    runs = tuple(run for run in small.runs if run.spec.nranks <= largest or not is_limited)
    if not runs:
        raise UsageError(f"every size of -np is above --max-np {largest}. Leave out one of them.")
    if spec.start_skew is not None and not any(run.spec.start_skew for run in runs):
        raise UsageError(f"--start-skew does not apply to --{named[0]} with these sizes")
    spec = replace(spec, runs=runs, gates=small.gates, repeat=small.repeat, profile=small.profile)
    has_barriers = workload.supports("barriers") and runs[0].workload.has_users_calls
    spec = replace(spec, compares_barriers=has_barriers)
    if not has_target:
        return spec
    spec = replace(spec, demands_target=spec.demands_target or rules.promises_target)
    given.pop("nranks", None)
    if (content := rules.check_at_target(given, spec.target)) is None:
        return spec
    for table in content["runs"]:
        budget_s = spec.budget_s or TIME.parse(str(table.get("deadline", LONG_BUDGET_S)))
        if "world" not in table:  # the deadline of a simulation is in virtual time
            table["deadline"] = f"{budget_s:g}s"
    large = _parse(spec, content)
    return replace(spec, target_runs=large.runs, target_gates=large.gates)


def _parse(spec: CheckSpec, content: Mapping[str, Any]) -> CheckSpec:
    """Return the check with this content, whose simulated runs have the options of `spec`."""
    from emucoll.harness.scaling.check.loader import parse_check  # too slow for `check --help`

    tables: Sequence[dict[str, Any]] = content["runs"]
    for table in tables:
        is_simulated = table.get("world") == "virtual" or table.get("real") == "bootstrap"
        if is_simulated and spec.start_skew is not None:
            table["start-skew"] = spec.start_skew
        has_cluster = is_simulated or workload_type(table).worlds == ("virtual",)
        if has_cluster and spec.target > DEFAULT_TARGET:
            per_host = find_cluster(DEFAULT_CLUSTER, DEFAULT_TARGET).gpus_per_host
            table.setdefault("cluster", f"{DEFAULT_CLUSTER}+hosts={-(-spec.target // per_host)}")
    try:
        return parse_check(spec.file, content)
    except UsageError as error:  # the user has written no tables that the message could refer to
        text = re.sub(rf"^{re.escape(spec.file)}: run \d+: ", "", str(error))
        raise UsageError(text, error_code=error.error_code) from None
