"""Each kind of workload refuses exactly the options that it says it does not support."""

import shlex
from pkgutil import resolve_name

import pytest

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.cli.run import run
from emucoll.harness.runtime.workloads import RUNNERS
from emucoll.harness.scaling.check.workloads import CHECKS
from emucoll.harness.scaling.sweep.workloads import SWEEPS
from emucoll.harness.spec import launch
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.options.run import RUN_OPTIONS_BY_KEY, make_spec
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import WORKLOADS, workload_of, workload_type

CHOOSERS = {
    "script": "--script tests.unit.programs.samples",
    "program": "--program tests.unit.programs.samples:barrier",
    "library": "--library libnccl_static.a",
    "plan": "--plan nccl-2.27.7",
    "formation": "--formation nccl-root",
}
"""The option that chooses each kind."""
VALUES = {
    **dict.fromkeys(("ranks_per_host", "workers", "start_window", "external_ranks"), "4"),
    **dict.fromkeys(("record_bytes", "steps", "channels", "restarts", "seed", "roots"), "2"),
    **dict.fromkeys(("uid_stagger_rate", "uid_stagger_threshold", "control_port"), "5000"),
    **dict.fromkeys(("hop_delay", "deadline", "handshake_timeout", "launch_timeout"), "5s"),
    **dict.fromkeys(("unique_id", "remote_python", "out", "leave"), "path"),
    **dict.fromkeys(("hosts", "servers_on"), "n1"),
    "nranks": "16",
    "param": "radix=4",
    "world": "virtual",
    "cluster": "ethernet-64",
    "ip": "6",
    "bind": "127.0.0.2",
    "driver": "python",
    "serve": "in-ring-order",
    "allgather": "ring",
    "real": "all",
    "invariant": "examples.election:agree",
    "real_ranks": "3",
    **dict.fromkeys(("script_args", "until"), "main"),
    "groups": "tp=8,dp=2",
    "group_init": "split",
    "group_callers": "members",
    "group_barrier": "on",
    "used_groups": "tp",
    "root": "libnccl",
    "store": "torch",
    "start_skew": "uniform:1s",
    "inject": "rank=1:never-start",
    "launcher": "slurm",
    "network": "10.1.0.0/16",
}
"""For each option that takes a value, one that is not its default."""
SWITCHES = {
    "nvls": "--no-nvls",
    "charge_cpu": "--charge-cpu",
    "private_files": "--private-files",
    "barriers": "--barriers",
    "record": "--no-record",
    "exercise": "--exercise",
}
BY_OWN_OPTION = [workload for workload in WORKLOADS if workload is not BootstrapWorkload]
each_kind = pytest.mark.parametrize("workload", BY_OWN_OPTION, ids=lambda workload: workload.kind)


def parse(flags: str) -> Spec:
    """Return the spec that `emucoll run` makes of these flags, without running it."""
    values = run.make_context("run", ["-np", "16", *shlex.split(flags)]).params
    return make_spec({option.name: values[option.name] for option in RUN_OPTIONS_BY_KEY.values()})


def refusal(flags: str) -> str | None:
    """Return the message if an option does not apply. Other usage errors do not count."""
    try:
        parse(flags)
    except UsageError as error:
        if error.error_code == ErrorCode.UNSUPPORTED_OPTION:
            return str(error)
    return None


def flags_of(key: str) -> str:
    flags = SWITCHES.get(key) or f"{RUN_OPTIONS_BY_KEY[key].flag} {VALUES[key]}"
    return f"--launcher slurm {flags}" if key in launch.OPTIONS else flags


@each_kind
def test_an_option_chooses_the_kind(workload: type[Workload]) -> None:
    assert type(workload_of(parse(CHOOSERS[workload.kind]))) is workload


def test_the_bootstrap_needs_both_of_its_options() -> None:
    assert type(workload_of(parse(f"{CHOOSERS['library']} --real bootstrap"))) is BootstrapWorkload
    assert workload_type({"real": "bootstrap"}) is not BootstrapWorkload


@pytest.mark.parametrize("workload", WORKLOADS)
def test_every_table_has_the_workload(workload: type[Workload]) -> None:
    assert workload in SWEEPS and workload in CHECKS
    for name in filter(None, RUNNERS[workload]):
        assert callable(resolve_name(name))


@pytest.mark.sampled
@each_kind
def test_an_option_is_refused_exactly_if_it_is_not_supported(workload: type[Workload]) -> None:
    for key, option in RUN_OPTIONS_BY_KEY.items():
        if key in CHOOSERS:
            continue
        flags = flags_of(key)
        message = refusal(f"{CHOOSERS[workload.kind]} {flags}")
        if workload.supports(option.name):
            assert message is None, key
        else:
            expected = f"{flags.split()[0]} does not apply to {workload.noun}. "
            assert message == f"{expected}{workload.refusal(option.name)}"


@each_kind
def test_a_kind_refuses_the_options_that_choose_later_kinds(workload: type[Workload]) -> None:
    for other in BY_OWN_OPTION[BY_OWN_OPTION.index(workload) + 1 :]:
        assert not workload.supports(other.kind)
        message = refusal(f"{CHOOSERS[other.kind]} {CHOOSERS[workload.kind]}") or ""
        assert message.startswith(f"--{other.kind} does not apply to {workload.noun}. ")


@each_kind
def test_worlds_agree_with_what_is_refused(workload: type[Workload]) -> None:
    for world, cluster in (("loopback", ""), ("virtual", "--cluster ethernet-64")):
        flags = f"{CHOOSERS[workload.kind]} --world {world} {cluster}"
        if world in workload.worlds:
            assert parse(flags).world == world
        elif world == "loopback":  # the default, which cannot be told from an option left out
            assert parse(flags).world == "virtual"
        else:
            assert (refusal(flags) or "").startswith("--world does not apply")


@pytest.mark.parametrize(
    ("kind", "flags", "advice"),
    [
        ("formation", "--channels 2", "It needs --plan."),
        ("formation", "--channels 4", "It needs --plan."),
        ("plan", "--real all", "It needs --library or --script."),
        ("plan", "--charge-cpu", "It needs --program."),
        ("plan", "--record-bytes 28", "A plan has its own formation"),
        ("program", "--steps 4", "The ranks run only the program"),
        ("program", "--nvls", "The ranks run only the program"),
        ("program", "--inject worker=0:kill", "This fault needs an AllGather."),
        ("library", "--channels 2", "NCCL_MAX_NCHANNELS"),
        ("library", "--hop-delay 1ms", "It only affects emulated ranks."),
        ("library", "--inject rank=1:raise", "Its only fault is rank=R:never-start"),
    ],
)
def test_a_refusal_says_why(kind: str, flags: str, advice: str) -> None:
    assert advice in (refusal(f"{CHOOSERS[kind]} {flags}") or "")


@pytest.mark.parametrize(
    ("kind", "flags"),
    [
        ("formation", "--allgather ring --record-bytes 64 --steps 4"),
        ("plan", "--channels 2 --no-nvls --restarts 1"),
        ("program", "--world virtual --cluster ethernet-64 --charge-cpu --start-skew uniform:1s"),
        ("library", "--groups tp=8,dp=2 --no-nvls --launcher slurm --hosts n1,n2"),
        # A default that is spelled out asks for nothing.
        ("program", "--restarts 0 --root builtin"),
        ("library", "--world loopback --hop-delay 0"),
    ],
)
def test_options_that_apply_are_accepted(kind: str, flags: str) -> None:
    assert workload_of(parse(f"{CHOOSERS[kind]} {flags}")).kind == kind
