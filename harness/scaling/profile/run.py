"""Makes a profile: the workload measures its costs, and they are ranked and saved."""

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.failures import failure_from_exception
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.runtime.layer.workspace import private_files
from emucoll.harness.runtime.run import run
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import failed_run
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.saving import keep_result
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.scaling.profile.workloads import PROFILERS
from emucoll.harness.spec.run import Spec


def profile(
    spec: ProfileSpec,
    progress: Progress = lambda *_: None,
    result: ProfileResult | None = None,
) -> ProfileResult:
    """Make the profile that `spec` asks for.

    `progress` is called with each stage and the share that is done. The result is kept in
    `spec.out` and in `result`. Both also hold what was measured before a failure, and the reason of
    the failure. Raises UsageError, HarnessError, RunFailed.
    """
    result = ProfileResult(ok=False) if result is None else result
    result.spec, result.seed = spec, spec.seed
    profiler = PROFILERS[spec.workload](result)
    profiler.prepare(progress)
    with lock_directory(spec.out), keep_result(result, spec.out):
        with private_files() as files:
            costs = profiler.measure(progress)
            is_wanted = spec.chooses_sizes and spec.explains and not result.other_runs
            if is_wanted and costs.failure is None:
                result.other_runs = [_try(run, progress) for run in profiler.uneven_runs()]
        result.warnings = [*files.warnings, *result.warnings]
        conclude(result, costs, profiler.name)
        if costs.failure is not None:
            raise costs.failure
        profiler.save()
    return result


class _Muted(Silent):
    """Hides what the ranks print, as the other runs of a profile do."""

    def show_output(self, line: str) -> None:
        pass


def _try(spec: Spec, progress: Progress) -> SizeRun:
    """Return whether a run works. Some code rightly refuses such a size, so that is no error."""
    progress(f"trying {spec.nranks:,} ranks", 0.99)
    try:
        result = run(spec, _Muted())
    except UsageError as error:
        result = failure_from_exception(error, spec)
    if result.exit_code == INTERRUPTED:
        raise KeyboardInterrupt
    if result.error is None:
        return SizeRun(n=spec.nranks, outcome="finished")
    return failed_run(spec.nranks, result.error)
