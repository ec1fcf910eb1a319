"""The options of `emucoll profile`, except those about output, for the command and for Python."""

from collections.abc import Mapping
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.scaling.profile.spec import MIN_SHARED_STEPS, STEPS, ProfileSpec
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.option import COUNT, COUNTS, SIZE, TIME, Option, OptionGroups
from emucoll.harness.spec.options.run import (
    OWN_CODE,
    REAL_LIBRARY,
    RUN_OPTIONS,
    SEVERAL_HOSTS,
    options_of_run,
)
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.loading import look_in_working_folder

PROFILE_OPTIONS: OptionGroups = {
    "Sizes": [
        Option(
            "-np, --nranks N,…",
            "Numbers of ranks to run here; it takes five to tell n from n².",
            COUNTS,
            dest="n",
            required=True,
        ),
        Option("--target N", "Number of ranks that the profile is about.", COUNT, required=True),
        Option("--cluster NAME|FILE", "Cluster on which the target is simulated [h100-roce-98k]."),
    ],
    "Algorithm": [
        *options_of_run("formation", "allgather"),
        Option("--record-bytes B", "Bytes that each rank contributes [28].", SIZE),
        Option(
            "--steps S",
            f"Most steps of each AllGather in the runs here [{STEPS}; down to {MIN_SHARED_STEPS} "
            "for a plan with several, in large runs].",
            COUNT,
        ),
        *options_of_run("plan", "channels", "seed"),
    ],
    OWN_CODE: options_of_run("program", "charge_cpu"),
    REAL_LIBRARY: [
        Option(
            "--library PATH",
            "Profile this NCCL itself instead of a plan, as one real rank among impersonated ones: "
            "libnccl_static.a, or a shared library that links the CUDA runtime dynamically.",
        ),
        Option(
            "--real one",
            "With --library, how many ranks are real. A profile takes only one [one].",
            click.Choice(["all", "one"], case_sensitive=False),
        ),
        Option("--ranks-per-host H", "With --library, the GPUs of a host [8].", COUNT),
        Option(
            "--save-plan FILE",
            "With --library, write what it has done as a plan, for --plan FILE [not written].",
        ),
    ],
    "Servers": [
        Option(
            "--root builtin|libnccl[:PATH]",
            "Root server in the runs here: emucoll's own, or the root thread of a real libnccl "
            "[builtin].",
        ),
        Option("--roots R", "Number of roots [one per 128 ranks].", COUNT),
        Option(
            "--store builtin|torch",
            "Store server in the runs here: emucoll's own, or PyTorch's [builtin].",
        ),
    ],
    "Measurement": [
        Option("--repeat K", "How often each size is run [3].", COUNT),
        Option(
            "--sample/--no-sample",
            "Sample which functions use the CPU. Without --library, that takes one more run of "
            "each size [yes].",
        ),
        Option(
            "--sample-controller/--no-sample-controller",
            "Also sample emucoll's controller, which no real job has [no].",
        ),
        *options_of_run("driver"),
        Option("--deadline T", "End a run after this time [600s].", TIME, dest="deadline_s"),
    ],
    SEVERAL_HOSTS: RUN_OPTIONS[SEVERAL_HOSTS],
}


def parse_profile_spec(values: Mapping[str, object]) -> ProfileSpec:
    """Return the spec for options that are named with underscores, and whose values are written as
    on the command line or as lists. Raises UsageError.
    """
    options = {option.key: option for group in PROFILE_OPTIONS.values() for option in group}
    options["np"] = options.pop("nranks")
    fields: dict[str, Any] = {}
    for key, value in values.items():
        if key not in options:
            raise UsageError(f"unknown option {key!r}: {suggest_name(key, options)}")
        parser = options[key].to_click(ProfileSpec)
        text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        try:
            fields[options[key].name] = parser.type.convert(text, param=parser, ctx=None)
        except click.ClickException as error:
            raise UsageError(error.format_message()) from None
    look_in_working_folder()  # lets the user's own module:name be imported from there
    launch = pop_launch(fields)
    return ProfileSpec(**fields, launch=launch)
