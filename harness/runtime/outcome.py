"""The raw outcome of a run: where its ranks were placed, and what its processes reported."""

from dataclasses import dataclass, field

from emucoll.harness.results.files import FileChanges
from emucoll.harness.results.recovery import Recovery
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.rpc.messages import (
    Finished,
    Progress,
    RankStacks,
    RootStall,
    ServerReport,
    WaitingRanks,
)
from emucoll.harness.runtime.state_machine import Failure, Stage


@dataclass(frozen=True, slots=True)
class Placement:
    """How the ranks are divided among the workers: each worker has one contiguous range."""

    shares: tuple[range, ...]
    window: int | None
    """How many ranks of a worker may be in formation at once; None if all form together."""
    windows: tuple[int | None, ...] = ()
    """The window of each worker where hosts differ; `window` is then the largest."""


@dataclass(frozen=True, slots=True)
class BringUp:
    """The results of one bring-up of all ranks that was followed by a restart."""

    formation_s: float | None
    finished: list[Finished]


@dataclass(slots=True)
class FilesOfRun:
    """What has happened to the private layer of files in which the user's code has run."""

    confinement: Confinement = field(default_factory=Confinement)
    changes: FileChanges | None = None
    """It is None unless changes are kept."""
    warnings: list[RunWarning] = field(default_factory=list)
    full_disk: str | None = None
    """A sentence, if the layer has no room left."""
    read_only: str | None = None
    """A sentence, if the code has started a program that could not write in the working folder."""
    not_shared: str | None = None
    """Sentences, if each worker has had a layer of its own."""


@dataclass(slots=True)
class Outcome:
    """The results of a run, as its processes reported them. With restarts, they are those of the
    last bring-up.
    """

    stage: Stage = Stage.LAUNCHING
    """The stage in which the run ended or failed."""
    forms_ring: bool = True
    """False if the ranks run a user's program, which takes the place of the stage FORMING."""
    failure: Failure | None = None
    formation_s: float | None = None
    formed_s: dict[str, float] = field(default_factory=dict)
    """The seconds that each worker's ranks took to form, from its own start."""
    finished: dict[str, Finished] = field(default_factory=dict)
    servers: dict[str, ServerReport] = field(default_factory=dict)
    server_versions: dict[str, str] = field(default_factory=dict)
    check_in_bytes: int | None = None
    """The size of the check-in message that the root expects."""
    waiting: dict[str, WaitingRanks] = field(default_factory=dict)
    stacks: dict[str, RankStacks] = field(default_factory=dict)
    stuck_keys: list[tuple[bytes, int]] = field(default_factory=list)
    """The keys of emucoll's own store that clients wait for, each with the number of these clients.
    Asked for when a run hangs.
    """
    calculated_until_s: float = 0.0
    """The virtual time at which the steps end that were calculated for all ranks at once."""
    recovery: Recovery | None = None
    """What crashes and pauses have done to a program."""
    files: FilesOfRun = field(default_factory=FilesOfRun)
    held_up: RootStall | None = None
    """What keeps emucoll's own root from serving its ranks. Asked for when a run hangs."""
    progress: dict[str, Progress] = field(default_factory=dict)
    pids: dict[str, int] = field(default_factory=dict)
    loop: str | None = None
    ignored_messages: int = 0
    """The number of messages to the controller from unexpected clients."""
    rejected_connections: int = 0
    """The number of connections to the controller without the run's keys."""
    earlier: list[BringUp] = field(default_factory=list)
    """The bring-ups before the last one, in their order."""
    killed: list[str] = field(default_factory=list)
    """The names of processes that did not stop by themselves and were killed."""
