"""Write the command lines that project and simulate the job of a ProjectSpec."""

import math
import shlex
from collections.abc import Iterator

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.groups import format_groups
from emucoll.harness.spec.layouts import Layout
from emucoll.harness.spec.numbers import join_list
from emucoll.harness.spec.options.run import DEFAULTS, RUN_OPTIONS_BY_KEY
from emucoll.harness.spec.profiles.job_keys import SKEW, SKEW_FACTOR
from emucoll.harness.spec.profiles.loader import with_change
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import format_skew


def project_command(job: ProjectSpec) -> str:
    """Return the command line of `emucoll project` that has all options of `job`."""
    words = (word for _, option in _options(job) for word in option)
    of_script = ["--", *job.script_args] if job.script_args else []
    return shlex.join(["emucoll", "project", *words, *of_script])


def ett_command(job: ProjectSpec) -> str | None:
    """Return the command line of `emucoll ett` for a job with one plan and size. Return None if
    `ett` cannot take the job's options.
    """
    if job.pairs or job.rank_order != "host":
        return None
    if job.start_skew is not None:
        # `ett` takes a skew only from its cluster, whose own factor must not stretch this one.
        cluster = with_change(job.cluster, SKEW, format_skew(job.start_skew))
        cluster = with_change(cluster, SKEW_FACTOR, 1)
        job = msgspec.structs.replace(job, cluster=cluster, start_skew=None)
    ignored = ("draws", "seed", "out", "advice", "budget_s")  # these do not describe the job
    words = [word for name, option in _options(job) if name not in ignored for word in option]
    return shlex.join(["emucoll", "ett", *words])


def run_command(job: ProjectSpec, run: Spec, total_s: float) -> str | None:
    """Return the command line that simulates the job's only `run` in full, which was projected to
    take `total_s`. Return None if `emucoll run` cannot do that.
    """
    if job.rank_order != "host":
        return None
    try:
        validate_run(resolve(run), with_dry_runs=False)
    except UsageError:  # too many requests in store barriers
        return None
    return format_run_command(job, total_s)


def format_run_command(job: ProjectSpec, total_s: float) -> str:
    """Return the command line of `emucoll run` for a job of one plan and size, with a deadline
    that leaves room for `total_s`.
    """
    words = ["emucoll", "run", "--world", "virtual"]
    for name, option in _options(job):
        if name == "n" or name in RUN_OPTIONS_BY_KEY:
            words += option
    if 2 * total_s > DEFAULTS.deadline_s:
        words += ["--deadline", f"{math.ceil(2 * total_s)}s"]
    return shlex.join(words)


def _options(job: ProjectSpec) -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each field that differs from its default, and the words that set it."""
    for field in msgspec.structs.fields(job):
        name, value = field.name, getattr(job, field.name)
        flag = "-np" if name == "n" else f"--{name.replace('_', '-')}"
        if value == field.default or name in ("groups_text", "script_args"):
            continue
        if name == "plan" and projection_of(job).choose_plan:
            continue
        if name in ("deadline_s", "budget_s"):
            yield name, [f"--{name.removesuffix('_s')}", f"{value:g}s"]
        elif name == "groups":
            written = str(value) if isinstance(value, Layout) else format_groups(value)
            yield name, [flag, job.groups_text or written]
        elif name == "start_skew":
            yield name, [flag, format_skew(value)]
        elif name == "validation":
            yield name, [word for path in value for word in (flag, path)]
        elif isinstance(value, bool):
            yield name, [flag if value else f"--no-{flag.removeprefix('--')}"]
        elif isinstance(value, tuple):
            yield name, [flag, join_list(map(str, value)) or "none"]
        else:
            yield (
                name,
                [flag, str(value).removesuffix(".0") if isinstance(value, float) else str(value)],
            )
