"""`emucoll validate`: compares the model's predictions with runs that it was not fitted to."""

from typing import Any

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE
from emucoll.harness.scaling.validate_schema import ValidateResult, ValidateSpec
from emucoll.harness.spec.options.option import COUNT, NAMES, Option
from emucoll.loading import look_in_working_folder

_OPTIONS = [
    Option(
        "--published",
        "Compare the predictions with published times of real jobs, instead of running ranks. This "
        "takes a few minutes.",
    ),
    Option(
        "--regime R,…",
        "Conditions of the runs. In `emulation`, thousands of ranks keep this machine's cores "
        "busy. In `latency-bound`, up to 128 ranks exchange delayed messages, so latency dominates "
        "as on a cluster. Projections use the result of `latency-bound`. Default: both.",
        NAMES,
    ),
    Option(
        "--formation F,…",
        "Formations to check. Without this option and --allgather, all built-in algorithms are "
        "checked.",
        NAMES,
    ),
    Option("--allgather A,…", "AllGathers to check.", NAMES),
    Option("--repeat K", "Do each run K times. Default: 5.", COUNT),
    Option(
        "--calibration NAME|FILE",
        "Use the costs that an earlier `emucoll calibrate` measured on this machine. By default, "
        "the costs are measured again between the runs.",
        rare=True,
    ),
    Option("--out FILE", "Save the result in this file, for `emucoll project --validation FILE`."),
]


@command(ValidateResult, _OPTIONS, spec_type=ValidateSpec, with_quiet=True)
def validate(invocation: Invocation, **options: Any) -> Output:
    r"""Compare emucoll's predictions with measured times.

    The command measures the basic costs of this machine, and uses them to predict the times of
    other runs. It then does those runs and reports the error of each prediction. Checking all
    built-in algorithms takes about 35 minutes on 2 cores, and the machine should be otherwise idle.

    You can validate your own formation, and give the file to `emucoll project --validation`:

        emucoll validate --regime latency-bound --formation mine:Tree \
            --out mine.json

    The size of the errors does not affect the exit code. The exit code is 3 if a run failed, and 4
    if the machine was too busy for reliable measurements.

    For details, see docs/topics/projections.md.
    """
    if not options["published"]:  # --published runs nothing, so it needs no workers
        start_fork_server()
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.results.codec import to_json
    from emucoll.harness.results.saving import try_save
    from emucoll.harness.results.storage import check_file_writable, save_file
    from emucoll.harness.scaling.validate.report import build_report
    from emucoll.harness.scaling.validate.run import validate as validate_model

    look_in_working_folder()  # lets the user's own module:name be imported from there
    spec = ValidateSpec(**options)
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    if out := spec.out:  # an empty one is refused with the other options
        check_file_writable(out)
    result = validate_model(spec, invocation.progress)
    exit_code = OK
    if out is not None and not try_save(result, lambda: save_file(to_json(result), out)):
        exit_code = USAGE
    if result.decided is False:  # too busy a machine; it is None with --published
        exit_code = UNDECIDED
    return Output(result, build_report(result), exit_code)
