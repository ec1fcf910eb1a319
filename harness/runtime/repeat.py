"""Runs one spec several times, each time in new processes, to show how much its times vary."""

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import Repeat, RunResult
from emucoll.harness.results.storage import save_file
from emucoll.harness.runtime.layer.workspace import private_files
from emucoll.harness.runtime.run import run
from emucoll.harness.spec.launch import reject_attach
from emucoll.harness.spec.run import Spec, is_endpoint

MAX_REPEATS = 1000
"""The most runs of `--repeat`, and of `--warmup`."""


def check_repeats(spec: Spec, repeat: int, warmup: int) -> None:
    """Raise UsageError if `--repeat` or `--warmup` is out of range, or if they ask for several runs
    of a spec that involves processes which emucoll does not start, and so cannot start again.
    """
    for flag, count, least in (("--repeat", repeat, 1), ("--warmup", warmup, 0)):
        if not least <= count <= MAX_REPEATS:
            raise UsageError(f"{flag} is {count}: expected {least} to {MAX_REPEATS}")
    if repeat + warmup == 1:
        return
    if spec.external_ranks or is_endpoint(spec.root):
        raise UsageError(
            "--repeat and --warmup cannot be used with external ranks or with a root that is "
            "already running, because emucoll cannot start those again."
        )
    reject_attach(spec.launch, "--repeat and --warmup")


def run_repeatedly(spec: Spec, repeat: int, warmup: int, progress: Progress) -> RunResult:
    """Run the spec `warmup` times unmeasured, and then `repeat` times. Return the last result with
    the times of all repeats, or the first that fails.
    """
    if repeat + warmup == 1:
        return run(spec, progress)
    # An earlier result in the folder has to outlast all of the runs, not only the first.
    with lock_directory(spec.out, for_several_runs=True), private_files(keeps=True):
        return _run_all(spec, repeat, warmup, progress)


def _run_all(spec: Spec, repeat: int, warmup: int, progress: Progress) -> RunResult:
    repeats = []
    progress.expects_more_runs = True
    for number in range(1 - warmup, repeat + 1):  # the warm-up runs have the numbers up to 0
        progress.note(f"Starting run {number} of {repeat}." if number > 0 else "Warming up.")
        result = run(spec, progress)
        if not result.ok:
            return result
        assert result.total_s is not None
        cpu_s = None if result.library is None else result.library.cpu_s
        formation_s = None if result.formation is None else result.formation.seconds
        repeats.append(Repeat(total_s=result.total_s, formation_s=formation_s, library_cpu_s=cpu_s))
    result.repeats = repeats[warmup:]
    # The last run has saved its result already, but without the repeats.
    file = f"{spec.out}/{RESULT_FILE}"
    if spec.out is not None and not try_save(result, lambda: save_file(to_json(result), file)):
        result.exit_code = USAGE  # an --out that cannot be written is a usage error
    return result
