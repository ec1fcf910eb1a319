"""Makes a profile: the workload measures its costs, and they are ranked and saved."""

from emucoll.harness.results.saving import lock_directory
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.saving import keep_result
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.scaling.profile.workloads import PROFILERS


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
        costs = profiler.measure(progress)
        conclude(result, costs, profiler.name)
        if costs.failure is not None:
            raise costs.failure
        profiler.save()
    return result
