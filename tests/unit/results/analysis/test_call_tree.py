"""Stacks as trees, by hand and by hypothesis, and as speedscope reads them."""

import json

from hypothesis import given
from hypothesis import strategies as st

from emucoll.harness.results.analysis.call_tree import (
    SPEEDSCOPE_SCHEMA,
    CallTree,
    Profile,
    build_tree,
    prune_tree,
    to_speedscope,
)

STACKS = [["main", "a", "b"], ["main", "a"], ["main", "c"], ["main", "a", "b"], []]
SECONDS = [1.0, 2.0, 4.0, 8.0, 16.0]


def exported(flame: CallTree) -> dict[str, tuple[float, float]]:
    """By the way to a node its own and its whole time."""
    ways = [flame.names[0]]
    for name, parent in list(zip(flame.names, flame.parents, strict=True))[1:]:
        ways.append(f"{ways[parent]}/{name}")
    return dict(zip(ways, zip(flame.own_s, flame.total_s, strict=True), strict=True))


def test_equal_stacks_are_merged() -> None:
    flame = build_tree("all", STACKS, SECONDS)
    assert exported(flame) == {
        "all": (16, 31),
        "all/main": (0, 15),
        "all/main/a": (2, 11),
        "all/main/a/b": (9, 9),
        "all/main/c": (4, 4),
    }
    assert flame.depths == [0, 1, 2, 3, 2]


def test_recursion_keeps_its_depth() -> None:
    flame = build_tree("all", [["f", "f", "f"], ["f"]], [1.0, 1.0])
    assert exported(flame) == {
        "all": (0, 2),
        "all/f": (1, 2),
        "all/f/f": (0, 1),
        "all/f/f/f": (1, 1),
    }


def test_pruned_nodes_stay_in_the_totals() -> None:
    flame = prune_tree(build_tree("all", STACKS, SECONDS), least_share=0.2)
    assert exported(flame) == {
        "all": (16, 31),
        "all/main": (0, 15),
        "all/main/a": (2, 11),
        "all/main/a/b": (9, 9),
    }


@given(
    st.lists(st.lists(st.sampled_from("abc"), max_size=6), min_size=1, max_size=30),
    st.integers(1, 12),
    st.floats(0.0, 0.5),
)
def test_a_pruned_tree_is_consistent(stacks: list[list[str]], most: int, least: float) -> None:
    whole = build_tree("all", stacks, [1.0] * len(stacks))
    flame = prune_tree(whole, least, most)
    assert len(flame.names) <= most
    assert flame.total_s[0] == len(stacks)
    assert set(exported(flame).items()) <= set(exported(whole).items())
    for at, parent in enumerate(flame.parents):
        assert parent < at
        below = sum(flame.total_s[i] for i, above in enumerate(flame.parents) if above == at)
        assert below + flame.own_s[at] <= flame.total_s[at] + 1e-9


def test_a_speedscope_file_holds_every_size() -> None:
    small = Profile("rank, 8 ranks", [["main (a.py:1)", "f (b/c.py:20)"]], [0.5])
    large = Profile("rank, 16 ranks", [["main (a.py:1)"], ["odd"]], [1.0, 0.25])
    document = to_speedscope("emucoll rank", [small, large], "emucoll 1")
    assert document["$schema"] == SPEEDSCOPE_SCHEMA
    assert document["shared"]["frames"] == [
        {"name": "main", "file": "a.py", "line": 1},
        {"name": "f", "file": "b/c.py", "line": 20},
        {"name": "odd"},
    ]
    assert document["activeProfileIndex"] == 1
    first, second = document["profiles"]
    assert (first["samples"], first["weights"]) == ([[0, 1]], [0.5])
    assert (second["samples"], second["weights"]) == ([[0], [2]], [1.0, 0.25])
    assert (second["type"], second["unit"], second["endValue"]) == ("sampled", "seconds", 1.25)
    assert json.loads(json.dumps(document)) == document
