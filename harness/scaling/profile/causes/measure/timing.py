"""Times the computation of a few ranks in the jobs that do not fit, up to the target itself.

A line that copies a table gets slower for each byte once the table outgrows the caches. No fit of
smaller sizes foresees that.
"""

from collections.abc import Iterator, Sequence

from emucoll.harness.scaling.profile.causes.measure.ladder import Ladder, Report, observe_sampled
from emucoll.harness.scaling.profile.causes.measure.metered_run import usual_ranks
from emucoll.harness.scaling.profile.causes.measure.observation import (
    CLEAR_S,
    NOTABLE_S,
    BusiestRank,
    Observation,
    Timing,
    agree_on_lines,
)
from emucoll.harness.scaling.profile.causes.measure.prediction import predict_rank_s
from emucoll.harness.scaling.profile.spec import BUDGET_S, ProfileSpec

_MIN_SHARE = 0.1
"""The share of a run's computation from which on a line is worth waiting for."""
_MAX_SLOWDOWN = 8
"""How much slower than predicted a line may get when its data outgrows a cache."""
_SEARCH_S = 4.0
"""The CPU time in which a run may reach the lines, before anything is known about that."""


def time_computation(spec: ProfileSpec, ladder: Ladder, report: Report) -> Iterator[Observation]:
    """Yield runs of a sixteenth of the largest allowed size, of a quarter, and of that size itself,
    as far as they are larger than the ladder's and fit.
    """
    runs = [run for run in ladder.finished() if run.kind == "sampled"]
    sizes = ladder.sizes[:5:2][::-1]
    allowed_s = ladder.budget_s / 3
    if spec.runs_target:
        allowed_s = max(allowed_s, min(ladder.budget_s, BUDGET_S))
    used_s = 0.0
    for n in (n for n in sizes if runs and n > runs[-1].n):
        wanted = _wanted(runs, sizes[-1])
        # The first timing also looks for lines that were too brief in the ladder's runs.
        if not wanted and runs[-1].kind == "timing":
            return
        ranks = {rank for each, at in wanted for rank in _corresponding_ranks(each, at, n)}
        chosen = sorted(ranks or usual_ranks(n)[:-1])
        lines = [each.stack[-1] for each, _ in wanted]
        computing_s = len(chosen) * sum(predict_rank_s(runs, line, n) for line in lines)
        if ladder.start_s + computing_s > allowed_s - used_s:
            return
        # The ranks may come to their lines only when the whole job has got there.
        reaching_s = _SEARCH_S + bool(wanted) * 2 * ladder.need(n).simulating_s
        max_cpu_s = min(allowed_s - used_s, reaching_s + _MAX_SLOWDOWN * computing_s)
        report(f"timing a few of {n:,} ranks", used_s / allowed_s)
        timing = Timing(chosen, lines, [call.stack for call in ladder.finished()[-1].made_calls])
        run = observe_sampled(spec, n, max_cpu_s, lambda *_: None, timing=timing)
        yield run
        if wanted and not run.is_finished:
            return
        runs = agree_on_lines([*runs, run])
        used_s += run.cpu_s


def _wanted(runs: Sequence[Observation], n: int) -> list[tuple[BusiestRank, int]]:
    """Return the lines at which the ranks of the last run compute much, and at the same time, each
    with the size of that run. A timing of a few ranks may be too brief to show any line.
    """
    last = next((run for run in runs[::-1] if _shows_a_line(run)), runs[-1])
    min_s = max(NOTABLE_S, _MIN_SHARE * sum(each.all_ranks_s for each in last.busiest_ranks))
    return [
        (each, last.n)
        for each in last.busiest_ranks
        if each.all_ranks_s > min_s
        and not each.is_shared_import
        and not any(run.is_serial(each.stack[-1]) for run in runs)
        and predict_rank_s(runs, each.stack[-1], n) > NOTABLE_S
    ]


def _shows_a_line(run: Observation) -> bool:
    return any(each.all_ranks_s > NOTABLE_S for each in run.busiest_ranks)


def _corresponding_ranks(computed: BusiestRank, smaller: int, n: int) -> Sequence[int]:
    """Return the ranks of a larger job of which one will be the busiest at a line."""
    if not (computed.is_alone or computed.seconds > CLEAR_S):
        return usual_ranks(n)[:-1]
    if computed.rank == smaller // 2:
        return [n // 2]
    return [computed.rank if computed.rank < smaller // 2 else n - (smaller - computed.rank)]
