"""`emucoll gallery`: replays published stories of slow initializations."""

from typing import Any

import click

from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.report.progress import Progress
from emucoll.harness.scaling.gallery.schema import GalleryResult, GallerySpec
from emucoll.harness.spec.options.run import COUNT, COUNTS, defaults_of


@click.command("gallery")
@defaults_of(GallerySpec)
@click.argument("name", required=False)
@click.option(
    "-np",
    "--nranks",
    "n",
    type=COUNTS,
    metavar="N,…",
    help="Numbers of ranks [the published ones].",
)
@click.option("--cluster", metavar="NAME|FILE", help="Cluster to project onto [h100-roce-98k].")
@click.option(
    "--draws", type=COUNT, metavar="D", help="Number of draws for the intervals; 0 for none [20]."
)
@click.option("--seed", type=COUNT, metavar="S", help="Seed of the draws [1].")
@click.option(
    "--out", metavar="DIR", help="Keep the result and a picture in this directory [not kept]."
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.gallery/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def gallery(as_json: bool, quiet: bool, **options: Any) -> None:
    """Replay a published story of a slow initialization and its fix, beside its figures.

    NAME is a story, or all. Without it the stories are listed.

    Exit codes: 0 ok, also with misses; 2 usage, or too large for this machine.
    """
    from emucoll.harness.results.saving import lock_directory, try_save
    from emucoll.harness.results.storage import GALLERY_FILE, save_with_picture
    from emucoll.harness.scaling.gallery.replay import gallery as replay
    from emucoll.harness.scaling.gallery.report import render_gallery

    spec, progress = GallerySpec(**options), Progress(enabled=not quiet)
    with (
        exit_on_error(
            as_json, lambda run: GalleryResult(spec=spec, ok=False, error=run.error), progress
        ),
        lock_directory(spec.out),
    ):
        result = replay(spec, lambda stage, share: progress.step(stage, share, "", None))
        if (out := spec.out) is not None:
            from emucoll.harness.cli.html_report.build import render_picture  # slow to import

            try_save(
                result, lambda: save_with_picture(result, render_picture(result), out, GALLERY_FILE)
            )
    finish(result, render_gallery(result), as_json, 0 if result.ok else USAGE)
