"""The values that a job's logs show, and those that they do not resolve."""

from collections.abc import Collection
from dataclasses import dataclass, field

from emucoll.harness.diagnosis.init_analysis.naming import format_ranges, rank_ranges
from emucoll.harness.scaling.calibrate.schema import CalibratedValue, Unresolved


@dataclass
class Findings:
    """The content of a cluster file, by its keys."""

    origin: str
    """The paths of the logs, with which each value's source begins."""
    values: list[CalibratedValue] = field(default_factory=list)
    unresolved: list[Unresolved] = field(default_factory=list)

    def add(
        self, key: str, value: float, unit: str, how: str, spread: Collection[float] = ()
    ) -> None:
        """Add a number, whose range covers `spread`. It is rounded as the file has it."""
        value, low, high = (
            number if unit == "count" else float(f"{number:.4g}")
            for number in (value, min((value, *spread)), max((value, *spread)))
        )
        source = f"{self.origin}: {how}"
        self.values.append(
            CalibratedValue(name=key, value=value, low=low, high=high, unit=unit, source=source)
        )

    def add_text(self, key: str, text: str, how: str) -> None:
        """Add a value that consists of words."""
        source = f"{self.origin}: {how}"
        self.values.append(
            CalibratedValue(
                name=key, value=0.0, low=0.0, high=0.0, unit="text", source=source, text=text
            )
        )

    def give_up(self, key: str, why: str) -> None:
        """Note that the logs do not show a value. `why` consists of whole sentences."""
        self.unresolved.append(Unresolved(name=key, why=why))


def describe_ranks(ranks: Collection[int], nranks: int | None) -> str:
    """Return which ranks of a communicator a value comes from, such as `ranks 0-7 of 16`."""
    noun = "rank" if len(ranks) == 1 else "ranks"
    return f"{noun} {format_ranges(rank_ranges(ranks))} of {nranks}"
