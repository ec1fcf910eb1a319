"""The interface of what the ranks run: a formation, a plan, a program, a script or a library.

A `Spec` is the stored format, in which that choice is spread over several optional fields.
`workloads.workload_of` derives a `Workload` from it. Code that treats the kinds differently asks
the workload, so that a new kind, or a new option, reaches every command at once.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import Plan

World: TypeAlias = Literal["loopback", "virtual"]
Kind: TypeAlias = Literal["formation", "plan", "program", "script", "library"]
LIBRARY_METRIC_PREFIX = "library."
RING_METRICS = ("formation_s", "transfers", "rounds", "wrong")
"""The metrics of ring formation and of AllGathers."""
_ONLY_FOR = {
    "channels": "--plan",
    "plan_revision": "--plan",
    "charge_cpu": "--program",
    "real": "--library or --script",
    **dict.fromkeys(("script_args", "real_ranks", "until"), "--script"),
}
"""The options that configure one kind of workload, with the flag that chooses this kind."""


class Metrics(NamedTuple):
    """The metrics by which runs of a workload are judged."""

    main: str
    """The one that a verdict is about."""
    main_subject: str
    """Its name as the subject of a sentence."""
    fitted: tuple[str, ...]
    """Those whose growth a sweep fits. A name that ends in a dot stands for all that begin so."""
    counts: tuple[str, ...] = ("requests", "messages", "bytes", "connections")
    """The main counts, for a user who has named one that the workload lacks."""


class Workload(ABC):
    """What the ranks of one spec run. The class itself says what holds for all such specs."""

    kind: ClassVar[Kind]
    """Also the field of a `Spec`, and the option, that chooses this kind."""
    noun: ClassVar[str]
    """The kind within a sentence, such as `a plan`."""
    worlds: ClassVar[tuple[World, ...]] = ("loopback", "virtual")
    metrics: ClassVar[Metrics]
    uses_workers: ClassVar[bool] = True
    """Whether the ranks run in emucoll's worker processes. Only those record each rank's spans, and
    can show the ranks' stacks while they run.
    """
    profile_sizes: ClassVar[tuple[int, ...]] = (128, 256, 512, 1024, 2048)
    """The numbers of ranks that `profile` runs by default."""
    time_error_s: ClassVar[float] = 0.0
    """By how much the measured times of equal runs may differ, however short they are."""
    _refusals: ClassVar[Mapping[str, str]] = {}
    """Why an option does not apply, or what to use instead, by the name of its field in a spec."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec

    @classmethod
    def refusal(cls, field: str) -> str | None:
        """Return why the option of a spec's field does not apply, as sentences; None if it does."""
        if field in cls._refusals:
            return cls._refusals[field]
        if field not in _ONLY_FOR or f"--{cls.kind}" in _ONLY_FOR[field].split():
            return None
        return f"It needs {_ONLY_FOR[field]}."

    @classmethod
    def supports(cls, field: str) -> bool:
        """Return whether the option of a spec's field applies."""
        return cls.refusal(field) is None

    @classmethod
    def has_metric(cls, name: str) -> bool:
        """Return whether a run can have this metric at all."""
        return not name.startswith((LIBRARY_METRIC_PREFIX, "script."))

    @classmethod
    @abstractmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        """Set those of a spec's fields that the user has left open. Raises UsageError."""

    @abstractmethod
    def load_plan(self) -> Plan:
        """Return the steps that emucoll's ranks run. Raises the errors of `emucoll.loading`."""

    def check(self) -> None:
        """Raise UsageError if the workload cannot be loaded, or cannot run as the spec says."""
        self.load_plan()

    @abstractmethod
    def describe(self) -> str:
        """Return what runs, as the object of a sentence, such as `the plan nccl-2.27.7`."""

    def identity(self, others: Collection[Spec]) -> str:
        """Return a name that tells this workload apart from those of `others`, in the same sweep or
        check. Stored results and baselines have these names, so they must not change.
        """
        return self.spec.label

    @property
    def short_label(self) -> str:
        """The spec's label without any folders, for the name of a file."""
        return self.spec.label

    @property
    def source_folder(self) -> Path | None:
        """Where to look for the repository of code that is no Python module; None without any."""
        return None
