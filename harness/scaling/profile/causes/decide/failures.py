"""Decides why the job would fail, from the runs that have failed and the keys that ranks have
overwritten.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import WRONG
from emucoll.harness.results.schema import JobFailure, RunError, RunWarning
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import (
    describe_failure,
    failed_run,
    is_timeout_or_limit,
)
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.estimate.wording import describe_run
from emucoll.harness.scaling.profile.causes.measure.overwrites import KeyJudge
from emucoll.harness.scaling.profile.causes.measure.small_jobs import SmallJobs
from emucoll.harness.scaling.profile.simulate import SimulationFailed

_CONSEQUENCES = (ErrorCode.HANG, ErrorCode.WRONG_RING)
"""How a run fails far from the line at which a rank's value was lost."""


class Failures:
    """Why the job of one profile would fail."""

    def __init__(
        self, small: SmallJobs, runs: Sequence[Trial], uneven: Trial | None, entry: Line
    ) -> None:
        """`runs` are those of the ladder. A failure of the `uneven` run is not the job's."""
        self._spec = spec = small.spec
        self.fails: list[JobFailure] = []
        self.warnings: list[RunWarning] = []
        self.fatal = small.failure
        """The failure that gives the profile its exit code."""
        if runs[-1].n < spec.target or not runs[-1].is_finished:  # else smaller ones need not work
            self._note_largest_failure(runs)
        self._judge_keys(small, [*runs, *filter(None, [uneven])], entry)

    def _note_largest_failure(self, runs: Sequence[Trial]) -> None:
        failed = [run for run in runs if run.ending == "failed"]
        if failed and (error := failed[-1].error) is not None:
            self.fails.append(self._job_failure(describe_run(failed[-1])))
            # A timeout or a limit depends on the cluster's model, so it gives no exit code.
            if self.fatal is None and not is_timeout_or_limit(error):
                spec = self._spec.question().run_of(failed[-1].n)
                self.fatal = SimulationFailed.with_error(spec, error, failed[-1].exit_code)
        elif self.fatal is not None:
            self.fails.append(self._job_failure(failed_run(self.fatal.n, self.fatal.plain_error)))

    def _job_failure(self, run: SizeRun) -> JobFailure:
        is_target = run.n == self._spec.target
        size = "" if is_target else f"It fails with {run.n:,} ranks already. "
        return JobFailure(what=f"{size}{run.reason}", location=run.location)

    def _judge_keys(self, small: SmallJobs, runs: Sequence[Trial], entry: Line) -> None:
        """Report the largest size at which ranks have overwritten a key that was not theirs."""
        judge = KeyJudge(small.key_habits, entry, is_program=not self._spec.workload.forms_ring)
        by_size = defaultdict(list, small.collisions)
        for run in runs:
            by_size[run.n] = [*by_size[run.n], *run.collisions]
        overwrites: dict[int, RunError] = {}
        for n, collisions in by_size.items():
            if (error := judge.find_overwrite(collisions)) is not None:
                overwrites[n] = error
        if overwrites:
            self._note_overwrites(overwrites)
        else:
            self.warnings += judge.warn_of_undecided(chain(*by_size.values()))

    def _note_overwrites(self, overwrites: dict[int, RunError]) -> None:
        """Put an overwritten key first, and in place of a failure that is its usual consequence."""
        failure = self.fatal
        if failure and failure.n in overwrites and failure.plain_error.code in _CONSEQUENCES:
            error = overwrites[failure.n]
            consequence = describe_failure(failure.plain_error)
            error = replace(error, cause=f"{error.cause} The run then failed. {consequence}")
            spec = self._spec.virtual_run_spec(failure.n)
            self.fatal = SimulationFailed.with_error(spec, error, WRONG)
            self.fails.clear()
        largest = max(overwrites)
        self.fails.insert(0, self._job_failure(failed_run(largest, overwrites[largest])))
