"""Seeded designs with groups of ranks, ranks with special roles, and a flaw or none.

Their truth is an ordinary run of the whole code at the target. A profile then gets half of that
run's CPU time as its budget, so it has to skip statements or to extrapolate.
"""

import json
import math
import random
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

TARGET = 36_864
GROUPS = (8, 16, 64, 72, 256, 512, 1024, 2048, 4096, 56, 200, 1000, 2600)
"""The last four divide neither the target nor its fractions."""
_CLUSTER = "h100-roce-98k"
_COORDINATORS = ("0", "n - 1", "n // 2")
_FLAW = "# flaw"

_HELPER = f"""

def count_ranks(n):
    seen = []
    for peer in range(n):
        if f"host{{peer}}" not in seen:  {_FLAW}
            seen.append(f"host{{peer}}")
    return len(seen)
"""
"""Every rank calls it to choose its peers, so the full run has to share its result."""

_PROGRAM = """\
import json
import pickle
import time
from datetime import timedelta

GROUP = {group}


def barrier(store, name, count):
    if store.add(name, 1) == count:
        store.set(f"{{name}}/go", "1")
    store.wait([f"{{name}}/go"])


def main(store, rank, n):
    store.set_timeout(timedelta(hours=1))
    group, seat = divmod(rank, GROUP)
    first, groups = group * GROUP, -(-n // GROUP)
    size, coordinator = min(GROUP, n - first), {coordinator}
    store.set(f"address/{{rank}}", f"10.0.{{group % 256}}.{{seat % 256}}")
"""
_HEALTHY_STEPS = {
    "leader collects": """
if seat == 0:
    roster = [store.get(f"address/{first + peer}").decode() for peer in range(size)]
    store.set(f"roster/{group}", json.dumps(sorted(roster)[:8]))
store.get(f"roster/{group}")""",
    "barrier of a group": """
barrier(store, f"ready/{group}", size)""",
    "two levels": """
if store.add(f"arrived/{group}", 1) == size and store.add("groups", 1) == groups:
    store.set("all", "1")
store.wait(["all"])""",
    "coordinator counts": """
if seat == 0:
    store.set(f"members/{group}", str(size))
if rank == coordinator:
    assert sum(int(store.get(f"members/{other}")) for other in range(groups)) == n""",
    "ring in a group": """
store.get(f"address/{first + (seat + 1) % size}")""",
    "leader plans": """
if seat == 0:
    store.set(f"plan/{group}", str(len(json.dumps({peer: [peer] * 8 for peer in range(size)}))))""",
    "pickled cards": """
store.set(f"card/{rank}", pickle.dumps({"rank": rank, "nics": [f"mlx5_{k}" for k in range(8)]}))
assert pickle.loads(store.get(f"card/{first + (seat + 1) % size}"))["nics"]""",
    "short pause": """
time.sleep(0.3 + 0.0001 * seat)""",
}


def _flaws_of_program(group: int, seconds: float) -> dict[str, str]:
    """Return steps that take roughly `seconds` at the target, of those that a full run can do."""
    groups = TARGET // group
    flaws = {
        "turns in a group": f"""
if seat:
    store.wait([f"turn/{{rank - 1}}"])
time.sleep({seconds / group:.5f})  {_FLAW}
store.set(f"turn/{{rank}}", "1")""",
        "turns of leaders": f"""
if seat == 0:
    if group:
        store.wait([f"turn/{{group - 1}}"])
    time.sleep({seconds / groups:.5f})  {_FLAW}
    store.set(f"turn/{{group}}", "1")""",
        "stagger by group": f"""
time.sleep({seconds / groups:.5f} * group)  {_FLAW}""",
        "coordinator asks all": f"""
if rank == coordinator:
    for peer in range(n):
        store.get(f"address/{{peer}}")
        time.sleep({seconds / TARGET:.5f})  {_FLAW}""",
        "coordinator searches": f"""
if rank == coordinator:
    seen = []
    for peer in range(n):
        if f"host{{peer}}" not in seen:  {_FLAW}
            seen.append(f"host{{peer}}")
    store.set("hosts", str(len(seen)))
store.wait(["hosts"])""",
        "all read the table": f"""
if rank == coordinator:
    store.set("table", bytes(16 * n))
store.get("table")  {_FLAW}""",
        "all read a pickled table": f"""
if rank == coordinator:
    store.set("cards", pickle.dumps({{peer: f"10.0.{{peer}}:29500" for peer in range(n)}}))
store.get("cards")  {_FLAW}""",
        "coordinator pickles again": f"""
if rank == coordinator:
    blob = pickle.dumps({{}})
    for start in range(0, n, 32):
        cards = {{peer: [f"host{{peer}}"] for peer in range(start, start + 32)}}
        blob = pickle.dumps(pickle.loads(blob) | cards)  {_FLAW}
    store.set("length", str(len(blob)))
store.get("length")""",
        "all choose their peers": """
store.get(f"address/{count_ranks(n) - 1 - rank}")
barrier(store, "chosen", n)""",
    }
    if 64 <= group <= 72:
        flaws["leaders read all leaders"] = f"""
if seat == 0:
    for other in range(groups):
        store.get(f"address/{{other * GROUP}}")  {_FLAW}"""
    if group == 4096:
        flaws["leaders compare pairs"] = f"""
if seat == 0:
    hosts = [f"host{{first + peer}}" for peer in range(size)]
    assert sum(one + other == "" for one in hosts * 6 for other in hosts) == 0  {_FLAW}"""
    return flaws


_ALLGATHER = """\
import json
import time

GROUP = {group}
computing_s = {{}}


async def gather(comm, members, me):
    if me:
        await comm.send(members[0], comm.have)
    else:
        for peer in members[1:]:
            await comm.recv(peer)


async def broadcast(comm, members, me):
    if me:
        await comm.recv(members[me & (me - 1)])
    span = me & -me if me else 1 << (len(members) - 1).bit_length()
    while span > 1:
        span //= 2
        if me + span < len(members):
            await comm.send(members[me + span], comm.have)


async def main(comm):
    group, seat = divmod(comm.rank, GROUP)
    members = range(group * GROUP, min(comm.nranks, (group + 1) * GROUP))
    leaders = range(0, {nranks}, GROUP)
    await gather(comm, members, seat)
    if seat == 0:
        await gather(comm, leaders, group)
        began_s = time.thread_time()
{step}
        computing_s[comm.rank] = time.thread_time() - began_s
        await broadcast(comm, leaders, group)
    await broadcast(comm, members, seat)
"""
_HEALTHY_ALLGATHER_STEP = """
assert json.dumps([{"rank": peer} for peer in members])"""
_FLAWS_OF_ALLGATHER = {
    "root searches": f"""
seen = []
for block in comm.have if group == 0 else ():
    if f"host{{block}}" not in seen:  {_FLAW}
        seen.append(f"host{{block}}")""",
    "root journals": f"""
table = {{}}
for start in range(0, comm.nranks if group == 0 else 0, 64):
    table.update({{peer: {{"port": peer % 8}} for peer in range(start, start + 64)}})
    assert json.dumps(table)  {_FLAW}""",
    "all choose their peers": _HEALTHY_ALLGATHER_STEP,
}


class Design(NamedTuple):
    option: str
    """The option that takes this code."""
    group: int
    flaw: str | None
    source: str


def _indented(step: str, depth: int) -> str:
    return "\n".join(f"{' ' * depth}{line}" for line in step.strip().splitlines())


def design(seed: int) -> Design:
    """Every fifth design is an AllGather, and every fourth has no flaw."""
    rng = random.Random(seed)
    group, is_flawed = GROUPS[seed % len(GROUPS)], seed % 4 != 3
    if seed % 5 == 4:
        option, flaw = "--allgather", rng.choice(sorted(_FLAWS_OF_ALLGATHER)) if is_flawed else None
        step = _FLAWS_OF_ALLGATHER[flaw] if flaw else _HEALTHY_ALLGATHER_STEP
        nranks = "count_ranks(comm.nranks)" if flaw == "all choose their peers" else "comm.nranks"
        source = _ALLGATHER.format(group=group, step=_indented(step, 8), nranks=nranks)
    else:
        steps = rng.sample(list(_HEALTHY_STEPS.values()), 2)
        flaws = _flaws_of_program(group, seconds=rng.uniform(15, 60))
        option, flaw = "--program", rng.choice(list(flaws)) if is_flawed else None
        if flaw:
            steps.insert(rng.randrange(3), flaws[flaw])
        source = _PROGRAM.format(group=group, coordinator=rng.choice(_COORDINATORS))
        source += "".join(_indented(step, 4) + "\n" for step in steps)
    return Design(option, group, flaw, source + (_HELPER if "count_ranks" in source else ""))


class Truth(NamedTuple):
    total_s: float
    cpu_s: float
    """What the full run has taken of this machine."""


_SHARED_BY_RANKS = """
import functools, sys
if "count_ranks" in globals():
    count_ranks = vars(sys).setdefault("count_ranks", functools.cache(count_ranks))
computing_s = vars(sys).setdefault("computing_s", {})
"""
"""Each rank has its own copy of the design, but all have the same module `sys`."""
_FULL_RUN = """
import sys, time, design_in_full as design
from emucoll import api
from emucoll.collectives.dry_run import allow_long_turns
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime.run import run
is_program = sys.argv[1] == "--program"
code = dict(allgather="design_in_full:main")
if is_program:
    code = dict(program="design_in_full:main", charge_cpu=True)
helper_s = 0.0
if hasattr(design, "count_ranks"):
    if not is_program:  # a program's first rank is charged its time, and the others wait for it
        began_s = time.thread_time()
        design.count_ranks({n})
        helper_s = time.thread_time() - began_s
with allow_long_turns(600):
    # Unlike `api.run`, this makes no fork, so the ranks' own times can be read below.
    result = run(api.spec(np={n}, world="virtual", cluster="{cluster}", **code), Silent())
assert result.ok, result.error
# The computation of an AllGather takes no virtual time, so its ranks have timed themselves.
print(result.total_s + helper_s + (0 if is_program else max(design.computing_s.values())))
"""


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_in_full(made: Design, folder: Path, target: int = TARGET) -> Truth:
    (folder / "design.py").write_text(made.source)
    (folder / "design_in_full.py").write_text(made.source + _SHARED_BY_RANKS)
    began_s = children_cpu_s()
    command = [sys.executable, "-c", _FULL_RUN.format(n=target, cluster=_CLUSTER), made.option]
    total_s = float(subprocess.check_output(command, cwd=folder))
    return Truth(total_s, children_cpu_s() - began_s)


def profile(made: Design, folder: Path, budget_s: float, target: int = TARGET) -> dict[str, Any]:
    (folder / "design.py").write_text(made.source)
    command = [sys.executable, "-m", "emucoll", "profile", made.option, "design:main", "--json"]
    command += ["--target", str(target), "--budget", f"{budget_s:.0f}s"]
    finished = subprocess.run(command, cwd=folder, capture_output=True, check=False)
    return dict(json.loads(finished.stdout))


class Grade(NamedTuple):
    has_line: bool
    """Whether the verdict names the flaw. For a design without one, any verdict will do."""
    has_total: bool
    """Whether the profile gives a total that is right within a factor of 2."""
    miss: float
    """The factor by which the truth lies outside the total's range; 1 if it does not."""
    is_confidently_wrong: bool
    """Whether the verdict names another line, or that factor is more than 2."""


def grade(made: Design, truth: Truth, result: dict[str, Any]) -> Grade:
    file, _, line = ((result["verdict"] or {}).get("location") or "").partition(":")
    blamed = made.source.splitlines()[int(line) - 1] if file == "design.py" else ""
    has_line = blamed.endswith(_FLAW) if made.flaw else result["verdict"] is not None
    has_wrong_line = result["verdict"] is not None and not has_line
    if (total_s := result["total_at_target_s"]) is None:
        return Grade(has_line, has_total=False, miss=1.0, is_confidently_wrong=has_wrong_line)
    low_s, high_s = result["whole_low_s"] or total_s, result["whole_high_s"] or total_s
    miss = max(1.0, low_s / truth.total_s, truth.total_s / high_s)
    has_total = abs(math.log2(total_s / truth.total_s)) <= 1
    return Grade(has_line, has_total, miss, is_confidently_wrong=has_wrong_line or miss > 2)
