"""The JSON schema emucoll.profile/1: what will dominate at the target size, and the evidence. Times
are in seconds. Nothing is calculated here.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.library import Library
from emucoll.harness.results.schema import Document, JobFailure
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.scaling.estimate.schema import PathSegment, SizeRun
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.project.schema import Advice
from emucoll.harness.spec.profiles.inputs import Input

UNITS = {"cpu": "s", "wait": "s", "storage": "s", "memory": "B", "gpu-memory": "B", "bytes": "B"}
"""The units of resources. Resources that are not listed are plain numbers."""
SOCKETS_ONLY = "sockets-only"
"""The code of the warning that nothing could be simulated."""
TARGET_NOT_SIMULATED = "target-not-played"
"""The code of the warning that the target was extrapolated from smaller simulations."""
TIMED_IN_SMALL_JOBS = "timed-in-small-jobs"
"""The code of the warning that the user's lines may be far slower with the target's data."""
NEAR_TIMEOUT = "near-timeout"
"""The code of the warning that a wait takes more than half of its timeout."""
SHARED_KEY = "shared-key"
"""The code of the warning that ranks overwrite a key in large jobs, perhaps on purpose."""

ScarceResource: TypeAlias = Literal[
    "cpu", "wait", "storage", "memory", "gpu-memory", "connections", "bytes", "requests"
]
"""The resources that a job can run out of."""
Highlight: TypeAlias = Literal["large", "own", "resource", "uncertain"]


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """Two simulations of the same job, with and without the cost of one finding."""

    n: int
    """The number of ranks."""
    with_s: float
    without_s: float


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One use of a resource that matters at the target size, and how it grows."""

    entity: str
    """Who uses the resource. It is `rank` for every rank, `root`, `store`, or a single rank such as
    `rank 7`.
    """
    phase: str
    """The phase in which the resource is used. With `--library`, the phases are NCCL's timers.
    Those of process groups are named `groups.KIND.PART`, as in `emucoll project`.
    """
    resource: ScarceResource
    function: str | None = None
    """With `--library`, the C++ function that uses the CPU time. `phase` is then empty."""
    law: str
    """The growth that fits best, such as `n log n` or `n^1.5`. Of a sum, it is the fastest term
    that matters at the target size. It is `none fits` if no law fits.
    """
    laws: list[str] = []
    """All laws that fit about equally well."""
    exponent: float | None = None
    """The exponent p in the best fit of the form a + b × nᵖ."""
    low: float | None = None
    """The lower end of the exponent's range."""
    high: float | None = None
    """The upper end of the exponent's range."""
    share_at_target: float | None = None
    """The fraction of `whole_at_target_s` that this finding accounts for. It is None if no time is
    attributed to the finding, as with memory and most counts.

    The only count that has a share is the costliest count at each line of a program.
    """
    share: float | None = None
    """The finding's fraction of the total time at the largest size that was run."""
    shares_by_law: dict[str, float] = {}
    """If several laws fit, the `share_at_target` that follows from each of them."""
    at_target: float | None
    """The amount at the target size. If `entity` is `rank`, times are per rank, but counts and
    memory are summed over all ranks. For a root or a store, the amount is per server. It is None
    if no fit supports a figure. For a script, memory is per rank, too.
    """
    per_rank_at_target: float | None = None
    """The amount for one rank."""
    in_total_at_target: float | None = None
    """The amount for all ranks together. For a time, this is `at_target` multiplied by the number
    of ranks. For example, if 1,000 ranks all wait while the store works for 2 s, the value is
    2,000 s.
    """
    at_target_low: float | None = None
    """The lower end of the 90 % interval of `at_target`. It is None if the amount was not
    extrapolated, and equals `at_target` if the amount follows a formula exactly.
    """
    at_target_high: float | None = None
    """The upper end of that interval."""
    time_at_target_s: float | None = None
    """For a count that has a share, the time that the count takes at the target size."""
    time_low_s: float | None = None
    """If that time is extrapolated, its 90 % interval is from `time_low_s` to `time_high_s`."""
    time_high_s: float | None = None
    largest_size: int | None = None
    """The largest size that was run. It is None in results of earlier releases."""
    at_largest_size: float | None = None
    """The amount at that size."""
    growth_note: str | None = None
    """If no growth could be fitted, a sentence on what is known about it."""
    location: str | None = None
    """The code that is responsible. With `--library`, it is the name of the function."""
    real_code: str | None = None
    """For a built-in phase, the code of NCCL or PyTorch that it stands for: `file in function`."""
    caller: str | None = None
    """For a line of a program, the function that contains it. With `--library`, the function that
    calls `function` most often.
    """
    source_line: str | None = None
    """For a line of a program, its source code."""
    callers: list[str] = []
    """The lines of your code whose calls lead to `location`, the outermost first."""
    user_location: str | None = None
    """The line of your own code that led to `location`, as `file:line`."""
    line_s: float | None = None
    """If that line leads to several costs, the time that they take together at the target size."""
    highlight: Highlight | None = None
    """Why the summary shows this finding beside the bottleneck. It is `large` if its line takes
    more than a quarter of the time, or a tenth without a figure. It is `own` for the largest cost
    of your own code, and `resource` for the largest use of a resource. It is `uncertain` for a time
    that no fit supports, and that may be the largest.
    """
    excerpt: str | None = None
    """The source code around `location`, with line numbers."""
    saves_s: float | None = None
    """The time that the job would gain at the target size without this cost. It is less than the
    cost's own time if another cost would take its place. For a line of your program or
    algorithm, it is the share of its time that `experiment` has saved, and None without one.
    """
    confirmed: bool = False
    """True if a simulation without this cost has shown the gain. `experiment` has its size."""
    experiment: Experiment | None = None
    """The largest job that was simulated with and without this cost."""
    hides: str | None = None
    """The location of a cost that would take this one's place, so that both must be removed."""
    kind: Literal["measured", "simulated"]
    """Whether the law was fitted to measured or to simulated amounts."""
    simulated_at_target: bool | None = None
    """True if the target size itself was simulated. Results up to 0.8.0 have None."""
    cause: str | None = None
    """Why this cost arises, if it is a known bottleneck."""
    known_fix: str | None = None
    """A known way to avoid this bottleneck. Unlike the result's `advice`, it was not simulated."""
    text: str
    """The finding in words. These are the sentences that the command prints in its verdict."""


class GrowthFigure(msgspec.Struct, frozen=True, kw_only=True):
    """One quantity at each size, and its expected value at the target size."""

    entity: str
    """Who uses the resource, as in `findings`."""
    phase: str
    resource: str
    """What is used, such as `cpu` or `requests`. For ranks, `memory` is how much the workers'
    memory grew after the ranks started. With `--library`, `memory` is the peak memory of one rank,
    and the resource can also be `gpu-memory` or `gpu-calls`. Up to 0.8.0, a program also had
    `lines`, how often the busiest rank executes a line that computes.
    """
    function: str | None = None
    """The function whose sampled CPU time this entry describes. `phase` is then empty. For a
    library's function, the time includes the calls that it makes outside the library.
    """
    location: str | None = None
    """The line of your program whose count or time this entry describes, as `file:line`."""
    kind: Literal["measured", "simulated"]
    """How `values` were found. The value at the target may still be projected from them."""
    unit: str
    """The unit of the values, which is `s` or `B`. It is empty for counts."""
    sizes: list[int]
    """The numbers of ranks."""
    values: list[float]
    """The median over the repeats, for each entry of `sizes`. If `entity` is `rank`, a time
    applies to one rank, while a count or an amount of memory is the sum over all ranks. For a root
    or a store, each value applies to one server.
    """
    law: str
    """The growth that fits best, as in `findings`."""
    laws: list[str] = []
    """All laws that fit about equally well."""
    exponent: float | None = None
    """The exponent p in the best fit of the form a + b × nᵖ. Its range is from `low` to `high`."""
    low: float | None = None
    high: float | None = None
    at_target: float | None = None
    """The value at the target size. Its 90 % interval is from `at_target_low` to
    `at_target_high`.
    """
    at_target_low: float | None = None
    at_target_high: float | None = None
    simulated_at_target: bool = False
    """True if the value at the target size was simulated instead of extrapolated."""

    def at(self, n: int) -> float | None:
        """Return the value at `n` ranks; None where there is none."""
        return dict(zip(self.sizes, self.values, strict=True)).get(n)


class StackTime(msgspec.Struct, frozen=True, kw_only=True):
    """The time that the job takes at the target size because of one call stack."""

    frames: list[str]
    """The lines as `function (file:line)`, the outermost first. The last entry says what the
    innermost line does, such as `get` or `compute`. A built-in workload has NCCL's timer, the
    phase, the real function and the cause.
    """
    activity: Literal["waiting", "computation"]
    seconds: float
    is_bottleneck: bool = False
    """True if this time is part of the verdict's."""


class SeenStacks(msgspec.Struct, frozen=True, kw_only=True):
    """The time of one run by call stack."""

    n: int
    """The number of ranks."""
    is_lower_bound: bool
    """True if the run was stopped, so that the job takes longer."""
    stacks: list[StackTime]


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted CPU time of one real rank in a job of `n` ranks."""

    n: int
    cpu_s: float
    """The prediction. Its range is from `low_s` to `high_s`."""
    low_s: float
    high_s: float
    sum_of: Literal["functions", "timers", "whole"]
    """What was extrapolated: each sampled function, each of NCCL's timers, or only the total."""
    measured_s: float | None = None
    """The median of the runs with `n` ranks, if that size was run."""


class ProfileResult(Document, kw_only=True, tag="emucoll.profile/1"):
    """What will dominate the initialization at the target size, and the evidence for it. With
    `--library`, all numbers describe one real rank, and nothing is simulated.
    """

    schema: ClassVar[str] = "emucoll.profile/1"

    spec: ProfileSpec | None = None  # type: ignore[assignment]

    verdict: Finding | None = None
    """The main bottleneck. It is None if the runs did not reveal one."""
    fails: list[JobFailure] = msgspec.field(default_factory=list)
    """Why the job would not start at the target size. Timeouts and limits do not change `ok`."""
    target_run: SizeRun | None = None
    """The run of the target size. It is None in results of earlier releases."""
    other_runs: list[SizeRun] = msgspec.field(default_factory=list)
    """The runs of sizes that only test whether the code works, such as one with a partly filled
    host, and the runs that were given up or that lie above a threshold in the code.
    """
    unseen_branches: list[str] = msgspec.field(default_factory=list)
    """The branches of your code that depend on the size or the rank and never ran, and the groups
    of ranks of which no run had two, in words.
    """
    fastest_growing: Finding | None = None
    """The finding that will become the main bottleneck at some larger size, if there is one."""
    findings: list[Finding] = msgspec.field(default_factory=list)
    """The findings, starting with the worst at the target size. With `--library`, the list breaks
    the same CPU time down twice: first by C++ function, and then by NCCL's timers.
    """
    figures: list[GrowthFigure] = msgspec.field(default_factory=list)
    """Every quantity that was measured or simulated."""
    critical_path: list[PathSegment] = msgspec.field(default_factory=list)
    """The critical path at the target size."""
    stacks_at_target: list[StackTime] = msgspec.field(default_factory=list)
    """The time at the target size by call stack, for the flame graph."""
    seen_stacks: SeenStacks | None = None
    """If that time has no figure, the run of your own code that the flame graph shows instead."""
    excerpts: dict[str, str] = msgspec.field(default_factory=dict)
    """The source code around each line in the flame graph, by `file:line`. It is filled only for
    your own program, formation or AllGather.
    """
    advice: list[Advice] | None = None
    """For a built-in workload, the changes that saved time in a simulation of the target, the best
    first. It is None if none were tried.
    """
    simulated_sizes: list[int] = msgspec.field(default_factory=list)
    """The sizes that were simulated, for your own code, or if no ranks ran over sockets."""
    total_at_target_s: float | None = None
    """The time until the last rank finishes at the target size, according to virtual time. For a
    program, it includes the computation. It is None if your code cannot run in virtual time, or if
    no fit supports a figure.
    """
    whole_at_target_s: float | None = None
    """The total time to which the findings' shares refer. It is `total_at_target_s` plus any CPU
    time that the measurements show but the simulation lacks. With `--library`, it equals
    `prediction.cpu_s`.
    """
    whole_low_s: float | None = None
    """If that time is extrapolated, its range is from `whole_low_s` to `whole_high_s`. If it is not
    known, `whole_low_s` may still give a lower bound.
    """
    whole_high_s: float | None = None
    cluster: str | None = None
    """The description of the simulated cluster."""
    inputs: list[Input] = msgspec.field(default_factory=list)
    """The values that the simulation used."""

    script: ScriptResult | None = None
    """With `--script`, what the script did at the largest size that ran."""
    step_at_target_s: float | None = None
    """If the script has run several steps, the time of one at the target."""
    step_location: str | None = None
    """Your line that takes the most of such a step."""
    library: Library | None = None
    """With `--library`, what NCCL did in the last run of the largest size."""
    prediction: Prediction | None = None
    """With `--library`, the CPU time of a rank at the target size."""
    held_out: Prediction | None = None
    """With `--library`, a test of the method. It uses only the smaller sizes to predict the CPU
    time at the largest size of `-np`.
    """
