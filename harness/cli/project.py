"""`emucoll project`: estimates how long plans would take on a cluster, and how certain that is."""

from typing import Any

from emucoll.harness.cli.decorator import VERBOSE, Invocation, Output, command
from emucoll.harness.cli.output import add_remarks, try_save_with_chart
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.scaling.project.options import PROJECT_OPTIONS, make_project_spec
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.options.option import Option
from emucoll.harness.spec.options.run import OUTPUT

_OUT = Option("--out DIR", "Save the result and an HTML page with charts in this directory.")
_OPTIONS = {**PROJECT_OPTIONS, OUTPUT: [*PROJECT_OPTIONS[OUTPUT], _OUT, VERBOSE]}


@command(ProjectResult, _OPTIONS, spec_type=ProjectSpec, with_quiet=True)
def project(invocation: Invocation, **options: Any) -> Output:
    r"""Predict how long initialization takes on a cluster.

    The command simulates each plan at each size, and reports the time of every phase with an
    interval. It also suggests changes that would save time, and estimates the size from which the
    job would fail to start. All times are projected, so they are only as good as the cluster file.

        # Compare two releases of NCCL.
        emucoll project -np 8192 --cluster h100-roce-16k \
            --plan nccl-2.22.3,nccl-2.30.7
        # Include the process groups of a Megatron job.
        emucoll project -np 1024 --cluster h100-roce-16k \
            --plan pytorch-2.13 --groups megatron:tp=8,pp=4
        # Take the groups and the collectives from your own script.
        emucoll project -np 1024 --cluster h100-roce-16k \
            --script train.py --until train_step -- --tp 8

    The exit code is 0 even if the job would fail to start. It is 1 if your own AllGather delivers
    wrong data, and 3 if the simulation failed. A script that fails gives the exit code of
    `emucoll run`.

    For a guide, see docs/guides/predict-your-start-up.md.
    """
    from emucoll.harness.results.file_names import PROJECTION_FILE
    from emucoll.harness.results.saving import lock_directory
    from emucoll.harness.scaling.project.projection import project as run_projection
    from emucoll.harness.scaling.project.report import build_report

    spec, progress = make_project_spec(options), invocation.progress
    invocation.known_fields = {"spec": spec, "seed": spec.seed}  # for the JSON of a failure
    with lock_directory(spec.out):
        result = run_projection(
            spec,
            lambda stage, share: progress.step(stage, share, detail="", time_left_s=None),
            script_progress=progress,
        )
        add_remarks(result)  # warnings about the options, which are saved with the result
        try_save_with_chart(result, spec.out, PROJECTION_FILE)
    # A result that could not be saved to --out is not ok.
    return Output(result, build_report(result), OK if result.ok else USAGE)
