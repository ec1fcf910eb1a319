"""The specification of a job for `emucoll ft run`: its validation, the text format of replica
faults, the jobs that lists of options stand for, and the command line that runs a given job.
"""

import re
import shlex
from collections.abc import Iterable
from itertools import product
from math import prod
from typing import Any, Literal, TypeAlias, cast, get_args

import msgspec

from emucoll.errors import UsageError
from emucoll.faulttolerance.views import POLICIES
from emucoll.harness.formatting import pluralize
from emucoll.harness.spec.skew import LateRanks, StartSkew, format_skew
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.harness.spec.units import format_time, parse_time
from emucoll.loading import find_policy, is_path

MAX_REPLICAS, MAX_RANKS, MAX_STEPS = 1000, 2**20, 10**6
"""The largest accepted numbers of replicas, of ranks per replica and of steps."""
MAX_ELEMENTS = 2**20
"""The largest accepted number of gradient elements per rank."""
MAX_TIME_S = 1e6
"""The longest time that any option accepts, in seconds."""
TORCHFT_QUORUM_TIMEOUT_S = 60.0
"""The default `quorum_timeout` of torchft's Manager (torchft/manager.py)."""
DEFAULT_CLUSTER = "h100-roce-98k"
"""The modelled cluster of jobs in virtual time, unless `--cluster` names another."""


FaultKind: TypeAlias = Literal["kill", "pause", "deaf", "mute"]
"""The kinds of replica faults, explained at `ReplicaFault.what`."""
FAULT_KINDS: tuple[FaultKind, ...] = get_args(FaultKind)


class ReplicaFault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that takes one replica out of the job."""

    replica: int
    """The number of the replica."""
    what: FaultKind
    """`kill` ends the replica's processes. `pause` stops them, while their kernel still
    acknowledges data. In virtual time, `deaf` drops all packets to the replica, and `mute` drops
    all packets from it.
    """
    at_s: float | None = None
    """When the fault happens, counted from the start of the first step. It is None if `at_step` is
    set.
    """
    at_step: int | None = None
    """The number of committed steps after which the replica is killed.

    That happens when all of its ranks are ready for the next step.
    """
    back_s: float | None = None
    """The time from the fault until the replica is restarted or resumed. It is None if the replica
    never returns.
    """


_FAULT = re.compile(
    r"replica=(?P<replica>\d{1,9}):(?P<kind>[a-z]+)@(?P<at>[^,]+)(?:,back=(?P<back>[^,]+))?",
    re.ASCII,
)
"""The format of a fault, with its time still unparsed."""
_STEP = re.compile(r"step(?P<step>\d{1,9})", re.ASCII)
"""The format of a fault's time that is given in steps."""
_EXAMPLES = (
    "expected a fault such as replica=1:kill@5s,back=3s, replica=1:kill@step20 or "
    "replica=1:pause@5s. In virtual time, `deaf` and `mute` are also possible"
)
"""The end of the message about a fault that cannot be parsed."""


def parse_fault(text: str) -> ReplicaFault:
    """Parse a fault such as `replica=1:kill@5s,back=3s`. Raises UsageError."""
    match = _FAULT.fullmatch(text.replace(" ", ""))
    if match is None or match["kind"] not in FAULT_KINDS:
        raise UsageError(f"--inject {text!r}: {_EXAMPLES}")
    kind = cast(FaultKind, match["kind"])
    step = _STEP.fullmatch(match["at"])
    if step is not None and kind != "kill":  # only a kill can be given in steps, as `kill@step20`
        raise UsageError(f"--inject {text!r}: {kind} needs a time, not a step, as in {kind}@5s")
    return ReplicaFault(
        replica=int(match["replica"]),
        what=kind,
        at_s=None if step else parse_time(match["at"]),
        at_step=int(step["step"]) if step else None,
        back_s=None if match["back"] is None else parse_time(match["back"]),
    )


def format_fault(fault: ReplicaFault) -> str:
    """Return the text from which `parse_fault` reads this fault."""
    back = "" if fault.back_s is None else f",back={format_time(fault.back_s)}"
    at = f"step{fault.at_step}" if fault.at_s is None else format_time(fault.at_s)
    return f"replica={fault.replica}:{fault.what}@{at}{back}"


class FtSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a fault-tolerant job."""

    replicas: int
    ranks_per_replica: int
    steps: int
    """The number of steps to commit."""
    step_time_s: float = 0.2
    """How long a rank computes in each step before its gradients are reduced."""
    inject: tuple[ReplicaFault, ...] = ()
    """The faults that are injected into the job."""
    spares: int = 0
    """Additional replicas that keep the state up to date, and contribute gradients only while
    another replica is lost.
    """
    start_skew: StartSkew | None = None
    """How late replicas start. The numbers in a `LateRanks` mean replicas here, not ranks."""
    policy: str = "torchft"
    """The rules by which the coordinator forms views: a built-in name, or `module:name`."""
    min_replicas: int | None = None
    """The fewest members that a view may have. None: half of the replicas, rounded up."""
    join_timeout_s: float = 60.0
    """How long the coordinator waits for living replicas that have not asked for the next view."""
    heartbeat_timeout_s: float = 5.0
    """How long a replica may send no heartbeat before it counts as dead."""
    collective_timeout_s: float = 60.0
    """How long a rank waits for another replica before the collective fails."""
    quorum_timeout_s: float | None = None
    """How long a replica waits for a view before it ends. None: as long as torchft's managers under
    the policy `torchft`, and without a limit under any other.
    """
    coordinator: str = "builtin"
    """`builtin`, or `torchft:PATH` for the lighthouse of a torchft installation."""
    state_size: int = 0
    """Bytes of model state that a rank sends to a replica that returns, beside the gradient
    elements.
    """
    heal_bandwidth: int = 10**9
    """Bytes per second at which a rank's state is sent."""
    init_s: float = 0.0
    """How long a replica that is started again initializes before it asks for a view."""
    plan: str | None = None
    """The plan by which a restarted replica initializes, in virtual time only. It takes as long as
    `emucoll project` calculates.
    """
    checkpoint_every: int = 0
    """The number of steps between two checkpoints. 0: no checkpoints."""
    gradient_elements: int = 64
    """The number of 64-bit numbers that each rank reduces in a step, and keeps as its state."""
    world: Literal["loopback", "virtual"] = "loopback"
    """`loopback`: real processes and sockets on this machine. `virtual`: a simulation in virtual
    time.
    """
    cluster: str = DEFAULT_CLUSTER
    """The modelled cluster whose costs apply in virtual time."""
    seed: int = 1
    """The seed of everything random in the job."""
    deadline_s: float = 3600.0
    """The time after which the job is ended, whatever it waits for."""
    out: str | None = None
    """The folder in which the result is saved. None: it is not saved."""


def describe_size(replicas: int, ranks: int) -> str:
    """Return a size in words, such as `12 replicas of 256 ranks`."""
    return f"{pluralize(replicas, 'replica')} of {pluralize(ranks, 'rank')}"


def all_replicas(spec: FtSpec) -> range:
    """Return the numbers of all replicas. The spares come last."""
    return range(spec.replicas + spec.spares)


def heal_s(spec: FtSpec) -> float:
    """Return how long it takes to send one rank's state, in seconds."""
    return spec.state_size / spec.heal_bandwidth


def quorum_timeout_s(spec: FtSpec) -> float | None:
    """Return how long a replica waits for a view before it ends; None if it waits for ever."""
    if spec.quorum_timeout_s is None and spec.policy == "torchft":
        return TORCHFT_QUORUM_TIMEOUT_S
    return spec.quorum_timeout_s


def lighthouse_path(spec: FtSpec) -> str | None:
    """Return the path to the torchft installation whose lighthouse coordinates the job; None if
    emucoll's own coordinator does.
    """
    kind, _, path = spec.coordinator.partition(":")
    return path if kind == "torchft" else None


def min_view_size(spec: FtSpec) -> int:
    """Return the fewest members that a view may have."""
    return (spec.replicas + 1) // 2 if spec.min_replicas is None else spec.min_replicas


def step_fault(
    faults: Iterable[ReplicaFault], replica: int, incarnation: int
) -> ReplicaFault | None:
    """Return the `kill@stepN` fault that ends this incarnation of a replica, or None. Incarnation 0
    is the replica's first start, to which its first such fault applies; the second one applies
    after one restart, and so on.
    """
    # A fault without a time is one that is given in steps.
    kills = [fault for fault in faults if fault.replica == replica and fault.at_s is None]
    return kills[incarnation] if incarnation < len(kills) else None


def kill_step(spec: FtSpec, replica: int, incarnation: int) -> int | None:
    """Return the number of committed steps after which this incarnation of a replica kills itself;
    None if no fault given in steps applies to it. An incarnation is the number of times that the
    replica was started before.
    """
    fault = step_fault(spec.inject, replica, incarnation)
    return None if fault is None else fault.at_step


def kill_delay_s(spec: FtSpec, step: int) -> float:
    """Return the seconds that a replica waits after `step` steps before it kills itself.

    The delay is a quarter of the next step, so that the other replicas have committed the same step
    even on a busy machine. After the job's last step there is no next one, and no delay.
    """
    return 0.0 if step == spec.steps else spec.step_time_s / 4


HEARTBEATS_PER_TIMEOUT = 10
"""The number of heartbeats sent within one heartbeat timeout."""


def heartbeat_s(spec: FtSpec) -> float:
    """Return the seconds between two heartbeats of a replica: at most 0.1 s, which is torchft's
    interval.
    """
    return min(0.1, spec.heartbeat_timeout_s / HEARTBEATS_PER_TIMEOUT)


def check_range(flag: str, value: int, low: int, high: int) -> None:
    """Raise UsageError unless the option's value is between `low` and `high`, both included."""
    if not low <= value <= high:
        raise UsageError(f"{flag} is {value}: expected {low} to {high}")


def check(spec: FtSpec) -> None:
    """Raise UsageError if the job is invalid."""
    _check_ranges(spec)
    _check_coordinator(spec)
    _check_combinations(spec)
    _check_faults(spec)
    _check_policy(spec.policy)


def _check_ranges(spec: FtSpec) -> None:
    """Raise UsageError if a count or a time is out of range."""
    check_range("--replicas", spec.replicas, low=1, high=MAX_REPLICAS)
    check_range("--ranks-per-replica", spec.ranks_per_replica, low=1, high=MAX_RANKS)
    check_range("--steps", spec.steps, low=1, high=MAX_STEPS)
    check_range("--min-replicas", min_view_size(spec), low=1, high=MAX_REPLICAS)
    check_range("--spares", spec.spares, low=0, high=MAX_REPLICAS)
    check_range("--checkpoint-every", spec.checkpoint_every, low=0, high=MAX_STEPS)
    check_range("--state-size", spec.state_size, low=0, high=2**63 - 1)
    check_range("--heal-bandwidth", spec.heal_bandwidth, low=1, high=2**63 - 1)
    check_range("--gradient-elements", spec.gradient_elements, low=1, high=MAX_ELEMENTS)
    check_range("--seed", spec.seed, low=0, high=2**63 - 1)
    for name, seconds in (
        ("--join-timeout", spec.join_timeout_s),
        ("--heartbeat-timeout", spec.heartbeat_timeout_s),
        ("--collective-timeout", spec.collective_timeout_s),
        ("--quorum-timeout", spec.quorum_timeout_s),
        ("--deadline", spec.deadline_s),
    ):
        if seconds is not None and not 0 < seconds <= MAX_TIME_S:
            raise UsageError(f"{name} is {seconds:g} s: expected more than 0 s, at most 1e6 s")
    for name, seconds in (("--step-time", spec.step_time_s), ("--init", spec.init_s)):
        if not 0 <= seconds <= MAX_TIME_S:
            raise UsageError(f"{name} is {seconds:g} s: expected 0 s to 1e6 s")


def _check_combinations(spec: FtSpec) -> None:
    """Raise UsageError for options that do not go together. In the world `loopback` the job runs
    over real sockets on this machine, and no cluster is modelled.
    """
    if spec.cluster != DEFAULT_CLUSTER and spec.world == "loopback":
        raise UsageError(f"--cluster {spec.cluster} is simulated, so it needs --world virtual")
    if spec.plan is not None and spec.world == "loopback":
        raise UsageError(
            f"--plan {spec.plan} is simulated, so it needs --world virtual. Over real sockets, "
            "give the initialization time with --init"
        )
    if spec.plan is not None and spec.init_s:
        raise UsageError(
            f"give --plan {spec.plan} or --init {format_time(spec.init_s)}, but not both"
        )
    if min_view_size(spec) > spec.replicas:
        raise UsageError(
            f"--min-replicas is {spec.min_replicas}, but --replicas is only {spec.replicas}, so no "
            "quorum could ever have enough members"
        )
    if spec.heartbeat_timeout_s >= spec.collective_timeout_s:
        raise UsageError(
            f"--heartbeat-timeout ({format_time(spec.heartbeat_timeout_s)}) must be shorter than "
            f"--collective-timeout ({format_time(spec.collective_timeout_s)}). Otherwise, replicas "
            "whose collective timed out would retry it with the dead replica"
        )


def _check_faults(spec: FtSpec) -> None:
    """Raise UsageError if an injected fault or a late start names a replica that does not exist, or
    if a fault needs a simulated network and the job has real sockets (`loopback`).
    """
    for fault in spec.inject:
        if fault.replica not in all_replicas(spec):
            raise UsageError(
                f"--inject {format_fault(fault)}: there is no replica {fault.replica}, only 0 to "
                f"{all_replicas(spec)[-1]}"
            )
        if spec.world == "loopback" and fault.what in ("deaf", "mute"):
            raise UsageError(
                f"--inject {format_fault(fault)}: emucoll cannot drop packets on real sockets. Use "
                "--world virtual, or use `pause`, which stops a replica from sending and receiving"
            )
    # `late_s` maps each late replica to its delay, so its maximum is the highest such replica.
    if isinstance(spec.start_skew, LateRanks) and max(spec.start_skew.late_s) >= spec.replicas:
        raise UsageError(
            f"--start-skew names replica {max(spec.start_skew.late_s)}, but there are only "
            f"replicas 0 to {spec.replicas - 1}"
        )


def _check_policy(name: str) -> None:
    """Raise UsageError unless `name` is a built-in policy, or the `module:name` of a user's."""
    if not is_path(name) and name not in POLICIES:
        error = unknown_name_error("policy", name, POLICIES)
        message = f"{error} (give a policy of your own as module:name)"
        raise UsageError(message, error_code=error.error_code)
    find_policy(name)  # load it now, so that a mistake shows before the job starts


def _check_coordinator(spec: FtSpec) -> None:
    """Raise UsageError if the coordinator is invalid, or does not go with the world or the
    policy.
    """
    if spec.coordinator == "builtin":
        return
    if not lighthouse_path(spec):  # not `torchft:PATH`, or the PATH is empty
        raise UsageError(f"--coordinator {spec.coordinator}: expected builtin or torchft:PATH")
    if spec.world == "virtual":
        raise UsageError(
            f"--coordinator {spec.coordinator} is a real process, so it cannot run with --world "
            "virtual. To simulate its rules, use --policy torchft instead"
        )
    if spec.policy != "torchft":
        raise UsageError(f"--policy {spec.policy} cannot be used with torchft's real coordinator")


LISTABLE_OPTIONS = (
    "replicas",
    "spares",
    "join_timeout_s",
    "heartbeat_timeout_s",
    "collective_timeout_s",
    "quorum_timeout_s",
)
"""The options of which a user may give several values, by their field in `FtSpec`."""
MAX_CHOICES = 1000
"""The largest number of jobs that one command compares."""


def expand_choices(options: dict[str, Any]) -> list[FtSpec]:
    """Return one checked job for each combination of the listed values in `options`.

    Raises UsageError if a job is invalid, if there are more than MAX_CHOICES of them, or if
    several are to run over real sockets.
    """
    values = [options[name] for name in LISTABLE_OPTIONS]
    # An option that was given a list is a tuple. Any other has a single value.
    choices = [value if isinstance(value, tuple) else (value,) for value in values]
    count = prod(map(len, choices))
    if count > MAX_CHOICES:
        raise UsageError(f"these lists make {count} jobs: expected at most {MAX_CHOICES}")
    specs = [
        FtSpec(**{**options, **dict(zip(LISTABLE_OPTIONS, chosen, strict=True))})
        for chosen in product(*choices)
    ]
    if count > 1 and specs[0].world != "virtual":
        raise UsageError(
            f"these lists make {count} jobs, but a command can run only one job over real sockets. "
            "Add --world virtual to simulate all of them"
        )
    for spec in specs:
        check(spec)
    return specs


def format_command_line(spec: FtSpec) -> str:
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
