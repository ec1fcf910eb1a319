"""Hosts: the costs of emulation on one machine, as `emucoll calibrate` measured them.

A host is a profile (`profiles/hosts/NAME.toml`) with the machine and the measured values, each with
a description of how it was measured. This module reads and writes such files; it measures nothing.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.results.environment import Environment
from emucoll.harness.spec.profiles.loader import (
    Kind,
    Profile,
    Value,
    bundled_names,
    names_in,
    read_file,
)
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.units import format_time

FOLDER = "hosts"
DEFAULT_HOST = "local"
"""The name of this machine's own host, unless the user gives another."""
OUTPUT_FOLDER = Path("profiles") / FOLDER
"""The folder, relative to the current one, that `emucoll calibrate` writes to. Hosts there are
found before those that come with emucoll.
"""
OPTIONAL_KEYS = {"machine.cpu_model", "root.check_in_libnccl"}
"""The values that a file may lack."""
_MEASURED_KINDS: dict[str, Kind] = {
    "cpu.connect": "time",
    "cpu.accept": "time",
    "cpu.message": "time",
    "cpu.contention": "time",
    "cpu.byte": "time",
    "cpu.cut_through": "time",
    "cpu.cut_through_block": "time",
    "cpu.cut_through_byte": "time",
    "cpu.peer": "time",
    "cpu.rank": "time",
    "store.request": "time",
    "root.check_in": "time",
    "root.check_in_libnccl": "time",
    "cores.used_forming": "share",
    "cores.used_gathering": "share",
    "loop.ring_check": "time",
    "loop.ring_check_bitmap": "time",
    "loop.same_process": "time",
    "loop.duplicate_gpu": "time",
    "loop.node_numbering": "time",
}
"""The kind of each value that is measured, by its key."""
LAYOUT: dict[str, Kind] = {
    "machine.cpu_model": "text",
    "machine.cores": "count",
    "machine.kernel": "text",
    "machine.python": "text",
    "machine.loop": "text",
    "machine.emucoll": "text",
    **_MEASURED_KINDS,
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
        return {key: values[key] for key in _MEASURED_KINDS if key in values}

    def value(self, key: str) -> Value:
        """Return one of the values with its description. Raises UsageError if it was not measured
        on this host.
        """
        try:
            return self.profile.values[key]
        except KeyError:
            raise UsageError(
                f"{self.profile.name}: {key} was not measured; "
                f"{_calibrate_command(self.profile.name)} "
                "says what it lacked"
            ) from None

    def seconds(self, key: str) -> float:
        """Return one of the values as a number, without its description. Raises UsageError if it
        was not measured on this host.
        """
        return self.value(key).value

    def describe_difference(self, environment: Environment) -> str | None:
        """Return a sentence that says how this host's machine differs from the one of
        `environment`, or None if they are the same.
        """
        there, here = self.machine, machine_of(environment)
        differences = [
            f"{what} {one or 'unknown'} there, {other or 'unknown'} here"
            for what, one, other in (
                ("CPU", there.cpu_model, here.cpu_model),
                ("cores", there.cores, here.cores),
                ("kernel", there.kernel, here.kernel),
                ("event loop", there.loop, here.loop),
            )
            if one != other
        ]
        if not differences:
            return None
        return f"{self.profile.name} was calibrated on another machine: {'; '.join(differences)}"


def machine_of(environment: Environment) -> HostMachine:
    """Return the machine that an environment describes."""
    model = environment.cpu_model
    return HostMachine(
        cpu_model=None if model is None else _one_line(model),
        cores=environment.cores,
        kernel=_one_line(environment.kernel),
        python=environment.python,
        loop=environment.loop,
        emucoll=environment.version,
    )


def find_host(name: str | None) -> Host:
    """Return the host with this name, or the one in the file of this path. None stands for this
    machine as it was calibrated last. Hosts in the current folder come before those that come with
    emucoll. Raises UsageError, which names the command that creates the host.
    """
    called = DEFAULT_HOST if name is None else name
    if called in names_in(OUTPUT_FOLDER):
        return read_host(str(OUTPUT_FOLDER / f"{called}.toml"), called)
    if called in bundled_names(FOLDER):
        shipped = files("emucoll.profiles").joinpath(FOLDER, f"{called}.toml")
        return Host(read_file(shipped, called, LAYOUT, OPTIONAL_KEYS))
    if os.path.isfile(called):
        return read_host(called, called)
    raise _unknown_host_error(name)


def read_host(file: str, name: str) -> Host:
    """Return the host in `file`; error messages call it `name`. Raises UsageError."""
    return Host(read_file(Path(file), name, LAYOUT, OPTIONAL_KEYS))


def _is_path(name: str) -> bool:
    """Return whether the user means a path and not a host's name."""
    return "/" in name or name.endswith(".toml")


def _unknown_host_error(name: str | None) -> UsageError:
    """Return the error that there is no such host."""
    if name is None:
        return UsageError(
            f"this machine is not calibrated: there is no {OUTPUT_FOLDER / DEFAULT_HOST}.toml "
            "under the "
            f"current folder; {_calibrate_command(DEFAULT_HOST)} measures it and makes one"
        )
    if _is_path(name):
        return UsageError(f"there is no host {name!r}: {_calibrate_command(name)} makes one")
    known = {*names_in(OUTPUT_FOLDER), *bundled_names(FOLDER)}
    return UsageError(
        f"there is no host {name!r}, neither {OUTPUT_FOLDER / name}.toml under the current "
        "folder nor "
        f"one that emucoll brings along {suggest_name(name, known)}; "
        f"{_calibrate_command(name)} makes one"
    )


def _calibrate_command(name: str) -> str:
    """Return the command that creates a host of this name."""
    flag = "" if name == DEFAULT_HOST else f" --out {name}" if _is_path(name) else f" --name {name}"
    return f"`emucoll calibrate{flag}`"


# -- writing


def as_toml(text: str, machine: HostMachine, measured: Mapping[str, Value]) -> str:
    """Return the content of a host's file. `text` describes the host; `measured` has the values by
    dotted key.
    """
    source = {"source": "the machine itself, before the first repeat"}
    lines = [f"text = {_quoted(text)}", "", "[machine]"]
    for name, entry in machine._asdict().items():
        if entry is not None:
            lines.append(_toml_line(name, {"value": entry, **source}))
    section = ""
    for key, value in measured.items():
        before, _, name = key.partition(".")
        if before != section:
            section = before
            lines += ["", f"[{section}]"]
        write = format_time if LAYOUT[key] == "time" else _rounded
        numbers = {"value": value.value, "low": value.low, "high": value.high}
        parts: dict[str, str | float] = {part: write(each) for part, each in numbers.items()}
        lines.append(_toml_line(name, {**parts, "source": value.why}))
    return "\n".join(lines) + "\n"


def _rounded(number: float) -> float:
    """Return the number with six significant digits."""
    return float(f"{number:.6g}")


def _toml_line(name: str, parts: Mapping[str, str | float]) -> str:
    """Return a line of TOML that sets `name` to an inline table of these parts."""
    inside = ", ".join(
        f"{part} = {_quoted(each) if isinstance(each, str) else each}"
        for part, each in parts.items()
    )
    return f"{name} = {{ {inside} }}"


def _quoted(text: str) -> str:
    """Return the text as a TOML string. JSON's form is valid there, since `_one_line` removes the
    characters that only JSON can escape.
    """
    return json.dumps(_one_line(text), ensure_ascii=False)


def _one_line(text: str) -> str:
    """Return `text` with a question mark in place of each character that is not printable."""
    return "".join(each if each.isprintable() else "?" for each in text)
