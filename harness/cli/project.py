"""`emucoll project`: estimates how long plans would take on a cluster, and how certain that is."""

from typing import Any

import click

from emucoll.harness.cli.help_groups import OUTPUT, PROCESS_GROUPS, GroupedCommand, Groups
from emucoll.harness.cli.output import add_remarks, exit_on_error, finish
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.options.run import (
    COUNT,
    COUNTS,
    NAMES,
    defaults_of,
    group_and_host_options,
)
from emucoll.loading import look_in_working_folder

_GROUPS: Groups = {
    "What to project": ("plan", "nranks", "channels"),
    "Cluster": ("cluster", "rank_order", "ranks_per_host", "nvls"),
    **PROCESS_GROUPS,
    "Accuracy": ("draws", "seed", "validation"),
    OUTPUT: ("out", "json", "quiet", "help"),
}


@click.command("project", cls=GroupedCommand, groups=_GROUPS)
@defaults_of(ProjectSpec)
@click.option(
    "--plan",
    type=NAMES,
    required=True,
    metavar="P,…",
    help="Initializations to project (see emucoll plans).",
)
@click.option(
    "-np", "--nranks", "n", type=COUNTS, required=True, metavar="N,…", help="Numbers of ranks."
)
@click.option("--cluster", required=True, metavar="NAME|FILE", help="Cluster to project onto.")
@click.option(
    "--rank-order",
    metavar="host|rack|random|FILE",
    help="Which host each rank is on: hosts filled one by one (host), ranks dealt out within a "
    "rack (rack), shuffled (random), or a file with the number of each rank's host "
    "[host].",
)
@click.option(
    "--channels", type=COUNT, metavar="C", help="Number of channels in a plan's ring check [2]."
)
@click.option(
    "--draws",
    type=COUNT,
    metavar="D",
    help="Number of times that the cluster's uncertain values are drawn for the interval; 0 "
    "for no interval [100].",
)
@click.option(
    "--validation",
    multiple=True,
    metavar="FILE",
    help="Result of emucoll validate, for a plan with parts of your own (repeatable) [none].",
)
@group_and_host_options
@click.option("--seed", type=COUNT, metavar="S", help="Seed of the draws [1].")
@click.option(
    "--out",
    metavar="DIR",
    help="Keep the result, and a picture over the numbers of ranks, in this directory [not kept].",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.project/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def project(as_json: bool, quiet: bool, **options: Any) -> None:
    """Project how long whole initializations take on a cluster, phase by phase, with an interval.

    Exit codes: 0 ok, 2 usage, 4 the model of a part was never checked against a run.
    """
    from emucoll.harness.exit_codes import USAGE
    from emucoll.harness.results.saving import lock_directory, try_save
    from emucoll.harness.results.storage import PROJECTION_FILE, save_with_picture
    from emucoll.harness.scaling.project.projection import project as make
    from emucoll.harness.scaling.project.report import render_project
    from emucoll.harness.scaling.project.schema import ProjectResult

    look_in_working_folder()
    spec: ProjectSpec | None = None
    progress = Progress(enabled=not quiet)

    def failed(run: RunResult) -> ProjectResult:
        """Return the result of a failed projection."""
        seed = None if spec is None else spec.seed
        return ProjectResult(spec=spec, seed=seed, ok=False, error=run.error)

    with exit_on_error(as_json, failed, progress):
        spec = ProjectSpec(**options)
        with lock_directory(spec.out):
            result = make(spec, lambda stage, share: progress.step(stage, share, "", None))
            add_remarks(result)
            if (out := spec.out) is not None:
                from emucoll.harness.cli.html_report.build import render_picture  # slow to import

                picture = render_picture(result)
                try_save(result, lambda: save_with_picture(result, picture, out, PROJECTION_FILE))
    finish(result, render_project(result), as_json, 0 if result.ok else USAGE)
