"""`emucoll run`: starts n ranks over real TCP, forms the ring, runs the AllGather, and verifies
every byte.
"""

from typing import Any

from msgspec.structs import replace

from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command, is_on_command_line
from emucoll.harness.cli.forkserver import start_fork_server_for
from emucoll.harness.cli.live_options import LIVE_OPTIONS, allow_watching, restore_out
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.processes import file_protection
from emucoll.harness.spec.options.option import COUNT, Option
from emucoll.harness.spec.options.run import OUTPUT, RUN_OPTIONS, common_groups_first, make_spec
from emucoll.harness.spec.run import Spec

_OPTIONS = {
    **RUN_OPTIONS,
    OUTPUT: [*RUN_OPTIONS[OUTPUT], *LIVE_OPTIONS, VERBOSE],
    "Repeats": [
        Option(
            "--repeat K",
            "Run K times, and report the median and the spread. The tables describe the last run. "
            "Default: 1.",
            COUNT,
            default=1,
        ),
        Option("--warmup W", "First do W runs that are not counted. Default: 0.", COUNT, default=0),
    ],
}
_COMMON_FLAGS = (
    *("-np", "--script", "--until", "--program", "--library", "--plan"),
    *("--world", "--cluster", "--out", "--json", "-v"),
)


@command(
    RunResult, common_groups_first(_OPTIONS), spec_type=Spec, with_quiet=True, common=_COMMON_FLAGS
)
def run(invocation: Invocation, repeat: int, warmup: int, **options: Any) -> Output:
    """Run an initialization on many ranks, and measure it.

    By default, the ranks form a ring over real sockets on this machine, run an AllGather, and
    verify every byte. You can instead run the whole initialization of a release with --plan, your
    torchrun script with --script, a Python function with --program, or a real NCCL with --library.

        # Emulate the initialization of NCCL 2.27.7.
        emucoll run -np 256 --plan nccl-2.27.7
        # Simulate 4,096 ranks on a cluster, in virtual time.
        emucoll run -np 4096 --world virtual --cluster h100-roce-16k

    The exit code is 1 if a rank received wrong data or raised an exception. It is 2 if the run does
    not fit this machine. It is 3 if the deadline passed or one of emucoll's processes was lost. It
    is 4 if emucoll cannot decide whether your code is correct.

    For a guide, see docs/guides/first-steps.md.
    """
    start_fork_server_for(options)
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.runtime.artifacts.folder import make_empty_folder
    from emucoll.harness.runtime.repeat import check_repeats, run_repeatedly
    from emucoll.harness.runtime.report.build import build_report
    from emucoll.harness.runtime.tcp.driver_choice import is_faster_in_python
    from emucoll.harness.scaling.history.recorder import HistoryRecorder

    progress = invocation.progress
    if (protection := file_protection.protection) is not None:
        protection.keeps_changes = not options["private_files"]
    spec = make_spec(options)
    # The JSON of a failure has these fields, too.
    invocation.known_fields = {"spec": spec, "seed": spec.seed, "nranks": spec.nranks}
    check_repeats(spec, repeat, warmup)
    if not is_on_command_line("driver") and is_faster_in_python(spec, repeat + warmup):
        spec = replace(spec, skips_engine=True)
    if spec.leave is not None:  # a folder for the logs and dumps that a real job would leave
        make_empty_folder(spec.leave, "--leave")
    recorder = HistoryRecorder(spec, progress.note)
    # With --live and no --out, `out` is a temporary folder, which the result must not name.
    with allow_watching(invocation, spec.out) as out:
        result = run_repeatedly(replace(spec, out=out), repeat, warmup, progress)
    restore_out(result, spec.out)
    history_id = recorder.record(result)
    report = build_report(result, history_id=history_id)
    return Output(result, report, result.exit_code, invocation.failure_for_stderr(result))
