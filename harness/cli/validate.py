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
        "--regime R,…",
        "Regimes to check: emulation, in which ranks share these cores, and latency-bound, in "
        "which messages are late [both].",
        NAMES,
    ),
    Option("--formation F,…", "Formations to check [all].", NAMES),
    Option("--allgather A,…", "AllGathers to check [all].", NAMES),
    Option("--repeat K", "How often everything is run [5].", COUNT),
    Option(
        "--calibration NAME|FILE",
        "Costs that emucoll calibrate has measured before [measured in turns with the runs].",
    ),
    Option("--published", "Run nothing, and compare the model with published measurements."),
    Option("--out FILE", "File to keep the result in [not kept]."),
]


@command(ValidateResult, _OPTIONS, spec_type=ValidateSpec, with_quiet=True)
def validate(invocation: Invocation, **options: Any) -> Output:
    """Check the model: calibrate this machine with few ranks, run more of them, and compare the
    predicted with the measured times.

    Exit codes: 0 ok, 2 usage, 3 a run failed, 4 the machine was too busy to tell.
    """
    if not options["published"]:  # --published runs nothing, so it needs no workers
        start_fork_server()
    # Imported after the fork, so that workers do not inherit these modules.
    from emucoll.harness.results.codec import to_json
    from emucoll.harness.results.saving import try_save
    from emucoll.harness.results.storage import check_file_writable, save_file
    from emucoll.harness.scaling.validate.report import render_validate
    from emucoll.harness.scaling.validate.run import validate as validate_model

    look_in_working_folder()  # lets the user's own module:name be imported from there
    spec = ValidateSpec(**options)
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    if (out := spec.out) is not None:
        check_file_writable(out)
    result = validate_model(spec, invocation.progress)
    exit_code = OK
    if out is not None and not try_save(result, lambda: save_file(to_json(result), out)):
        exit_code = USAGE
    if result.decided is False:  # too busy a machine; it is None with --published
        exit_code = UNDECIDED
    return Output(result, render_validate(result), exit_code)
