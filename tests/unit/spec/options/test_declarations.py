"""What follows from the declaration of an option of `run`: its world, and its part in sweep ids."""

import msgspec
import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.simulation.run import check_virtual_options
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_points
from emucoll.harness.spec import launch
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.options.run import RUN_OPTIONS, RUN_OPTIONS_BY_KEY, SEVERAL_HOSTS
from emucoll.harness.spec.run import Spec

VIRTUAL = {"world": "virtual", "cluster": "ethernet-64"}


def sweep_id(spec: Spec) -> str:
    [point] = list_points(SweepSpec(runs=(spec,), out="sweep"))
    return point.id


def test_every_option_sets_a_field_of_the_spec_or_of_its_launch() -> None:
    assert tuple(option.name for option in RUN_OPTIONS[SEVERAL_HOSTS]) == launch.OPTIONS
    names = {option.name for option in RUN_OPTIONS_BY_KEY.values()} - set(launch.OPTIONS)
    names.remove("param")  # it becomes part of the names of the designs
    derived = {"launch", "intra_host_delay_s", "group_layout", "plan_file", "skips_engine"}
    assert names | derived | {"unshared_globals", "plan_revision"} == set(Spec.__struct_fields__)


@pytest.mark.parametrize(
    ("options", "flag"),
    [
        ({"workers": 2}, "--workers"),
        ({"start_window": 4}, "--start-window"),
        ({"external_ranks": 1}, "--external-ranks"),
        ({"ip": 6}, "--ip 6"),
        ({"serve": "in-ring-order"}, "--serve in-ring-order"),
        ({"restarts": 1}, "--restarts"),
        ({"root": "libnccl"}, "--root libnccl"),
        ({"store": "torch"}, "--store torch"),
        ({"hop_delay": "1ms"}, "--hop-delay"),
    ],
)
def test_options_of_real_sockets_are_rejected_in_virtual_time(
    options: dict[str, object], flag: str
) -> None:
    [spec] = expand_options({"np": 8, **VIRTUAL, **options})
    with pytest.raises(UsageError, match=f"^{flag} needs real processes and sockets"):
        check_virtual_options(spec)


def test_an_option_of_virtual_time_is_rejected_over_real_sockets() -> None:
    with pytest.raises(UsageError, match=r"^--cluster ethernet-64 needs --world virtual"):
        expand_options({"np": 8, "cluster": "ethernet-64"})


@pytest.mark.parametrize(
    ("options", "released_id"),
    [
        ({}, "tcpstore-ring-pipelined-16-3c09f89d.1"),
        (
            {"record": True, "deadline": "30s", "hop_delay": "5ms,intra-host=1ms"},
            "tcpstore-ring-pipelined-16-bf9fa4ca.1",
        ),
        ({"driver": "python", "serve": "in-ring-order"}, "tcpstore-ring-pipelined-16-af30bb27.1"),
        (
            {"inject": "rank=3:slow=10", "start_skew": "ranks:7=2s"},
            "tcpstore-ring-pipelined-16-a1d680fe.1",
        ),
        ({"launcher": "slurm"}, "tcpstore-ring-pipelined-16-12fcffcf.1"),
        (
            {"plan": "pytorch-2.15", "nvls": False, "groups": "tp=2,dp=*"},
            "pytorch-2.15-16-95bf1ab5.1",
        ),
        (
            {"groups": "tp=16", "group_init": "first_use", "used_groups": "none"},
            "tcpstore-ring-pipelined-16-dfae1721.1",
        ),
        (
            {"groups": "tp=16", "group_init": "new_group", "group_barrier": "on"},
            "tcpstore-ring-pipelined-16-d8e1678a.1",
        ),
    ],
)
def test_sweep_ids_are_those_of_earlier_releases(
    options: dict[str, object], released_id: str
) -> None:
    [spec] = expand_options({"np": 16, **options})
    assert sweep_id(spec) == released_id
    assert sweep_id(msgspec.structs.replace(spec, out="elsewhere")) == released_id
