"""The runs and the gates of a check without a file, in the form that a check file would have."""

import re
from collections.abc import Mapping
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.profile.spec import DEFAULT_CLUSTER, has_own_lines
from emucoll.harness.spec.options.option import Option
from emucoll.loading import is_path

WORKLOAD_OPTIONS = [
    Option("--program MODULE:FUNCTION", "Check this program with the default gates."),
    Option(
        "--script FILE|MODULE",
        "Check this torchrun script with the default gates. Put its own arguments after `--`.",
    ),
    Option("--script-args ARG", "An argument of the script.", multiple=True, hidden=True),
    Option("--until PLACE", "Stop the script at this function, as `emucoll run` does."),
    Option("--real-ranks LIST", "Run the script on exactly these ranks, as `emucoll run` does."),
    Option("-np, --nranks N,…", "Numbers of ranks for the script. Default: `512,4096`."),
    Option(
        "--deadline T", "Time after which a run of the script fails. Default: `600s`.", rare=True
    ),
    Option("--formation MODULE:NAME", "Check this formation with the default gates."),
    Option("--allgather MODULE:NAME", "Check this AllGather with the default gates."),
    Option("--library PATH", "Check this build of NCCL with the default gates. It needs --build."),
    Option("--build CMD", "Shell command that writes the library. Each revision runs it."),
]
_SCRIPT_KEYS = ("script_args", "until", "real_ranks", "nranks", "deadline")
"""The options that configure a script."""
_SIMULATED = {"world": "virtual", "cluster": DEFAULT_CLUSTER}
_COUNTS = ["ranks.requests", "ranks.connections"]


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
    from emucoll.harness.scaling.check.loader import parse_check  # too slow for `check --help`

    given = _given_options(options)
    of_script = {key: given.pop(key) for key in _SCRIPT_KEYS if key in given}
    if of_script and "script" not in given:
        raise UsageError(f"{_flag_of(next(iter(of_script)))} applies only to --script")
    if given.keys() == {"script"}:
        content = _for_script(given | of_script)
    elif given.keys() == {"program"}:
        content = _for_program(given)
    elif given.keys() == {"library", "build"}:
        content = _for_library(given)
    elif given.keys() <= {"formation", "allgather"}:
        content = _for_algorithms(given)
    elif "build" in given and "library" not in given:
        raise UsageError("--build applies only to --library, whose file it writes")
    elif given.keys() == {"library"}:
        raise UsageError("--library needs --build, since each revision has to build its own")
    else:
        flags = " and ".join(f"--{name}" for name in given)
        raise UsageError(f"{flags} cannot be combined. Check one workload at a time.")
    name = " ".join(f"--{name} {value}" for name, value in given.items() if name != "build")
    try:
        return parse_check(name, content)
    except UsageError as error:  # the user has written no tables that the message could refer to
        text = re.sub(rf"^{re.escape(name)}: run \d+: ", "", str(error))
        raise UsageError(text, error_code=error.error_code) from None


def _for_program(given: Mapping[str, str]) -> dict[str, Any]:
    return {
        "profile": True,
        "runs": [{**given, **_SIMULATED, "np": "8..128"}],
        "gates": [
            {"exact": _COUNTS, "above-base": "10%"},
            {"law": [*_COUNTS, "ranks.bytes"], "at-most": "base"},
            {"projection": "total_s", "above-base": "10%"},
        ],
    }


def _for_script(given: Mapping[str, object]) -> dict[str, Any]:
    # Each run costs seconds of imports, so there are too few sizes for a law. The smaller one can
    # still judge a change if the larger one does not fit. The slack lets a small script add a
    # barrier or a few groups, but nothing that it does for each rank.
    above_base = {"above-base": "10%"}
    return {
        "repeat": 8,
        "runs": [{"nranks": "512,4096", **given}],
        "gates": [
            {"exact": "script.collectives", **above_base, "slack": 8},
            {"exact": "script.groups", **above_base, "slack": 8},
            {
                "exact": ["script.collective_bytes", "script.gpu_bytes"],
                **above_base,
                "slack": "1MiB",
            },
            {"exact": "store.requests", **above_base, "slack": 2, "per-rank": True},
            {"time": ["script.cpu_s", "total_s"], "above-base": "30%"},
            {"time": "script.peak_rss_bytes", **above_base},
        ],
    }


def _for_algorithms(given: Mapping[str, str]) -> dict[str, Any]:
    # A ring's AllGather would take most of the time, and hide what the formation does.
    workload = {"allgather": "none", **given}
    counts = ["messages", "bytes", "connections", "requests"]
    is_profiled = is_path(given.get("formation", "")) or has_own_lines(given.get("allgather"))
    # The computation and the memory of other code show only over sockets.
    needs_sockets = not is_profiled or (
        "allgather" in given and not has_own_lines(given["allgather"])
    )
    time_gate = {"time": ["ranks.cpu_s", "rss_bytes_per_rank"], "above-base": "30%"}
    return {
        "profile": is_profiled,
        "runs": [
            {**workload, **_SIMULATED, "name": "simulated", "np": "16..256"},
            {**workload, "name": "over sockets", "np": 256},
        ],
        "gates": [
            {"exact": counts, "of": "simulated", "above-base": "10%"},
            {"law": counts, "of": "simulated", "at-most": "base"},
            {"projection": "total_s", "above-base": "10%"},
            *([time_gate] if needs_sockets else []),
        ],
    }


def _for_library(given: Mapping[str, str]) -> dict[str, Any]:
    counts = ["channels", "allgathers", "record_bytes", "gpu_calls", "device_bytes"]
    counts += ["chain", "root_descriptors", "warnings*"]
    bootstrap = {**given, "real": "bootstrap"}
    return {
        "runs": [
            {**given, "name": "all ranks", "np": 16},
            {**given, "name": "at scale", "np": "1024..16384", "real": "one"},
            {**bootstrap, "name": "bootstrap", "np": 1024},
            {**bootstrap, "name": "root", "np": 16384, "allgather": "none"},
        ],
        "gates": [
            {
                "exact": [
                    "messages",
                    "bytes",
                    "connections",
                    *(f"library.{name}" for name in counts),
                ]
            },
            {"law": ["library.gpu_calls", "ranks.bytes"], "of": "at scale", "at-most": "base"},
            {"time": "library.cpu_s", "of": "at scale"},
            {"time": "library.peak_rss_bytes", "of": "at scale", "above-base": "2%"},
            {"time": "formation_s", "of": "root"},
            {"time": "root.cpu_s", "of": "root", "above-base": "100%"},
        ],
    }
