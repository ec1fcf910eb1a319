"""Makes the trials of an estimate, one after another."""

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from emucoll.harness.scaling.estimate.child.process import OnStatus, run_trial
from emucoll.harness.scaling.estimate.conclude import Estimate, conclude
from emucoll.harness.scaling.estimate.ladder import Ladder
from emucoll.harness.scaling.estimate.next_trial import next_trial, time_for_steps_s
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.trial import Request, Status, Trial
from emucoll.harness.scaling.estimate.wording import describe_request

Runner: TypeAlias = Callable[[Question, Request, OnStatus], Trial]
"""Makes a trial. The product starts a process for that, and tests declare what it would show."""
Report: TypeAlias = Callable[[str, float], None]
"""Gets what is being done, and the share of the estimate that is over."""
_SHARE_ON_TIME = 0.8
"""The share of its progress that a trial has made when it was predicted to end."""


def estimate(
    question: Question,
    report: Report = lambda *_: None,
    trials: list[Trial] | None = None,
    run: Runner = run_trial,
) -> Estimate:
    """Return the answer to a question. The list `trials` may have earlier ones, and gets each new
    one, so that the caller keeps them after Ctrl-C. Raises HarnessError and UsageError.
    """
    trials = [] if trials is None else trials
    while (request := next_trial(question, trials)) is not None:
        progress = _Progress(Ladder(question, trials), request)
        trials.append(run(question, request, partial(progress.show, report)))
    return conclude(question, trials)


class _Progress:
    """Estimates how much of the CPU time of all trials is over during one of them."""

    def __init__(self, ladder: Ladder, request: Request) -> None:
        question, self._request = ladder.question, request
        self._spent_s = sum(trial.cpu_s for trial in ladder.trials)
        self._expected_s = min(ladder.need(request.n).cpu_s, request.max_cpu_s / 2)
        self._later_s = 0.0
        if request.n < question.target or request.timing is not None:
            self._later_s = time_for_steps_s(question)
            if question.runs_target and ladder.fits(question.target, question.budget_s):
                self._later_s = max(self._later_s, ladder.need(question.target).cpu_s)

    def show(self, report: Report, cpu_s: float, status: Status) -> None:
        expected_s, late_s = self._expected_s, max(0.0, cpu_s - self._expected_s)
        # The share keeps rising in a trial that is late, up to the time at which that is stopped.
        done = _SHARE_ON_TIME * min(1.0, cpu_s / expected_s)
        done += (1 - _SHARE_ON_TIME) * min(1.0, late_s / (self._request.max_cpu_s - expected_s))
        whole_s = self._spent_s + expected_s + self._later_s
        stage = ": ".join(filter(None, [describe_request(self._request), status.places]))
        report(stage, (self._spent_s + done * expected_s) / whole_s)
