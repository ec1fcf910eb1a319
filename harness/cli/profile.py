"""`emucoll profile`: finds what will dominate at a large size by running sizes that fit this
machine.
"""

import contextlib
from typing import Any

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.exit_codes import INTERRUPTED, UNDECIDED, USAGE
from emucoll.harness.results.schema import RunFailed, RunResult, failure_result
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import STEPS, ProfileSpec
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.option import COUNT, COUNTS, SIZE, TIME, Option
from emucoll.harness.spec.options.run import OUTPUT, RUN_OPTIONS, SEVERAL_HOSTS, options_of_run
from emucoll.loading import look_in_working_folder

_OPTIONS = {
    "Sizes": [
        Option(
            "-np, --nranks N,…",
            "Numbers of ranks to run here; it takes five to tell n from n².",
            COUNTS,
            dest="n",
            required=True,
        ),
        Option("--target N", "Number of ranks that the profile is about.", COUNT, required=True),
        Option("--cluster NAME|FILE", "Cluster on which the target is simulated [h100-roce-98k]."),
    ],
    "Algorithm": [
        *options_of_run("formation", "allgather"),
        Option("--record-bytes B", "Bytes that each rank contributes [28].", SIZE),
        Option("--steps S", f"Most steps of each AllGather in the runs here [{STEPS}].", COUNT),
        *options_of_run("plan", "channels", "seed"),
    ],
    "Servers": [
        Option(
            "--root builtin|libnccl[:PATH]",
            "Root server in the runs here: emucoll's own, or the root thread of a real libnccl "
            "[builtin].",
        ),
        Option("--roots R", "Number of roots [one per 128 ranks].", COUNT),
        Option(
            "--store builtin|torch",
            "Store server in the runs here: emucoll's own, or PyTorch's [builtin].",
        ),
    ],
    "Measurement": [
        Option("--repeat K", "How often each size is run [3].", COUNT),
        Option(
            "--sample/--no-sample",
            "Run each size once more, and sample which functions use the CPU [yes].",
        ),
        *options_of_run("driver"),
        Option("--deadline T", "End a run after this time [600s].", TIME, dest="deadline_s"),
    ],
    SEVERAL_HOSTS: RUN_OPTIONS[SEVERAL_HOSTS],
    OUTPUT: [
        Option("--out DIR", "Keep the result and a report in this directory [not kept]."),
        *LIVE_OPTIONS,
        VERBOSE,
    ],
}


@command(ProfileResult, _OPTIONS, spec_type=ProfileSpec, with_quiet=True)
def profile(invocation: Invocation, **options: Any) -> Output:
    """Find out what will dominate at a target size: run smaller sizes here, see how their cost
    grows, and simulate the target.

    Exit codes: 0 ok, 1 a run's rank failed, 2 usage, 3 a run failed, 4 there is no verdict.
    """
    start_fork_server()
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.cli.html_report.build import write_report
    from emucoll.harness.results.saving import is_saved, try_save
    from emucoll.harness.scaling.profile.report import render_profile, render_short_profile
    from emucoll.harness.scaling.profile.run import profile as run_profile

    look_in_working_folder()  # lets the user's own module:name be imported from there
    result = ProfileResult(ok=False)  # filled in step by step, so that a failure leaves a part

    def report_partial_result(failed: RunResult) -> Output:
        """Print and save what was measured before the failure."""
        result.error = failed.error
        restore_out(result, options["out"])
        has_measurements = bool(result.figures)
        if has_measurements and result.spec is not None and result.spec.out is not None:
            with contextlib.suppress(UsageError):
                write_report(result.spec.out)
        return Output(result, render_profile(result) if has_measurements else "", failed.exit_code)

    def show_progress(stage: str, share: float) -> None:
        invocation.progress.step("profile", share, stage, time_left_s=None)

    invocation.on_failure = report_partial_result
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, options["out"]) as out:
        launch = pop_launch(options)
        spec = replace(ProfileSpec(**options), out=out, launch=launch)
        try:
            run_profile(spec, show_progress, result)
        except KeyboardInterrupt:
            if not result.figures:  # nothing is measured yet, so there is no part to report
                raise
            raise RunFailed(failure_result("interrupted", exit_code=INTERRUPTED)) from None
        if out is not None and is_saved(result):
            try_save(result, lambda: write_report(out))
    restore_out(result, options["out"])
    render = render_short_profile if invocation.wants_summary else render_profile
    if result.ok:
        return Output(result, render(result))
    # Either the measurements allow no verdict, or --out could not be written.
    return Output(result, render(result), UNDECIDED if is_saved(result) else USAGE)
