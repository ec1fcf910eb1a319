"""Parts that several commands share: the options that make a spec, and option types with units."""

from collections.abc import Callable
from typing import Any, TypeVar

import click
import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.group_plan import default_init
from emucoll.harness.spec.groups import GROUP_INITS
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.layouts import Layout, kinds_of, parse_grouping
from emucoll.harness.spec.names import refuse_unknown
from emucoll.harness.spec.numbers import (
    parse_count,
    parse_counts,
    parse_names,
    parse_number,
    parse_ranks,
    parse_share,
    remark_on_list,
    remark_on_number,
    remark_on_numbers,
    remark_on_thousands,
    split_list,
)
from emucoll.harness.spec.options.remarks import remark
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import NO_ALLGATHER, Spec, check, parse_injection
from emucoll.harness.spec.units import (
    parse_bandwidth,
    parse_hop_delay,
    parse_size,
    parse_sizes,
    parse_start_skew,
    parse_time,
    parse_time_or_auto,
    parse_times,
)
from emucoll.hosts import shortest_form
from emucoll.loading import find_plan, look_in_working_folder

Command = TypeVar("Command", bound=Callable[..., Any])


DEFAULTS = Spec(nranks=1)
"""A spec with the default of every option."""
HANDSHAKE_S_PER_RANK = 0.001
"""Seconds per rank by which the handshake timeout grows: at 98,304 ranks on two cores, 10 s went by
between a rank's connect and its hello.
"""


# ParamType cannot be subscripted before click 8.4.
class ParsedType(click.ParamType):  # type: ignore[type-arg]
    """The type of an option whose text is read by one of emucoll's own parsers."""

    def __init__(
        self,
        name: str,
        parse: Callable[[str], Any],
        reading: Callable[[str], str | None] = lambda _: None,
    ) -> None:
        """Make a type that reads texts with `parse`. `reading` returns how a text was understood,
        if it can be understood in another way, too.
        """
        self.name = name
        self._parse = parse
        self._reading = reading

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See click.ParamType."""
        if not isinstance(value, str):
            return value
        try:
            parsed = self._parse(value)
        except UsageError as error:
            self.fail(str(error), param, ctx)
        self.warn_if_ambiguous(param.opts[0] if param else self.name, value)
        return parsed

    def warn_if_ambiguous(self, option: str, text: str) -> None:
        """Tell the user how the text of `option` was understood, if it can be understood in another
        way, too.
        """
        if (said := self._reading(text)) is not None:
            remark(f"{option} {said}")


COUNT = ParsedType("number", parse_count, remark_on_number)
COUNTS = ParsedType("numbers", parse_counts, remark_on_numbers)
NUMBER = ParsedType("number", parse_number, remark_on_number)
SHARE = ParsedType("share", parse_share)
RANKS = ParsedType("ranks", parse_ranks, remark_on_list)
NAMES = ParsedType("names", parse_names)
TIME = ParsedType("time", parse_time, remark_on_thousands)
TIMES = ParsedType("times", parse_times, remark_on_list)
TIME_OR_AUTO = ParsedType("time", parse_time_or_auto, remark_on_thousands)
SIZE = ParsedType("size", parse_size, remark_on_number)
SIZES = ParsedType("sizes", parse_sizes, remark_on_numbers)
BANDWIDTH = ParsedType("bandwidth", parse_bandwidth)
HOP_DELAY = ParsedType("time", parse_hop_delay)
START_SKEW = ParsedType("skew", parse_start_skew)
INJECTION = ParsedType("what", parse_injection)
GROUPS = ParsedType("groups", parse_grouping)
HOST_SIZES = ParsedType(
    "numbers", lambda text: shortest_form((*map(parse_count, split_list(text)),)), remark_on_numbers
)
NAMES_OR_NONE = ParsedType("names", lambda text: () if text == "none" else parse_names(text))

HOST_OPTIONS = [
    click.option(
        "--ranks-per-host",
        type=HOST_SIZES,
        metavar="H[,H…]",
        help="Ranks on each emulated host; they are near each other and share a plan's barrier. "
        "Further hosts repeat a list such as 7,8,8 [8, or the GPUs per host of --cluster].",
    ),
    click.option(
        "--nvls/--no-nvls",
        default=None,
        help="Whether hosts have NVLink multicast, which costs NCCL 2.31 and later a fourth "
        "AllGather [yes, or as --cluster says].",
    ),
]
"""The options about emulated hosts, which `run` and `project` share."""

GROUP_OPTIONS = [
    click.option(
        "--groups",
        type=GROUPS,
        default=DEFAULTS.groups,
        metavar="[LAYOUT:]NAME=SIZE,…|FILE",
        help="Process groups to make after the communicator of all ranks: a grid as in "
        "tp=8,pp=16,dp=*, or those of megatron:tp=8,cp=2,ep=8,pp=16 or torchtitan:… [none].",
    ),
    click.option(
        "--group-init",
        type=click.Choice(GROUP_INITS, case_sensitive=False),
        metavar="HOW",
        help="A whole initialization in the call of new_group, at first_use, or by split_group; or "
        "only ring and AllGathers, with a root each (new), by a split, or through a TCPStore "
        "(ncclx) [as the PyTorch of --plan does].",
    ),
    click.option(
        "--group-callers",
        type=click.Choice(["all", "members"], case_sensitive=False),
        default=DEFAULTS.group_callers,
        help="Who calls new_group for a group; members is use_local_synchronization [all].",
    ),
    click.option(
        "--group-barrier",
        type=click.Choice(["off", "on", "polling"], case_sensitive=False),
        default=DEFAULTS.group_barrier,
        help="The callers' store barrier: on as with TORCH_DIST_INIT_BARRIER=1, polling as until "
        "PyTorch 2.0 [off].",
    ),
    click.option(
        "--used-groups",
        type=NAMES_OR_NONE,
        metavar="NAME,…|none",
        help="With first_use, the kinds of groups that are ever used [all].",
    ),
]
"""The options about process groups, which `run` and `project` share."""


LAUNCH_OPTIONS = [
    click.option(
        "--launcher",
        metavar="slurm|ray|attach:N|COMMAND",
        help="Spread the ranks over the hosts of a Slurm allocation or a Ray cluster, over N "
        "hosts that run emucoll attach, "
        "or over --hosts by a command as 'ssh {host} {command}' [this machine alone].",
    ),
    click.option("--hosts", metavar="A,B,…|FILE", help="Hosts to use [all of Slurm's or Ray's]."),
    click.option(
        "--network",
        metavar="CIDR",
        help="Network of the ranks' addresses [that by which hosts reach the controller].",
    ),
    click.option(
        "--servers-on", metavar="HOST", help="Host of the root and the store [the first]."
    ),
    click.option(
        "--remote-python", metavar="PATH", help="Interpreter on the hosts [this one's path]."
    ),
    click.option(
        "--control-port",
        type=click.IntRange(0, 65535),
        metavar="PORT",
        help="Port at which the controller listens for the hosts [any].",
    ),
    click.option(
        "--launch-timeout",
        type=TIME,
        metavar="T",
        help="Time within which all hosts must register [60s; with attach, 600s].",
    ),
]
"""The options that spread a run over several hosts; `pop_launch` reads them."""

driver_option = click.option(
    "--driver",
    type=click.Choice(["compiled", "python"], case_sensitive=False),
    default=DEFAULTS.driver,
    help="What steps ring AllGathers and the store; Python takes over whatever the compiled "
    "engine cannot do [compiled].",
)
SPEC_OPTIONS = [
    click.option(
        "-np", "--nranks", "nranks", type=COUNT, required=True, metavar="N", help="Number of ranks."
    ),
    click.option(
        "--plan",
        metavar="P",
        help="Whole initialization, instead of --formation, --allgather and --record-bytes (see "
        "emucoll plans).",
    ),
    click.option(
        "--formation", metavar="F", help="How the ring forms (see emucoll formations) [tcpstore]."
    ),
    click.option(
        "--allgather",
        metavar="A",
        help="AllGather algorithm (see emucoll allgathers), or none for the formation alone "
        "[ring-pipelined].",
    ),
    click.option(
        "--record-bytes",
        type=SIZE,
        metavar="B",
        help="Bytes that each rank contributes; 28 is the size of its address [28].",
    ),
    click.option(
        "--root",
        default=DEFAULTS.root,
        metavar="builtin|libnccl[:PATH]|HOST:PORT",
        help="Root server: emucoll's own, the root thread of a real libnccl, or one that already "
        "runs [builtin].",
    ),
    click.option(
        "--unique-id",
        metavar="FILE",
        help="File with the 128-byte unique id of a root at HOST:PORT [the value of NCCL_COMM_ID].",
    ),
    click.option(
        "--store",
        default=DEFAULTS.store,
        metavar="builtin|torch|HOST:PORT",
        help="Store server: emucoll's own, PyTorch's, or one that already runs [builtin].",
    ),
    click.option(
        "--roots",
        type=COUNT,
        metavar="R",
        help="Number of roots, with nccl-multiroot or a plan's +multiroot [one per 128 ranks].",
    ),
    click.option(
        "--channels",
        type=COUNT,
        metavar="C",
        help="Number of channels in a plan's ring check [2].",
    ),
    click.option(
        "--workers",
        type=COUNT,
        metavar="P",
        help="Number of worker processes [as many as the limits demand].",
    ),
    *HOST_OPTIONS,
    click.option(
        "--start-window",
        type=COUNT,
        metavar="W",
        help="Number of ranks that may be forming at once in each worker [all, if they fit].",
    ),
    click.option(
        "--steps",
        type=COUNT,
        metavar="S",
        help="Run only the first S steps of the AllGather [all].",
    ),
    *GROUP_OPTIONS,
    click.option(
        "--restarts",
        type=COUNT,
        default=DEFAULTS.restarts,
        metavar="K",
        help="Bring all ranks up K more times, each time under a new name [0].",
    ),
    click.option(
        "--seed",
        type=COUNT,
        default=DEFAULTS.seed,
        metavar="S",
        help="Seed of the records that ranks contribute [1].",
    ),
    click.option(
        "--deadline",
        type=TIME,
        default=DEFAULTS.deadline_s,
        metavar="T",
        help="End the run after this time, which includes the start of its processes; with "
        "--world virtual it is virtual time [600s].",
    ),
    click.option(
        "--handshake-timeout",
        type=TIME,
        metavar="T",
        help="Drop a peer that connects and then stays silent for this time [10s, plus 1 ms per "
        "rank].",
    ),
    click.option(
        "--hop-delay",
        type=HOP_DELAY,
        default=(DEFAULTS.hop_delay_s, DEFAULTS.intra_host_delay_s),
        metavar="T[,intra-host=T]",
        help="Delay of every message, as over a network; intra-host is that within a host [0].",
    ),
    driver_option,
    click.option(
        "--serve",
        type=click.Choice(["message-a-visit", "in-ring-order"], case_sensitive=False),
        default=DEFAULTS.serve,
        help="In ring order ranks run ahead: faster, but the kernel merges their messages, and "
        "CPU seconds no longer carry over to a cluster [message-a-visit].",
    ),
    click.option(
        "--start-skew",
        type=START_SKEW,
        metavar="DIST",
        help="When ranks start: uniform:T, normal:MEAN:DEVIATION or ranks:RANK=T,… [all at once].",
    ),
    click.option(
        "--ip",
        type=click.Choice(["4", "6"]),
        default=DEFAULTS.ip,
        help="IP version of all addresses [4].",
    ),
    click.option(
        "--uid-stagger-rate",
        type=NUMBER,
        default=DEFAULTS.uid_stagger_rate,
        metavar="R",
        help="NCCL_UID_STAGGER_RATE: check-ins per second at a root, 0 for no staggering [7000].",
    ),
    click.option(
        "--uid-stagger-threshold",
        type=COUNT,
        default=DEFAULTS.uid_stagger_threshold,
        metavar="N",
        help="NCCL_UID_STAGGER_THRESHOLD: ranks per root above which check-ins are staggered "
        "[256].",
    ),
    click.option(
        "--bind",
        default=DEFAULTS.bind,
        metavar="IP",
        help="Address at which the controller listens for its workers [127.0.0.1; with "
        "--launcher, this host's own].",
    ),
    click.option(
        "--external-ranks",
        type=RANKS,
        default=DEFAULTS.external_ranks,
        metavar="LIST",
        help="Ranks that are run by other programs, as in 3,7-9 [none].",
    ),
    click.option(
        "--inject",
        type=INJECTION,
        multiple=True,
        metavar="WHAT",
        help="Fault to inject (repeatable): rank=R:never-start, rank=R:raise, rank=R:slow=F, "
        "rank=R:corrupt=header|first|last|forwarded, root:kill, store:kill, worker=K:kill "
        "[none].",
    ),
    click.option(
        "--world",
        type=click.Choice(["loopback", "virtual"]),
        default=DEFAULTS.world,
        help="Real sockets on this machine (loopback), or virtual time on a modelled cluster "
        "(virtual) [loopback].",
    ),
    click.option(
        "--cluster", metavar="NAME|FILE", help="Cluster to model, required with --world virtual."
    ),
    click.option(
        "--out",
        metavar="DIR",
        help="Keep the result and every rank's times in this directory [not kept].",
    ),
    click.option(
        "--record/--no-record",
        default=DEFAULTS.record,
        help="With --out, also keep every span of every rank [yes].",
    ),
    *LAUNCH_OPTIONS,
]
"""The options of `run` that make a spec, in the order in which help shows them."""


leave_option = click.option(
    "--leave",
    metavar="DIR",
    help="Write what a real job would leave behind (NCCL's logs, flight-recorder dumps, RAS "
    "status) and the answer to this new directory [not written].",
)


def defaults_of(kind: type[msgspec.Struct]) -> Callable[[Command], Command]:
    """Return a decorator for commands. An option that has the name of a field of `kind` gets the
    field's default.
    """
    fields = msgspec.structs.fields(kind)
    defaults = {each.name: each.default for each in fields if each.default is not msgspec.NODEFAULT}

    def give(command: Command) -> Command:
        for option in command.__click_params__:  # type: ignore[attr-defined]
            if option.name in defaults:
                option.default = defaults[option.name]
        return command

    return give


def spec_options(command: Command) -> Command:
    """Give a command the options that make a spec."""
    for option in reversed(SPEC_OPTIONS):
        command = option(command)
    return command


def group_and_host_options(command: Command) -> Command:
    """Give a command that takes no spec the options about process groups and emulated hosts."""
    for option in reversed([*GROUP_OPTIONS, *HOST_OPTIONS]):
        command = option(command)
    return command


def launch_options(command: Command) -> Command:
    """Give a command that takes no spec the options about several hosts."""
    for option in reversed(LAUNCH_OPTIONS):
        command = option(command)
    return command


def make_spec(options: dict[str, Any]) -> Spec:
    """Return the spec that the options describe. Raises UsageError."""
    values = dict(options)
    values["launch"] = pop_launch(values)
    values["deadline_s"] = values.pop("deadline")
    handshake_s = values.pop("handshake_timeout")
    if handshake_s is None:  # with many ranks on few cores, a busy one can be silent for long
        handshake_s = DEFAULTS.handshake_s + HANDSHAKE_S_PER_RANK * max(0, values["nranks"])
    values["handshake_s"] = handshake_s
    values["hop_delay_s"], values["intra_host_delay_s"] = values.pop("hop_delay")
    look_in_working_folder()
    _choose_what_runs(values)
    _choose_hosts(values)
    if isinstance(values["groups"], Layout):
        values["group_layout"] = str(values["groups"])
    if values["groups"]:
        values["groups"] = kinds_of(values["groups"], values["nranks"])
        values["group_init"] = values["group_init"] or default_init(values["plan"])
    spec = Spec(**values)
    check(spec)
    resolve(spec)  # refuses what cannot be loaded
    return spec


def _choose_hosts(values: dict[str, Any]) -> None:
    """Set what hosts are like. Raises UsageError for a cluster that does not fit."""
    name, usual = values["cluster"], {"ranks_per_host": DEFAULTS.ranks_per_host, "nvls": True}
    if name is not None:
        if values["world"] != "virtual":
            raise UsageError(f"--cluster {name}: it needs --world virtual, too")
        cluster = find_cluster(name, values["nranks"])
        usual = {"ranks_per_host": cluster.gpus_per_host, "nvls": cluster.has_nvls}
        cluster.check_room(values["nranks"], values["ranks_per_host"] or cluster.gpus_per_host)
    values |= {key: value for key, value in usual.items() if values[key] is None}
    values["nvls"] = has_nvls(values["plan"], values["nvls"])


def _choose_what_runs(values: dict[str, Any]) -> None:
    """Set what runs: a plan, or a formation and an AllGather, with defaults for what is not given.
    Raises UsageError if both are given, and for unknown names.
    """
    parts = {name: values.pop(name) for name in ("formation", "allgather", "record_bytes")}
    given = [f"--{name.replace('_', '-')}" for name, part in parts.items() if part is not None]
    plan = values["plan"]
    if plan is None:
        values |= {name: part for name, part in parts.items() if part is not None}
        formation, allgather = parts["formation"], parts["allgather"]
        if formation is not None:
            refuse_unknown("formation", formation)
        if allgather not in (None, NO_ALLGATHER):
            refuse_unknown("AllGather", allgather)
        return
    if given:
        raise UsageError(
            f"--plan {plan} and {given[0]}: a plan has a formation and AllGathers of its own; "
            "leave one of the two out"
        )
    refuse_unknown("plan", plan)
    values |= {
        "formation": find_plan(plan).formation.name,
        "allgather": None,
        "record_bytes": None,
    }
