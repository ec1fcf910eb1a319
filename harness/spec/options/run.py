"""The options of `emucoll run`, each declared once, and the Spec that they make.

`doctor`, `sweep`, check files and the Python API take their options from RUN_OPTIONS, too. A new
option needs a field with a default in `Spec`, and an `Option` of the same name here.
"""

from collections.abc import Mapping
from typing import Any

import click

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.calibrated import cluster_defaults
from emucoll.harness.spec.fault_parser import parse_injection
from emucoll.harness.spec.faults import HELP_FORMS
from emucoll.harness.spec.group_plan import default_group_init
from emucoll.harness.spec.groups import GROUP_INITS
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.layouts import Layout, make_group_kinds, parse_grouping
from emucoll.harness.spec.library import MAX_ALL_REAL_BY_DEFAULT
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.numbers import parse_count, parse_names, remark_on_list, split_list
from emucoll.harness.spec.options.option import (
    COUNT,
    COUNTS,
    NAMES,
    NUMBER,
    PORT,
    RANKS,
    SIZE,
    SIZES,
    START_SKEW,
    TIME,
    Option,
    OptionGroups,
    ParsedType,
    field_defaults,
)
from emucoll.harness.spec.options.parameters import PARAM, fold_parameters
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import (
    MAX_CHANNELS,
    MAX_HOP_DELAY_S,
    MAX_RESTARTS,
    Spec,
    check,
)
from emucoll.harness.spec.units import parse_hop_delay
from emucoll.harness.spec.workload import Workload, World
from emucoll.harness.spec.workloads import workload_type
from emucoll.hosts import RanksPerHost, shortest_form
from emucoll.loading import look_in_working_folder

DEFAULTS = Spec(nranks=1)
"""A spec with the default of every option."""
HANDSHAKE_S_PER_RANK = 0.001
"""Seconds per rank by which the handshake timeout grows: at 98,304 ranks on two cores, 10 s went by
between a rank's connect and its hello.
"""
PROCESS_GROUPS, SEVERAL_HOSTS, OUTPUT = "Process groups", "Several hosts", "Output"
REAL_LIBRARY, OWN_CODE = "Real library", "Your own code"
"""The headings that the help of other commands has, too."""
_SIZE, _ALGORITHM = "Size and world", "Algorithm"


def _parse_ranks_per_host(text: str) -> RanksPerHost:
    """Parse `8`, or `7,8,8` for hosts of different sizes. Equal sizes become one number."""
    return shortest_form(tuple(map(parse_count, split_list(text))))


def _parse_names_or_none(text: str) -> tuple[str, ...]:
    return () if text == "none" else parse_names(text)


# With `default=None`, make_spec can see that an option was not given, and chooses its value.
# The order decides which of two wrong options an error names, and the order of a sweep's runs. The
# help has an order of its own: see `rare` and `common_groups_first`.
RUN_OPTIONS: OptionGroups = {
    _SIZE: [
        Option(
            "-np, --nranks N",
            "Number of ranks, such as `1024`, `98304` or `96K`.",
            COUNT,
            required=True,
            list_type=COUNTS,
            in_sweep={
                "help": "Numbers of ranks, as a list such as `256,1024` or as a series that "
                "doubles, such as `128..2048`. Required unless you give a FILE."
            },
        ),
        Option(
            "--ranks-per-host H[,H…]",
            "Number of ranks on each emulated host. A list such as `7,8,8` gives hosts of "
            "different sizes. If there are more hosts than entries, the list repeats. Default: "
            "the number of GPUs per host of the cluster, or 8 without a cluster.",
            ParsedType("numbers", _parse_ranks_per_host, remark_on_list),
            default=None,
        ),
        Option(
            "--nvls/--no-nvls",
            "Whether the hosts have NVLink multicast. With multicast, NCCL 2.31 and later run a "
            "fourth AllGather. Default: the setting of the cluster, or yes without a cluster.",
            default=None,
            rare=True,
        ),
        Option(
            "--world",
            "Where the ranks run. `loopback` uses real sockets on this machine. `virtual` "
            "simulates a cluster in virtual time. Default: `loopback`.",
            click.Choice(["loopback", "virtual"]),
        ),
        Option(
            "--cluster NAME|FILE",
            "Cluster to simulate in virtual time. Give a name from `emucoll clusters`, or your own "
            f"cluster file. Default: `{DEFAULT_CLUSTER}`.",
            only_in="virtual",
            in_sweep={
                "help": "Cluster of the target, and of the runs in virtual time. Give a name from "
                f"`emucoll clusters`, or your own cluster file. Default: `{DEFAULT_CLUSTER}`."
            },
        ),
        Option(
            "--workers P",
            "Number of worker processes that run the ranks. By default, emucoll chooses a number "
            "that fits the limits of this machine.",
            COUNT,
            only_in="loopback",
            rare=True,
        ),
        Option(
            "--start-window W",
            "Let at most W ranks of each worker form the ring at the same time, so that fewer "
            "sockets are open at once. W must be at least 3. By default, all ranks start together "
            "if the limits of this machine allow it.",
            COUNT,
            only_in="loopback",
            rare=True,
        ),
        Option(
            "--external-ranks LIST",
            "Do not run these ranks, such as `3,7-9`, and wait for other programs to join in "
            "their place.",
            RANKS,
            only_in="loopback",
            in_sweep={"hidden": True},  # other programs join a single run only
            rare=True,
        ),
        Option(
            "--ip",
            "IP version of all addresses. Default: 4.",
            click.Choice(["4", "6"]),
            only_in="loopback",
            rare=True,
        ),
        Option(
            "--bind IP",
            "Address on which the controller listens for its workers. Default: 127.0.0.1. With "
            "--launcher, the default is this host's address in --network or on the default route.",
            rare=True,
        ),
        Option(
            "--driver",
            "Which implementation runs the ring AllGathers and the store. `compiled` is faster, "
            "and falls back to Python for the cases that it does not support. Default: `compiled`, "
            "unless a short `emucoll run` would have to wait for the compiler.",
            click.Choice(["compiled", "python"], case_sensitive=False),
            rare=True,
        ),
        Option(
            "--serve",
            "How a worker schedules its ranks in a ring AllGather. With `message-a-visit`, a rank "
            "handles one message and then the next rank runs. With `in-ring-order`, a rank handles "
            "all messages that have arrived. `in-ring-order` is faster, because the kernel merges "
            "messages. The ranks then use less CPU time than they would on a cluster. Default: "
            "`message-a-visit`.",
            click.Choice(["message-a-visit", "in-ring-order"], case_sensitive=False),
            only_in="loopback",
            rare=True,
        ),
    ],
    _ALGORITHM: [
        Option(
            "--formation F",
            "Algorithm that forms the ring. Give a name from `emucoll formations`, or "
            "`module:name` for your own. Default: `tcpstore`.",
            default=None,
            list_type=NAMES,
        ),
        Option(
            "--allgather A",
            "AllGather algorithm. Give a name from `emucoll allgathers`, or `module:name` for your "
            "own. With `none`, the ranks only form the ring and no data is verified. "
            "Default: `ring-pipelined`.",
            default=None,
            list_type=NAMES,
        ),
        Option(
            "--record-bytes B",
            "Bytes that each rank contributes to the AllGather, such as `120` or `4KiB`. "
            "Default: 28, the size of a rank's address.",
            SIZE,
            default=None,
            list_type=SIZES,
        ),
        Option(
            "--steps S",
            "Run only the first S steps of each AllGather. The result then covers only these "
            "steps. This does not shorten your own AllGather if it is an `async def` function. "
            "Default: all steps.",
            COUNT,
        ),
        Option(
            "--plan P",
            "Run the whole initialization of a release, such as `nccl-2.27.7`. Give a name from "
            "`emucoll plans`, a file from `emucoll profile --save-plan`, or `module:name` for your "
            "own plan. A plan replaces --formation, --allgather and --record-bytes.",
            list_type=NAMES,
        ),
        Option(
            "--channels C",
            f"Number of NCCL channels in a plan, at most {MAX_CHANNELS}. More channels cost each "
            "rank more CPU time. By default, the plan chooses the number as NCCL does, which "
            "gives 16 on hosts with 8 GPUs.",
            COUNT,
            rare=True,
        ),
        Option(
            "--restarts K",
            "Initialize all ranks K more times with the same servers, as a restarted job does. "
            f"K can be at most {MAX_RESTARTS}. Default: 0.",
            COUNT,
            only_in="loopback",
            rare=True,
        ),
        Option(
            "--seed S",
            "Random seed for the contents of the records, for random delays, and for the hashes "
            "of strings in scripts and workers. Default: 1.",
            COUNT,
            in_sweep={
                "help": "Random seed for the contents of the records, for random delays and for "
                "the order of the runs. Default: 1."
            },
            rare=True,
        ),
    ],
    OWN_CODE: [
        Option(
            "--script FILE|MODULE",
            "Run your unchanged torchrun script on a few real ranks, and answer its collectives "
            "for all other ranks. Put the script's own arguments at the end, after `--`.",
            list_type=NAMES,
        ),
        # The command line gives these after `--`. Check files and Python use this option's key.
        Option("--script-args ARG", "An argument of the script.", multiple=True, hidden=True),
        Option(
            "--until PLACE",
            "Stop each rank of the script when it reaches a function or a line, such as "
            "`train_step`, `Trainer.train_step` or `train.py:120`. By default, the script runs to "
            "its end.",
        ),
        Option(
            "--real-ranks LIST",
            "Run the script on exactly these ranks, such as `0,5,1000-1003`. Rank 0 always runs. "
            "By default, emucoll starts with three ranks, and adds more as collectives need them. "
            "With `--library` and `--real one`, this is the one rank that is real (default 1).",
            RANKS,
        ),
        Option(
            "--program MODULE:FUNCTION",
            "Run your own Python function on every rank, instead of a formation and an AllGather. "
            "Its signature is `def f(store, rank, world_size)` or `async def f(rank, world_size)`.",
            list_type=NAMES,
        ),
        PARAM,
        Option(
            "--invariant MODULE:FUNCTION",
            "Check what the ranks of the program have returned. Your function gets a dictionary "
            "from each rank to its value, and fails the run with `assert` or by returning False.",
            only_in="virtual",
        ),
        Option(
            "--private-files",
            "Start from your real files alone and discard the program's changes, as `ft fuzz` "
            "does. A fault at a change to a file implies this.",
            only_in="virtual",
            rare=True,
        ),
        Option(
            "--barriers",
            "Show which functions of your program or formation are barriers, as `emucoll check` "
            "finds them. The job can have up to 512 ranks and no faults, and its last rank is "
            "slightly slow.",
            only_in="virtual",
            rare=True,
        ),
        Option(
            "--charge-cpu/--no-charge-cpu",
            "Advance virtual time by the CPU time that your program uses. This can reveal races, "
            "but the results then vary from run to run. Default: off.",
            only_in="virtual",
        ),
    ],
    REAL_LIBRARY: [
        Option(
            "--library PATH",
            "Run a real build of NCCL, with a stand-in for CUDA. PATH is `libnccl_static.a`, or a "
            "`libnccl.so` that links the CUDA runtime dynamically.",
            only_in="loopback",
            list_type=NAMES,
        ),
        Option(
            "--real",
            "Which ranks run the real library. With `one`, emucoll impersonates all other ranks. "
            "With `bootstrap`, all ranks and the root run until the bootstrap is over, in one "
            "process and in virtual time. "
            f"Default: `all` for up to {MAX_ALL_REAL_BY_DEFAULT} ranks or with --launcher, "
            "and otherwise `one`. With --script, `all` runs every rank, on the real gloo.",
            click.Choice(["all", "one", "bootstrap"], case_sensitive=False),
        ),
        Option(
            "--exercise/--no-exercise",
            "With `--real all`, turn RAS on and use the communicator: reorder it with a split, "
            "and connect its ranks for an AllReduce and an all-to-all. Default: off.",
            rare=True,
        ),
    ],
    PROCESS_GROUPS: [
        Option(
            "--groups [LAYOUT:]NAME=SIZE,…|FILE",
            "Create process groups after the communicator of all ranks. Give a grid such as "
            "`tp=8,pp=16,dp=*`, a JSON file that lists the groups, or the layout of a framework, "
            "such as `megatron-0.19:tp=8,pp=16` or `torchtitan-0.4:tp=8`. The layouts are "
            "described in docs/topics/process-groups.md.",
            ParsedType("groups", parse_grouping),
        ),
        Option(
            "--group-init HOW",
            "How each group gets its communicator. Three values follow PyTorch, and run "
            "a whole initialization for each group: `new_group` initializes a group when it is "
            "created, `first_use` does so when it is first used, and `split_group` splits the "
            "parent communicator. Three more values run only the formation and the AllGathers. To "
            "form a group's ring, `new` uses a root for each group, `split` uses the parent "
            "communicator, and `ncclx` uses a TCPStore. A PyTorch plan defaults to the behavior "
            "of its release. Other plans need this option.",
            click.Choice(GROUP_INITS, case_sensitive=False),
        ),
        Option(
            "--group-callers",
            "Which ranks call `new_group` for a group. `members` corresponds to PyTorch's "
            "`use_local_synchronization=True`. Default: `all`.",
            click.Choice(["all", "members"], case_sensitive=False),
        ),
        Option(
            "--group-barrier",
            "Whether `new_group` ends with a barrier in the store. `on` corresponds to "
            "`TORCH_DIST_INIT_BARRIER=1`, and `polling` is the barrier of PyTorch 2.0 and earlier. "
            "Default: `off`.",
            click.Choice(["off", "on", "polling"], case_sensitive=False),
        ),
        Option(
            "--used-groups NAME,…|none",
            "Names of the groups that the job really uses, such as `tp,dp`. With "
            "`--group-init first_use`, only these groups are initialized. Default: all groups.",
            ParsedType("names", _parse_names_or_none),
        ),
    ],
    "Servers": [
        Option(
            "--root builtin|libnccl[:PATH]|HOST:PORT",
            "Which root the ranks check in with. `builtin` is emucoll's own root, and `libnccl` "
            "starts the root of a real NCCL. HOST:PORT is a root that is already running. "
            "Default: `builtin`.",
            only_in="loopback",
            in_sweep={
                "usage": "--root builtin|libnccl[:PATH]",
                "help": "Which root the ranks check in with. `builtin` is emucoll's own root, and "
                "`libnccl` starts the root of a real NCCL. Default: `builtin`.",
            },
        ),
        Option(
            "--roots R",
            "Number of roots, for the formation `nccl-multiroot` or for a plan whose name ends in "
            "`+multiroot`. Default: one root for every 128 ranks. A real library has one root by "
            "default, and gets more through `ncclCommInitRankScalable`.",
            COUNT,
        ),
        Option(
            "--unique-id FILE",
            "File with the 128-byte `ncclUniqueId` of the root that `--root HOST:PORT` names. "
            "You do not need this file if the root was started with `NCCL_COMM_ID` set.",
            in_sweep={"hidden": True},  # a root that runs already serves a single run only
            rare=True,
        ),
        Option(
            "--store builtin|torch|HOST:PORT",
            "Which store the ranks use. `builtin` is emucoll's own store, and `torch` starts the "
            "TCPStore of the installed PyTorch. HOST:PORT is a store that is already running. "
            "Default: `builtin`.",
            only_in="loopback",
        ),
        Option(
            "--uid-stagger-rate R",
            "Rate at which staggered ranks check in with a root, in ranks per second, like "
            "`NCCL_UID_STAGGER_RATE`. A rate of 0 turns the stagger off. This option applies to "
            "NCCL 2.23 and later. Default: 7000.",
            NUMBER,
            rare=True,
        ),
        Option(
            "--uid-stagger-threshold N",
            "Stagger the check-ins only if a root has more than N ranks, like "
            "`NCCL_UID_STAGGER_THRESHOLD`. This option applies to NCCL 2.23 and later. "
            "Default: 256.",
            COUNT,
            rare=True,
        ),
    ],
    "Delays and faults": [
        Option(
            "--hop-delay T[,intra-host=T]",
            "Delay every message by a time such as `5ms`, as a network would. Write "
            "`5ms,intra-host=1ms` for a shorter delay within an emulated host. The delay can be at "
            f"most {MAX_HOP_DELAY_S:g}s. Default: 0.",
            ParsedType("time", parse_hop_delay),
            dest="hop_delay_s",
            default=(DEFAULTS.hop_delay_s, DEFAULTS.intra_host_delay_s),
            only_in="loopback",
        ),
        Option(
            "--start-skew DIST",
            "Start the ranks at different times. `uniform:5s` spreads the starts over 5 seconds. "
            "`normal:2s:500ms` gives a mean and a standard deviation. `ranks:0-7=20s,9=1s` delays "
            "only ranks 0 to 7 and rank 9. By default, all ranks start together, unless the "
            "cluster file sets a skew.",
            START_SKEW,
        ),
        Option(
            "--inject WHAT",
            "Inject a fault, such as `rank=7:never-start`. Over sockets, the faults are "
            f"{HELP_FORMS}. Virtual time adds crashes, pauses, and faults of hosts and links. All "
            "faults are described in docs/topics/runs.md.",
            ParsedType("what", parse_injection),
            multiple=True,
        ),
        Option(
            "--deadline T",
            "Stop the run after this time, and report which ranks were holding it up. The time "
            "includes starting the processes. With `--world virtual`, the deadline is in virtual "
            "time. Default: 600s.",
            TIME,
            dest="deadline_s",
        ),
        Option(
            "--handshake-timeout T",
            "Disconnect a peer that connects and then sends nothing for this long. "
            "Default: 10s, plus 1ms for each rank of the run.",
            TIME,
            dest="handshake_s",
            default=None,
            rare=True,
        ),
    ],
    # `pop_launch` combines these into the one field `Spec.launch`.
    SEVERAL_HOSTS: [
        Option(
            "--launcher slurm|ray|attach:N|COMMAND",
            "Spread the ranks over several real hosts. `slurm` uses the current Slurm allocation, "
            "and `ray` uses a Ray cluster. `attach:N` waits for N hosts to run `emucoll attach`, "
            "and works only for a single run. A command such as `'ssh {host} {command}'` is run "
            "for each host in --hosts. By default, all ranks run on this machine.",
        ),
        Option(
            "--hosts A,B,…|FILE",
            "Hosts to use, as a list such as `n1,n2` or `n[1-8]`, or as a host file. "
            "Default: all hosts of the Slurm allocation or the Ray cluster.",
        ),
        Option(
            "--network CIDR",
            "Network over which the ranks communicate, such as `10.1.0.0/16`. "
            "Default: the network over which the hosts reach the controller.",
        ),
        Option(
            "--servers-on HOST", "Host that runs the root and the store. Default: the first host."
        ),
        Option(
            "--remote-python PATH",
            "Path of the Python interpreter on the hosts. Default: the same path as on this host.",
        ),
        Option(
            "--control-port PORT",
            "Port on which the controller listens for the hosts. `--launcher attach:N` requires "
            "this option. Default: any free port.",
            PORT,
        ),
        Option(
            "--launch-timeout T",
            "How long to wait for all hosts to connect. Default: 60s, or 600s with "
            "`--launcher attach:N`.",
            TIME,
        ),
    ],
    OUTPUT: [
        Option(
            "--out DIR",
            "Save the result and the spans of all ranks in this directory, for commands such as "
            "`emucoll report`. An earlier run in the directory is replaced.",
            in_sweep={"help": "Keep all runs in this directory. Default: `out/sweep`."},
            in_sweep_id=False,
        ),
        Option(
            "--leave DIR",
            "Write the files that a real job would leave behind to this new directory, to test a "
            "tool such as `emucoll diagnose`. These are NCCL logs, flight-recorder dumps and RAS "
            "output. The file `answer.json` records what really happened.",
            only_for_run=True,
            rare=True,
        ),
        Option(
            "--record/--no-record",
            "Whether --out also saves the spans of all ranks. Default: yes.",
            in_sweep={
                "help": "Whether to save the spans of all ranks with each run. Default: no.",
                "default": False,
            },
            rare=True,
        ),
    ],
}
RUN_OPTIONS_BY_KEY = {option.key: option for group in RUN_OPTIONS.values() for option in group}
SHARED_OPTIONS: OptionGroups = {
    heading: [option for option in group if not option.only_for_run]
    for heading, group in RUN_OPTIONS.items()
}
"""The options of `run` that `doctor`, `sweep`, check files and the Python API take, too."""
_NOT_GIVEN = field_defaults(Spec) | {
    option.name: None for option in RUN_OPTIONS_BY_KEY.values() if option.default is None
}
"""The value that each field of a spec has before it is completed, if its option was not given."""


def common_groups_first(groups: OptionGroups) -> OptionGroups:
    """Return groups of the options of `run` in the order in which a command's help shows them."""
    common = (_SIZE, _ALGORITHM, OWN_CODE, REAL_LIBRARY, OUTPUT)
    return {**{heading: groups[heading] for heading in common}, **groups}


def options_of_run(*keys: str) -> list[Option]:
    """Return the declarations of some options of `run`, for a command that takes them as well."""
    return [RUN_OPTIONS_BY_KEY[key] for key in keys]


def flags_needing_world(spec: Spec, world: World) -> list[str]:
    """Return the options that `spec` sets and that only `world` supports, for an error message.

    An option whose value is a word comes with that word: `--store torch`, but `--workers`.
    """
    flags = []
    for option in RUN_OPTIONS_BY_KEY.values():
        if option.only_in == world:
            value = getattr(spec, option.name)
            if value != getattr(DEFAULTS, option.name):
                flags.append(f"{option.flag} {value}" if isinstance(value, str) else option.flag)
    return flags


def make_spec(options: dict[str, Any]) -> Spec:
    """Return the spec for the parsed values of RUN_OPTIONS. Raises UsageError."""
    refuse_unsupported(workload_type(options), {PARAM.name: options.get(PARAM.name) or None})
    fields = fold_parameters(options)
    fields["launch"] = pop_launch(fields)
    # --hop-delay is parsed into two values: between hosts, and within one.
    fields["hop_delay_s"], fields["intra_host_delay_s"] = options["hop_delay_s"]
    return complete_spec(fields)


def complete_spec(given: Mapping[str, Any]) -> Spec:
    """Return the checked spec that has these fields, and for all others the values that `emucoll
    run` would choose. `groups` may be a layout. Raises UsageError.
    """
    fields = {**_NOT_GIVEN, **given}
    look_in_working_folder()  # lets the user's own module:name be imported from there
    workload = workload_type(fields)
    refuse_unsupported(workload, fields)
    workload.fill_in(fields)
    if "loopback" not in workload.worlds:
        fields |= {"world": "virtual", "cluster": fields["cluster"] or None}
    if fields["world"] == "virtual" and fields["cluster"] is None:
        fields["cluster"] = DEFAULT_CLUSTER
    # The default timeout grows with the ranks: with many on few cores, one can be silent for long.
    if fields["handshake_s"] is None:
        extra_s = HANDSHAKE_S_PER_RANK * max(0, fields["nranks"])  # nranks is not checked yet
        fields["handshake_s"] = DEFAULTS.handshake_s + extra_s
    _fill_in_hosts(fields)
    # Lack of NVLink multicast (NVLS) is stored only if it changes what runs, so that specs which
    # run the same steps are equal. A real library decides that by itself.
    if workload.uses_workers:
        fields["nvls"] = has_nvls(fields["plan"], hosts_have_it=fields["nvls"])
    # A layout such as `megatron:tp=8` is kept as text, and expanded into this run's groups.
    if isinstance(fields["groups"], Layout):
        fields["group_layout"] = str(fields["groups"])
    if fields["groups"]:
        fields["groups"] = make_group_kinds(fields["groups"], fields["nranks"])
        fields["group_init"] = fields["group_init"] or default_group_init(fields["plan"])
    spec = Spec(**fields)
    # Options that need virtual time are rejected here. Those that need real sockets are rejected
    # when a simulation starts, by `check_virtual_options`.
    if spec.world != "virtual" and (flags := flags_needing_world(spec, "virtual")):
        raise UsageError(f"{flags[0]} needs --world virtual")
    check(spec)
    workload(spec).check()
    if workload.uses_workers:
        resolve(spec)  # a user's plan may also fail on these hosts
    return spec


def refuse_unsupported(workload: type[Workload], fields: Mapping[str, Any]) -> None:
    """Raise UsageError for the first option that was given, and does not apply to the workload."""
    for option in RUN_OPTIONS_BY_KEY.values():
        value = fields.get(option.name)
        is_given = value is not None and value != _NOT_GIVEN.get(option.name)
        if is_given and (reason := workload.refusal(option.name)) is not None:
            if option.name == "real" and value != "all":  # a script has no other mode
                reason = f"--real {value} runs a build of NCCL, so it needs --library PATH."
            is_switch_off = value is False
            flag = f"--no-{option.flag.removeprefix('--')}" if is_switch_off else option.flag
            raise UsageError(
                f"{flag} does not apply to {workload.noun}. {reason}",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )


def _fill_in_hosts(fields: dict[str, Any]) -> None:
    """Set `ranks_per_host` and `nvls` where the user did not: from the simulated cluster, or else
    from the plan file or to their defaults. A cluster may also have a start skew and channels.
    Raises UsageError if the ranks do not fit on the cluster.
    """
    defaults = {"ranks_per_host": DEFAULTS.ranks_per_host, "nvls": DEFAULTS.nvls}
    if (plan_file := fields.get("plan_file")) is not None:
        defaults["ranks_per_host"] = plan_file.ranks_per_host
    if fields["world"] == "virtual":
        cluster = find_cluster(fields["cluster"], fields["nranks"])
        defaults = {"ranks_per_host": cluster.gpus_per_host, "nvls": cluster.has_nvls}
        defaults |= cluster_defaults(cluster, fields["plan"], fields["nranks"])
        cluster.check_room(fields["nranks"], fields["ranks_per_host"] or cluster.gpus_per_host)
    fields |= {name: value for name, value in defaults.items() if fields[name] is None}
