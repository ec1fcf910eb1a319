"""The spec of a calibration, and its JSON result (emucoll.calibrate/1)."""

import re
from typing import ClassVar

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.calibrate.host_profile import DEFAULT_HOST, OUTPUT_FOLDER
from emucoll.harness.spec.run import INT_MAX, is_utf8

MAX_REPEAT = 1000
"""The largest number of repeats."""
DEFAULT_BASE = "h100-roce-16k"
"""The cluster whose values stay where a job's logs have none."""
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,99}", re.ASCII)
"""A host's name, which becomes a file's name."""


class CalibrateSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll calibrate`."""

    name: str = DEFAULT_HOST
    repeat: int = 5
    """The number of times that everything is measured."""
    out: str | None = None
    """The file that the costs are written to; None: the one of the host `name`."""

    from_logs: tuple[str, ...] = ()
    """The logs of a real job, from which a cluster file is written instead."""
    extends: str | None = None
    """The cluster that this file extends; None: DEFAULT_BASE."""
    hosts: int | None = None
    """The number of hosts of that cluster; None: as many as its base has."""
    plan: str | None = None
    """The plan that the logged job ran; None: that of the release in its logs."""

    @property
    def file(self) -> str:
        """Return the path of the file that the costs are written to."""
        return str(OUTPUT_FOLDER / f"{self.name}.toml") if self.out is None else self.out


class CalibratedValue(msgspec.Struct, frozen=True, kw_only=True):
    """One measured cost of this machine. With `--from-logs`, it is one value of the
    cluster file.
    """

    name: str
    """The key under which the value was written."""
    value: float
    """The median over the repeats, or the value that the logs give."""
    low: float
    """The lower end of the value's range. For a cost of this machine, it is the lowest repeat."""
    high: float
    """The upper end of the value's range. For a cost of this machine, it is the highest repeat."""
    unit: str
    """A unit such as `s/message` means seconds of CPU time for each message. The unit `share`
    means a fraction of the available CPU time. With `--from-logs`, the unit is `s`, `count`,
    `factor` or `text`.
    """
    source: str
    """How the value was measured."""
    text: str | None = None
    """The value itself, if the unit is `text`. The three numbers are then 0."""


class Unresolved(msgspec.Struct, frozen=True, kw_only=True):
    """A key or a section of the cluster file that could not be determined from the logs."""

    name: str
    why: str


class CalibrateResult(Document, kw_only=True, tag="emucoll.calibrate/1"):
    """The values that were measured on this machine, or taken from a job's logs. If the command
    failed, nothing was written.
    """

    schema: ClassVar[str] = "emucoll.calibrate/1"

    spec: CalibrateSpec | None = None  # type: ignore[assignment]
    file: str | None = None
    """The file to which the values were written."""
    values: list[CalibratedValue] = msgspec.field(default_factory=list)
    unresolved: list[Unresolved] = msgspec.field(default_factory=list)


def check_spec(spec: CalibrateSpec) -> None:
    """Raise UsageError if the options of a calibration are invalid. The host's name becomes a file
    name, so it is restricted to safe characters.
    """
    _check_logs_options(spec)
    if not 1 <= spec.repeat <= MAX_REPEAT:
        expected = "at least 1" if spec.repeat < 1 else f"at most {MAX_REPEAT}"
        raise UsageError(f"--repeat is {spec.repeat}: expected {expected}")
    if _NAME.fullmatch(spec.name) is None:
        raise UsageError(
            f"--name {spec.name!r}: expected letters, digits, '.', '_' and '-', with a letter or "
            "digit first. To choose a path, use --out FILE."
        )
    if spec.name.endswith(".toml"):
        raise UsageError(f"--name {spec.name!r}: leave .toml out, or give the file with --out")
    if spec.out is not None and (spec.out == "" or "\0" in spec.out or not is_utf8(spec.out)):
        raise UsageError(f"--out {spec.out!r}: expected a file's path, in UTF-8")


def _check_logs_options(spec: CalibrateSpec) -> None:
    """Raise UsageError for options that belong to the other kind of calibration."""
    if not spec.from_logs:
        if (spec.extends, spec.hosts, spec.plan) != (None, None, None):
            raise UsageError("--extends, --hosts and --plan need --from-logs PATH")
        return
    default = CalibrateSpec()
    if (spec.name, spec.repeat) != (default.name, default.repeat):
        raise UsageError("--name and --repeat are for measuring this machine, not for --from-logs")
    if spec.out is None:
        raise UsageError("--from-logs needs a cluster file to write, as in --out mine.toml")
    if spec.hosts is not None and not 1 <= spec.hosts <= INT_MAX:
        raise UsageError(f"--hosts is {spec.hosts}: expected 1 to {INT_MAX}")
    for path in (*spec.from_logs, spec.extends or ""):
        if "\0" in path or not is_utf8(path):
            raise UsageError(f"{path!r}: expected a path in UTF-8")
