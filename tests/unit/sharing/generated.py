"""Seeded programs that build, alias, read, change and restore tables, also across a wait."""

import random
from textwrap import indent

_DEFINITIONS = """\
import collections, functools, heapq, json
from dataclasses import dataclass
{state}
@dataclass
class Box:
    rows: list
    def first(self):
        return self.rows[0]
    def grow(self, value):
        self.rows.append([value])

def rows(n, offset=0):
    return [[r + offset] for r in range(n)]

def filled(n):
    table = []
    for r in range(n):
        table.append([r % 5])
    table.sort()
    return table

def scaled(n):
    return [[r * FACTOR[0]] for r in range(n)]

def counted(log, n):
    log.append([n])
    return [[r] for r in range(n)]

def same(table):
    return table

def wrapped(table):
    return [row for row in table]

def last(table):
    return table[-1]

def push(row, value):
    row.append(value)

def pairs(table):
    for index, row in enumerate(table):
        yield index, row
"""
_STATES = (
    "FACTOR = (2,)\ncached = lambda n: rows(n)",
    "FACTOR = [2]\n@functools.cache\ndef cached(n):\n    return [[r] for r in range(n)]",
)
_TABLES = (
    *("rows(n)", "rows(n, rank // 3)", "rows(n, offset=rank)", "filled(n)", "scaled(n)"),
    *("cached(n)", "[[r, -r] for r in range(n)]", "json.loads(await comm.send(0))['hosts']"),
    *("Box(rows(n)).rows", "counted(own, n)", "wrapped(own)", "same(own)", "[[0]] * n"),
)
_TABLE_ALIASES = (
    *("{t}", "same({t})", "wrapped({t})", "list({t})", "{t}[1:]", "sorted({t})", "{t} + [[0]]"),
    *("Box({t}).rows", "{{'a': {t}}}['a']", "({t}, 0)[0]", "{t} if rank % 2 else own", "[] or {t}"),
    *("[*{t}]", "{t}.copy()", "[row for _, row in zip(range(9), {t})]", "list(reversed({t}))"),
)
_ROWS = (
    *("{t}[0]", "{t}[rank % 2]", "last({t})", "max({t})", "next(iter({t}))", "Box({t}).first()"),
    *("dict(enumerate({t})).get(1)", "next(pairs({t}))[1]", "min({t}, key=lambda row: -row[0])"),
)
_CHANGES = (
    ("{r}.append(rank)", "{r}.pop()"),
    ("{r}[0] += rank + 1", "{r}[0] -= rank + 1"),
    ("{r} += [rank]", "del {r}[-1]"),
    ("push({r}, rank)", "{r}.pop()"),
    ("heapq.heappush({r}, 900 + rank)", "{r}.remove(900 + rank)"),
    ("{t}.append([rank])", "{t}.pop()"),
    ("{t}.reverse()", "{t}.reverse()"),
    ("Box({t}).grow(rank)", "del {t}[-1]"),
    ("for each in {t}:\n    each.append(rank)", "pass"),
    ("{t}[0], {t}[1] = {t}[1], [rank]", "pass"),
)
_SHOW = "await comm.send((str({t}), str({r}), str(own)))"


def generate(seed: int) -> str:
    """About half of the programs change nothing, so that they have much to share."""
    generator = random.Random(seed)
    state = generator.choice(_STATES)
    tables: list[str] = []
    rows, lines = ["own_row"], ["own = [[1], [2]]", "own_row = [rank]"]
    if state.startswith("FACTOR = [") and generator.random() < 0.5:
        lines.append("FACTOR[0] = rank % 2")

    def fill(text: str) -> str:
        return text.format(t=generator.choice(tables[-2:]), r=generator.choice(rows[-2:]))

    for step in range(generator.randint(3, 7)):
        kind = generator.random() * (1 if tables else 0.2)
        if kind < 0.03:
            lines += f"t{step} = []", "for r in range(n):", f"    t{step}.append([r // 8])"
            tables.append(f"t{step}")
        elif kind < 0.2:
            lines.append(f"t{step} = {generator.choice(_TABLES)}")
            tables.append(f"t{step}")
        elif kind < 0.45:
            lines.append(f"t{step} = {fill(generator.choice(_TABLE_ALIASES))}")
            tables.append(f"t{step}")
        elif kind < 0.75:
            lines.append(f"r{step} = {fill(generator.choice(_ROWS))}")
            rows.append(f"r{step}")
        elif kind < 0.95:
            change, restoring = generator.choice(_CHANGES)
            text = "\n".join([change, _SHOW, restoring][: generator.choice([1, 3])])
            guard = generator.choice(["True", "True", "rank == 3", "rank % 2"])
            lines.append(f"if {guard}:\n{indent(fill(text), '    ')}")
        else:
            lines.append(fill("assert rank != 2 or len({t}) < 9, len({r})"))
    lines += [fill(_SHOW), "own[0].append(rank)", fill(_SHOW)]
    body = indent("\n".join(lines), "    ")
    return f"{_DEFINITIONS.format(state=state)}\nasync def main(rank, n, comm):\n{body}\n"
