"""What the trials so far show about each size. This module is pure."""

import math
from collections.abc import Sequence

from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.harness.scaling.estimate.needs import Need, predict
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.trial import Trial, agree_on_lines

MIN_BYTES_PER_RANK = 6 * 1024
"""Less than a rank of the smallest program needs, with its connection to the store."""
ERROR_FACTOR = 2.0
"""The factor by which a prediction may be wrong. A run that needs more is a surprise."""


class Ladder:
    """The runs of whole jobs by size, and the other trials beside them."""

    def __init__(self, question: Question, trials: Sequence[Trial]) -> None:
        """`trials` are in the order in which they were made."""
        self.question, self.trials = question, agree_on_lines(trials)
        by_size: dict[int, Trial] = {}
        for trial in self.trials:
            if trial.kind not in ("small", "sampled"):
                continue
            # A small job that has finished says more than a sampled one of its size that has not,
            # unless that is the target, and the small job is not all that there is.
            is_end_of_target = trial.n == question.target and len(by_size) > 1
            if trial.n not in by_size or trial.is_finished or is_end_of_target:
                by_size[trial.n] = trial
        self.runs = [by_size[n] for n in sorted(by_size)]
        """The runs of whole jobs, by ascending size."""
        self.at_target = by_size.get(question.target)
        starts_s = (trial.start_s for trial in self.trials if trial.kind == "sampled")
        self.start_s = max([question.start_s, *starts_s])
        """The CPU time before a trial's first rank starts. Only a new process shows how long the
        imports of installed packages take, which is several seconds for PyTorch.
        """
        self.timings = [trial for trial in self.trials if trial.kind == "timing"]
        self.formation = next((trial for trial in self.trials if trial.kind == "formation"), None)
        """The run of the target's formation alone, if there was one."""

    @property
    def has_finished_target(self) -> bool:
        """Whether all ranks of the target have returned."""
        return self.at_target is not None and self.at_target.is_finished

    @property
    def failure(self) -> Trial | None:
        """The largest run that has failed. If the target finishes, smaller jobs need not work."""
        failed = [run for run in self.runs if run.ending == "failed"]
        return failed[-1] if failed and not self.has_finished_target else None

    @property
    def stopped(self) -> list[Trial]:
        """The runs whose time or memory was used up."""
        return [run for run in self.runs if run.ending in ("stopped", "out-of-memory")]

    def finished(self, below: float = math.inf) -> list[Trial]:
        """Return the runs that have finished, by ascending size."""
        return [run for run in self.runs if run.is_finished and run.n < below]

    def need(self, n: int) -> Need:
        """Return what the smaller runs predict for a size."""
        known = self.finished(below=n) or self.finished()
        need = predict(known, n) if known else Need()
        size_bytes = max(need.size_bytes, n * MIN_BYTES_PER_RANK)
        return need._replace(cpu_s=self.start_s + need.cpu_s, size_bytes=size_bytes)

    def fits(self, n: int, cpu_s: float) -> bool:
        """Return whether a size is predicted to finish in this time and the other limits."""
        need, question = self.need(n), self.question
        # Only the target is worth the risk of a run that ends just short of finishing.
        max_bytes = question.max_bytes / (1 if n == question.target else ERROR_FACTOR)
        has_room = need.size_bytes <= max_bytes and need.messages <= MAX_MESSAGES
        return has_room and need.cpu_s <= cpu_s

    def is_surprise(self, run: Trial) -> bool:
        """Return whether a run was stopped, although the smaller ones predict that it finishes."""
        need = self.need(run.n)
        if run.ending == "out-of-memory":
            return ERROR_FACTOR * need.size_bytes < run.max_bytes
        return run.ending == "stopped" and ERROR_FACTOR * need.cpu_s < run.cpu_s
