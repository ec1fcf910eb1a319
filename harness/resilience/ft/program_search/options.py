"""The options of a search for faults, for the command line and for Python."""

from collections.abc import Mapping
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.resilience.ft.search_spec import (
    ScriptSearchSpec,
    SearchSpec,
    parse_fault_kinds,
)
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.options.option import (
    COUNT,
    NAMES,
    RANKS,
    START_SKEW,
    TIME,
    TIMES,
    Option,
    ParsedType,
)

SEED_OPTIONS = [
    Option(
        "--seeds N",
        "Number of jobs to simulate, each with different random faults. With --program, these are "
        "the pairs and triples of faults that follow all single ones. Default: 1000.",
        COUNT,
        default=1000,
    ),
    Option("--first-seed S", "Random seed of the first job. Default: 0.", COUNT, default=0),
]
PROGRAM_OPTIONS = [
    Option(
        "--program MODULE:FUNCTION",
        "Test this function of yours, which every rank runs as in `emucoll run --program`.",
    ),
    Option("-np, --nranks N", "Number of ranks. Most bugs show with 3 or 4.", COUNT),
    Option(
        "--invariant MODULE:FUNCTION",
        "Check what the ranks have returned. Your function gets a dictionary from each rank to its "
        "value, and reports a violation with `assert` or by returning False.",
    ),
    Option(
        "--faults KIND,…",
        "Kinds of fault to try. After `crash` a rank is gone, and after `restart` it comes back as "
        "a new process. `pause` stops it for a while. `term` is SIGTERM, where it has a handler, "
        "and `dead` the silent death of its host. `store-restart` and `store-pause` strike the "
        "store, and imply `lost-reply`. Default: `crash,restart,pause,term,dead`.",
        ParsedType("kinds", parse_fault_kinds),
    ),
    Option(
        "--back T,…",
        "Lengths of a pause, and times until a restart. Include one that is longer than your "
        "leases and heartbeat timeouts. Default: `1s,30s`, and pauses that outlast your "
        "program's longest sleep or timeout.",
        TIMES,
        dest="back_s",
    ),
    Option(
        "--max-crashes K",
        "Most ranks that one schedule ends for good. Default: fewer than half, but at least 1.",
        COUNT,
    ),
    Option(
        "--budget T",
        "Start no schedule after this time. Default: 4min, or 8min for a script.",
        TIME,
        dest="budget_s",
    ),
    Option(
        "--deadline T",
        "Virtual time after which a job counts as hung. A schedule gets longer if its faults "
        "alone may take half of this time. For a script, the real time of one run. Default: 600s.",
        TIME,
        dest="deadline_s",
        default=None,
    ),
    Option("--accept ID,…", "Let these known violations pass. A report has their ids.", NAMES),
    Option(
        "--compare FILE",
        "Say which violations are new or gone since an earlier search, whose --json is in FILE.",
    ),
    Option(
        "--start-skew DIST",
        "Start the ranks at different times, as in `run`.",
        START_SKEW,
        default=None,
        rare=True,
    ),
    Option(
        "--ranks-per-host H",
        "Number of ranks on each host. Default: 1, or 8 for a script.",
        COUNT,
        rare=True,
    ),
    Option(
        "--cluster NAME|FILE",
        f"Cluster to simulate. Default: `{DEFAULT_CLUSTER}`.",
        default=None,
        rare=True,
    ),
]
SCRIPT_OPTIONS = [
    Option(
        "--script FILE|MODULE",
        "Kill this torchrun script at each state of its files, and start it again. Its arguments "
        "follow `--`. It also takes -np, --budget, --deadline, --accept and --compare.",
    ),
    Option("--script-args ARG", "An argument of the script.", multiple=True, hidden=True),
    Option("--real all", "Run the script on all ranks.", click.Choice(["all"])),
    Option("--real-ranks LIST", "Run it on these ranks. Default: the first and the last.", RANKS),
    Option("--crash-after CHANGE", "Try only the crash that a report names in this way."),
]


def make_search_spec(values: Mapping[str, Any]) -> SearchSpec:
    """Return the spec for the parsed options, of which None means not given. Raises UsageError."""
    given = _given(values, "--program")
    return SearchSpec(**given, adds_long_pauses="back_s" not in given)


def make_script_search_spec(values: Mapping[str, Any]) -> ScriptSearchSpec:
    """Do the same for a script."""
    own = {name: values[name] for name in ScriptSearchSpec.__struct_fields__}
    return ScriptSearchSpec(**_given(own, "--script"))


def _given(values: Mapping[str, Any], flag: str) -> dict[str, Any]:
    given = {name: value for name, value in values.items() if value is not None}
    if "nranks" not in given:
        raise UsageError(f"{flag} needs the number of ranks, as in -np 4")
    return given
