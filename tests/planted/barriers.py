"""Generates barriers, and changes that break them or leave them whole.

The truth comes from a program that lets each rank be late in each call, and asserts that no other
rank has left by then. The check never sees that program.
"""

import random
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from tests.planted.ordinary import emucoll
from tests.repositories import commit, write

_WAITS = {
    "wait": "store.wait([{key}])",
    "get": "store.get({key})",
    "poll": "while not store.check([{key}]): time.sleep(0.05)",
}
_BODIES = {
    "counter": """\
    if store.add(f"{name}/count", 1) == size:
        store.set(f"{name}/open", "1")
    WAIT(f"{name}/open")
""",
    "polled counter": """\
    store.add(f"{name}/count", 1)
    while store.add(f"{name}/count", 0) < size:
        time.sleep(0.05)
""",
    "tree": """\
    children = range(rank * WIDTH + 1, min(size, rank * WIDTH + WIDTH + 1))
    for child in children:
        WAIT(f"{name}/up/{child}")
    store.set(f"{name}/up/{rank}", "1")
    if rank:
        WAIT(f"{name}/down/{(rank - 1) // WIDTH}")
    store.set(f"{name}/down/{rank}", "1")
""",
    "dissemination": """\
    distance = 1
    while distance < size:
        store.set(f"{name}/{distance}/{rank}", "1")
        WAIT(f"{name}/{distance}/{(rank - distance) % size}")
        distance *= 2
""",
    "two-level": """\
    group, groups = rank // WIDTH, -(-size // WIDTH)
    members = min(WIDTH, size - group * WIDTH)
    if store.add(f"{name}/group/{group}", 1) == members:
        if store.add(f"{name}/groups", 1) == groups:
            store.set(f"{name}/open", "1")
    WAIT(f"{name}/open")
""",
}
_SAME_KEYS = 'barrier(store, f"step-{step}"', 'barrier(store, "step"'
_TWO_SETS_OF_KEYS = '{step}"', '{step % 2}"'
_BREAKING = {
    "counter": [("== size", ">= size - 1"), ("== size", ">= min(size, 12)")],
    "polled counter": [("< size", "< size - 1"), ("< size", "< size // 2 * 2")],
    "tree": [
        ("min(size, rank", "min(size - 1, rank"),
        ("WIDTH + WIDTH + 1", "WIDTH + WIDTH"),
        ("/down/{(rank - 1)", "/up/{(rank - 1)"),
    ],
    "dissemination": [
        ("distance < size", "distance < size - 1"),
        ("distance < size", "2 * distance <= size"),
        ("distance *= 2", "distance *= 3"),
    ],
    "two-level": [
        ("-(-size // WIDTH)", "max(1, size // WIDTH)"),
        ("== members", "== 1"),
        ("== groups", "== 1"),
    ],
}
_HARMLESS = {
    "counter": [("== size", ">= size")],
    "polled counter": [("0.05", "0.02"), ("< size", "!= size")],
    "tree": [("in children", "in reversed(children)"), ("WIDTH", "(WIDTH + 1)")],
    "dissemination": [("rank - distance", "rank + distance"), ("*= 2", "<<= 1")],
    "two-level": [("WIDTH", "(2 * WIDTH)"), ("-(-size // WIDTH)", "(size - 1) // WIDTH + 1")],
}
_ALWAYS_HARMLESS = [("step-", "update/"), ("{name}/", "{name}."), ("barrier", "synchronize")]
_MAIN = """

def main(store, rank, size):
    store.set(f"address/{rank}", f"host-{rank}")
    for step in range(3):
        barrier(store, f"step-{step}", rank, size)
    return store.get(f"address/{(rank + 1) % size}")
"""
_TRUTH = """\
import time
from emucoll.programs.store import PrefixStore
import mine

def main(store, rank, size):
    name = "barrier" if hasattr(mine, "barrier") else "synchronize"
    plain, began = getattr(mine, name), time.monotonic()
    for trial, (late, late_call) in enumerate((r, k) for r in range(size) for k in range(3)):
        start, calls = began + 10 * (trial + 1), iter(range(3))
        time.sleep(start - time.monotonic())

        def watched(*arguments):
            call = next(calls)
            if (rank, call) == (late, late_call):
                time.sleep(5)
            plain(*arguments)
            assert call != late_call or time.monotonic() > start + 4

        setattr(mine, name, watched)
        mine.main(PrefixStore(str(trial), store), rank, size)
"""
OWNER = """\
import os
from torch.distributed import TCPStore
from torch.distributed.elastic.utils.store import barrier

def main(_, rank, n):
    store = TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), n, rank == 0)
    barrier(store, n, key_prefix="start")
    store.set(f"done/{rank}", "")
    if rank == 0:
        store.wait([f"done/{peer}" for peer in range(n)])
"""
"""A program whose rank 0 serves the store. It needs PyTorch."""
TRUTH_SIZES = 2, 3, 5, 9, 13, 17


class Change(NamedTuple):
    base: str
    candidate: str
    is_broken: bool


def change(seed: int) -> Change:
    """Return a change, which breaks the barrier if the seed is odd."""
    rng, is_broken = random.Random(seed), bool(seed % 2)
    kind = list(_BODIES)[seed // 2 % len(_BODIES)]
    template = f"import time\n\n\ndef barrier(store, name, rank, size):\n{_BODIES[kind]}{_MAIN}"
    edits = [*_BREAKING[kind], _SAME_KEYS, _TWO_SETS_OF_KEYS]
    old, new = rng.choice(edits if is_broken else [*_HARMLESS[kind], *_ALWAYS_HARMLESS])
    wait, width = _WAITS[rng.choice(list(_WAITS))], str(rng.choice([2, 3, 4, 8]))

    def complete(source: str) -> str:
        lines = []
        for line in source.replace("WIDTH", width).splitlines():
            indent, is_wait, key = line.partition("WAIT(")
            lines.append(indent + wait.format(key=key[:-1]) if is_wait else line)
        return "\n".join(lines) + "\n"

    return Change(complete(template), complete(template.replace(old, new)), is_broken)


def holds(folder: Path, source: str) -> bool:
    """Return whether no rank leaves early, whichever rank is late."""
    write(folder, {"mine.py": source, "truth.py": _TRUTH})
    words = "run", "--world", "virtual", "--program", "truth:main", "--deadline", "1000s"
    return all(emucoll(folder, *words, "-np", n)[0] == 0 for n in TRUTH_SIZES)


def measure(seed: str, folder: Path) -> dict[str, float]:
    """Check one change."""
    base, candidate, is_broken = change(int(seed))
    assert holds(folder / "truth", candidate) != is_broken
    commit(top := folder / "repository", {"mine.py": base})
    write(top, {"mine.py": candidate})
    began_s = monotonic()
    words = "check", "--program", "mine:main", "--base", "main", "--max-np", 128
    code, result = emucoll(top, *words)
    if not is_broken:
        return {"harmless fails": code == 1, "harmless passes": code == 0}
    by_order = result["gates"][0]["rule"] == "order"
    return {"broken fails": code == 1, "by order": by_order, "seconds": monotonic() - began_s}
