"""The groups of Megatron and torchtitan, and hosts of unequal size."""

import msgspec
import pytest

from emucoll.errors import UsageError
from emucoll.harness.report.rank_ranges import name_ranks
from emucoll.harness.spec.layouts import (
    describe_release,
    make_group_kinds,
    parse_grouping,
    without_gloo,
)
from emucoll.harness.spec.options.grids import expand_options
from emucoll.hosts import HostMap
from emucoll.plans.local import NODE_NUMBERING, Extent


def groups_of(text: str, nranks: int) -> dict[str, list[list[int]]]:
    kinds = make_group_kinds(parse_grouping(text), nranks)
    return {kind.name: [list(kind.members(i)) for i in range(kind.count)] for kind in kinds}


def test_megatrons_documented_example() -> None:
    groups = groups_of("Megatron: TP=2, pp=4", 16)
    assert groups["dp"][:4] == [[0, 2], [1, 3], [4, 6], [5, 7]]
    assert groups["tp"][:2] == [[0, 1], [2, 3]]
    assert groups["pp"] == [[0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15]]
    assert groups["embedding"] == [[0, 12], [1, 13], [2, 14], [3, 15]]
    assert groups["tp-pp"][1] == [2, 3, 6, 7, 10, 11, 14, 15]


def test_experts_share_the_ranks_of_context_and_data_parallelism() -> None:
    groups = groups_of("megatron:tp=2,cp=2,ep=4,dp=4,pp=2", 32)
    first = [groups[name][0] for name in ("cp", "dp", "ep", "edp")]
    assert first == [[0, 2], [0, 4, 8, 12], [0, 2, 4, 6], [0, 8]]


def test_torchtitan_has_no_groups_of_one_and_its_experts_take_tensor_ranks() -> None:
    groups = groups_of("torchtitan:tp=2,ep=4,dp_shard=-1,dp_replicate=2", 16)
    first = [groups[name][0] for name in ("fsdp", "dp_replicate", "ep", "efsdp")]
    assert first == [[0, 2, 4, 6], [0, 8], [0, 1, 2, 3], [0, 4]]
    assert not {"pp", "cp", "etp"} & groups.keys()


@pytest.mark.parametrize(
    ("layout", "kinds", "gloo_kinds"),
    [
        ("megatron", 17, 0),
        ("megatron-0.18", 17, 3),
        ("megatron-0.19", 20, 3),
        ("torchtitan-0.3", 18, 0),
        ("torchtitan-0.4", 14, 0),
    ],
)
def test_number_of_kinds(layout: str, kinds: int, gloo_kinds: int) -> None:
    names = groups_of(f"{layout}:tp=2,pp=2", 16)
    assert (len(names), sum(name.endswith("-gloo") for name in names)) == (
        kinds + gloo_kinds,
        gloo_kinds,
    )


def test_gloo_groups_can_be_left_out() -> None:
    layout = without_gloo(parse_grouping("megatron-0.18:tp=2"))
    assert layout == parse_grouping(str(layout)) == parse_grouping("megatron-0.18: GLOO = 0, tp=2")
    assert groups_of(str(layout), 8) == groups_of("megatron:tp=2", 8)
    assert describe_release(str(layout)) == [
        "The layout follows Megatron Core 0.18, without its gloo groups."
    ]
    assert without_gloo(parse_grouping("megatron:tp=2,gloo=1")) == parse_grouping("megatron:tp=2")
    for text in (str(layout), "megatron:tp=2", "torchtitan-0.4:tp=2", "tp=2,dp=*", "tp=2,gloo=4"):
        assert without_gloo(parse_grouping(text)) is None


def test_layouts_without_a_release_are_stored_as_before() -> None:
    layout = parse_grouping("megatron:tp=2")
    assert msgspec.to_builtins(layout).keys() == {"framework", "sizes", "growing", "is_open"}
    assert str(layout) == "megatron:tp=2,cp=1,ep=1,dp=*,pp=1,etp=2"
    for kind in msgspec.to_builtins(make_group_kinds(layout, 8)):
        assert kind.keys() == {"form", "name", "within", "across"}


def test_a_star_takes_the_rest() -> None:
    assert groups_of("a=2,b=*,c=3", 24) == groups_of("a=2,b=4,c=3", 24)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"groups": "megatron:tp=5"}, "multiple of 5, not \\d+. Try -np 20"),
        ({"groups": "megatron:tp=2,ep=5"}, "of its experts has 10"),
        ({"groups": "megatron:tp=2,ep=2,dp=6"}, "ep is not a factor.*Give dp=12"),
        ({"groups": "megatron:tp=2,TP=2"}, "tp is named twice"),
        ({"groups": "megatorn:tp=2"}, "did you mean 'megatron'"),
        ({"groups": "megatron:vp=2"}, "has no dimension vp"),
        ({"groups": "megatron-0.19.2:tp=2"}, "did you mean 'megatron-0.19'"),
        ({"groups": "torchtitan-0.6:tp=2"}, "did you mean 'torchtitan-0.4'"),
        ({"groups": "torchtitan-0.4:etp=2"}, "has no dimension etp"),
        ({"groups": "torchtitan:gloo=0"}, "has no dimension gloo.*follows torchtitan 0.2.2"),
        ({"groups": "megatron-0.19:gloo=off"}, "expected gloo=0"),
        ({"groups": "megatron-0.19:gloo=0,gloo=1"}, "gloo is named twice"),
        ({"groups": "megatron-0.19"}, "needs the degrees"),
        ({"groups": "a=*,b=*"}, "only one size"),
        ({"groups": "Megatron"}, "needs the degrees"),
        ({"groups": "tp=0,dp=*"}, r"dp=\*.: every size must be at least 1"),
        ({"groups": "torchtitan:dp=24"}, "creates no group"),
        ({"group_barrier": "on"}, "needs --groups"),
        ({"groups": "tp=2,dp=*", "used_groups": "pp"}, "no kind of group is called 'pp'"),
        ({"ranks_per_host": "8,0"}, "at least 1"),
    ],
)
def test_refusals(options: dict, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        expand_options({"np": 24, "plan": "pytorch-2.14", **options})


def test_further_hosts_repeat_the_sizes() -> None:
    hosts = HostMap(33, (7, 8, 8))
    assert (hosts.sizes, hosts.most, hosts.beside(23)) == ([7, 8, 8, 7, 3], 8, range(23, 30))
    assert name_ranks(range(7, 15), 33, (7, 8, 8)) == "host 1 (ranks 7 to 14)"
    assert NODE_NUMBERING.iterations(Extent(33, (8, 8), 1)) == NODE_NUMBERING.iterations(
        Extent(33, 8, 1)
    )
