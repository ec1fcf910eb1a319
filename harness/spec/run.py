"""The description of a run: one value that the command line makes, every worker receives, and every
result repeats.

It has all that is needed to repeat a run, and nothing about the machine. Formations and AllGathers
are names here, which the registries resolve. Workers decode specs, so this module imports no
third-party package but msgspec.
"""

import ipaddress
import math
import re
from typing import Literal

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.faults import (
    Fault,
    Injection,
    RankFault,
    as_kind,
)
from emucoll.harness.spec.groups import (
    NEW_GROUP_INITS,
    Callers,
    GroupInit,
    GroupKind,
    StoreBarrier,
    check_groups,
)
from emucoll.harness.spec.launch import Launch
from emucoll.harness.spec.library_plan import LibraryPlan
from emucoll.harness.spec.skew import LateRanks, StartSkew
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.hosts import HostMap, RanksPerHost, host_sizes

MIN_START_WINDOW = 3
"""The smallest start window, in ranks per worker. Rank r waits for rank r + 1 while it forms, so a
window of one or two per worker can deadlock.
"""

INT_MAX = 2**31 - 1
"""The largest number of ranks, and of bytes in a record: NCCL and MPI count both in a C int, and a
rank is sent as an i32.
"""

NO_ALLGATHER = "none"
"""The value of `--allgather` with which a run ends when its ring has formed."""

MAX_RESTARTS = 1000
"""The most restarts of one run."""

MAX_CHANNELS = 64
"""The most channels: NCCL's MAXCHANNELS."""

_MIN_STAGGER_RATE = 1e-3
"""The lowest rate of `--uid-stagger-rate` apart from 0, in ranks per second."""
MAX_HOP_DELAY_S = 10.0
"""The longest delay of a message, in seconds. A longer one can't be a network's latency."""


class Spec(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is needed to repeat a run, and nothing about the machine. With a plan,
    `formation` names the plan's formation. With `--library` or `--program`, `formation` is the word
    `library` or `program`. `allgather` and `record_bytes` are None in a run of a plan, a library or
    a program.

    The fields follow the options of `emucoll run`, with times in seconds and sizes in bytes. If
    `workers` or `start_window` is None, the harness chooses. If `steps` is None, all steps run. A
    spec is immutable and hashable. `emucoll.api.spec` makes one from options, and validates it:

        from emucoll import api

        spec = api.spec(np=64, formation="nccl-root", allgather="ring")
        result = api.run(spec)
        assert result.ok and result.spec == spec
    """

    nranks: int
    plan: str | None = None
    """The name of a whole initialization, if one runs. Then `formation` is the plan's own, and
    `allgather` and `record_bytes` are None.
    """
    formation: str = "tcpstore"
    allgather: str | None = "ring-pipelined"
    record_bytes: int | None = 28
    """The number of bytes that one rank contributes."""
    root: str = "builtin"
    """The root: `builtin`, `libnccl`, `libnccl:PATH` or HOST:PORT."""
    unique_id: str | None = None
    """The name of a file with the unique id of a root at HOST:PORT."""
    store: str = "builtin"
    """The store: `builtin`, `torch` or HOST:PORT."""
    channels: int | None = None
    """The number of channels that a plan's ring check walks; None: the plan's own."""
    roots: int | None = None
    """The number of roots, for formations that can have several; None: the formation's default."""
    workers: int | None = None
    """The number of worker processes."""
    ranks_per_host: RanksPerHost = 8
    start_window: int | None = None
    """The number of ranks per worker that may form at the same time."""
    steps: int | None = None
    """The number of the AllGather's steps that run."""
    groups: tuple[GroupKind, ...] = ()
    """Process groups to bring up after the communicator of all ranks, kind by kind."""
    group_init: GroupInit | None = None
    """The way in which process groups are initialized."""
    restarts: int = 0
    """The number of times that all ranks are brought up again, each time under a new name."""
    seed: int = 1
    deadline_s: float = 600.0
    handshake_s: float = 10.0
    """The value of `--handshake-timeout`.

    An accepted peer that takes longer over its hello is dropped.
    """
    external_ranks: tuple[int, ...] = ()
    """Ranks that are other programs, in ascending order."""
    inject: tuple[Injection, ...] = ()
    ip: Literal["4", "6"] = "4"
    bind: str = "127.0.0.1"
    """The address at which the controller listens for its processes; loopback by default."""
    uid_stagger_rate: float = 7000.0
    """NCCL_UID_STAGGER_RATE: the number of check-ins per second at one root."""
    uid_stagger_threshold: int = 256
    """NCCL_UID_STAGGER_THRESHOLD: the number of ranks per root above which they stagger."""
    hop_delay_s: float = 0.0
    """Seconds by which every message is delayed."""
    intra_host_delay_s: float | None = None
    """The `intra-host` part of `--hop-delay`. If it is None, `hop_delay_s` also applies within a
    host.
    """
    start_skew: StartSkew | None = None
    """The distribution of the ranks' start times; None: all start together."""
    world: Literal["loopback", "virtual"] = "loopback"
    cluster: str | None = None
    """The name of a cluster, or its file, for virtual time."""
    out: str | None = None
    """The folder for the results; None: they are not kept."""
    record: bool = True
    """True if every span of every rank is kept in `out`, too."""
    launch: Launch | None = None
    """The options for running on several hosts. It is None for a run on this machine alone."""
    driver: Literal["compiled", "python"] = "compiled"
    """The driver of ring AllGathers and store requests over TCP. Python does whatever the compiled
    engine cannot.
    """
    skips_engine: bool = False
    """True if Python runs instead of the compiled driver, because that was not compiled yet and the
    run is too short to wait for it.
    """
    unshared_globals: tuple[str, ...] = ()
    """Only in the results of 0.9.0, whose ranks shared the globals of your modules."""
    serve: Literal["message-a-visit", "in-ring-order"] = "message-a-visit"
    """Whether a rank in lockstep takes one message when its worker visits it, or all that have
    come.
    """
    nvls: bool = True
    """Whether hosts have NVLink multicast. It is False only with a plan to which that matters."""
    group_callers: Callers = "all"
    group_barrier: StoreBarrier = "off"
    used_groups: tuple[str, ...] | None = None
    """The kinds of groups that are ever used; None: all."""
    group_layout: str | None = None
    """The framework layout that `--groups` named, if any. `groups` contains the groups that follow
    from it.
    """
    leave: str | None = None
    """The folder for the logs and dumps that a real job would leave behind."""
    library: str | None = None
    """The path of a real NCCL that the ranks run. Then `formation` is "library", and `plan` is
    None. So are `allgather` and `record_bytes`, unless `--real bootstrap` was given these options.
    """
    real: Literal["all", "one", "bootstrap"] | None = None
    """With a library, whether all ranks run it as processes, or one among impersonated ranks, or
    all ranks in one process until their bootstrap is over. A script has `all` or None.
    """
    plan_file: LibraryPlan | None = None
    """If `plan` is a file, the content that the file had when the run started."""
    plan_revision: int | None = None
    """Only in results up to 0.9.0, which could run an earlier revision of emucoll's plans."""
    program: str | None = None
    """`module:function` of the user's own code that the ranks run. Then `formation` is "program",
    and `plan`, `allgather` and `record_bytes` are None.
    """
    charge_cpu: bool = False
    """Whether the CPU time of a program's own code passes as virtual time."""
    script: str | None = None
    """The file or module of a torchrun script that the ranks run. Then `formation` is "script", and
    `plan`, `allgather` and `record_bytes` are None.
    """
    script_args: tuple[str, ...] = ()
    """The arguments of the script."""
    real_ranks: tuple[int, ...] = ()
    """The ranks that run the script, in ascending order. If there are none, emucoll chooses."""
    until: str | None = None
    """The function or line at which the ranks of a script stop."""
    invariant: str | None = None
    """`module:function` of the user's check of what the ranks of a program have returned."""
    exercise: bool = False
    """Whether the ranks of a library use their communicator after they have initialized it."""
    private_files: bool = False
    """Whether a program's changes to files are seen only by its ranks, and then discarded."""
    barriers: bool = False
    """Whether the run finds out which of the user's functions are barriers."""

    def __post_init__(self) -> None:
        # msgspec decodes a fault only into a base class such as RankFault. Convert each to its
        # subclass, such as RankSlow. The struct is frozen, hence `force_setattr`.
        msgspec.structs.force_setattr(self, "inject", tuple(map(as_kind, self.inject)))

    def faults[AnyFault: Fault](self, kind: type[AnyFault]) -> list[AnyFault]:
        """Return the injected faults of one class."""
        return [fault for fault in self.inject if isinstance(fault, kind)]

    @property
    def host_map(self) -> HostMap:
        """Return which ranks share an emulated host."""
        return HostMap(self.nranks, self.ranks_per_host)

    @property
    def label(self) -> str:
        """Return what runs, in a word or two, such as `nccl-2.27.7` or `tcpstore ring`."""
        allgather = "alone" if self.allgather == NO_ALLGATHER else self.allgather
        name = self.script or self.library or self.program or self.plan
        return name or f"{self.formation} {allgather}"

    @property
    def is_recorded(self) -> bool:
        """Return whether each rank's time in each phase is saved, which needs a folder `out`."""
        return self.record and self.out is not None

    @property
    def ranks_here(self) -> int:
        """Return the number of ranks that run here: all but the external ones."""
        return self.nranks - len(self.external_ranks)


_ENDPOINT = re.compile(r"(?!libnccl:)(?:[\w.-]+|\[[\w:.]+\]):\d{1,9}", re.ASCII)


def is_endpoint(server: str) -> bool:
    """Return whether `server` is the HOST:PORT of a server that runs already."""
    return _ENDPOINT.fullmatch(server) is not None


def check(spec: Spec) -> None:
    """Raise UsageError for values of a spec that no machine and no algorithm could run. The names
    of plans, formations and AllGathers are checked elsewhere, when they are looked up.
    """
    _check_counts(spec)
    _check_positive("--deadline", spec.deadline_s)
    _check_bind(spec.bind)
    _check_positive("--handshake-timeout", spec.handshake_s)
    _check_delays(spec)
    _check_root(spec)
    _check_paths(spec)
    check_groups(spec.groups, spec.nranks)
    _check_external_ranks(spec)
    _check_launch(spec)
    if bool(spec.groups) != (spec.group_init is not None):
        raise UsageError(
            "--groups and --group-init belong together. Give both, as in --group-init new_group, "
            "or leave both out. Only PyTorch's plans have a default for --group-init."
        )
    _check_group_calls(spec)
    if spec.groups and spec.allgather == NO_ALLGATHER:
        raise UsageError(
            "--groups needs an AllGather, which every group runs. Leave --allgather none out."
        )
    if spec.plan_file is not None and spec.channels not in (None, spec.plan_file.channels):
        raise UsageError(
            f"--channels {spec.channels}: the CPU times of {spec.plan} were measured with "
            f"{spec.plan_file.channels} channels. Leave --channels out, or save another plan with "
            "NCCL_MIN_NCHANNELS and NCCL_MAX_NCHANNELS set."
        )
    if spec.store not in ("builtin", "torch") and not is_endpoint(spec.store):
        raise UsageError(f"--store {spec.store!r}: expected builtin, torch or HOST:PORT")
    _check_faults(spec)


def _check_root(spec: Spec) -> None:
    """Raise UsageError for an invalid --root, and for a --unique-id that does not go with it."""
    is_libnccl = re.fullmatch(r"libnccl(:.+)?", spec.root, re.DOTALL)
    if not (spec.root == "builtin" or is_libnccl or is_endpoint(spec.root)):
        raise UsageError(
            f"--root {spec.root!r}: expected builtin, libnccl, libnccl:PATH or HOST:PORT"
        )
    if spec.unique_id is not None and not is_endpoint(spec.root):
        raise UsageError(
            "--unique-id is for a root that is already running, so it needs --root HOST:PORT"
        )


def _check_paths(spec: Spec) -> None:
    """Raise UsageError for a path that a result could not store, and for an empty --out."""
    paths = {
        "--root": spec.root,  # may be libnccl:PATH
        "--out": spec.out,
        "--leave": spec.leave,
        "--library": spec.library,
        "--plan": spec.plan,
        "--unique-id": spec.unique_id,
    }
    for flag, path in paths.items():
        if path and ("\0" in path or not is_utf8(path)):
            raise UsageError(f"{flag} {path!r}: expected a path in UTF-8, the encoding of results")
    if spec.out == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")


def _check_positive(flag: str, seconds: float) -> None:
    if not 0 < seconds < math.inf:
        raise UsageError(f"{flag} is {seconds:g} s: expected more than 0")


def _check_delays(spec: Spec) -> None:
    """Raise UsageError for an invalid --hop-delay, --start-skew or --uid-stagger-rate."""
    intra_host_s = spec.intra_host_delay_s or 0.0
    for delay_s in (spec.hop_delay_s, intra_host_s):
        if not 0 <= delay_s <= MAX_HOP_DELAY_S:
            raise UsageError(f"--hop-delay is {delay_s:g} s: expected 0 to {MAX_HOP_DELAY_S:g} s")
    if intra_host_s > spec.hop_delay_s:
        raise UsageError(
            f"--hop-delay: the delay within a host ({intra_host_s:g} s) must not be longer than "
            f"the delay between hosts ({spec.hop_delay_s:g} s)"
        )
    if isinstance(spec.start_skew, LateRanks):
        highest_rank = max(spec.start_skew.late_s.keys())
        if highest_rank >= spec.nranks:
            raise UsageError(
                f"--start-skew: there is no rank {highest_rank}, expected 0 to {spec.nranks - 1}"
            )
    rate = spec.uid_stagger_rate
    if not (rate == 0 or _MIN_STAGGER_RATE <= rate < math.inf):
        raise UsageError(
            f"--uid-stagger-rate is {rate:g}: expected ranks/s, at least {_MIN_STAGGER_RATE:g}, "
            "or 0 for no stagger"
        )


def _check_group_calls(spec: Spec) -> None:
    """Raise UsageError for options about `new_group` that do not go with the run's --group-init,
    and for --used-groups that names a kind of group which the run lacks.
    """
    # Each option comes with the values of --group-init with which it has an effect.
    for flag, is_given, inits in (
        ("--group-callers", spec.group_callers != "all", NEW_GROUP_INITS),
        ("--group-barrier", spec.group_barrier != "off", NEW_GROUP_INITS),
        ("--used-groups", spec.used_groups is not None, ("first_use",)),
    ):
        if is_given and spec.group_init not in inits:
            raise UsageError(f"{flag} needs --groups with --group-init {' or '.join(inits)}")
    kind_names = [kind.name for kind in spec.groups]
    for name in spec.used_groups or ():
        if name not in kind_names:
            raise UsageError(
                f"--used-groups: no kind of group is called {quoted(name)}: "
                f"{suggest_name(name, kind_names)}"
            )


def _check_external_ranks(spec: Spec) -> None:
    """Raise UsageError if the external ranks, which other programs run, do not exist or are all
    ranks, or if the spec has groups, restarts or faults that they cannot take part in.
    """
    ranks = spec.external_ranks
    if not ranks:
        return
    if ranks[-1] >= spec.nranks:  # they are in ascending order
        raise UsageError(
            f"--external-ranks: there is no rank {ranks[-1]}, expected 0 to {spec.nranks - 1}"
        )
    if len(ranks) == spec.nranks:
        raise UsageError(f"--external-ranks: all {spec.nranks} ranks are external: expected fewer")
    for flag, given in (("--groups", spec.groups), ("--restarts", spec.restarts)):
        if given:
            raise UsageError(
                f"--external-ranks cannot be combined with {flag}. External programs join only "
                "once, and only the communicator of all ranks."
            )
    external = set(ranks)
    for fault in spec.faults(RankFault):
        if fault.rank in external:
            raise UsageError(
                f"--inject {fault}: rank {fault.rank} is external: expected a rank that runs here"
            )


def on_hosts(spec: Spec, launch: Launch | None) -> Spec:
    """Return the spec with `launch`, the hosts that the command line names. A spec for virtual time
    is returned unchanged. Raises UsageError if the spec cannot run on several hosts.
    """
    if launch is not None and spec.world != "virtual":
        spec = msgspec.structs.replace(spec, launch=launch)
        _check_launch(spec)
    return spec


def _check_launch(spec: Spec) -> None:
    """Raise UsageError for options that do not go with several hosts."""
    if spec.launch is None:
        return
    if spec.world == "virtual":
        raise UsageError(
            "--launcher starts real processes, so it cannot be combined with --world virtual"
        )
    network = spec.launch.network
    if network is not None and (version := str(ipaddress.ip_network(network).version)) != spec.ip:
        raise UsageError(f"--network {network} is IPv{version}: give --ip {version}")
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if is_endpoint(server):
            raise UsageError(
                f"{flag} {server} cannot be combined with --launcher. The run then starts its own "
                "servers, on the host that --servers-on names."
            )


def _check_bind(bind: str) -> None:
    try:
        address = ipaddress.ip_address(bind)
    except ValueError:
        raise UsageError(f"--bind {bind!r}: expected an IP address of this machine") from None
    if address.is_multicast or address.is_unspecified:
        raise UsageError(f"--bind {bind}: expected one address of this machine")


def _check_faults(spec: Spec) -> None:
    """Raise UsageError for an injected fault that the run cannot have, and for two faults of one
    rank that exclude each other.
    """
    if not spec.inject:
        return
    workers = spec.workers or spec.nranks  # the harness chooses at most one worker per rank
    counts = {"rank": spec.nranks, "host": spec.host_map.count, "worker": workers}
    for injection in spec.inject:
        injection.check(spec.world, counts)
    faults_by_rank: dict[int, list[RankFault]] = {}
    for fault in spec.faults(RankFault):
        earlier_faults = faults_by_rank.setdefault(fault.rank, [])
        for earlier in earlier_faults:
            if fault.conflicts_with(earlier):
                raise UsageError(
                    f"--inject {earlier} and {fault}: rank {fault.rank} cannot do both"
                )
        earlier_faults.append(fault)


def _check_counts(spec: Spec) -> None:
    """Raise UsageError for a whole number that is out of its range."""
    bounds: tuple[tuple[str, int | None, int, int], ...] = (
        ("-np", spec.nranks, 1, INT_MAX),
        ("--record-bytes", spec.record_bytes, 0, INT_MAX),
        ("--roots", spec.roots, 1, spec.nranks),
        ("--channels", spec.channels, 1, MAX_CHANNELS),
        ("--workers", spec.workers, 1, spec.nranks),
        *(("--ranks-per-host", size, 1, INT_MAX) for size in host_sizes(spec.ranks_per_host)),
        ("--start-window", spec.start_window, MIN_START_WINDOW, INT_MAX),
        ("--steps", spec.steps, 1, INT_MAX),
        ("--restarts", spec.restarts, 0, MAX_RESTARTS),
        ("--seed", spec.seed, 0, 2**63 - 1),
        ("--uid-stagger-threshold", spec.uid_stagger_threshold, 0, INT_MAX),
    )
    for name, value, low, high in bounds:
        if value is not None and not low <= value <= high:
            expected = f"at least {low}" if value < low else f"at most {high}"
            raise UsageError(f"{name} is {value}: expected {expected}")


def is_utf8(path: str) -> bool:
    """Return False for a path whose bytes are not UTF-8. Python has them as lone surrogates."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True
