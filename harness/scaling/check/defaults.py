"""The runs and the gates of a check without a file, in the form that a check file would have."""

import re
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.workloads import CHECKS
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.project.spec import check_range
from emucoll.harness.spec.options.option import COUNT, TIME, Option
from emucoll.harness.spec.workloads import workload_type

WORKLOAD_OPTIONS = [
    Option("--program MODULE:FUNCTION", "Check this program with the default gates."),
    Option(
        "--script FILE|MODULE",
        "Check this torchrun script with the default gates. Put its own arguments after `--`.",
    ),
    Option("--script-args ARG", "An argument of the script.", multiple=True, hidden=True),
    Option("--until PLACE", "Stop the script at this function, as `emucoll run` does."),
    Option("--real-ranks LIST", "Run the script on exactly these ranks, as `emucoll run` does."),
    Option("-np, --nranks N,…", "Numbers of ranks for the script. Default: `300,512,4096`."),
    Option(
        "--deadline T",
        "Time after which a run of the script fails (default `600s`), or within which the check "
        "of a library ends, not counting its builds (default `8min`).",
        rare=True,
    ),
    Option("--formation MODULE:NAME", "Check this formation with the default gates."),
    Option("--allgather MODULE:NAME", "Check this AllGather with the default gates."),
    Option(
        "--max-np N",
        "Simulate the program, formation or AllGather with at most N ranks, and project the "
        "target. That is quicker, but misses what only a larger job would show.",
        COUNT,
        default=None,
    ),
    Option("--library PATH", "Check this build of NCCL with the default gates. It needs --build."),
    Option("--build CMD", "Shell command that writes the library. Each revision runs it."),
]
_CONFIGURED = {
    **dict.fromkeys(("script_args", "until", "real_ranks", "nranks"), ("script",)),
    "deadline": ("script", "library"),
    "build": ("library",),
}
"""The options that name no code, each with the options whose code it configures."""
_RUNS_SHARE_OF_DEADLINE = 1 / 3


def _given_options(options: Mapping[str, object]) -> dict[str, Any]:
    """Return those of WORKLOAD_OPTIONS that have a value."""
    return {name: value for name, value in options.items() if value not in (None, ())}


def _flag_of(key: str) -> str:
    """Return the flag of one of WORKLOAD_OPTIONS."""
    return next(option.flag for option in WORKLOAD_OPTIONS if option.key == key)


def check_subject(has_file: bool, workload: Mapping[str, object], has_revision: bool) -> None:
    """Raise UsageError unless a check has either a file, or a workload and a revision."""
    flag = next(map(_flag_of, _given_options(workload)), None)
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


def default_check(options: Mapping[str, object]) -> CheckSpec:
    """Return the check of the workload that WORKLOAD_OPTIONS name. Raises UsageError."""
    # These are too slow for `check --help`.
    from emucoll.harness.scaling.check.at_target import MIN_SIZE
    from emucoll.harness.scaling.check.loader import parse_check

    given = _given_options(options)
    max_np = given.pop("max_np", None)
    for key, needed in _CONFIGURED.items():
        if key in given and given.keys().isdisjoint(needed):
            raise UsageError(f"{_flag_of(key)} applies only to --{' and --'.join(needed)}")
    workload, named = workload_type(given), [key for key in given if key not in _CONFIGURED]
    if not all(map(workload.supports, named)):
        flags = " and ".join(f"--{key}" for key in named)
        raise UsageError(f"{flags} cannot be combined. Check one workload at a time.")
    if max_np is not None:
        if not {"program", "formation", "allgather"} & set(named):
            raise UsageError("--max-np applies only to --program, --formation and --allgather")
        max_np = COUNT.parse(str(max_np))
        check_range("--max-np", max_np, MIN_SIZE, DEFAULT_TARGET - 1)
    last_start_s = None
    if (deadline := CHECKS[workload].deadline) is not None:
        # Each run has a deadline of its own, and the last one starts that long before the check's.
        deadline_s = TIME.parse(str(given.get("deadline", deadline)))
        given["deadline"] = f"{deadline_s * _RUNS_SHARE_OF_DEADLINE:g}s"
        last_start_s = deadline_s * (1 - _RUNS_SHARE_OF_DEADLINE)
    content = CHECKS[workload].default_check(given)
    name = " ".join(f"--{key} {given[key]}" for key in named)
    if max_np is not None:
        content["runs"] = [run for run in content["runs"] if run["np"] != DEFAULT_TARGET]
    try:
        return replace(parse_check(name, content), max_np=max_np, last_start_s=last_start_s)
    except UsageError as error:  # the user has written no tables that the message could refer to
        text = re.sub(rf"^{re.escape(name)}: run \d+: ", "", str(error))
        raise UsageError(text, error_code=error.error_code) from None
