"""`emucoll ett`: calculates how much of a job's time trains, and what would raise it."""

from typing import Any

import click

from emucoll.harness.cli.help_groups import OUTPUT, GroupedCommand, Groups
from emucoll.harness.cli.output import add_remarks, exit_on_error, finish
from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.resilience.ett.spec import EttSpec
from emucoll.harness.results.schema import RunResult
from emucoll.harness.spec.options.run import (
    BANDWIDTH,
    COUNT,
    COUNTS,
    NAMES,
    NUMBER,
    SHARE,
    SIZE,
    TIME,
    TIME_OR_AUTO,
    defaults_of,
)
from emucoll.loading import look_in_working_folder

_GROUPS: Groups = {
    "Job": ("nranks", "profile", "job_length"),
    "Failures": ("failures_per_1000_node_days", "gpus_per_node", "detection", "restart"),
    "Checkpoints": (
        *("checkpoint_write", "checkpoint_size", "storage_bandwidth", "checkpoint_interval"),
    ),
    "Initialization": ("init", "plan", "cluster", "validation"),
    "Isolation of failures": ("isolation", "stall", "confined_share", "recovery"),
    "Accuracy": ("monte_carlo", "seed"),
    OUTPUT: ("out", "json", "help"),
}


@click.command("ett", cls=GroupedCommand, groups=_GROUPS)
@defaults_of(EttSpec)
@click.option(
    "-n",
    "-np",
    "--nranks",
    "n",
    type=COUNTS,
    metavar="N,…",
    help="Numbers of GPUs [the profile's].",
)
@click.option(
    "--profile",
    metavar="NAME|FILE",
    help="Training job whose failures, times and storage are the defaults.",
)
@click.option(
    "--failures-per-1000-node-days",
    type=NUMBER,
    metavar="R",
    help="Failures per 1,000 node-days [0].",
)
@click.option(
    "--gpus-per-node", type=COUNT, metavar="G", help="GPUs of a node, which fail together [8]."
)
@click.option(
    "--checkpoint-write",
    type=TIME,
    metavar="T",
    help="Time that writing a checkpoint stops the work [0].",
)
@click.option(
    "--checkpoint-size",
    type=SIZE,
    metavar="B",
    help="Size of a checkpoint, all ranks together, instead of --checkpoint-write.",
)
@click.option(
    "--storage-bandwidth",
    type=BANDWIDTH,
    metavar="B/s",
    help="With --checkpoint-size, the storage's sustained bandwidth, as in 2TB/s.",
)
@click.option(
    "--checkpoint-interval",
    type=TIME_OR_AUTO,
    metavar="T|auto",
    help="Working time between two checkpoints [auto: the best].",
)
@click.option("--detection", type=TIME, metavar="T", help="Time until a failure is noticed [0].")
@click.option(
    "--restart", type=TIME, metavar="T", help="Time from then until initialization begins [0]."
)
@click.option("--init", "init", type=TIME, metavar="T", help="Time that initialization takes [0].")
@click.option(
    "--plan",
    type=NAMES,
    metavar="P,…",
    help="Plans whose projected time replaces --init; requires --cluster.",
)
@click.option("--cluster", metavar="NAME", help="With --plan, the cluster to project onto.")
@click.option(
    "--validation",
    multiple=True,
    metavar="FILE",
    help="With --plan, a result of emucoll validate, for a plan with parts of your own "
    "(repeatable) [none].",
)
@click.option(
    "--isolation",
    type=COUNT,
    metavar="REPLICAS",
    help="Number of replicas, if a failure stops only one of them [a failure stops all].",
)
@click.option(
    "--stall",
    type=TIME,
    metavar="T",
    help="With --isolation, time that the other replicas wait after a failure [0].",
)
@click.option(
    "--confined-share",
    type=SHARE,
    metavar="S",
    help="With --isolation, share of failures that stay within one replica [1].",
)
@click.option(
    "--recovery",
    metavar="DIR",
    help="Directory of an emucoll ft run, whose replicas, stall and recovery are used as "
    "isolation.",
)
@click.option(
    "--job-length", type=TIME, metavar="T", help="Length of the job, for its GPU-hours [720h]."
)
@click.option(
    "--monte-carlo",
    type=COUNT,
    metavar="N",
    help="Number of failures to simulate beside the formula, 0 for none [100000].",
)
@click.option("--seed", type=COUNT, metavar="S", help="Seed of the simulated failures [1].")
@click.option(
    "--out",
    metavar="DIR",
    help="Keep the result, and a picture over the numbers of GPUs, in this directory [not kept].",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.ett/1).",
)
def ett(as_json: bool, **options: Any) -> None:
    """Calculate the effective training time: the share of a job's time that makes progress, and
    what a faster initialization, a faster checkpoint or isolation of failures would gain.

    What neither an option nor the profile gives is 0. Nothing is run.
    """
    # These take long to import, and --help does not need them.
    from emucoll.harness.exit_codes import USAGE
    from emucoll.harness.resilience.ett.report import render_ett
    from emucoll.harness.resilience.ett.training_time import calculate
    from emucoll.harness.results.saving import lock_directory, try_save
    from emucoll.harness.results.storage import save_with_picture

    look_in_working_folder()  # for plans of the user's own
    spec: EttSpec | None = None
    with exit_on_error(as_json, lambda failed: _failed_result(failed, spec)):
        spec = make_ett_spec(options)
        with lock_directory(spec.out):
            result = calculate(spec)
            add_remarks(result)
            if (out := spec.out) is not None:
                from emucoll.harness.cli.html_report.build import render_picture  # slow to import

                picture = render_picture(result)
                try_save(result, lambda: save_with_picture(result, picture, out))
    finish(result, render_ett(result), as_json, 0 if result.ok else USAGE)


def _failed_result(failed: RunResult, spec: EttSpec | None) -> EttResult:
    """Return the result of a failed calculation."""
    seed = None if spec is None else spec.seed
    return EttResult(spec=spec, seed=seed, ok=False, error=failed.error)


def make_ett_spec(options: dict[str, Any]) -> EttSpec:
    """Return the spec that the options ask for, without checking it."""
    values = dict(options)
    interval = values.pop("checkpoint_interval")
    for name in ("checkpoint_write", "detection", "restart", "init", "stall", "job_length"):
        values[f"{name}_s"] = values.pop(name)
    return EttSpec(
        checkpoint_size_bytes=values.pop("checkpoint_size"),
        checkpoint_interval_s=None if interval == "auto" else interval,
        best_interval=interval == "auto",
        **values,
    )
