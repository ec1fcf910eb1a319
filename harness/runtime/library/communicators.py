"""Verifies what real ranks have concluded about their communicators, as their logs show it.

NCCL returns success with a wrong place in a split or a wrong parent in a tree, and only a
collective would then hang. What a library does not log is not verified.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.events import rank_name
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.logs import NO_RANK, TreeNode
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.spec.library import kinds_to_make
from emucoll.harness.spec.run import Spec

SYMPTOMS = ("error", "exit", "deadline", "idle", "not-impersonated")
"""The kinds of failure that a wrong conclusion may lead to later, and that say less than it."""


class _HostLinks(NamedTuple):
    """The other hosts that a host is linked to in one tree."""

    parents: set[int]
    children: set[int]

    def __str__(self) -> str:
        return f"the parents {sorted(self.parents)} and the children {sorted(self.children)}"


def verify(spec: Spec, seen: Observation) -> None:
    """Make the first wrong conclusion of a rank the failure of the run."""
    if seen.failure is not None and seen.failure.kind not in SYMPTOMS:
        return
    for rank, problem in (*_wrong_places(spec, seen), *_wrong_links(spec, seen)):
        seen.failure = Failure(kind="wrong-result", process=rank_name(rank), detail=problem)
        return


def interleaving_key(spec: Spec, rank: int) -> int:
    """Return a rank's key in the split of `--exercise`, which is the number of its GPU. That deals
    the new ranks out to the hosts in turn, and leaves ties that the old ranks have to break.
    """
    return rank - spec.host_map.beside(rank).start


def _communicators_of(spec: Spec, rank: int) -> Iterator[tuple[str, Sequence[int]]]:
    """Yield the name and the members of each communicator that a rank makes, in order."""
    everyone = range(spec.nranks)
    yield "its first communicator", everyone
    for kind in kinds_to_make(spec):
        for place in kind.places(range(rank, rank + 1)).values():
            yield f"its group of {kind.name}", place.members
    if spec.exercise:
        members = sorted(everyone, key=partial(interleaving_key, spec))
        yield "a split whose keys are the numbers of the GPUs", members


def _wrong_places(spec: Spec, seen: Observation) -> Iterator[tuple[int, str]]:
    """Yield the ranks that have another number, or other peers or hosts, than they asked for."""
    host_map = spec.host_map
    for rank in lay_out(spec).in_whole_job:
        found = logs.read_places(seen.logs.get(rank_name(rank), ""))
        for (name, members), own in zip(_communicators_of(spec, rank), found, strict=False):
            number, size = members.index(rank), len(members)
            if (own.rank, own.nranks) != (number, size):
                actual = f"rank {own.rank} of {own.nranks}"
                yield rank, f"it is {actual} in {name}, instead of rank {number} of {size}"
            # With all ranks real, the user's variables may make NCCL divide a host.
            divides_hosts = spec.real == "all" and found[0].hosts != host_map.count
            hosts = len(set(map(host_map.host_of, members)))
            if own.hosts != hosts and not divides_hosts:
                yield rank, f"it finds {own.hosts:,} hosts instead of {hosts:,} in {name}"


def _read_trees(spec: Spec, seen: Observation) -> list[dict[int, TreeNode]]:
    """Return the tree of each channel, as far as the ranks with the job's size have logged it."""
    trees: dict[int, dict[int, TreeNode]] = {}
    for rank in lay_out(spec).in_whole_job:
        for channel, node in enumerate(logs.read_trees(seen.logs.get(rank_name(rank), ""))):
            trees.setdefault(channel, {})[rank] = node
    return list(trees.values())


def _wrong_links(spec: Spec, seen: Observation) -> Iterator[tuple[int, str]]:
    """Yield the ranks whose links no tree can have, whichever algorithm has built it."""
    for channel, tree in enumerate(_read_trees(spec, seen)):
        for rank, node in tree.items():
            for problem in _link_problems(rank, node, tree, spec.nranks):
                yield rank, f"in the tree of channel {channel}, {problem}"
        roots = [rank for rank, node in tree.items() if node.parent == NO_RANK]
        if len(roots) > 1:
            yield roots[1], f"it is a root of the tree of channel {channel}, as is rank {roots[0]}"


def _link_problems(
    rank: int, node: TreeNode, tree: dict[int, TreeNode], nranks: int
) -> Iterator[str]:
    for peer in (node.parent, *node.children):
        if peer == rank or not NO_RANK <= peer < nranks:
            yield f"it is linked to rank {peer}"
    if node.parent in tree and rank not in tree[node.parent].children:
        yield f"its parent, rank {node.parent}, does not have it as a child"
    for child in node.children:
        if child in tree and tree[child].parent != rank:
            yield f"its child, rank {child}, has the parent {tree[child].parent}"


def find_other_tree(spec: Spec, seen: Observation) -> Failure | None:
    """Return how the real rank's links to other hosts differ from NCCL's two binary trees.

    An impersonated rank cannot confirm a link, so they are compared with the known algorithm. A
    difference is a failure only if the library uses that algorithm in smaller jobs.
    """
    hosts, measured = spec.host_map, lay_out(spec).measured[0]
    own_host = hosts.host_of(measured)
    expected = _double_binary_tree(own_host, hosts.count)
    for channel, tree in enumerate(_read_trees(spec, seen)):
        parents = {node.parent for node in tree.values()} - {NO_RANK}
        children = {child for node in tree.values() for child in node.children}
        found = _HostLinks(
            {hosts.host_of(rank) for rank in parents} - {own_host},
            {hosts.host_of(rank) for rank in children} - {own_host},
        )
        # A single rank has only some of its host's links.
        is_partial = len(tree) < hosts.most
        if found in expected or (is_partial and any(_is_part(found, whole) for whole in expected)):
            continue
        detail = (
            f"in the tree of channel {channel}, its host {own_host} has {found} among the hosts, "
            f"instead of {expected[0]}, or {expected[1]}"
        )
        return Failure(kind="wrong-result", process=rank_name(measured), detail=detail)
    return None


def _is_part(part: _HostLinks, whole: _HostLinks) -> bool:
    return part.parents <= whole.parents and part.children <= whole.children


def _double_binary_tree(host: int, hosts: int) -> tuple[_HostLinks, _HostLinks]:
    """Return a host's links in the two trees of NCCL's `ncclGetDtree`. The second is the first one
    mirrored, or shifted by one host if their number is odd.
    """
    host_at = list(reversed(range(hosts))) if hosts % 2 == 0 else [*range(1, hosts), 0]
    second = _binary_tree(host_at.index(host), hosts)
    parents, children = ({host_at[index] for index in indexes} for indexes in second)
    return _binary_tree(host, hosts), _HostLinks(parents, children)


def _binary_tree(index: int, count: int) -> _HostLinks:
    parents = {_parent(index, count)} if index else set()
    return _HostLinks(
        parents, {other for other in range(1, count) if _parent(other, count) == index}
    )


def _parent(index: int, count: int) -> int:
    """An index's lowest set bit is its height, and index 0 is above all others."""
    lowest_bit = index & -index
    parent = (index ^ lowest_bit) | (lowest_bit << 1)
    return parent if parent < count else index ^ lowest_bit
