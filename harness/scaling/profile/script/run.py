"""Makes the profile of a script, and saves it."""

from msgspec.structs import replace

from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunFailed
from emucoll.harness.scaling.profile.saving import keep_result
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.script.findings import analyse
from emucoll.harness.scaling.profile.script.measure import Measurements
from emucoll.harness.scaling.profile.script.spec import check_script_profile
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.script import installed_torch


def profile_script(spec: ProfileSpec, progress: Progress, result: ProfileResult) -> None:
    """Fill `result` with the profile of `spec.script`. After a failure or an interruption, it has
    what the other sizes show. Raises UsageError, RunFailed.
    """
    check_script_profile(spec)
    cluster = find_cluster(spec.cluster, spec.target)
    installed_torch()  # so that an impossible profile leaves an earlier result alone
    with lock_directory(spec.out), keep_result(result, spec.out):
        result.environment, result.cluster = read_environment("virtual"), cluster.profile.text
        measurements = Measurements(spec)
        try:
            measurements.run_all(progress)
        except BaseException:
            _report(result, spec, measurements)
            result.ok = False
            raise
        _report(result, spec, measurements)
        if (failure := measurements.decisive_failure) is not None:
            result.ok = False
            raise RunFailed(failure)


def _report(result: ProfileResult, spec: ProfileSpec, measurements: Measurements) -> None:
    if runs := measurements.runs:
        result.spec = spec = replace(spec, n=tuple(sorted({run.n for run in runs})))
        result.warnings = measurements.warnings()
        analyse(result, runs, spec, find_cluster(spec.cluster, spec.target))
