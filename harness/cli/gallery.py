"""`emucoll gallery`: replays published stories of slow initializations."""

from typing import Any

import click

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.output import try_save_with_chart
from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.scaling.gallery.schema import GalleryResult, GallerySpec
from emucoll.harness.spec.options.option import COUNT, COUNTS, Option

_OPTIONS = [
    Option("-np, --nranks N,…", "Numbers of ranks [the published ones].", COUNTS, dest="n"),
    Option("--cluster NAME|FILE", "Cluster to project onto [h100-roce-98k]."),
    Option("--draws D", "Number of draws for the intervals; 0 for none [20].", COUNT),
    Option("--seed S", "Seed of the draws [1].", COUNT),
    Option("--out DIR", "Keep the result and a picture in this directory [not kept]."),
]


@command(GalleryResult, _OPTIONS, spec_type=GallerySpec, with_quiet=True)
@click.argument("name", required=False)
def gallery(invocation: Invocation, **options: Any) -> Output:
    """Replay a published story of a slow initialization and its fix, beside its figures.

    NAME is a story, or all. Without it the stories are listed.

    Exit codes: 0 ok, also with misses; 2 usage, or too large for this machine.
    """
    from emucoll.harness.results.saving import lock_directory
    from emucoll.harness.results.storage import GALLERY_FILE
    from emucoll.harness.scaling.gallery.replay import gallery as replay
    from emucoll.harness.scaling.gallery.report import render_gallery

    spec, progress = GallerySpec(**options), invocation.progress
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    with lock_directory(spec.out):
        result = replay(
            spec, lambda stage, share: progress.step(stage, share, detail="", time_left_s=None)
        )
        try_save_with_chart(result, spec.out, GALLERY_FILE)
    # A result that could not be saved to --out is not ok.
    return Output(result, render_gallery(result), OK if result.ok else USAGE)
