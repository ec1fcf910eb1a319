"""The JSON of `emucoll check`: the result (emucoll.check/1), and the baseline that later checks are
compared with (emucoll.baseline/1).
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.metrics import Metric
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import Document
from emucoll.harness.results.script_lines import LineCost
from emucoll.harness.scaling.check.spec import CheckSpec, GateKind
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.plans.revisions import FIRST_REVISION

CheckVerdict: TypeAlias = Literal["pass", "fail", "inconclusive"]
"""A gate is inconclusive if noise hides whether it holds, or if there is nothing to compare."""
ALL_RUNS_GATE = "every run ends well"
"""The name of the gate that every check has beside those in its file."""
Rule: TypeAlias = str
RULES: dict[Rule, str] = {
    "job-unchanged": "A check passes after one small run if only prose or tests have changed, and "
    "the job neither uses nor names them.",
    "not-executed": "The candidate has to finish the target, but is not compared with the base "
    "there if no changed statement has run.",
    "same-code": "If only names or the layout have changed, the candidate's large runs stand for "
    "those of the base, so that both are charged the same time.",
    "works": "The candidate fails if it does not build or fails a small run. In any other run, it "
    "fails if it breaks where the base does not, or in another way at a changed line, or if it "
    "hangs or has a wrong result where the base raises an error. It also "
    "fails if it is stopped unexpectedly where the base finishes, after twice the base's time or "
    "memory, or a tenth more simulated time.",
    "order": "The candidate fails if a function that is always a barrier in the base is one only "
    "in some calls or at some sizes, or if its store can end before a rank's last request. A "
    "barrier may be removed altogether.",
    "bound": "A value fails if it is above its bound. If runs were repeated, their lowest counts. "
    "A rise at the target that your code's measured time could explain has to show twice.",
    "growth": "A value fails if it grows faster with the number of ranks than its gate allows.",
    "measured": "A measured value is decided once its confidence interval is on one side of its "
    "bound, and is inconclusive until then.",
    "clear-value": "For a default gate with a slack, one measurement passes if it uses at most "
    "half of the allowed rise, and fails at three times the bound.",
    "constant-rise": "More work may be harmless if each rank adds the same amount at every size, "
    "or if the simulated job has become a third faster. It then fails only if a time fails at the "
    "largest size. Without these times, or with a check file, it always fails.",
    "unseen-work": "More child processes than allowed are inconclusive, since their work is not "
    "seen.",
    "no-projection": "A time at the target is inconclusive if neither a run nor a fit supports it, "
    "unless it is three times its bound. So is a rise within the ranges of the projections.",
    "interrupted": "An interrupted check is inconclusive.",
    "unfinished-run": "A check is inconclusive if a limit of emucoll has ended or prevented a run "
    "below the target.",
    "nothing-compared": "A check is inconclusive if nothing could be compared with the base.",
    "unfinished-target": "A check is inconclusive unless the candidate finishes the target. "
    "Without --target, a script or a library is excused if its base cannot finish it either.",
    "less-checked": "A check is inconclusive if the candidate lacks a run or a gate that the base "
    "has, or if a part of the change could not be compared.",
    "outdated-baseline": "A check is inconclusive if a gate needs a value of the baseline that "
    "emucoll's present model would not give for the same code.",
    "differs-in-processes": "A check is inconclusive if separate processes make other calls than "
    "simulated ranks, or if both revisions fail only as separate processes.",
    "differs-when-large": "A check is inconclusive if the candidate leaves the base's keys and "
    "values in the store in small jobs, but others in a large one.",
    "unreached-code": "A check is inconclusive if changed code is left that only another size or "
    "rank would reach.",
}
"""The rules that can give a gate its verdict."""
GATE_BY_RULE: dict[Rule, str] = {
    "interrupted": "the check runs to its end",
    "unfinished-run": "emucoll can finish every run",
    "nothing-compared": "something is compared with the base",
    "unfinished-target": "the candidate finishes the target",
    "less-checked": "the candidate has the runs and gates of the base",
    "outdated-baseline": "the baseline is of the present model",
    "differs-in-processes": "real processes do what simulated ranks do",
    "differs-when-large": "the change has the same effect in large jobs",
    "unreached-code": "the changed code has run",
}
"""The names of the inconclusive gates for evidence that a pass lacks."""
UNSEEN_WORK = "script.processes"
"""A count whose rise may be harmless or ruinous, so that it neither passes nor fails by default."""


class GateResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one gate for one metric. It covers runs that differ only in their number of
    ranks.
    """

    name: str
    """The metric and the name of the runs, such as `ranks.messages of tcpstore ring`."""
    kind: GateKind
    verdict: CheckVerdict
    """A gate is `inconclusive` after too much noise, a limit of emucoll, or without a base."""
    metric: str
    of: str
    """The name of the runs."""
    rule: Rule | None = None
    """The name of the rule that gave the verdict, such as `bound`."""
    nranks: int | None = None
    """The number of ranks at which the verdict was decided."""
    base: float | None = None
    """The value in the base."""
    candidate: float | None = None
    """The value in the candidate."""
    bound: float | str | None = None
    """The highest value that the gate allows. For a `law` gate, it is the fastest growth that is
    allowed.
    """
    unit: str = ""
    """The unit of the values, such as `s` or `B`. It is empty for counts."""
    ratio: float | None = None
    """`candidate` divided by `base`."""
    low: float | None = None
    """For measured values, the lower end of the 99 % confidence interval of `ratio`."""
    high: float | None = None
    """The upper end of that interval."""
    pairs: int | None = None
    """The number of times that the candidate was measured. If there is a base, it was measured
    equally often.
    """
    note: str | None = None
    """An explanation of the verdict."""
    output: str | None = None
    """If a `build` command failed, the last lines that it printed."""
    location: str | None = None
    """If your code failed the gate, the `file:line` that failed or added most to the metric, or
    else the changed line. For a library, it is a function.
    """
    user_location: str | None = None
    """In a script, the line of your own code that led to `location`."""
    changed_line: str | None = None
    """The changed line that is nearest to `location`, as `file:line`."""
    command: str | None = None
    """If the gate did not pass, a command that shows the cause again in your working tree."""
    is_projected_failure: bool = False
    """Whether `target.failures` failed because of a projection from smaller jobs, and not because a
    run failed.
    """


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """What the candidate's runs have shown."""

    largest_n: int
    """The largest size at which every rank of the candidate has executed all of its code. The
    target counts only if that holds for all of its runs.
    """
    verified: list[str]
    """What was verified in the runs that finished, in sentences."""
    changed_lines_not_run: list[str]
    """The changed statements of Python that no rank has executed, as `file:line`."""
    changed_lines_run: int = 0
    """The number of those that have run. Neither key counts tests that the job does not load."""
    shortcut: Rule | None = None
    """`job-unchanged`, `not-executed` or `same-code`, if that rule has spared some runs."""


class LoadedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The modules and libraries that each side loaded from your repository. The paths are relative
    to the top directory of the repository.
    """

    base: list[str] | None
    """The files of the base. It is None if no revision was run as the base."""
    candidate: list[str]


class CheckResult(Document, kw_only=True, tag="emucoll.check/1"):
    """The result of checking the gates of a check file. The candidate is your working tree, and the
    base is what it is compared with.
    """

    schema: ClassVar[str] = "emucoll.check/1"

    spec: CheckSpec | None = None  # type: ignore[assignment]
    verdict: CheckVerdict | None = None
    """The worst verdict of any gate. The option `--inconclusive` affects only `ok` and the exit
    code, not this key.
    """
    gates: list[GateResult] = msgspec.field(default_factory=list)
    """The results of the gates, the failed ones first."""
    left_out: int | None = None
    """The number of comparisons that were skipped because the base lacks their metric. The warnings
    name them.
    """
    target_run: SizeRun | None = None
    """The candidate's run of the target. It is None if the check could not be made."""
    base_target_run: SizeRun | None = None
    """The same for the base. It is None if the check was not meant to run that size, or has failed
    before.
    """
    evidence: Evidence | None = None
    """What a pass rests on. It is None if the check could not be made."""
    not_checked: list[str] = msgspec.field(default_factory=list)
    """What this check could not have noticed, in sentences."""
    difference_svg: str | None = None
    """If a program was profiled, a flame graph of its time at the target, in which colours show
    what has changed from the base.
    """
    base: str | None = None
    """A description of the base, which is a revision or a stored baseline."""
    candidate: str | None = None
    """A description of the candidate."""
    loaded: LoadedFiles | None = None
    seconds: float | None = None
    """How long the check took."""


class BaselineRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored metrics of one run."""

    words: tuple[str, ...]
    """The arguments of `emucoll run`."""
    metrics: dict[str, list[Metric]]
    """For each metric, one entry for each time that the run was made. The `kind` in an entry is
    `exact`, `cpu`, `memory` or `time`.
    """
    calls: list[list[ProgramCall]] = []
    """The calls of a program, with one list for each time that the run was made. This key can be
    absent.
    """
    script_lines: list[list[LineCost]] = []
    """The same for the lines of a script."""


class Baseline(Document, kw_only=True, tag="emucoll.baseline/1"):
    """The results that `emucoll check --update` stores. Later checks compare with this baseline
    unless you give `--base`.
    """

    schema: ClassVar[str] = "emucoll.baseline/1"

    revision: str | None = None
    """The commit that was checked out when the baseline was made."""
    plan_revision: int = FIRST_REVISION
    """The revision of the built-in plans at that time."""
    cluster_revision: int = 1
    """The revision of the built-in clusters at that time."""
    compared: list[str] = msgspec.field(default_factory=list)
    """The names or patterns of the metrics that the gates compared at that time.

    If none of the baseline's metrics matches one of these patterns, the code did not have such a
    metric at that time.
    """
    runs: list[BaselineRun] = msgspec.field(default_factory=list)
    libraries: dict[str, str] = msgspec.field(default_factory=dict)
    """The SHA-256 of each real library that was run, by its path in the check file."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    """The values of the `NCCL_*` variables and of `LD_PRELOAD` with which the libraries ran."""
