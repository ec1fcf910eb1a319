"""The command line that runs a given job."""

import shlex

import msgspec

from emucoll.harness.resilience.ft.spec import FtSpec, format_fault
from emucoll.harness.spec.skew import format_skew
from emucoll.harness.spec.units import format_time


def command_of(spec: FtSpec) -> str:
    """Return the `emucoll ft run …` that runs `spec`, with only the options that differ from their
    defaults. `--out` is left out.
    """
    words = ["emucoll", "ft", "run"]
    for field in msgspec.structs.fields(FtSpec):
        value = getattr(spec, field.name)
        if value == field.default or field.name == "out":
            continue
        # Flags are named after the fields, without the `_s` that marks seconds.
        flag = "--" + field.name.removesuffix("_s").replace("_", "-")
        if field.name == "inject":
            for fault in value:
                words += [flag, format_fault(fault)]
        elif field.name == "start_skew":
            words += [flag, format_skew(value)]
        else:
            words += [flag, format_time(value) if field.name.endswith("_s") else str(value)]
    return shlex.join(words)
