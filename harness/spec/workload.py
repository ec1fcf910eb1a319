"""The interface of what the ranks run: a formation, a plan, a program, a script or a library.

A `Spec` is the stored format, in which that choice is spread over several optional fields.
`workloads.workload_of` derives a `Workload` from it. Other code never asks which kind that is. It
asks the workload what it needs to know, or looks it up in the `workloads.py` of its own layer.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.faults import Outage
from emucoll.harness.spec.run import Spec
from emucoll.loading import is_path
from emucoll.plans.steps import Plan
from emucoll.programs.program import Program

World: TypeAlias = Literal["loopback", "virtual"]
LIBRARY_METRIC_PREFIX = "library."
RING_METRICS = ("formation_s", "transfers", "rounds", "wrong")
"""The metrics of ring formation and of AllGathers."""
_ONLY_FOR = {
    "channels": "--plan",
    "param": "--allgather, --formation or --program",
    "charge_cpu": "--program",
    "invariant": "--program",
    "barriers": "--formation or --program",
    "private_files": "--program",
    "exercise": "--library",
    **dict.fromkeys(("real", "real_ranks"), "--library or --script"),
    **dict.fromkeys(("script_args", "until"), "--script"),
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

    kind: ClassVar[str]
    """The field of a `Spec`, and the option, that names what the ranks run."""
    noun: ClassVar[str]
    """The kind within a sentence, such as `a plan`."""
    worlds: ClassVar[tuple[World, ...]] = ("loopback", "virtual")
    metrics: ClassVar[Metrics]
    uses_workers: ClassVar[bool] = True
    """Whether the ranks run in emucoll's worker processes. Only those record each rank's spans, and
    can show the ranks' stacks while they run.
    """
    forms_ring: ClassVar[bool] = True
    """Whether the ranks form a ring, so that a run has stages, and its spans name their peers."""
    has_nccl_timers: ClassVar[bool] = False
    """Whether the plan's phases follow NCCL's timers, to which a cluster may add measured times."""
    makes_own_calls: ClassVar[bool] = False
    """Whether the user's code calls the store and the network itself. It then chooses its own
    timeouts, ports and backlogs, and may send its requests in batches.
    """
    survives_faults: ClassVar[bool] = False
    """Whether a run may finish although a rank has crashed or paused."""
    limit_codes: ClassVar[tuple[ErrorCode, ...]] = ()
    """The errors with which a limit of emucoll ends a run of code that may well be correct."""
    why_not_traced: ClassVar[str | None] = None
    """Why no option makes a run record its ranks, and what to use instead."""
    profile_sizes: ClassVar[tuple[int, ...]] = (128, 256, 512, 1024, 2048)
    """The numbers of ranks that `profile` runs by default."""
    profile_repeats: ClassVar[int] = 3
    """How often `profile` runs each size by default."""
    time_error_s: ClassVar[float] = 0.0
    """By how much the measured times of equal runs may differ, however short they are."""
    _refusals: ClassVar[Mapping[str, str]] = {}
    """Why an option does not apply, or what to use instead, by the name of its field in a spec."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec

    @classmethod
    def is_chosen(cls, options: Mapping[str, object]) -> bool:
        """Return whether options, by the names of a spec's fields, ask for this workload."""
        return options.get(cls.kind) is not None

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
        return not name.startswith((LIBRARY_METRIC_PREFIX, "script.", "job."))

    @classmethod
    @abstractmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        """Set those of a spec's fields that the user has left open. Raises UsageError."""

    def load_plan(self) -> Plan:
        """Return the steps that emucoll's workers run. Raises the errors of `emucoll.loading`."""
        raise UsageError(f"this command needs emulated ranks, which {self.noun} does not have")

    def load_program(self) -> Program | None:
        """Return the function that each of the workers' ranks calls in place of such steps."""
        return None

    def check(self) -> None:
        """Raise UsageError if the workload cannot be loaded, or cannot run as the spec says."""
        if not self.survives_faults and (outages := self.spec.faults(Outage)):
            raise UsageError(
                f"--inject {outages[0]} needs --program, since emucoll's own algorithms do not "
                "recover. For fault-tolerant training, use `emucoll ft run`."
            )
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
    def user_modules(self) -> list[str]:
        """The modules that the spec names for the user's own code, as in `module:name`."""
        names = (self.spec.program, self.spec.plan, self.spec.formation, self.spec.allgather)
        return [name.partition(":")[0] for name in names if name and is_path(name)]

    @property
    def has_users_calls(self) -> bool:
        """Whether the user's own program or formation calls the store and the network."""
        return self.makes_own_calls or is_path(self.spec.formation)

    @property
    def source_file(self) -> Path | None:
        """The user's file that the ranks run without importing it."""
        return None

    @property
    def source_folder(self) -> Path | None:
        """Where to look for the repository of code that is no Python module; None without any."""
        return None if self.source_file is None else self.source_file.resolve().parent

    @property
    def uses_engine(self) -> bool:
        """Whether the compiled engine may serve ring AllGathers and the store over sockets."""
        is_wanted = self.spec.driver == "compiled" and not self.spec.skips_engine
        return is_wanted and self.uses_workers and self.forms_ring and not self.spec.hop_delay_s

    @property
    def has_measured_cpu(self) -> bool:
        """Whether CPU time that is measured on this machine passes as virtual time."""
        return self.spec.charge_cpu

    @property
    def replays_exactly(self) -> bool:
        """Whether every run of the spec has the same times and counts."""
        return self.spec.world == "virtual" and not self.has_measured_cpu

    @property
    def has_revised_plan(self) -> bool:
        """Whether what runs depends on the revision of emucoll's plans."""
        return bool(self.revised_in)

    @property
    def revised_in(self) -> tuple[int, ...]:
        """The revisions of emucoll's plans that have changed what runs."""
        return ()
