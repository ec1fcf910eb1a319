"""`emucoll lab`: makes hangs whose answer is known, and scores detectors on them."""

from typing import Any

import click

from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.diagnosis.lab.schema import LabResult, LabSpec
from emucoll.harness.report.progress import Progress
from emucoll.harness.spec.options.run import COUNT, COUNTS, NAMES, TIME, defaults_of


@click.command("lab")
@defaults_of(LabSpec)
@click.option("--seeds", type=COUNT, metavar="K", help="Number of jobs in each set [100].")
@click.option("--seed", type=COUNT, metavar="S", help="Seed of the first job [1].")
@click.option(
    "-np",
    "--nranks",
    "n",
    type=COUNTS,
    metavar="N,…",
    help="Ranks, in multiples of 64; each number comes half as often as the last [64..4096].",
)
@click.option(
    "--sets",
    type=NAMES,
    metavar="SET,…",
    help="Hangs with all files (whole), with a tenth missing or torn (damaged), or jobs without "
    "a hang (healthy) [all three].",
)
@click.option(
    "--detector",
    "detectors",
    multiple=True,
    metavar="emucoll|torch|COMMAND",
    help="Detector to score (repeatable). A command gets a folder, last or for {folder}, and "
    "prints ranks as in '3 8-15 20?' [emucoll].",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=TIME,
    metavar="T",
    help="Time that a command has for a job [300s].",
)
@click.option(
    "--out", metavar="DIR", help="Keep all jobs and their answers in this new directory [not kept]."
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.lab/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def lab(as_json: bool, quiet: bool, **options: Any) -> None:
    """Make hangs of every kind whose answer is known, and score detectors on them.

    Exit codes: 0 ok, whatever the scores; 2 usage.
    """
    from emucoll.harness.diagnosis.lab.report import render_lab
    from emucoll.harness.diagnosis.lab.score import run_lab

    spec, progress = LabSpec(**options), Progress(enabled=not quiet)
    with exit_on_error(as_json, lambda run: LabResult(ok=False, error=run.error), progress):
        result = run_lab(spec, lambda share: progress.step("jobs", share, "", None))
    finish(result, render_lab(result), as_json, 0)
