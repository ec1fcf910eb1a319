"""`emucoll profile`: finds what will dominate at a large size by running sizes that fit this
machine.
"""

import contextlib
import sys
from typing import Any

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE
from emucoll.harness.results.failures import interrupted_result
from emucoll.harness.results.schema import RunFailed, RunResult
from emucoll.harness.scaling.profile.options import PROFILE_OPTIONS, make_profile_spec
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.options.option import Option
from emucoll.harness.spec.options.run import OUTPUT
from emucoll.harness.spec.workloads import workload_type

_OPTIONS = {
    **PROFILE_OPTIONS,
    OUTPUT: [
        Option("--out DIR", "Save the result, an HTML report and flame graphs in this directory."),
        *LIVE_OPTIONS,
        VERBOSE,
    ],
}


@command(ProfileResult, _OPTIONS, spec_type=ProfileSpec, with_quiet=True)
def profile(invocation: Invocation, **options: Any) -> Output:
    """Find the bottleneck of a large job from small runs.

    The command runs the sizes of -np on this machine, measures how each cost grows, and simulates
    the size of --target. It then names the phase that will take the most time. With --program, it
    names a line of your code. With --script, it names the line of your script or of a framework
    that will take the most time or memory. With --library, it names a C++ function of NCCL, and
    extrapolates the CPU time of a rank instead of simulating.

        emucoll profile --plan nccl-2.22.3 -np 128..2048 --target 98304
        emucoll profile --plan pytorch-2.15 --groups megatron-0.19:tp=8,pp=16
        emucoll profile --script train.py --until train_step -- --config large.toml
        emucoll profile --program mine:main -np 8..128 --target 98304

    The exit code is 1 if a rank failed, and 3 if a run failed for another reason. It is 4 if the
    measurements do not identify a bottleneck. A failure that is only projected leaves it at 0, so
    use `emucoll check` to gate a change.

    For a guide, see docs/guides/find-a-bottleneck.md.
    """
    workload = workload_type(options)
    if workload.uses_workers:
        start_fork_server()
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.cli.html_report.build import write_report
    from emucoll.harness.results.saving import is_saved, try_save
    from emucoll.harness.results.storage import latest_directory
    from emucoll.harness.scaling.profile.report import build_report
    from emucoll.harness.scaling.profile.run import profile as run_profile

    result = ProfileResult(ok=False)  # filled in step by step, so that a failure leaves a part

    def report_partial_result(failed: RunResult) -> Output:
        """Print and save what was measured before the failure."""
        result.error = failed.error
        restore_out(result, options["out"])
        if not result.figures:
            return Output(result, "", failed.exit_code)
        if options["out"] is not None:
            with contextlib.suppress(UsageError):
                write_report(latest_directory(options["out"]))
        # The failure is on stderr already, which a terminal shows together with stdout.
        report = replace(build_report(result), explains_error=sys.stdout.isatty())
        return Output(result, report, failed.exit_code)

    def show_progress(stage: str, share: float) -> None:
        invocation.progress.step("profile", share, stage, time_left_s=None)

    invocation.on_failure = report_partial_result
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, options["out"]) as out:
        spec = make_profile_spec(options | {"out": out})
        try:
            run_profile(spec, show_progress, result)
        except KeyboardInterrupt:
            if not result.figures:  # nothing is measured yet, so there is no part to report
                raise
            raise RunFailed(interrupted_result("interrupted")) from None
        if out is not None and is_saved(result):
            try_save(result, lambda: write_report(out))
    restore_out(result, options["out"])
    # A failure here is either that the measurements allow no verdict, or that a file is not saved.
    failure_code = UNDECIDED if is_saved(result) else USAGE
    exit_code = OK if result.ok else failure_code
    return Output(result, build_report(result), exit_code)
