"""`emucoll run`: starts n ranks over real TCP, forms the ring, runs the AllGather, and verifies
every byte.
"""

import sys
from typing import Any

from msgspec.structs import replace

from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.report.failure import render_failure, render_stacks
from emucoll.harness.results.schema import RunResult
from emucoll.harness.spec.options.option import COUNT, Option
from emucoll.harness.spec.options.run import OUTPUT, RUN_OPTIONS, make_spec
from emucoll.harness.spec.run import Spec

_OPTIONS = {
    **RUN_OPTIONS,
    OUTPUT: [*RUN_OPTIONS[OUTPUT], *LIVE_OPTIONS, VERBOSE],
    "Repeats": [
        Option("--repeat K", "Run K times, and tell the spread [1].", COUNT, default=1),
        Option("--warmup W", "Before that, run W times without counting [0].", COUNT, default=0),
    ],
}


@command(RunResult, _OPTIONS, spec_type=Spec, with_quiet=True)
def run(invocation: Invocation, repeat: int, warmup: int, **options: Any) -> Output:
    """Run ranks for real on this machine, or in virtual time.

    Exit codes: 0 ok, 1 wrong data or a rank raised, 2 usage or refused, 3 it hung or the harness
    failed, 130 interrupted.
    """
    # Virtual time and a real library need no worker processes.
    if options["world"] == "loopback" and options["library"] is None:
        start_fork_server()
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.runtime.answer import render_short_run
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder
    from emucoll.harness.runtime.repeat import check_repeats, run_repeatedly
    from emucoll.harness.runtime.report import render_run
    from emucoll.harness.scaling.history.recorder import HistoryRecorder

    progress = invocation.progress
    spec = make_spec(options)
    # The JSON of a failure has these fields, too.
    invocation.known_fields = {"spec": spec, "seed": spec.seed, "nranks": spec.nranks}
    check_repeats(spec, repeat, warmup)
    if spec.leave is not None:  # a folder for the logs and dumps that a real job would leave
        make_empty_folder(spec.leave, "--leave")
    recorder = HistoryRecorder(spec, progress.note)
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, spec.out) as out:
        result = run_repeatedly(replace(spec, out=out), repeat, warmup, progress)
    restore_out(result, spec.out)
    history_id = recorder.record(result)

    if invocation.wants_summary:
        return Output(result, render_short_run(result, history_id), result.exit_code)
    text, stderr = render_run(result), ""
    # On a terminal the tables show a failure, and only the ranks' stacks are added. If the tables
    # go into a pipe, the user learns of the failure on stderr.
    if result.error is not None and sys.stdout.isatty():
        text += render_stacks(result.error.stacks, indent="# ")
    elif result.error is not None and not invocation.as_json:
        stderr = render_failure(result)
    return Output(result, text, result.exit_code, stderr)
