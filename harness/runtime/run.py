"""Runs a spec with its workload's engine: on this machine, on several hosts or in virtual time."""

from collections.abc import Callable
from pkgutil import resolve_name

from msgspec.structs import replace

from emucoll.errors import AlgorithmError, OverLimit
from emucoll.guard import memory_limit_bytes
from emucoll.harness.formatting import format_size
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.failures import failure_from_exception, is_over_limit
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import prepare_directory, save
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import users_modules


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec in the world that it names, and return the result. Raises UsageError if the run
    is impossible there; every other failure is described in the result.
    """
    try:
        return _explain_copies(spec, _choose_engine(spec)(spec, progress))
    except (AlgorithmError, OverLimit) as error:
        return keep_result(_explain_copies(spec, failure_from_exception(error, spec)), spec.out)


def _explain_copies(spec: Spec, result: RunResult) -> RunResult:
    """Say so if the ranks' copies of the user's modules explain most of a lack of memory."""
    if result.error is None or not is_over_limit(result):
        return result
    for modules in users_modules(workload_of(spec).user_modules, are_copied=True):
        if 2 * modules.copy_bytes * spec.nranks > memory_limit_bytes():
            size, reason = format_size(modules.copy_bytes), modules.copied_because
            what = (
                f"{result.error.what}. Each rank needs {size} for its own copy of your modules, "
                f"because of {reason}"
            )
            result.error = replace(result.error, what=what, copied_because=reason)
    return result


def keep_result(result: RunResult, out: str | None) -> RunResult:
    """Save the result of a run that has no other files, if `out` names a folder; return it."""
    if out is not None:
        with lock_directory(out):
            prepare_directory(out)
            try_save(result, lambda: save(result, ranks={}, directory=out))
    return result


def _choose_engine(spec: Spec) -> Callable[[Spec, Progress], RunResult]:
    runner = runner_of(spec)
    name = runner.run
    if spec.world == "virtual":
        name = runner.run_in_virtual_time or name
    elif spec.launch is not None:
        name = runner.run_on_hosts or name
    engine: Callable[[Spec, Progress], RunResult] = resolve_name(name)
    return engine
