"""The options of a search for faults, for the command line and for Python."""

from collections.abc import Mapping
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.resilience.ft.search_spec import SearchSpec, parse_fault_kinds
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.options.option import COUNT, START_SKEW, TIME, TIMES, Option, ParsedType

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
        "a new process. `pause` stops it for a while. `store-restart` and `store-pause` strike the "
        "store. Default: `crash,restart,pause`.",
        ParsedType("kinds", parse_fault_kinds),
    ),
    Option(
        "--back T,…",
        "Lengths of a pause, and times until a restart. Include one that is longer than your "
        "leases and heartbeat timeouts. Default: `1s,30s`.",
        TIMES,
        dest="back_s",
    ),
    Option(
        "--max-crashes K",
        "Most ranks that one schedule ends for good. Default: fewer than half, but at least 1.",
        COUNT,
    ),
    Option(
        "--budget T", "Start no schedule after this time. Default: 4min.", TIME, dest="budget_s"
    ),
    Option(
        "--deadline T",
        "Virtual time after which a job counts as hung. A schedule gets longer if its faults "
        "alone may take half of this time. Default: 600s.",
        TIME,
        dest="deadline_s",
        default=None,
    ),
    Option(
        "--start-skew DIST",
        "Start the ranks at different times, as in `run`.",
        START_SKEW,
        default=None,
        rare=True,
    ),
    Option("--ranks-per-host H", "Number of ranks on each host. Default: 1.", COUNT, rare=True),
    Option(
        "--cluster NAME|FILE",
        f"Cluster to simulate. Default: `{DEFAULT_CLUSTER}`.",
        default=None,
        rare=True,
    ),
]


def make_search_spec(values: Mapping[str, Any]) -> SearchSpec:
    """Return the spec for the parsed options, of which None means not given. Raises UsageError."""
    given = {name: value for name, value in values.items() if value is not None}
    if "nranks" not in given:
        raise UsageError("--program needs the number of ranks, as in -np 4")
    return SearchSpec(**given)
