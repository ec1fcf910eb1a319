"""Reads and writes host profiles: the costs of emulation on one machine, as `emucoll calibrate`
measured them.

A host profile (`profiles/hosts/NAME.toml`) has the machine and the measured values, each with a
description of how it was measured.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.results.environment import Environment
from emucoll.harness.spec.profiles.loader import (
    Kind,
    Profile,
    Value,
    bundled_names,
    list_profile_names,
    read_file,
)
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.units import format_time

FOLDER = "hosts"
DEFAULT_HOST = "local"
"""The name of this machine's host profile, unless the user gives another."""
OUTPUT_FOLDER = Path("profiles") / FOLDER
"""The folder, relative to the current one, that `emucoll calibrate` writes to. Hosts there are
found before those that come with emucoll.
"""
OPTIONAL_KEYS = {"machine.cpu_model", "root.check_in_libnccl"}
"""The values that a file may lack."""


class Cost(NamedTuple):
    """The description of one cost that a calibration measures."""

    unit: str
    how: str
    """A short description of how the cost is measured."""
    source: str
    """A full description of how the cost is calculated."""


_LOOP_SOURCE = "CPU time per iteration of the compiled loop, in the fastest of five ranks"
COSTS: dict[str, Cost] = {
    "cpu.connect": Cost(
        "s/connection",
        "the side that connects",
        "CPU time of the connecting process per TCP connection over loopback, without closing it",
    ),
    "cpu.accept": Cost(
        "s/connection",
        "the side that accepts",
        "CPU time of the accepting process per connection, each on its own listener, without "
        "closing it",
    ),
    "cpu.message": Cost(
        "s/message",
        "lockstep ring: write and read",
        "CPU time of bootstrap.ring per message, which is one write and one read",
    ),
    "cpu.contention": Cost(
        "s/message",
        "more on a socket used both ways",
        "CPU time of bootstrap.ring per message in a bidirectional ring, minus cpu.message",
    ),
    "cpu.byte": Cost(
        "s/byte",
        "lockstep ring, large records",
        "CPU time of bootstrap.ring per byte, after subtracting cpu.message for each message",
    ),
    "cpu.cut_through": Cost(
        "s/rank",
        "ring-pipelined, few steps",
        "CPU time of bootstrap.ring per rank with few steps, after subtracting "
        "cpu.cut_through_block for each block that enters a worker and cpu.cut_through_byte for "
        "each byte",
    ),
    "cpu.cut_through_block": Cost(
        "s/block",
        "ring-pipelined, entering a worker",
        "CPU time that bootstrap.ring needs per worker for each additional step, after subtracting "
        "cpu.cut_through_byte for each byte",
    ),
    "cpu.cut_through_byte": Cost(
        "s/byte",
        "ring-pipelined",
        "CPU time that bootstrap.ring needs for each additional byte when the records are larger",
    ),
    "cpu.peer": Cost(
        "s/message",
        "to a peer, its connection included",
        "CPU time of bootstrap.allgather per message, each on its own connection",
    ),
    "cpu.rank": Cost(
        "s/rank",
        "forming, less all of the above",
        "CPU time of bootstrap and loop per rank, without bootstrap.barrier and bootstrap.ring, "
        "after subtracting cpu.connect, cpu.accept and cpu.message for each such operation",
    ),
    "store.request": Cost(
        "s/request",
        "built-in, connections included",
        "CPU time of the store's process per request",
    ),
    "root.check_in": Cost(
        "s/check-in",
        "built-in, connections included",
        "CPU time of the root's process per check-in",
    ),
    "root.check_in_libnccl": Cost(
        "s/check-in",
        "a real libnccl's root",
        "CPU time of a real root's process per check-in",
    ),
    "cores.used_forming": Cost(
        "share",
        "while the ring formed",
        "share of the cores' time that the ranks and the store used while the ring formed",
    ),
    "cores.used_gathering": Cost(
        "share",
        "while a lockstep ring ran",
        "share of the cores' time that bootstrap.ring used during the AllGather",
    ),
    "loop.ring_check": Cost("s/iteration", "nested loops, to 2.28.6", _LOOP_SOURCE),
    "loop.ring_check_bitmap": Cost("s/iteration", "a bitmap, 2.28.7 on", _LOOP_SOURCE),
    "loop.same_process": Cost("s/iteration", "pairs of peers", _LOOP_SOURCE),
    "loop.duplicate_gpu": Cost("s/iteration", "pairs of peers", _LOOP_SOURCE),
    "loop.node_numbering": Cost("s/iteration", "ranks, each through the nodes", _LOOP_SOURCE),
}
"""All costs by name, in the order in which they are shown."""
LAYOUT: dict[str, Kind] = {
    "machine.cpu_model": "text",
    "machine.cores": "count",
    "machine.kernel": "text",
    "machine.python": "text",
    "machine.loop": "text",
    "machine.emucoll": "text",
    **{name: "share" if cost.unit == "share" else "time" for name, cost in COSTS.items()},
}
"""The kind of each value in a host's file, by its key."""


class HostMachine(NamedTuple):
    """The machine that was calibrated. `cpu_model` is None if the system does not reveal it."""

    cpu_model: str | None
    cores: int
    kernel: str
    python: str
    loop: str
    """The event loop of workers and servers."""
    emucoll: str
    """The release of emucoll."""


@dataclass(frozen=True)
class Host:
    """A machine and its costs."""

    profile: Profile

    @property
    def machine(self) -> HostMachine:
        """Return the machine that was calibrated."""
        values = self.profile.values
        # A profile's entry has its text in `words`, and its number in `value`.
        model = values.get("machine.cpu_model")
        return HostMachine(
            cpu_model=None if model is None else model.words,
            cores=int(values["machine.cores"].value),
            kernel=values["machine.kernel"].words,
            python=values["machine.python"].words,
            loop=values["machine.loop"].words,
            emucoll=values["machine.emucoll"].words,
        )

    @property
    def measured(self) -> dict[str, Value]:
        """Return the measured values by key, in the order in which `emucoll calibrate` shows
        them.
        """
        values = self.profile.values
        return {key: values[key] for key in COSTS if key in values}

    def value(self, key: str) -> Value:
        """Return one of the values with its description. Raises UsageError if it was not measured
        on this host.
        """
        try:
            return self.profile.values[key]
        except KeyError:
            raise UsageError(
                f"{self.profile.name}: {key} was not measured. Run "
                f"{_calibrate_command(self.profile.name)} to see why."
            ) from None

    def seconds(self, key: str) -> float:
        """Return one of the values as a number, without its description. Raises UsageError if it
        was not measured on this host.
        """
        return self.value(key).value

    def describe_difference(self, environment: Environment) -> str | None:
        """Say how the calibrated machine differs from the one of `environment`. Return None if
        they are the same.
        """
        calibrated_machine, current_machine = self.machine, to_host_machine(environment)
        differences = [
            f"The {label} was {calibrated or 'unknown'}, and is now {current or 'unknown'}."
            for label, calibrated, current in (
                ("CPU", calibrated_machine.cpu_model, current_machine.cpu_model),
                ("number of cores", calibrated_machine.cores, current_machine.cores),
                ("kernel", calibrated_machine.kernel, current_machine.kernel),
                ("event loop", calibrated_machine.loop, current_machine.loop),
            )
            if calibrated != current
        ]
        if not differences:
            return None
        name = self.profile.name
        return f"The calibration {name} is from another machine. {' '.join(differences)}"


def to_host_machine(environment: Environment) -> HostMachine:
    """Return the machine that an environment describes."""
    model = environment.cpu_model
    return HostMachine(
        cpu_model=None if model is None else _replace_unprintable(model),
        cores=environment.cores,
        kernel=_replace_unprintable(environment.kernel),
        python=environment.python,
        loop=environment.loop,
        emucoll=environment.version,
    )


def find_host(name: str | None) -> Host:
    """Return the host profile with this name, or the one in the file of this path. None stands for
    this machine's latest calibration. Profiles in the current folder come before the bundled ones.
    Raises UsageError, which names the command that creates the profile.
    """
    profile_name = DEFAULT_HOST if name is None else name
    if profile_name in list_profile_names(OUTPUT_FOLDER):
        return read_host(str(OUTPUT_FOLDER / f"{profile_name}.toml"), profile_name)
    if profile_name in bundled_names(FOLDER):
        bundled = files("emucoll.profiles").joinpath(FOLDER, f"{profile_name}.toml")
        return Host(read_file(bundled, profile_name, LAYOUT, OPTIONAL_KEYS))
    if os.path.isfile(profile_name):
        return read_host(profile_name, profile_name)
    raise _unknown_host_error(name)


def read_host(file: str, name: str) -> Host:
    """Return the host in `file`; error messages call it `name`. Raises UsageError."""
    return Host(read_file(Path(file), name, LAYOUT, OPTIONAL_KEYS))


def _is_path(name: str) -> bool:
    """Return whether the user means a path and not a host's name."""
    return "/" in name or name.endswith(".toml")


def _unknown_host_error(name: str | None) -> UsageError:
    """Return the error for a missing host profile, with the command that would create it."""
    advice = f"Run {_calibrate_command(DEFAULT_HOST if name is None else name)} to create it."
    if name is None:
        return UsageError(
            f"this machine is not calibrated: there is no {OUTPUT_FOLDER / DEFAULT_HOST}.toml "
            f"under the current folder. {advice}"
        )
    if _is_path(name):
        return UsageError(f"there is no calibration {name!r}. {advice}")
    known = {*list_profile_names(OUTPUT_FOLDER), *bundled_names(FOLDER)}
    return UsageError(
        f"there is no calibration {name!r}: {suggest_name(name, known)}. It is not built in, and "
        f"there is no {OUTPUT_FOLDER / name}.toml under the current folder. {advice}"
    )


def _calibrate_command(name: str) -> str:
    """Return the command that creates the host profile of this name or path."""
    option = "--out" if _is_path(name) else "--name"
    return "`emucoll calibrate`" if name == DEFAULT_HOST else f"`emucoll calibrate {option} {name}`"


# -- writing


def as_toml(description: str, machine: HostMachine, measured: Mapping[str, Value]) -> str:
    """Return the content of a host profile's file. `measured` has the values by a key such as
    `cpu.message`, whose first part becomes the TOML table.
    """
    # Every value in a profile must state its source.
    source = "the machine itself, before the first repeat"
    lines = [f"text = {_toml_string(description)}", "", "[machine]"]
    for name, entry in machine._asdict().items():
        if entry is not None:
            lines.append(_toml_line(name, value=entry, source=source))
    for table, keys in groupby(measured, key=lambda key: key.partition(".")[0]):
        lines += ["", f"[{table}]"]
        for key in keys:
            cost, name = measured[key], key.partition(".")[2]
            # Times are written with their unit, and shares as plain numbers.
            convert = format_time if LAYOUT[key] == "time" else _round_to_six_digits
            value, low, high = (convert(number) for number in (cost.value, cost.low, cost.high))
            lines.append(_toml_line(name, value=value, low=low, high=high, source=cost.why))
    return "\n".join(lines) + "\n"


def _round_to_six_digits(number: float) -> float:
    return float(f"{number:.6g}")


def _toml_line(name: str, **fields: str | float) -> str:
    """Return a line of TOML that sets `name` to an inline table of these fields."""
    items = (
        f"{key} = {_toml_string(value) if isinstance(value, str) else value}"
        for key, value in fields.items()
    )
    return f"{name} = {{ {', '.join(items)} }}"


def _toml_string(text: str) -> str:
    """Return the text as a TOML string. A JSON string is valid TOML as long as it has no
    unprintable characters, so these are replaced first.
    """
    return json.dumps(_replace_unprintable(text), ensure_ascii=False)


def _replace_unprintable(text: str) -> str:
    """Return `text` with a question mark in place of each character that is not printable."""
    return "".join(character if character.isprintable() else "?" for character in text)
