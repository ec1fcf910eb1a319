"""What a search for faults is asked to do."""

import shlex
from typing import Literal, get_args

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.numbers import parse_names
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import StartSkew, format_skew
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.hosts import host_sizes

FaultKind = Literal[
    "crash", "restart", "pause", "term", "dead", "store-restart", "store-pause", "lost-reply"
]
STORE_FAULTS = frozenset(("store-restart", "store-pause", "lost-reply"))
MAX_RANKS = 64
"""The largest job that is searched. Every known fault showed with far fewer ranks."""
MAX_SEEDS = 10**7


class SearchSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll ft fuzz --program`."""

    program: str
    nranks: int
    invariant: str | None = None
    faults: tuple[FaultKind, ...] = ("crash", "restart", "pause", "term", "dead")
    """The kinds of fault that are tried."""
    back_s: tuple[float, ...] = (1.0, 30.0)
    """The lengths of a pause, and the times between a crash and its restart."""
    max_crashes: int | None = None
    """The most ranks that a schedule ends for good. None stands for fewer than half, but one."""
    seeds: int = 1000
    """The number of schedules with two or three faults."""
    first_seed: int = 0
    budget_s: float = 240.0
    deadline_s: float = 600.0
    """The virtual time after which a job counts as hung."""
    cluster: str = DEFAULT_CLUSTER
    ranks_per_host: int = 1
    start_skew: StartSkew | None = None
    adds_long_pauses: bool = False
    """Whether pauses that fit the program's own sleeps and timeouts are added to `back_s`."""
    accept: tuple[str, ...] = ()
    """The ids of the violations that do not fail the search."""
    compare: str | None = None
    """The file with the JSON of an earlier search."""

    @property
    def allowed_crashes(self) -> int:
        """`max_crashes`, or its default."""
        return max(1, (self.nranks - 1) // 2) if self.max_crashes is None else self.max_crashes


class ScriptSearchSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll ft fuzz --script`."""

    script: str
    nranks: int
    script_args: tuple[str, ...] = ()
    real: Literal["all"] | None = None
    real_ranks: tuple[int, ...] = ()
    """The ranks that run the script. By default these are the first and the last."""
    crash_after: str | None = None
    """The one change to a file after which a crash is tried."""
    budget_s: float = 480.0
    deadline_s: float = 600.0
    """The real time that one run of the script may take."""
    cluster: str = DEFAULT_CLUSTER
    ranks_per_host: int = 8
    accept: tuple[str, ...] = ()
    compare: str | None = None


def parse_fault_kinds(text: str) -> tuple[str, ...]:
    """Return the kinds in a list such as `restart,pause`. Raises UsageError."""
    kinds = parse_names(text.lower())
    for kind in kinds:
        if kind not in get_args(FaultKind):
            known = suggest_name(kind, get_args(FaultKind))
            raise UsageError(f"there is no kind of fault {quoted(kind)}: {known}")
    return kinds


def check_search(spec: SearchSpec) -> None:
    """Raise UsageError for values that no search could have."""
    if not 2 <= spec.nranks <= MAX_RANKS:
        raise UsageError(
            f"-np is {spec.nranks}: expected 2 to {MAX_RANKS}. Search with 3 or 4 ranks, and "
            "replay a schedule at a large size with `emucoll run --inject`."
        )
    if spec.seeds > MAX_SEEDS or spec.seeds < 0:
        raise UsageError(f"--seeds is {spec.seeds}: expected 0 to {MAX_SEEDS}")
    if not 1 <= spec.allowed_crashes < spec.nranks:
        raise UsageError(
            f"--max-crashes is {spec.max_crashes}: expected 1 to {spec.nranks - 1}. To try no "
            "crash at all, leave it out of --faults."
        )
    if not spec.back_s or min(spec.back_s) <= 0:
        raise UsageError("--back needs times above 0, as in 1s,30s")
    if spec.budget_s <= 0:
        raise UsageError(f"--budget is {spec.budget_s:g} s: expected more than 0")


def format_command(run: Spec) -> str:
    """Return the `emucoll run` of one schedule."""
    words = ["emucoll", "run", "-np", str(run.nranks), "--program", str(run.program)]
    if run.invariant is not None:
        words += ["--invariant", run.invariant]
    words += ["--world", "virtual", "--cluster", str(run.cluster)]
    words += ["--ranks-per-host", ",".join(map(str, host_sizes(run.ranks_per_host)))]
    if run.start_skew is not None:
        words += ["--start-skew", format_skew(run.start_skew)]
    if run.deadline_s != Spec(nranks=1).deadline_s:
        words += ["--deadline", f"{run.deadline_s:g}s"]
    if run.private_files:
        words.append("--private-files")
    for fault in run.inject:
        words += ["--inject", str(fault)]
    return shlex.join(words)
