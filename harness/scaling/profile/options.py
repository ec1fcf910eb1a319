"""The options of `emucoll profile`, except those about output, for the command and for Python."""

from collections.abc import Mapping
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.scaling.profile.spec import STEPS, ProfileSpec
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.option import COUNT, COUNTS, TIME, Option, OptionGroups
from emucoll.harness.spec.options.run import (
    OUTPUT,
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
            "Numbers of ranks to run on this machine, as a list or as a series that doubles, such "
            "as `128..2048`. Give at least five sizes, so that emucoll can distinguish n from n². "
            "With --library, the largest size should be at least an eighth of the target.",
            COUNTS,
            dest="n",
            required=True,
        ),
        Option(
            "--target N",
            "Number of ranks of the large job whose bottleneck you want to find.",
            COUNT,
            required=True,
        ),
        Option(
            "--cluster NAME|FILE",
            "Cluster on which the large job is simulated. Default: `h100-roce-98k`.",
        ),
    ],
    "Algorithm": [
        *options_of_run("plan", "formation", "allgather", "record_bytes"),
        Option(
            "--steps S",
            "Run at most S steps of each AllGather on this machine. The measured CPU time is "
            f"scaled up to all steps. Default: {STEPS}.",
            COUNT,
        ),
        *options_of_run("channels", "seed"),
    ],
    OWN_CODE: options_of_run("program", "charge_cpu"),
    REAL_LIBRARY: [
        Option(
            "--library PATH",
            "Profile a real build of NCCL. One rank runs the library, and emucoll impersonates all "
            "other ranks. PATH is `libnccl_static.a`, or a `libnccl.so` that links the CUDA "
            "runtime dynamically.",
        ),
        Option(
            "--real one",
            "How many ranks run the real library. A profile supports only `one`, the default.",
            click.Choice(["all", "one"], case_sensitive=False),
            rare=True,
        ),
        Option(
            "--ranks-per-host H",
            "Number of GPUs that the library sees on a host. Default: 8.",
            COUNT,
        ),
        Option(
            "--save-plan FILE",
            "Save the library's AllGathers and CPU times as a plan. You can give this file to the "
            "--plan option of `emucoll run` and `emucoll project`.",
        ),
    ],
    OUTPUT: [],  # the command has options here, which Python does not accept
    "Measurement": [
        Option("--repeat K", "Run each size K times. Default: 3.", COUNT),
        Option(
            "--sample/--no-sample",
            "Whether a sampling profiler finds the functions that use the CPU. Sampling needs an "
            "extra run of each size, except with --library. Default: yes.",
        ),
        Option(
            "--sample-controller/--no-sample-controller",
            "Whether to sample emucoll's controller, too. A real job has no such process. "
            "Default: no.",
            rare=True,
        ),
        *options_of_run("driver"),
        Option("--deadline T", "Time limit for each run. Default: 600s.", TIME, dest="deadline_s"),
    ],
    "Servers": [
        Option(
            "--root builtin|libnccl[:PATH]",
            "Which root the runs on this machine use. `builtin` is emucoll's own root, and "
            "`libnccl` starts the root of a real NCCL. Default: `builtin`.",
        ),
        *options_of_run("roots"),
        Option(
            "--store builtin|torch",
            "Which store the runs on this machine use. `builtin` is emucoll's own store, and "
            "`torch` starts the TCPStore of the installed PyTorch. Default: `builtin`.",
        ),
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
