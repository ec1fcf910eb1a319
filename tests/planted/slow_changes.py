"""Seeded pairs of a design and a change, with statements that are too slow for a check's budget.

    python -m tests.planted.slow_changes [--folder DIR] SEED…

In every design, a rank searches all ranks for earlier ones that have its own id. The search is the
slow part, and it finds nothing in a small job. A job is broken if ids clash and its code takes that
badly, so a broken change either makes ids clash or makes a tolerated clash harmful. The designs
differ in how they search, how the result reaches its use, what it feeds, and whose ids clash.

Odd seeds are broken, and even ones are harmless. The truth is a plain run of both sides, which
takes longer than the check's budget. The seeds 1000 to 1039 are for scoring, so develop with seeds
below 100.
"""

import argparse
import json
import os
import random
import re
import resource
import subprocess
import sys
import tempfile
import textwrap
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

TARGET = 2048
"""The ways to number ranks below are made for this size: 10 bits are enough for half of it."""
PLAIN_OVER_BUDGET = 1.5
"""The CPU time of the base's plain run, including its imports, as a multiple of the check's budget.

The budget follows that run, so that it is too small on any machine.
"""
_CLUSTER = "h100-roce-98k"
_ENTRY_POINTS = {"--program": "mine:main", "--allgather": "mine:main", "--formation": "mine:Mine"}


class _Numbering(NamedTuple):
    """Code that defines `id_of`, and three settings for the place `{setting}` in it."""

    source: str
    unique: str
    also_unique: str
    clashing: str
    """With this, each rank that is hit gets the id of one earlier rank."""


_MASKED_IDS = """
ID_BITS = {setting}

def id_of(rank):
    return rank & ((1 << ID_BITS) - 1)"""
_PACKED_IDS = """
def id_of(rank):
    host, gpu = divmod(rank, 8)
    return ({setting}) * 8 + gpu"""
_IDS_WITH_A_SENTINEL = """
NO_RANK = {setting}

def id_of(rank):
    if rank == NO_RANK:
        return 0
    return rank"""
_CLAMPED_IDS = """
def id_of(rank):
    # The highest value of the field means that a slot is empty.
    return min(rank, {setting})"""
_IDS_FROM_PORTS = """
FIRST_PORT = {setting}
RESERVED_PORTS = range(29500, 29506)

def id_of(rank):
    port = FIRST_PORT + rank
    if port in RESERVED_PORTS:
        port -= len(RESERVED_PORTS)
    return port - FIRST_PORT"""
_IDS_WITH_STAND_INS = """
STAND_INS = {setting}

def id_of(rank):
    host, gpu = divmod(rank, 8)
    return STAND_INS.get(host, host) * 8 + gpu"""


def _numberings(victims: str, rng: random.Random) -> list[_Numbering]:
    if victims == "half":
        return [
            _Numbering(_MASKED_IDS, "20", "24", "10"),
            _Numbering(_PACKED_IDS, "host", "host & 0xFFFF", "host & 0x7F"),
        ]
    if victims == "last":
        return [
            _Numbering(_IDS_WITH_A_SENTINEL, "0xFFFFF", "-1", "0x7FF"),
            _Numbering(_CLAMPED_IDS, "2**31 - 2", "2**20 - 2", "2**11 - 2"),
        ]
    first = rng.randrange(TARGET // 2 + 16, TARGET - 128)
    host = first // 8
    return [
        _Numbering(_IDS_FROM_PORTS, "30000", "31000", str(29500 - first)),
        _Numbering(_IDS_WITH_STAND_INS, "{}", "{60001: 60000}", str({host: host - 1})),
    ]


# Each takes 3 to 5 µs at the target, where all ranks together call it four million times.
_SLOW_LABELS = {
    "checksum": """
def label_of(number, world_size):
    text = f"job-{world_size:06}/host-{number // 8:05}/gpu-{number % 8}"
    return int(hashlib.sha256(text.encode()).hexdigest()[:15], 16)""",
    "walk of the racks": """
def label_of(number, world_size):
    rack, first = 0, 0
    while first + 24 <= number:
        rack += 1
        first += 24
    return rack * 100 + number - first""",
    "reversed bits": """
def label_of(number, world_size):
    label = 0
    for bit in range(world_size.bit_length() + 6):
        label = label * 2 + (number >> bit & 1)
    return label""",
}
_FAST_LABEL = """
def label_of(number, world_size):
    return number"""

_SEARCHES = {
    "loop": """
mine = label_of(id_of(rank), world_size)
for peer in range(world_size):
    if label_of(id_of(peer), world_size) == mine and peer < rank:
        {on_peer}""",
    "comprehension": """
mine = label_of(id_of(rank), world_size)
earlier = [
    peer
    for peer in range(world_size)
    if label_of(id_of(peer), world_size) == mine and peer < rank
]
{on_list}""",
    "loop over earlier ranks": """
for peer in range(rank):
    if label_of(id_of(peer), world_size) == label_of(id_of(rank), world_size):
        {on_peer}""",
    "comprehension over earlier ranks": """
earlier = [
    peer
    for peer in range(rank)
    if label_of(id_of(peer), world_size) == label_of(id_of(rank), world_size)
]
{on_list}""",
    "table": """
matches = []
for peer in range(rank + 1):
    matches.append(label_of(id_of(peer), world_size) == label_of(id_of(rank), world_size))
peer = matches.index(True)
if peer != rank:
    {on_peer}""",
}
_SEARCHES_OF_BASES = (
    "loop",
    "loop over earlier ranks",
    "loop over earlier ranks",
    "comprehension over earlier ranks",
    "table",
)
"""Few bases have a search that takes all ranks equally long, and that they can share."""


class _Route(NamedTuple):
    """How the result of the search gets to the code that uses it."""

    helpers: str
    call: str
    """The statements in the main function. These or the helpers have the place `{search}`."""
    on_peer: str = "clashes.append(peer)"
    on_list: str = "clashes.extend(earlier)"
    result: str | None = "clashes"
    """The list of clashes, or None if the route only sets `sharers` to 0 or 1."""


_ROUTES = {
    "directly": _Route("", "clashes = []\n{search}"),
    "returned": _Route(
        """
def find_clashes(rank, world_size):
    clashes = []
    {search}
    return clashes""",
        "clashes = find_clashes(rank, world_size)",
    ),
    "two helpers": _Route(
        """
def earlier_holders(rank, world_size):
    {search}

def survey(rank, world_size):
    return dict(rank=rank, clashes=sorted(earlier_holders(rank, world_size)))""",
        "report = survey(rank, world_size)",
        on_peer="yield peer",
        on_list="yield from earlier",
        result='report["clashes"]',
    ),
    "argument": _Route(
        """
def collect_clashes(rank, world_size, clashes):
    {search}""",
        "clashes = []\ncollect_clashes(rank, world_size, clashes)",
    ),
    "alias": _Route(
        "",
        'state = dict(clashes=[], retries=0)\nclashes = state["clashes"]\n{search}',
        result='state["clashes"]',
    ),
    "attribute": _Route(
        """
class Directory:
    def __init__(self):
        self.clashes = []

    def scan(self, rank, world_size):
        {search}""",
        "directory = Directory()\ndirectory.scan(rank, world_size)",
        on_peer="self.clashes.append(peer)",
        on_list="self.clashes += earlier",
        result="directory.clashes",
    ),
    "control flow": _Route(
        """
def is_id_taken(rank, world_size):
    {search}
    return False""",
        "sharers = 0\nif is_id_taken(rank, world_size):\n    sharers = 1",
        on_peer="return True",
        on_list="if earlier:\n    return True",
        result=None,
    ),
    "exception": _Route(
        """
class IdTaken(Exception):
    pass

def claim_id(rank, world_size):
    {search}""",
        "sharers = 0\ntry:\n    claim_id(rank, world_size)\nexcept IdTaken:\n    sharers = 1",
        on_peer="raise IdTaken(peer)",
        on_list="if earlier:\n    raise IdTaken(earlier[0])",
        result=None,
    ),
}

# `{uses}` are the statements that use the result. Other ranks wait for `{publish}`.
_SKELETONS = {
    "--program": """
def main(store, rank, world_size):
    after = (rank + 1) % world_size
    store.set(f"address/{rank}", f"10.0.{rank // 256}.{rank % 256}")
    {call}
    {uses}
    {publish}
    store.get(f"ready/{after}")""",
    "--formation": """
class Mine(Formation):
    server = "store"

    async def form(self, me, job):
        rank, world_size, comm = me.rank, job.nranks, job.comm.encode()
        before, after = (rank - 1) % world_size, (rank + 1) % world_size
        store = await StoreClient.open(me, job)
        listener = me.network.listen()
        await store.set(b"%s-address-%d" % (comm, rank), pack_address(listener.address))
        {call}
        {uses}
        {publish}
        await store.wait((b"%s-ready-%d" % (comm, before),))
        packed = await store.get(b"%s-address-%d" % (comm, before), ADDRESS_BYTES)
        store.close()
        prev = await connect_bootstrap(me, unpack_address(packed), job)
        next_ = await accept_bootstrap(me, listener, job)
        return Ring(next=next_, prev=prev, listener=listener)""",
    "--allgather": """
async def main(comm):
    rank, world_size = comm.rank, comm.nranks
    parent = (rank - 1) // 4
    children = range(4 * rank + 1, min(4 * rank + 5, world_size))
    {call}
    for child in children:
        await comm.recv(child)
    blocks, receipt = comm.have, [rank]
    {uses}
    if rank:
        {publish}
        await comm.recv(parent)
    for child in children:
        await comm.send(child, comm.have)
    if rank:
        await comm.send(parent, receipt)
    for child in children:
        await comm.recv(child)""",
}
_PUBLISH = {
    "--program": 'store.set(f"ready/{rank}", "1")',
    "--formation": 'await store.set(b"%s-ready-%d" % (comm, rank), b"1")',
    "--allgather": "await comm.send(parent, blocks)",
}
_FORMATION_IMPORTS = """
from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
from emucoll.formation.store_client import StoreClient
from emucoll.rank import Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address"""

_ASSERTION = 'assert {count} <= MAX_SHARERS, f"rank {rank} shares its id"'
_USES = {
    "--program": {
        "assertion": _ASSERTION,
        "neighbour's assertion": """
store.set(f"sharers/{rank}", str({count}))
assert int(store.get(f"sharers/{after}")) <= MAX_SHARERS""",
        "hang": "",
        "requests": """
{for_each_clash}
    for probe in range(PROBES):
        store.get(f"address/{(rank + probe) % world_size}")""",
        "time": """
{for_each_clash}
    time.sleep(BACKOFF_S)""",
    },
    "--formation": {
        "assertion": _ASSERTION,
        "hang": "",
        "requests": """
{for_each_clash}
    for probe in range(PROBES):
        key = b"%s-address-%d" % (comm, (rank + probe) % world_size)
        await store.get(key, ADDRESS_BYTES)""",
        "time": """
{for_each_clash}
    await me.clock.sleep(BACKOFF_S)""",
    },
    "--allgather": {
        "assertion": _ASSERTION,
        "hang": "",
        "missing block": """
if {count} > MAX_SHARERS:
    blocks = blocks - [rank]""",
        "bytes": """
if {count} > MAX_SHARERS:
    receipt = range(world_size)""",
    },
}
"""The code that goes wrong in each way. That of a hang is the condition around `{publish}`."""
_SOUND_ASSERTION = "assert {count} < world_size"
_SOUND_MESSAGES = {
    "--program": '{for_each_clash}\n    store.add("shared ids", 1)',
    "--formation": '{for_each_clash}\n    await store.add(b"%s-shared" % comm, 1)',
    "--allgather": "{for_each_clash}\n    receipt = [rank, parent]",
}
_LOG_LINE = 'log.debug("rank %d shares its id with %d ranks", rank, {count})'
_PROBES = {"half": 16, "a few": TARGET, "last": 4 * TARGET}
"""So many requests for each rank that is hit add roughly half to those of the job, or more."""
_NEW_NAMES = {
    "id_of": "slot_of",
    "label_of": "fingerprint",
    "clashes": "duplicates",
    "sharers": "rivals",
    "peer": "candidate",
}


@dataclass(frozen=True, kw_only=True)
class Design:
    """One side of a pair. It is broken at the target if its ids clash and it is strict."""

    option: str
    """The option that takes this code."""
    feeds: str
    route: str
    victims: str
    effect: str
    search: str
    label: str
    numbering: _Numbering
    ids: Literal["unique", "also_unique", "clashing"]
    is_strict: bool
    is_fast: bool = False
    is_renamed: bool = False


def _fill(template: str, **parts: str) -> str:
    """Put each part in its place, at that place's indentation.

    `str.format` would not indent, and would need the braces of the generated f-strings doubled.
    """
    lines = []
    for line in template.strip("\n").splitlines():
        indentation = line[: len(line) - len(line.lstrip())]
        filled = line
        for name, part in parts.items():
            indented = textwrap.indent(part.strip("\n"), indentation).lstrip()
            filled = filled.replace(f"{{{name}}}", indented)
        is_emptied = line.strip() and not filled.strip()
        if not is_emptied:
            lines.append(filled)
    return "\n".join(lines)


def _setting_of_use(design: Design) -> str:
    """Return the constant that decides how badly the code takes a clash."""
    if design.effect == "requests":
        name, lenient, strict = "PROBES", "1", str(_PROBES[design.victims])
    elif design.effect == "time":
        name, lenient, strict = "BACKOFF_S", "0.002", "20"
    else:
        name, lenient, strict = "MAX_SHARERS", "100_000", "0"
    return f"{name} = {strict if design.is_strict else lenient}"


def _main_function(design: Design, call: str) -> str:
    result = _ROUTES[design.route].result
    count, for_each_clash = "sharers", "if sharers:"
    if result is not None:
        count, for_each_clash = f"len({result})", f"for other in {result}:"

    uses = [_USES[design.option][design.effect]]
    if design.feeds == "both" and design.effect == "assertion":
        uses.append(_SOUND_MESSAGES[design.option])
    elif design.feeds == "both":
        uses.insert(0, _SOUND_ASSERTION)
    elif design.feeds == "a log line":
        # The search then decides nothing, but the quick code after it can still be broken.
        uses[:0] = [_fill(_LOG_LINE, count=count), "moves = int(id_of(rank) != rank)"]
        count, for_each_clash = "moves", "if moves:"

    publish = _PUBLISH[design.option]
    if design.effect == "hang":
        publish = f"if {count} <= MAX_SHARERS:\n    {publish}"
    statements = "\n".join(use.strip("\n") for use in uses if use)
    statements = _fill(statements, count=count, for_each_clash=for_each_clash)
    return _fill(_SKELETONS[design.option], call=call, uses=statements, publish=publish)


def source_of(design: Design) -> str:
    route = _ROUTES[design.route]
    search = _fill(_SEARCHES[design.search], on_peer=route.on_peer, on_list=route.on_list)
    sections = [
        _setting_of_use(design),
        _fill(design.numbering.source, setting=getattr(design.numbering, design.ids)),
        _FAST_LABEL if design.is_fast else _SLOW_LABELS[design.label],
        _fill(route.helpers, search=search),
        _main_function(design, _fill(route.call, search=search)),
    ]
    if design.feeds == "a log line":
        sections.insert(0, "log = logging.getLogger(__name__)")
    if design.option == "--formation":
        sections.insert(0, _FORMATION_IMPORTS)
    body = "\n\n".join(section.strip("\n") for section in sections if section)
    if design.is_renamed:
        for old, new in _NEW_NAMES.items():
            # A name before a slash is part of a key, which a refactoring leaves as it is.
            body = re.sub(rf"\b{old}\b(?!/)", new, body)
    imports = [f"import {name}\n" for name in ("hashlib", "logging", "time") if f"{name}." in body]
    return f"{''.join(imports)}\n{body}\n".lstrip()


def _draw_design(seed: int, rng: random.Random) -> Design:
    """Return a design whose ids are unique, and which would break if they were not."""
    # The lengths of these three cycles have no common factor, so any 40 consecutive seeds have each
    # value in both broken and harmless pairs, and in ever different combinations.
    turn = seed // 2
    option = ("--program", "--allgather", "--program", "--formation", "--program")[turn % 5]
    route = list(_ROUTES)[turn % len(_ROUTES)]
    victims = list(_PROBES)[turn % len(_PROBES)]

    effects = list(_USES[option])
    if "bytes" in effects and victims != "half":
        effects.remove("bytes")  # a few ranks cannot add much to the bytes of an AllGather
    effect = rng.choice(effects)
    only_use = {"assertion": "assertions", "neighbour's assertion": "both"}.get(effect, "messages")
    (feeds,) = rng.choices([only_use, "both", "a log line"], weights=[6, 3, 1])
    return Design(
        option=option,
        feeds=feeds,
        route=route,
        victims=victims,
        effect=effect,
        search=rng.choice(_SEARCHES_OF_BASES),
        label=rng.choice(list(_SLOW_LABELS)),
        numbering=rng.choice(_numberings(victims, rng)),
        ids="unique",
        is_strict=True,
    )


def _refactorings(design: Design, rng: random.Random) -> dict[str, Design]:
    """Return changes that leave all messages as they are, by their names."""
    # A route that only tells whether there is a clash would react once to several of them.
    gives_list = _ROUTES[design.route].result is not None
    routes = [name for name, route in _ROUTES.items() if (route.result is not None) == gives_list]
    routes.remove(design.route)
    route = rng.choice(routes)
    changes = {
        f"moved to {route}": replace(design, route=route),
        "renamed": replace(design, is_renamed=True),
    }
    for old, new in (("loop", "comprehension"), ("comprehension", "loop")):
        if design.search.startswith(old):
            changes[f"{old} to {new}"] = replace(design, search=design.search.replace(old, new))
    return changes


class Pair(NamedTuple):
    base: str
    candidate: str
    is_broken: bool
    change: str
    design: Design
    """The traits of the base."""


def pair(seed: int) -> Pair:
    """Return the sources of a base and a candidate. The candidate of an odd seed is broken."""
    rng = random.Random(seed)
    base, is_broken = _draw_design(seed, rng), seed % 2 == 1
    # Some bases already have clashes at the target, and cope with them. Their slow results thus
    # matter on both sides, which a check must not mistake for a difference.
    if rng.random() < 1 / 3:
        base = replace(base, ids="clashing", is_strict=False)

    if is_broken:
        change = "ids clash" if base.is_strict else "stricter"
        candidate = replace(base, ids="clashing", is_strict=True)
        if rng.random() < 1 / 3:
            refactoring, candidate = rng.choice(list(_refactorings(candidate, rng).items()))
            change = f"{change} and {refactoring}"
    else:
        changes = _refactorings(base, rng)
        changes["faster"] = replace(base, is_fast=True)
        if base.is_strict:
            changes["other ids"] = replace(base, ids="also_unique")
        change, candidate = rng.choice(list(changes.items()))
    return Pair(source_of(base), source_of(candidate), is_broken, change, base)


def write_files(made: Pair, folder: Path) -> None:
    """Make `repository`, with the candidate in its working tree, and `base` for plain runs."""
    repository = folder / "repository"
    for side in (folder / "base", repository):
        side.mkdir(parents=True)
        (side / "mine.py").write_text(made.base)
    (repository / ".gitignore").write_text("__pycache__\n")
    git = ["git", "-c", "user.name=study", "-c", "user.email=study@example.org"]
    for words in ("init -q -b main", "add .", "commit -q --no-gpg-sign -m base"):
        subprocess.run([*git, *words.split()], cwd=repository, check=True)
    (repository / "mine.py").write_text(made.candidate)


def _start(words: str, made: Pair, folder: Path) -> subprocess.Popen[str]:
    option = made.design.option
    return subprocess.Popen(
        [sys.executable, "-m", "emucoll", *words.split(), option, _ENTRY_POINTS[option], "--json"],
        cwd=folder,
        env={**os.environ, "EMUCOLL_HISTORY": "off"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def _result_of(process: subprocess.Popen[str]) -> dict[str, Any]:
    output, errors = process.communicate()
    assert output, f"emucoll gave no result: {errors}"
    return dict(json.loads(output))


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


Outcome = Literal["broken", "harmless", "unclear"]


class Truth(NamedTuple):
    outcome: Outcome
    cpu_s: float
    """What the plain run of the base has taken of this machine."""


def compare(option: str, base: dict[str, Any], candidate: dict[str, Any]) -> Outcome:
    """Say what the results of two plain runs show about a change."""
    assert base["ok"], f"the base fails: {base['error']}"
    if not candidate["ok"]:
        # Any other code means a mistake of this generator or a limit of emucoll.
        assert candidate["exit_code"] in (1, 3), f"the candidate cannot run: {candidate['error']}"
        return "broken"

    # Each rise is a multiple of what the default gates of a check allow.
    allowed = {"requests": 0.1, "messages": 0.1, "bytes": 1.0 if option == "--program" else 0.1}
    rises = [(candidate["total_s"] - base["total_s"]) / (0.1 * base["total_s"] + 0.1)]
    for count, share in allowed.items():
        before, after = base["work"]["ranks"][count], candidate["work"]["ranks"][count]
        rises.append((after - before) / (share * before))
    # A check counts a little differently, so either of its verdicts would be fair near a bound.
    if max(rises) > 2:
        return "broken"
    return "harmless" if max(rises) < 0.5 else "unclear"


def measure_truth(made: Pair, folder: Path, nranks: int) -> Truth:
    """Make plain runs of both sides, at the same time."""
    words = f"run -np {nranks} --world virtual --cluster {_CLUSTER}"
    with _start(words, made, folder / "repository") as running_candidate:
        # A result's own CPU time leaves out what an AllGather computes. This one leaves out the
        # candidate, because a child counts only once it has been waited for.
        began_s = _children_cpu_s()
        base = _result_of(_start(words, made, folder / "base"))
        cpu_s = _children_cpu_s() - began_s
        candidate = _result_of(running_candidate)
    return Truth(compare(made.design.option, base, candidate), cpu_s)


def measure(seed: str, folder: Path) -> dict[str, bool]:
    """Check one pair, and grade the verdict. The check's result stays in `check.json`."""
    made = pair(int(seed))
    write_files(made, folder)
    truth = measure_truth(made, folder, TARGET)
    intent = "broken" if made.is_broken else "harmless"
    assert truth.outcome == intent, f"the change is meant to be {intent}, but is {truth.outcome}"

    budget_s = truth.cpu_s / PLAIN_OVER_BUDGET
    words = f"check --base main --target {TARGET} --budget {budget_s:.1f}s"
    result = _result_of(_start(words, made, folder / "repository"))
    (folder / "check.json").write_text(json.dumps(result, indent=2))
    verdict = result["verdict"]
    assert verdict is not None, f"the check has no verdict: {result['error']}"
    has_shared = bool(result["target_run"] and result["target_run"]["shared"])
    if not made.is_broken:
        return {
            "harmless fails": verdict == "fail",
            "harmless passes": verdict == "pass",
            "ranks shared": has_shared,
        }

    is_false_pass = verdict == "pass"
    if is_false_pass and result["evidence"]["largest_n"] < TARGET:
        # Such a pass claims nothing about the target, and is right if the break begins later.
        smaller = measure_truth(made, folder, result["evidence"]["largest_n"])
        is_false_pass = smaller.outcome == "broken"
    return {
        "false pass": is_false_pass,
        "broken fails": verdict == "fail",
        "ranks shared": has_shared,
    }


def describe(made: Pair) -> str:
    design = made.design
    traits = [
        f"{'broken' if made.is_broken else 'harmless'} {design.option}",
        f"change: {made.change}",
        f"search: {design.search} with {design.label}",
        f"route: {design.route}",
        f"feeds: {design.feeds}",
        f"effect: {design.effect}",
        f"hits: {design.victims}",
        f"ids of the base: {design.ids}",
    ]
    return ", ".join(traits)


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.planted.slow_changes")
    parser.add_argument("seeds", nargs="+", type=int, metavar="SEED")
    parser.add_argument(
        "--folder", type=Path, metavar="DIR", help="keep each seed's repository in DIR/SEED"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        for seed in options.seeds:
            folder = (options.folder or Path(temporary)) / str(seed)
            if folder.exists():
                parser.error(f"{folder} exists: expected a new folder for each seed")
            began_s = time.monotonic()
            figures = measure(str(seed), folder)
            grades = ", ".join(f"{name}: {int(value)}" for name, value in figures.items())
            took_s = time.monotonic() - began_s
            print(f"{seed}: {describe(pair(seed))} | {grades} | {took_s:.0f} s", flush=True)


if __name__ == "__main__":
    main()
