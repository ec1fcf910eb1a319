"""Chooses the next trial of an estimate. This module is pure.

The sizes are fractions of the target. Each run predicts the next, and none is begun that is
predicted not to finish. If the target does not fit, its parts are measured by themselves: the
computation on a few of its ranks, and a built-in formation without the AllGather.
"""

import math
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.guard import MAX_CPU_S
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.estimate.fits import fit_largest
from emucoll.harness.scaling.estimate.ladder import ERROR_FACTOR, Ladder
from emucoll.harness.scaling.estimate.needs import predict_rank_s, rank_seconds
from emucoll.harness.scaling.estimate.question import Question, usual_ranks
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import (
    CLEAR_S,
    NOTABLE_S,
    SAMPLE_INTERVAL_S,
    BusiestRank,
    Request,
    Timing,
    Trial,
)
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes
from emucoll.loading import is_path

_FIRST_SIZE = 128
"""Code that takes a second in each rank of the target needs no longer for all ranks of this job."""
_MAX_STEP, _QUICK_S = 16, 1.0
"""The most that one run predicts ahead, and the CPU time up to which it takes such a step."""
_MIN_STEPS_S = 20.0
"""In this time, code without much computation gets beyond 10,000 ranks."""
_MIN_SHARE = 0.1
"""The share of a run's computation from which on a line is worth waiting for."""
_MAX_SLOWDOWN = 8
"""How much slower than predicted a line may get when its data outgrows a cache."""
_PARALLEL_FACTOR = 4
"""A chain of the leaders of hosts has an eighth of the ranks, and a brief rank has no sample."""
_SEARCH_S = 3.0
"""The CPU time in which a timing may reach its lines, before anything is known about that."""


def next_trial(question: Question, trials: Sequence[Trial]) -> Request | None:
    """Return the trial that the estimate needs next, or None if these are enough."""
    ladder = Ladder(question, trials)
    request = _Climb(ladder).next_run() or _next_timing(ladder) or _next_formation(ladder)
    executed = frozenset(statement for trial in trials for statement in trial.executed_statements)
    return request and replace(request, executed_statements=executed)


def fractions_of(largest: int, ranks_per_host: int) -> list[int]:
    """Return a size, its half and so on. Once these are no whole hosts, powers of two follow."""
    sizes = [largest]
    while (n := sizes[-1]) > 2:
        sizes.append(n // 2 if n % (2 * ranks_per_host) == 0 else 1 << (n // 2).bit_length() - 1)
    return sizes


def _sizes(question: Question) -> list[int]:
    return fractions_of(question.largest_size, sum(host_sizes(question.run.ranks_per_host)))


def time_for_steps_s(question: Question) -> float:
    """Return the CPU time that the runs below the target may take together."""
    if not question.runs_target:
        return question.budget_s / 3
    # If the target does not fit, steps that are larger than this would add little.
    return max(question.budget_s / 5, min(question.budget_s, _MIN_STEPS_S))


class _Climb:
    """Chooses the runs of whole jobs."""

    def __init__(self, ladder: Ladder) -> None:
        self._ladder, self._question = ladder, ladder.question
        question = ladder.question
        self._sizes = _sizes(question)
        sampled = [trial for trial in ladder.trials if trial.kind == "sampled"]
        self._tried = {trial.n for trial in sampled}
        self._uncharged = frozenset(line for run in sampled for line in _lines_of_all_ranks(run))
        self._demanded = sorted(question.sizes) if question.demands_sizes else []
        steps = (trial for trial in sampled if trial.n not in (*self._demanded, question.target))
        self._left_s = time_for_steps_s(question) - sum(trial.cpu_s for trial in steps)

    def next_run(self) -> Request | None:
        ladder, question = self._ladder, self._question
        by_size = {run.n: run for run in ladder.runs}
        for size in self._demanded:
            if size not in by_size:
                return Request(n=size, max_cpu_s=MAX_CPU_S)
            if not by_size[size].is_finished:
                return None
        if not ladder.finished():
            return self._first_run()

        has_failed = ladder.failure is not None
        if not (has_failed or self._may_go_to_target()) and (n := self._next_size()):
            return self._step(n)
        # The code need not work at a smaller size, so a failure there does not end the climb.
        is_open = question.runs_target and question.target not in self._tried and not ladder.stopped
        if is_open and ladder.fits(question.target, question.budget_s):
            return self._step(question.target)
        if not has_failed and (n := self._next_size() or self._missing_size()):
            return self._step(n)
        return None

    def _first_run(self) -> Request | None:
        """Look for a size that finishes: a smaller one after a stop, and any after a failure."""
        question = self._question
        small = [n for n in self._sizes if n <= _FIRST_SIZE]
        candidates = [small[0], *sorted(question.sizes)[:1]]
        if stopped := self._ladder.stopped:
            candidates = [n for n in (*candidates, *small[3:4]) if n < stopped[0].n]
        elif question.runs_target:
            candidates.append(question.target)
        n = next((n for n in candidates if n not in self._tried), None)
        return None if n is None else self._step(n)

    def _step(self, n: int) -> Request:
        """If a run below the target is a surprise, time is left for a smaller one."""
        question = self._question
        if question.runs_target and n == question.target:
            return Request(n=n, max_cpu_s=question.budget_s)
        expected_s = self._ladder.need(n).cpu_s
        max_cpu_s = max(self._left_s / 2, ERROR_FACTOR * expected_s)
        return Request(n=n, max_cpu_s=max_cpu_s, uncharged_lines=self._uncharged)

    def _may_go_to_target(self) -> bool:
        """Return whether the target is clearly affordable, and near enough to be sure of that."""
        question, largest = self._question, self._ladder.finished()[-1]
        is_near = (_MAX_STEP if largest.kind == "sampled" else 4) * largest.n >= question.target
        is_cheap = self._ladder.fits(question.target, question.budget_s / ERROR_FACTOR)
        return question.runs_target and is_near and is_cheap

    def _next_size(self) -> int | None:
        """Return the next larger size. The more it costs, the smaller is the step."""
        ladder, question, left_s = self._ladder, self._question, self._left_s
        largest = ladder.finished()[-1]
        unfinished = (run.n for run in ladder.runs if not run.is_finished and run.n > largest.n)
        ceiling = min(unfinished, default=math.inf)
        if question.runs_target:
            ceiling = min(ceiling, question.target)
        larger = [n for n in self._sizes if largest.n < n < ceiling]
        # A long step ends at the size that is near enough to predict the largest.
        longest = min(_MAX_STEP * largest.n, self._sizes[0] / _MAX_STEP)
        for n in larger:
            is_quick = n <= longest and ladder.fits(n, min(left_s, ladder.start_s + _QUICK_S))
            if is_quick or (n <= 4 * largest.n and ladder.fits(n, left_s / 4)):
                return n
        return larger[-1] if larger and ladder.fits(larger[-1], left_s) else None

    def _missing_size(self) -> int | None:
        """Return a size that the fits still need, which read only the largest runs."""
        runs = self._ladder.finished()
        largest = runs[-1]
        if largest.kind == "small":  # no run has shown the computation yet
            return None if largest.n in self._tried else largest.n
        if largest.n == self._question.target or not largest.causes:
            return None
        # A run from before the lines of all ranks were known is made once more.
        repeated = {trial.n for trial in self._ladder.trials if trial.uncharged_lines}
        is_renewed = self._uncharged and largest.n not in self._demanded
        done = self._tried & repeated if is_renewed else self._tried
        if largest.n not in done or self._needs_confirming(largest):
            return largest.n
        wanted = [n for n in self._sizes if n < largest.n][: MIN_POINTS - 1]
        having = [run.n for run in runs if run.seconds_of(largest.causes[0].cause)]
        if len(having) < min(MIN_POINTS, len(runs)):  # only the largest jobs have the main cost
            below = max((run.n for run in runs if run.n < having[0]), default=0)
            wanted = [n for n in (*wanted, 3 * largest.n // 4, 7 * largest.n // 8) if n > below]
        # Smaller jobs take less than the largest has, and without them there is no answer at all.
        allowed_s = max(self._left_s, largest.cpu_s)
        untried = (n for n in wanted if n not in done)
        return next((n for n in untried if self._ladder.fits(n, allowed_s)), None)

    def _needs_confirming(self, run: Trial) -> bool:
        """Return whether only this run shows an arbitrary rank at some line. If the machine stalls,
        its time goes to whichever rank and line were running, and a second run does not have it.
        """
        others = [
            trial for trial in self._ladder.trials if trial.kind == "sampled" and trial is not run
        ]
        if run.n in (*self._demanded, *(other.n for other in others)):
            return False
        return any(
            busiest.is_alone
            and busiest.seconds > NOTABLE_S
            and busiest.rank not in usual_ranks(run.n)
            and not any(other.computes_at(busiest.stack) for other in others)
            for busiest in run.busiest_ranks
        )


def _lines_of_all_ranks(run: Trial) -> Iterator[Line]:
    """Yield the lines at which all ranks compute side by side. Their time is added to the waits
    anyway. Within a small job, its noise would only break up the queues that a large job has.
    """
    for each in run.busiest_ranks if run.is_finished else ():
        is_everywhere = _PARALLEL_FACTOR * each.ranks > run.n
        is_at_once = each.all_ranks_s > max(CLEAR_S, _PARALLEL_FACTOR * run.reached_s)
        if is_everywhere and is_at_once and not each.is_shared_import:
            yield each.stack[-1]


def _next_formation(ladder: Ladder) -> Request | None:
    """Ask for the target's formation if that is built in. Only the AllGather is too much, and a fit
    of smaller jobs would miss an accept queue that only the target fills.
    """
    question, run = ladder.question, ladder.question.run
    if not (question.runs_target and workload_of(run).forms_ring) or is_path(run.formation):
        return None
    if ladder.has_finished_target or ladder.failure or ladder.formation or not ladder.finished():
        return None
    return Request(n=question.target, max_cpu_s=question.budget_s, is_only_formation=True)


def _next_timing(ladder: Ladder) -> Request | None:
    """Ask for a few ranks of a sixteenth of the largest size, then of a quarter, and then of that
    size itself. A line that copies a table gets slower for each byte once the table outgrows the
    caches, which no fit of smaller sizes foresees.
    """
    question, timings = ladder.question, ladder.timings
    runs = [*(run for run in ladder.finished() if run.kind == "sampled"), *timings]
    if ladder.has_finished_target or ladder.failure or not (runs and question.measures_computation):
        return None
    n = next((n for n in _sizes(question)[:5:2][::-1] if n > runs[-1].n), None)
    wanted = _slow_lines(runs, question.largest_size)
    # The first timing also looks for lines that were too brief in the runs of whole jobs.
    if n is None or (timings and not wanted):
        return None
    if timings and not timings[-1].is_finished and _slow_lines(runs[:-1], question.largest_size):
        return None

    lines = [each.stack[-1] for each, _ in wanted]
    rank_s = sum(predict_rank_s(runs, line, n) for line in lines)
    allowed_s = max(question.budget_s / 3, time_for_steps_s(question))
    left_s = allowed_s - sum(timing.cpu_s for timing in timings)
    # If several ranks take too long, fewer samples have to tell which one is the busiest.
    choices = (_ranks_to_time(wanted, n, min_s) for min_s in (CLEAR_S, NOTABLE_S))
    affordable = (ranks for ranks in choices if ladder.start_s + len(ranks) * rank_s <= left_s)
    if (chosen := next(affordable, None)) is None:
        return None
    # The ranks may come to their lines only when the whole job has got there.
    reaching_s = ladder.start_s + _SEARCH_S + bool(wanted) * 2 * ladder.need(n).simulating_s
    call_stacks = [call.stack for call in ladder.finished()[-1].made_calls]
    return Request(
        n=n,
        max_cpu_s=min(left_s, reaching_s + _MAX_SLOWDOWN * len(chosen) * rank_s),
        timing=Timing(chosen, lines, call_stacks),
    )


def _slow_lines(runs: Sequence[Trial], n: int) -> list[tuple[BusiestRank, int]]:
    """Return the lines at which the ranks of the last run compute much, and at the same time, each
    with the size of that run. A timing of a few ranks may be too brief to show any line.
    """
    last = next(run for run in runs[::-1] if run.kind != "timing" or _shows_a_line(run))
    min_s = max(NOTABLE_S, _MIN_SHARE * sum(each.all_ranks_s for each in last.busiest_ranks))
    return [
        (each, last.n)
        for each in last.busiest_ranks
        if each.all_ranks_s > min_s
        and not each.is_shared_import
        and not any(run.is_serial(each.stack[-1]) for run in runs)
        and _may_get_samples(runs, each.stack[-1], n)
    ]


def _may_get_samples(runs: Sequence[Trial], line: Line, n: int) -> bool:
    """Return whether one of `n` ranks may compute at a line for long enough to be sampled. The fit
    counts too, because a few samples can make it so steep that only a timing can give a figure.
    """
    fitted = fit_largest(rank_seconds(runs, line), n, is_measured=True)
    return max(fitted.at(n), predict_rank_s(runs, line, n)) > SAMPLE_INTERVAL_S


def _shows_a_line(run: Trial) -> bool:
    return any(each.all_ranks_s > NOTABLE_S for each in run.busiest_ranks)


def _ranks_to_time(wanted: Sequence[tuple[BusiestRank, int]], n: int, min_s: float) -> list[int]:
    """Return the ranks of a larger job of which one will be the busiest at each line. A rank that
    has computed for less than `min_s` may have been the busiest by chance.
    """
    ranks: set[int] = set()
    for computed, smaller in wanted:
        if not (computed.is_alone or computed.seconds > min_s):
            ranks.update(usual_ranks(n)[:-1])
        elif computed.rank == smaller // 2:
            ranks.add(n // 2)
        else:
            ranks.add(computed.rank + (0 if computed.rank < smaller // 2 else n - smaller))
    return sorted(ranks or usual_ranks(n)[:-1])
