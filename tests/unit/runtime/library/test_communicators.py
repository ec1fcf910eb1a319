"""What real ranks log about their communicators, against what they should have concluded."""

from typing import Any

import pytest

from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.communicators import find_other_tree, verify
from emucoll.harness.runtime.library.observation import Observation
from emucoll.harness.runtime.library.stacks import STACK_HEADING
from emucoll.harness.spec.groups import make_grid
from emucoll.harness.spec.run import Spec

CHAIN = {0: "1/-1/-1->0->-1", 1: "2/-1/-1->1->0", 2: "3/-1/-1->2->1", 3: "-1/-1/-1->3->2"}


def spec_of(nranks: int, **fields: Any) -> Spec:
    return Spec(nranks=nranks, library="libnccl.a", ranks_per_host=2, **fields)


def with_trees(trees: dict[int, str]) -> Observation:
    return Observation(logs={f"rank {r}": f"INFO Trees [0] {tree}\n" for r, tree in trees.items()})


def problem(spec: Spec, seen: Observation) -> str:
    verify(spec, seen)
    return "" if seen.failure is None else f"{seen.failure.process}: {seen.failure.detail}"


@pytest.mark.parametrize(
    ("changed", "text"),
    [
        ({3: "-1/-1/-1->3->1"}, "its child, rank 3, has the parent 1"),
        ({2: "-1/-1/-1->2->1"}, "its parent, rank 2, does not have it as a child"),
        ({3: "-7/-1/-1->3->2"}, "it is linked to rank -7"),
        ({1: "-1/-1/-1->1->0", 2: "3/-1/-1->2->-1"}, "it is a root"),
    ],
)
def test_links_that_no_tree_has(changed: dict[int, str], text: str) -> None:
    spec = spec_of(4, real="all")
    assert not problem(spec, with_trees(CHAIN))
    assert text in problem(spec, with_trees(CHAIN | changed))


def test_a_wrong_place_in_a_split() -> None:
    spec = spec_of(4, real="all", groups=make_grid({"tp": 2, "dp": 2}), group_init="split")
    log = " rank 3 nRanks 4 nNodes 2 \n rank 1 nRanks 2 nNodes 1 \n rank {} nRanks 2 nNodes 2 \n"
    assert not problem(spec, Observation(logs={"rank 3": log.format(1)}))
    wrong = problem(spec, Observation(logs={"rank 3": log.format(0)}))
    assert wrong == "rank 3: it is rank 0 of 2 in its group of dp, instead of rank 1 of 2"


@pytest.mark.parametrize(("parent", "is_right"), [(98_301, True), (98_301 % 65_536, False)])
def test_the_parent_of_the_last_host(parent: int, is_right: bool) -> None:
    spec = spec_of(98_304, real="one", real_ranks=(98_303,))
    seen = with_trees({98_302: f"98303/-1/-1->98302->{parent}", 98_303: "-1/-1/-1->98303->98302"})
    assert (find_other_tree(spec, seen) is None) == is_right


def test_a_line_of_trees_that_nccl_has_cut_off() -> None:
    line = "".join(f" [{channel}] -1/-1/-1->98303->98302" for channel in range(64))
    for length in range(1022, 1060):
        assert {node.parent for node in logs.read_trees(f" Trees{line[:length]}")} == {98_302}


def test_the_function_of_a_failure() -> None:
    stack = f"{STACK_HEADING}\n  ncclSocketRecv (libnccl.so)\n  bootstrapRecv (libnccl.so)\n"
    assert logs.find_failed_function(stack) == "bootstrapRecv"
    warning = "[0] init.cc:960 (ncclP2pSchedule) NCCL WARN nLocals = 8\n"
    assert logs.find_failed_function(warning + stack) == "ncclP2pSchedule"
