"""The spec of a calibration, and its JSON result (emucoll.calibrate/1)."""

import re
from typing import ClassVar

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.calibrate.host_profile import DEFAULT_HOST, OUTPUT_FOLDER
from emucoll.harness.spec.run import is_utf8

MAX_REPEAT = 1000
"""The largest number of repeats."""
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,99}", re.ASCII)
"""A host's name, which becomes a file's name."""


class CalibrateSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a calibration."""

    name: str = DEFAULT_HOST
    repeat: int = 5
    """The number of times that everything is measured."""
    out: str | None = None
    """The file that the costs are written to; None: the one of the host `name`."""

    @property
    def file(self) -> str:
        """Return the path of the file that the costs are written to."""
        return str(OUTPUT_FOLDER / f"{self.name}.toml") if self.out is None else self.out


class CalibratedValue(msgspec.Struct, frozen=True, kw_only=True):
    """One cost of this machine. `value` is the median of the repeats, `low` the smallest and `high`
    the largest.
    """

    name: str
    value: float
    low: float
    high: float
    unit: str
    """The unit: `s/…` is seconds of CPU time per thing, `share` a share of the cores' time."""
    source: str
    """A description of how the cost was measured."""


class CalibrateResult(Document, kw_only=True, tag="emucoll.calibrate/1"):
    """The costs of emulation on this machine, and the file that they were written to."""

    schema: ClassVar[str] = "emucoll.calibrate/1"

    spec: CalibrateSpec | None = None  # type: ignore[assignment]
    file: str | None = None
    values: list[CalibratedValue] = msgspec.field(default_factory=list)


def check_spec(spec: CalibrateSpec) -> None:
    """Raise UsageError if the options of a calibration are invalid. The host's name becomes a file
    name, so it is restricted to safe characters.
    """
    if not 1 <= spec.repeat <= MAX_REPEAT:
        expected = "at least 1" if spec.repeat < 1 else f"at most {MAX_REPEAT}"
        raise UsageError(f"--repeat is {spec.repeat}: expected {expected}")
    if _NAME.fullmatch(spec.name) is None:
        raise UsageError(
            f"--name {spec.name!r}: expected letters, digits, '.', '_' and '-', a letter or digit "
            "first; --out FILE writes to any place"
        )
    if spec.name.endswith(".toml"):
        raise UsageError(f"--name {spec.name!r}: leave .toml out, or give the file with --out")
    if spec.out is not None and (spec.out == "" or "\0" in spec.out or not is_utf8(spec.out)):
        raise UsageError(f"--out {spec.out!r}: expected a file's path, in UTF-8")
