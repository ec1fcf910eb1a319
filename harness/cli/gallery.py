"""`emucoll gallery`: replays published stories of slow initializations."""

from typing import Any

import click

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.output import try_save_with_chart
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.scaling.gallery.schema import GalleryResult, GallerySpec
from emucoll.harness.spec.options.option import COUNT, COUNTS, Option

_OPTIONS = [
    Option(
        "-np, --nranks N,…", "Numbers of ranks. Default: the published sizes.", COUNTS, dest="n"
    ),
    Option("--cluster NAME|FILE", "Cluster to simulate. Default: `h100-roce-98k`."),
    Option(
        "--draws D",
        "Sample the cluster's uncertain values D times, to give each time an interval. With 0, "
        "there are no intervals. Default: 20.",
        COUNT,
    ),
    Option("--seed S", "Random seed for the samples. Default: 1.", COUNT, rare=True),
    Option("--out DIR", "Save the result and an HTML page with charts in this directory."),
]


@command(GalleryResult, _OPTIONS, spec_type=GallerySpec, with_quiet=True)
@click.argument("name", required=False)
def gallery(invocation: Invocation, **options: Any) -> Output:
    """Reproduce published cases of slow initialization.

    For each case, the command explains the cause and the fix, and prints emucoll's times next to
    the published times. NAME is the name of a case, or `all`. Without NAME, the command lists the
    cases.

        emucoll gallery
        emucoll gallery open-mpi

    A time that differs from the published time by more than a factor of 1.5 is marked `MISS`, but
    the exit code is still 0. The exit code is 2 if a case is too large for this machine.
    """
    from emucoll.harness.results.file_names import GALLERY_FILE
    from emucoll.harness.results.saving import lock_directory
    from emucoll.harness.scaling.gallery.replay import gallery as replay
    from emucoll.harness.scaling.gallery.report import build_report, list_stories

    spec, progress = GallerySpec(**options), invocation.progress
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    with lock_directory(spec.out):
        result = replay(
            spec, lambda stage, share: progress.step(stage, share, detail="", time_left_s=None)
        )
        try_save_with_chart(result, spec.out, GALLERY_FILE)
    text = list_stories(result) if spec.name is None else build_report(result)
    # A result that could not be saved to --out is not ok.
    return Output(result, text, OK if result.ok else USAGE)
