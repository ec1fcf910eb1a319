"""What ranks share of code as people write it, and what they never do."""

import math
import sys
from pathlib import Path
from textwrap import dedent, indent

import pytest

from emucoll.sharing import reuse
from emucoll.sharing.effects import Inputs
from tests.unit.sharing.ranks import run_plainly, run_sharing

IMPORTS = """\
import bisect, collections, functools, hashlib, heapq, json, os, random, time
from dataclasses import dataclass, field
from typing import NamedTuple
import numpy as np
"""
MARK = "# here"


def module_of(text: str) -> str:
    """`text` has the module's definitions, a line of dashes, and the body of `main`."""
    definitions, _, body = dedent(text).rpartition("---\n")
    return f"{IMPORTS}{definitions}\nasync def main(rank, n, comm):\n{indent(body, '    ')}\n"


SHARED = {
    "comprehension": """
        host_of = {r: r // 8 for r in range(n)}  # here
        await comm.send(host_of[rank])""",
    "helper": """
        def racks_of(n):
            return [list(range(first, first + 8)) for first in range(0, n, 8)]
        def peers(racks, rank):
            leader, *others = racks[rank // 8]
            others += [rack[0] for rack in racks[1:]]
            return others
        ---
        racks = racks_of(n)  # here
        await comm.send(peers(racks, rank))""",
    "method of an object with the rank": """
        class Design:
            def __init__(self, rank, n):
                self.rank, self.n = rank, n
            def host(self, r):
                return r // 8
            def build(self):
                return [self.host(r) for r in range(self.n)]
            def run(self):
                self.hosts = self.build()  # here
                return self.hosts[self.rank]
        ---
        await comm.send(Design(rank, n).run())""",
    "helper that gets an object with the rank": """
        class Job:
            def __init__(self, rank, n):
                self.rank, self.n = rank, n
        def digest(job):
            state = hashlib.sha256()  # here
            for r in range(job.n):
                state.update(json.dumps({"rank": r}).encode())
            return state.hexdigest()
        ---
        await comm.send(digest(Job(rank, n)))""",
    "loop": """
        r = host = rank
        by_host = {}  # here
        order = []
        for r in range(n):
            host = r // 8
            by_host.setdefault(host, []).append(r)
            order.append(-r)
        order.sort()
        await comm.send((by_host[rank // 8], order[rank], r, host))
        for host, ranks in sorted(by_host.items()):
            await comm.send(ranks[rank])""",
    "defaultdict": """
        by_host = collections.defaultdict(list)  # here
        for r in range(n):
            by_host[r // 8].append(r)
        await comm.send(by_host[rank // 8] + by_host[n + rank])""",
    "dataclasses": """
        @dataclass
        class Node:
            rank: int
            parent: "Node | None" = field(default=None, repr=False)
            children: list = field(default_factory=list)
            @property
            def is_leaf(self):
                return not self.children
        def tree(n):
            nodes = [Node(r) for r in range(n)]
            for node in nodes[1:]:
                node.parent = nodes[(node.rank - 1) // 2]
                node.parent.children.append(node)
            return nodes
        ---
        me = tree(n)[rank]  # here
        await comm.send((me.is_leaf, me.parent and me.parent.rank))
        await comm.send([child.rank for child in me.children])""",
    "frozen dataclasses and named tuples": """
        @dataclass(frozen=True)
        class Peer:
            rank: int
        class Plan(NamedTuple):
            peers: list
            size: int
        ---
        plan = Plan([Peer(r) for r in range(n)], n)  # here
        size = plan.size
        size -= rank
        await comm.send((plan.peers[rank], size))""",
    "class that builds its tables": """
        class Topology:
            def __init__(self, n):
                self.racks = {}
                for r in range(n):
                    self.racks.setdefault(r // 8, []).append(r)
            def mates(self, rank):
                return [r for r in self.racks[rank // 8] if r != rank]
        ---
        topology = Topology(n)  # here
        await comm.send(topology.mates(rank))""",
    "cached instance": """
        @dataclass
        class Topology:
            racks: list
            def mates(self, rank):
                return [r for r in self.racks[rank // 8] if r != rank]
        @functools.cache
        def topology(n):
            return Topology(  # here
                [list(range(r, r + 8)) for r in range(0, n, 8)]
            )
        ---
        await comm.send(topology(n).mates(rank))""",
    "arrays": """
        hosts = np.arange(n) // 8  # here
        await comm.send(np.flatnonzero(hosts == hosts[rank]).tolist())""",
    "cache": """
        @functools.lru_cache(maxsize=None)
        def names(n):
            return sorted(f"host-{r // 8}/{r % 8}" for r in range(n))  # here
        ---
        await comm.send(names(n)[rank])
        await comm.send(names(n)[rank + 1])""",
    "import": """
        CALLS = []
        ORDER = []  # here
        for r in range(100):
            if r not in ORDER:
                ORDER.append(r)
        ---
        CALLS.append(rank)
        await comm.send((ORDER[rank], CALLS))""",
    "table of a module without state": """
        SLOTS = [r % 7 for r in range(5000)]
        ---
        total = sum(SLOTS[r] for r in range(n))  # here
        await comm.send(total)""",
    "received value": """
        table = json.loads((await comm.send("ready")).strip())  # here
        version = table["version"]
        version += rank
        await comm.send((table["hosts"][rank % 2][0], version))""",
    "each host": """
        host = rank // 3
        mates = [r for r in range(n) if r // 3 == host]  # here
        await comm.send(mates)""",
    "sorted set of strings": """
        hosts = sorted({f"host-{r // 8}" for r in range(n)})  # here
        await comm.send(hosts[bisect.bisect(hosts, "host-1") + rank])""",
}

OUTSIDE = {
    "clock": "time.monotonic() > 0",
    "file": "bool(open(os.devnull).close())",
    "environment": "os.environ.get('EMUCOLL_NOTHING')",
    "random number": "random.random() < 2",
    "random array": "bool(np.random.rand() < 2)",
    "order of strings": "len(list({'a', str(r)}))",
    "hash of a string": "hash('a') * 0",
    "output": "print(end='')",
}

CHANGES = {
    "item": "table[0][0] += rank",
    "for a moment": "table.append(rank); await comm.send(len(table)); table.pop()",
    "alias": "row = table[1]; row += [rank]",
    "library": "heapq.heappush(table[0], rank)",
    "helper": "grow(row=table[0], rank=rank)",
    "bound method": "add = table[0].append; add(rank)",
    "shallow copy": "list(table)[0].append(rank)",
    "container": "box = {}; box['row'] = table[0]; box['row'].append(rank)",
    "attribute": "box = Box(table); box.content.append(rank)",
    "closure": "(lambda: table.append(rank))()",
    "key": "sorted(table, key=lambda row: row.append(rank) or 0)",
    "pairs": "[row.append(rank) for _, row in enumerate(table)]",
    "operator": "Box([]) + table",
    "reflection": "locals()['table'].append(rank)",
    "decorator": "decorated(table)",
    "generator": "taker = take(); next(taker); taker.send(table)",
    "method through its class": "Box.fill(Box([]), table)",
    "one rank": "rank == 4 and table.clear()",
    "identity": "await comm.send(table is rows(n))",
}


def marked_line(source: str) -> str:
    [line] = (line.strip() for line in source.splitlines() if MARK in line)
    return line


@pytest.mark.parametrize("name", SHARED)
def test_ranks_share_a_result_and_get_what_they_would_compute(name: str, tmp_path: Path) -> None:
    source = module_of(SHARED[name])
    shared = run_sharing(source, tmp_path)
    assert shared.said == run_plainly(source)
    assert all(said[-1] == "returns None" for said in shared.said)
    assert marked_line(source) in shared.lines, shared.refused


@pytest.mark.parametrize("name", OUTSIDE)
def test_a_helper_that_reaches_outside_is_never_shared(name: str, tmp_path: Path) -> None:
    source = module_of(f"""
        def helper(n):
            return [{OUTSIDE[name]} for r in range(n)]  # here
        ---
        await comm.send(helper(n)[rank])""")
    shared = run_sharing(source, tmp_path)
    assert shared.said == run_plainly(source)
    assert not shared.lines and marked_line(source) in shared.refused


@pytest.mark.parametrize("name", CHANGES)
def test_a_rank_that_changes_a_result_affects_no_other(name: str, tmp_path: Path) -> None:
    source = module_of(f"""
        @dataclass
        class Box:
            content: list
            def __add__(self, other):
                other.append(0)
            def fill(self, other):
                other.append(1)
        @(lambda function: lambda table: table.append(2))
        def decorated(table):
            pass
        def take():
            {"(yield).append(3)" if name == "generator" else "pass"}
            yield
        def grow(rank, row):
            row.append(rank)
        def rows(n):
            return [[r] for r in range(n)]  # here
        ---
        table = rows(n)
        {CHANGES[name]}
        await comm.send(table)
        await comm.send(table)""")
    shared = run_sharing(source, tmp_path)
    assert shared.said == run_plainly(source)
    assert marked_line(source) not in shared.lines and marked_line(source) in shared.refused


@pytest.mark.parametrize(
    "text",
    [
        "view = np.arange(n)[2:]; view += rank; await comm.send(view[0])",
        "rows = np.zeros((n, 2)); rows[1].fill(rank); WAIT; await comm.send(rows[1, 0])",
        "x = np.zeros(n); np.add(x, rank, out=x); WAIT; await comm.send(x[0])",
        "d = collections.defaultdict(list, a=[1]); d[rank]; WAIT; await comm.send(len(d))",
        "t = [[0]]\nfor _ in 1, 2:\n for _ in [0]: r = t[0]; r += 1,; t = [[5]]\n WAIT\nreturn r",
        "x = 0.0 if rank % 2 else -0.0; await comm.send([x for _ in range(n)])",
        "x = (1, 1.0, True)[rank % 3]; await comm.send([x for _ in range(n)])",
        "x = [(0, False, None)[rank % 3]] * n; WAIT; await comm.send([each for each in x])",
        "x = [False] * n; x[rank] = True; WAIT; await comm.send([each for each in x])",
    ],
)
def test_subtle_changes_and_differences_are_seen(text: str, tmp_path: Path) -> None:
    source = module_of(text.replace("WAIT", "await comm.send(0)"))
    assert run_sharing(source, tmp_path).said == run_plainly(source)


@pytest.mark.parametrize("item", [None, False, 0, "host"])
def test_the_key_of_a_list_with_an_item_for_each_rank_does_not_grow(item: object) -> None:
    """Every rank makes a key, so work on each item would make the simulation quadratic."""
    small, large = Inputs({}, math.inf), Inputs({}, math.inf)
    small.add([item] * 100)
    large.add([item] * 10_000)
    assert len(large.key) == len(small.key)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="Python 3.15 has introduced these")
@pytest.mark.parametrize(
    "change",
    [
        "[*part.values() for part in table][0]['own'].append(rank)",
        "{**part for part in table}['peers']['own'].append(rank)",
        "frozendict(table[0])['peers']['own'].append(rank)",
    ],
)
def test_a_change_through_an_unpacked_or_frozen_copy_is_seen(change: str, tmp_path: Path) -> None:
    source = module_of(f"""
        table = [{{'peers': {{'own': [r]}}}} for r in range(n)]
        {change}
        await comm.send(table)
        await comm.send(table)""")
    assert run_sharing(source, tmp_path).said == run_plainly(source)


@pytest.mark.parametrize(
    "use",
    [
        "isinstance(peer, Peer)",
        "peer == Peer(rank)",
        "Peer(rank) in peers(n)",
        "peer.next() == Peer(rank + 1)",
        "{peer: 1}.get(Peer(rank))",
        "peer.shifted()",
    ],
)
def test_a_rank_cannot_tell_that_an_instance_is_of_another_ranks_class(
    use: str, tmp_path: Path
) -> None:
    method = "def shifted(self): return self.rank + SHIFT[0]"
    if "shifted" not in use:
        method = "def next(self): return Peer(self.rank + 1)" if "next" in use else "pass"
    source = module_of(f"""
        SHIFT = [0]
        @dataclass(frozen=True)
        class Peer:
            rank: int
            {method}
        @functools.cache
        def peers(n):
            return [Peer(r) for r in range(n)]
        ---
        peer = peers(n)[rank]
        await comm.send(0)
        SHIFT[0] = rank
        await comm.send({use})""")
    assert run_sharing(source, tmp_path).said == run_plainly(source)


def test_results_for_many_inputs_stay_within_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reuse, "_MAX_BYTES", limit_bytes := 2**20)
    source = module_of("""
        def table(step):
            return bytes([step]) * 100_000
        ---
        for step in range(200):
            await comm.send(table(step)[0])""")
    held_bytes = []
    sharing = reuse.Sharing(
        0.0,
        lambda _: held_bytes.append(
            sum(
                len(result)
                for entry in sharing._entries.values()
                for result in entry.results or ()
                if isinstance(result, bytes)
            )
        ),
    )
    assert run_sharing(source, tmp_path, sharing).said == run_plainly(source)
    assert len(held_bytes) > 500 and limit_bytes / 4 < max(held_bytes) < 1.2 * limit_bytes
