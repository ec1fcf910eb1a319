"""Climbs through fractions of the target, up to the largest job that fits.

Each run predicts the next. None is begun that is predicted not to finish, and none is stopped
before its time is used up.
"""

from collections.abc import Callable
from typing import Any, TypeAlias

from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.guard import MAX_CPU_S, memory_limit_bytes
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.measure.observation import (
    Observation,
    Status,
    agree_on_lines,
)
from emucoll.harness.scaling.profile.causes.measure.prediction import Need, predict
from emucoll.harness.scaling.profile.causes.measure.sampled.process import START_S, SampledRun
from emucoll.harness.scaling.profile.spec import BUDGET_S, LONG_BUDGET_S, ProfileSpec
from emucoll.loading import users_modules

Report: TypeAlias = Callable[[str, float], None]
"""Gets what is being done, and the share of that stage which is over."""
MIN_BYTES_PER_RANK = 6 * 1024
"""Less than a rank of the smallest program needs, with its connection to the store."""
LARGE_UNEVEN_SIZE = 1501
"""It leaves a remainder in the code that only jobs above the usual thresholds run."""
_UNEVEN_S = 10.0
"""The most CPU time for that size, which only tests whether the code works."""
_ERROR_FACTOR = 2.0
"""The factor by which a prediction may be wrong. A run that needs more is a surprise."""
_MAX_STEP, _QUICK_S = 16, 1.0
"""The most that one run predicts ahead, and the CPU time up to which it takes such a step."""


def fractions_of(largest: int, ranks_per_host: int) -> list[int]:
    """Return a size, its half and so on. Once these are no whole hosts, powers of two follow."""
    sizes = [largest]
    while (n := sizes[-1]) > 2:
        sizes.append(n // 2 if n % (2 * ranks_per_host) == 0 else 1 << (n // 2).bit_length() - 1)
    return sizes


def observe_sampled(
    spec: ProfileSpec, n: int, max_cpu_s: float, report: Callable[[float, Status], None], **how: Any
) -> Observation:
    """Return what a run shows within its time. `how` has further arguments of SampledRun."""

    def should_go_on(cpu_s: float, status: Status) -> bool:
        report(cpu_s, status)
        return cpu_s <= max_cpu_s

    with SampledRun(spec, n, max_cpu_s, **how) as run:
        return run.wait(should_go_on)


class Ladder:
    """The runs of one profile from which times are read."""

    def __init__(
        self, spec: ProfileSpec, small: list[Observation], ranks_per_host: int, report: Report
    ) -> None:
        self._spec, self._report = spec, report
        self.budget_s = spec.budget_s or (LONG_BUDGET_S if spec.runs_target else BUDGET_S)
        # The target has the budget for itself. If it does not fit, larger steps would add little.
        self._steps_s = self.budget_s / 3
        if spec.runs_target:
            self._steps_s = min(self.budget_s, max(BUDGET_S, self.budget_s / 5))
        self._left_s = self._steps_s
        self.sizes = fractions_of(min(spec.max_np or spec.target, spec.target), ranks_per_host)
        """The sizes that may be run, the largest first."""
        self._runs = {run.n: run for run in small}
        self._tried: set[int] = set()
        names = (spec.program, spec.formation, spec.allgather)
        shared = users_modules((name.partition(":")[0] for name in names if name), are_copied=False)
        self.start_s = START_S + sum(modules.import_s for modules in shared)
        """The CPU time of a run's process before its first rank starts."""
        self.large_uneven: Observation | None = None

    @property
    def runs(self) -> list[Observation]:
        """All runs, by ascending size."""
        return [self._runs[n] for n in sorted(self._runs)]

    @property
    def at_target(self) -> Observation | None:
        """The run of the target, if there was one."""
        return self._runs.get(self._spec.target)

    def finished(self, below: float = float("inf")) -> list[Observation]:
        """Return the runs that have finished, by ascending size."""
        return [run for run in self.runs if run.is_finished and run.n < below]

    def need(self, n: int) -> Need:
        """Return what the smaller runs predict for a size."""
        need = predict(self.finished(below=n) or self.finished(), n)
        size_bytes = max(need.size_bytes, n * MIN_BYTES_PER_RANK)
        return need._replace(cpu_s=self.start_s + need.cpu_s, size_bytes=size_bytes)

    def fits(self, n: int, cpu_s: float) -> bool:
        """Return whether a size is predicted to finish in this time and the other limits."""
        need = self.need(n)
        # Only the target is worth the risk of a run that ends just short of finishing.
        max_bytes = memory_limit_bytes() / (1 if n == self._spec.target else _ERROR_FACTOR)
        has_room = need.size_bytes <= max_bytes and need.messages <= MAX_MESSAGES
        return has_room and need.cpu_s <= cpu_s

    def is_surprise(self, run: Observation) -> bool:
        """Return whether a run was stopped, although the smaller ones predict that it finishes."""
        need = self.need(run.n)
        if run.ending == "out-of-memory":
            return _ERROR_FACTOR * need.size_bytes < run.max_bytes
        return run.ending == "stopped" and _ERROR_FACTOR * need.cpu_s < run.cpu_s

    def climb(self, has_failed: bool) -> None:
        """Make the runs. `has_failed` is true if a small job has."""
        spec = self._spec
        for n in () if spec.chooses_sizes else sorted(set(spec.n) - self._runs.keys()):
            if not self._run(n, MAX_CPU_S).is_finished:
                return
        while not has_failed and not self._may_go_to_target() and (step := self._next_size()):
            has_failed = self._take_step(step).ending == "failed"
        # The code need not work at a smaller size, so a failure there does not end the climb.
        if spec.runs_target and self.fits(spec.target, self.budget_s) and not self._has_stopped():
            has_failed = self._run(spec.target, self.budget_s).ending == "failed"
        while not has_failed and (step := self._next_size() or self._missing_size()):
            has_failed = self._take_step(step).ending == "failed"

    def _has_stopped(self) -> bool:
        return any(run.ending in ("stopped", "out-of-memory") for run in self.runs)

    def _may_go_to_target(self) -> bool:
        """Return whether the target is clearly affordable, and near enough to be sure of that."""
        target, largest = self._spec.target, self.finished()[-1]
        is_near = (_MAX_STEP if largest.kind == "sampled" else 4) * largest.n >= target
        return (
            self._spec.runs_target and is_near and self.fits(target, self.budget_s / _ERROR_FACTOR)
        )

    def _next_size(self) -> int | None:
        """Return the next larger size. The more it costs, the smaller is the step."""
        largest = self.finished()[-1]
        ceiling = min((run.n for run in self.runs if not run.is_finished), default=float("inf"))
        if self._spec.runs_target:
            ceiling = min(ceiling, self._spec.target)
        larger = [n for n in self.sizes if largest.n < n < ceiling]
        # A long step ends at the size that is near enough to predict the largest.
        longest = min(_MAX_STEP * largest.n, self.sizes[0] / _MAX_STEP)
        for n in larger:
            is_quick = n <= longest and self.fits(n, min(self._left_s, self.start_s + _QUICK_S))
            if is_quick or (n <= 4 * largest.n and self.fits(n, self._left_s / 4)):
                return n
        return larger[-1] if larger and self.fits(larger[-1], self._left_s) else None

    def _missing_size(self) -> int | None:
        """Return a size that the fits still need, which read only the largest runs."""
        runs = self.finished()
        largest = runs[-1]
        if largest.kind == "small":  # no run has shown the computation yet
            return None if largest.n in self._tried else largest.n
        if largest.n == self._spec.target or not largest.causes:
            return None
        wanted = [n for n in self.sizes if n < largest.n][: MIN_POINTS - 1]
        having = [run.n for run in runs if run.seconds_of(largest.causes[0].cause)]
        if len(having) < MIN_POINTS:  # only the largest jobs have the main cost
            below = max((run.n for run in runs if run.n < having[0]), default=0)
            wanted = [n for n in (*wanted, 3 * largest.n // 4, 7 * largest.n // 8) if n > below]
        untried = (n for n in wanted if n not in self._tried)
        return next((n for n in untried if self.fits(n, self._left_s)), None)

    def _take_step(self, n: int) -> Observation:
        """Run a size below the target. If it is a surprise, time is left for a smaller one."""
        run = self._run(n, max(self._left_s / 2, _ERROR_FACTOR * self.need(n).cpu_s))
        self._left_s -= run.cpu_s
        return run

    def _run(self, n: int, max_cpu_s: float) -> Observation:
        need, is_target = self.need(n), n == self._spec.target and self._spec.runs_target

        def report(cpu_s: float, status: Status) -> None:
            stage = ": ".join(filter(None, [f"simulating {n:,} ranks", status.places]))
            if is_target:  # the share keeps rising if the run takes longer than was predicted
                self._report(stage, 1 - 0.8 * 0.25 ** (cpu_s / need.cpu_s))
            else:
                share = (self._steps_s - self._left_s + cpu_s) / self._steps_s
                self._report(stage, (0.2 if self._spec.runs_target else 1) * min(1.0, share))

        run = observe_sampled(self._spec, n, max_cpu_s, report)
        self._tried.add(n)
        if n not in self._runs or run.is_finished or (is_target and len(self._runs) > 1):
            self._runs[n] = run
            self._runs = {each.n: each for each in agree_on_lines(self.runs)}
        return run

    def run_large_uneven_size(self) -> None:
        """Run that size if a larger one has finished, and if it is quick."""
        n = LARGE_UNEVEN_SIZE
        larger = [run for run in self.finished() if run.n > n]
        if larger and larger[0].running_s * n / larger[0].n < _UNEVEN_S / _ERROR_FACTOR:
            self.large_uneven = observe_sampled(
                self._spec,
                n,
                _UNEVEN_S,
                lambda *_: self._report(f"simulating {n:,} ranks", 1.0),
            )
