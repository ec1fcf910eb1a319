"""Chooses the engine for a spec: real sockets on this machine or on several hosts, with emulated
ranks, a script or a real library, or virtual time.
"""

from emucoll.errors import AlgorithmError
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.failures import failure_from_exception
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import prepare_directory, save
from emucoll.harness.spec.run import Spec


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec in the world that it names, and return the result. Raises UsageError if the run
    is impossible there; every other failure is described in the result.
    """
    try:
        return _run_in_its_world(spec, progress)
    except AlgorithmError as error:
        return _keep_failure(failure_from_exception(error, spec), spec.out)


def _keep_failure(failed: RunResult, out: str | None) -> RunResult:
    """Save the result of a run that failed before it began, if `out` names a folder; return it."""
    if out is not None:
        with lock_directory(out):
            prepare_directory(out)
            try_save(failed, lambda: save(failed, ranks={}, directory=out))
    return failed


def _run_in_its_world(spec: Spec, progress: Progress) -> RunResult:
    # Only the engine that is needed is imported: that of virtual time takes half a second.
    if spec.script is not None:
        from emucoll.harness.runtime.script.run import run as run_script

        return run_script(spec, progress)
    if spec.library is not None:
        return _run_library(spec, progress)
    if spec.world == "virtual":
        from emucoll.harness.runtime.simulation.run import run as run_simulated

        return run_simulated(spec, progress)
    if spec.launch is not None:
        from emucoll.harness.runtime.launch.run import run as run_on_hosts

        return run_on_hosts(spec, progress)
    from emucoll.harness.runtime.tcp.loopback import run as run_loopback

    return run_loopback(spec, progress)


def _run_library(spec: Spec, progress: Progress) -> RunResult:
    if spec.real == "bootstrap":
        from emucoll.harness.runtime.library.bootstrap.run import run as run_bootstrap

        return run_bootstrap(spec, progress)
    if spec.launch is not None:
        from emucoll.harness.runtime.launch.library_run import run as run_on_hosts

        return run_on_hosts(spec, progress)
    from emucoll.harness.runtime.library.run import run as run_here

    return run_here(spec, progress)
