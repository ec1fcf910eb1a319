"""The changes of programs and algorithms whose checks are in `recorded/`."""

import inspect
from typing import NamedTuple

from tests.planted import barriers, pods


class Change(NamedTuple):
    """The file mine.py in the base and in the candidate, and the options of the check."""

    base: str
    candidate: str
    options: str


PROGRAM = """\
import os
import time


def main(store, rank, world_size):
    store.set(f"a/{rank}", "10.0.0.1")
    store.get(f"a/{(rank + 1) % world_size}")
"""
_TARGET, _QUICK = "--program mine:main --target 2048", "--program mine:main --max-np 128"
_SHORT_BUDGET = "--program mine:main --target 32768 --budget 5s"
_PAUSE = "    time.sleep(1)\n"
_PODS = inspect.getsource(pods)
_FORMATION = """
from dataclasses import replace
from emucoll.formation.tcpstore import TcpStoreRing

class Mine(TcpStoreRing):
    async def form(self, rank, job):
        return await super().form(rank, replace(job, keeps_store=True))
"""
_FLAT_BROADCAST = """\
        if comm.rank == 0:
            for leader in comm.leaders[1:]:
                await comm.send(leader, comm.have)
        else:
            await comm.recv(0)
"""


def _adds(count: int) -> str:
    return f"    for _ in range({count}):\n        store.add('count', 1)\n"


def _appended(base: str, candidate: str, options: str = _TARGET) -> Change:
    return Change(PROGRAM + base, PROGRAM + candidate, options)


def _edited(lines: str, old: str, new: str, options: str = _TARGET) -> Change:
    return _appended(lines, lines.replace(old, new), options)


_CAP = "        delay = min(delay, 0.1)\n"
_LARGE = f"    if world_size > 2000:\n        delay = rank / 500\n{_CAP}        time.sleep(delay)\n"
_WHOLE_HOSTS = "    assert world_size % 8 == 0\n"
_BARRIER = """\
    for step in range(rank.bit_length()):
        store.add(f"level/{step}", 1)
"""
_LEADERS = """\
    if rank % 256 == 0:
        for leader in range(0, world_size, 256):
            for _ in range(REPEATS):
                store.get(f"a/{leader}")
    time.sleep(10)
REPEATS = 1
"""
_IN_ORDER = """\
    if rank == 4:
        store.wait([f"a/{PEER}"])
        assert store.check(["a/1"])
PEER = 1
"""
_SLOW_TABLE = """\
    host_of = {peer: peer // 8 for peer in range(world_size)}
    assert host_of[rank] == rank // 8
"""
_WAITS_FOR_ROOT = """\
    if rank == 0:
        store.set("root", "up")
    store.set_timeout(datetime.timedelta(seconds=300))
    store.get("root")
import datetime
"""
_COUNTS_ROUNDS = """\
    Rounds.done += 1
    if rank == 0:
        store.set(f"id/{KEY}", "1")
    store.get(f"id/{KEY}")
class Rounds:
    done = 0
"""
_STAGGER = """\
    time.sleep(0)
    if rank % 64 == 0:
        sum(peer * peer for peer in range(1_500_000))
    if rank == 1:
        time.sleep(6)
"""
_SHARDED = """\
    store.set(f"{len('shard')}/{rank}", 'up')
    store.get(f"{len('shard')}/{(rank + 1) % world_size}")
"""
_ONCE = """\
    import mimetypes
    if not mimetypes.inited:
        mimetypes.init([])
        store.get("a/0")
"""
_POLLS = """\
    store.add("count", 1)
    while int(store.get("count")) < world_size:
        time.sleep(0.05)
"""
_ONLY_SIMULATED = """\
    store.get("never" if open("/proc/self/comm").read().startswith("worker") else "a/0")
"""
_RESTARTABLE = """
from dataclasses import replace
from emucoll.formation.tcpstore import TcpStoreRing

class Mine(TcpStoreRing):
    async def form(self, rank, job):
        return await super().form(rank, replace(job, comm=job.comm))
"""
_THROUGH_LEADERS = """
async def allgather(comm):
    leader, *members = comm.host_ranks
    if comm.rank != leader:
        await comm.sendrecv(leader, comm.rank)
        return
    for member in members:
        await comm.recv(member)
    if leader:
        await comm.sendrecv(0, range(leader, leader + len(members) + 1))
    else:
        for other in comm.leaders[1:]:
            await comm.recv(other)
        members += comm.leaders[1:]
    for member in members:
        await comm.send(member, comm.have)
"""
_IN_CHUNKS = """
def chunks(nranks):
    return 1

async def allgather(comm):
    n, me, distance = comm.nranks, comm.rank, 1
    while distance < n:
        count = min(distance, n - distance)
        starts = range(0, count, -(-count // chunks(n)))
        for start in starts:
            blocks = comm.wrap(range(me + start, me + min(count, start + starts.step)))
            await comm.send((me - distance) % n, blocks)
        for start in starts:
            await comm.recv((me + distance) % n)
        distance *= 2
"""
CHANGES = {
    "program-stale-barrier": Change(
        barriers.change(0).base, barriers.change(0).base.replace("{step}", ""), _QUICK
    ),
    "program-owner-leaves": Change(
        barriers.OWNER, barriers.OWNER.replace("range(n)", "range(min(n, 8))"), _QUICK
    ),
    "program-harmless": Change(PROGRAM, PROGRAM.replace("a/", "address/"), _TARGET),
    "program-dead-branch": _edited(
        "    if time.timezone > 10**6:\n        print(rank)\n", "print", "time.sleep"
    ),
    "program-one-more-request": _appended(_PAUSE, _PAUSE + _adds(1)),
    "program-forty-more-requests": _appended(_PAUSE, _PAUSE + _adds(40)),
    "program-more-sets-in-quick-check": _appended(_adds(1), _adds(12), _QUICK),
    "program-trade-off": _appended("    time.sleep(rank / 100)\n", _BARRIER),
    "program-requests-of-leaders": _edited(_LEADERS, "REPEATS = 1", "REPEATS = 12"),
    "program-fix-of-quadratic": _appended(
        "    for peer in range(world_size):\n        store.get(f'a/{peer}')\n",
        "",
        "--program mine:main --target 16384 --budget 15s",
    ),
    "program-overflow": _appended("", "    bytes([rank // 4])\n"),
    "program-remainder": _appended("", "    range(max(1, world_size // 512))[rank // 512]\n"),
    "program-short-host": _appended("", "    assert int(os.environ['LOCAL_RANK']) == rank % 8\n"),
    "program-whole-hosts": _appended("", _WHOLE_HOSTS, _QUICK),
    "program-both-need-whole-hosts": _appended(_WHOLE_HOSTS, _WHOLE_HOSTS + "    pass\n", _QUICK),
    "program-late-rank": _edited(_IN_ORDER, "PEER = 1", "PEER = 2", _QUICK),
    "program-removed-cap": _edited(
        "    time.sleep(min(rank, 1600) / 1000)\n", "min(rank, 1600)", "rank"
    ),
    "program-cap-of-large-jobs": _edited(_LARGE, _CAP, ""),
    "program-received-bytes": _appended(
        "",
        "    if rank == 0:\n        store.set('hosts', 'x' * world_size)\n    store.get('hosts')\n",
        _QUICK,
    ),
    "program-quadratic-loop": _appended(
        "",
        "    if rank == 0:\n"
        "        sum(a * b for a in range(world_size) for b in range(world_size))\n",
        "--program mine:main",
    ),
    "program-unreached": _edited(
        "    if world_size > 4096:\n        time.sleep(1)\n", "sleep(1)", "sleep(rank)", _QUICK
    ),
    "program-other-values": _edited(
        "    store.set(f'offset/{rank}', str(rank * 7))\n", "rank * 7", "rank * 7 & 4095"
    ),
    "program-hashed-key": _edited(_SHARDED, "len(", "hash(", _QUICK),
    "program-both-hash": _edited(_SHARDED.replace("len(", "hash("), "'up'", "'ok'", _QUICK),
    "program-package-state": _appended(_ONCE, _ONCE + "    pass\n", _QUICK),
    "program-polls": _appended(_POLLS, _POLLS + "    pass\n", _QUICK),
    "program-hangs-over-sockets": _appended("    store.get('a/0')\n", _ONLY_SIMULATED, _QUICK),
    "program-both-too-slow": _appended(_adds(200), _adds(200) + "    pass\n", _SHORT_BUDGET),
    "program-edge-of-budget": _appended(
        _adds(2), _adds(2) + "    pass\n", "--program mine:main --budget 15s"
    ),
    "program-renamed": _edited(_SLOW_TABLE, "host_of", "hosts", _QUICK),
    "program-renamed-too-slow": _edited(
        _SLOW_TABLE, "host_of", "hosts", "--program mine:main --budget 10s"
    ),
    "program-late-root": _edited(_WAITS_FOR_ROOT, "seconds=300", "seconds=10", _QUICK),
    "program-class-attribute": _appended(
        _COUNTS_ROUNDS.replace("KEY", "1"), _COUNTS_ROUNDS.replace("KEY", "Rounds.done"), _QUICK
    ),
    "program-exposed-computation": _edited(_STAGGER, "sleep(0)", "sleep(rank / 100)"),
    "formation-stale-keys": Change(
        _RESTARTABLE,
        _RESTARTABLE.replace("comm=job.comm", "comm='world'"),
        "--formation mine:Mine --max-np 256",
    ),
    "allgather-host-of-one": Change(
        _THROUGH_LEADERS,
        _THROUGH_LEADERS.replace("leader + len(members) + 1", "members[-1] + 1"),
        "--allgather mine:allgather --max-np 256",
    ),
    "allgather-resends": Change(
        _PODS, _PODS.replace("(after, fresh,", "(after, comm.have,"), "--allgather mine:allgather"
    ),
    "allgather-chunks": Change(
        _IN_CHUNKS,
        _IN_CHUNKS.replace("return 1", "return 4"),
        "--allgather mine:allgather --max-np 256",
    ),
    "allgather-chunks-when-large": Change(
        _IN_CHUNKS,
        _IN_CHUNKS.replace("return 1", "return 4 if nranks > 1000 else 1"),
        "--allgather mine:allgather --target 1024",
    ),
    "allgather-flat-broadcast": Change(
        _PODS,
        _PODS.replace("        await broadcast(comm, mates)\n", _FLAT_BROADCAST),
        "--allgather mine:allgather",
    ),
    "allgather-slower-lookup": Change(
        _PODS + _FORMATION,
        _PODS + _FORMATION.replace("keeps_store=True", "keeps_store=job.nranks < 1000"),
        "--formation mine:Mine --allgather mine:allgather --target 16384",
    ),
    "allgather-larger-steps": Change(
        _PODS,
        _PODS.replace("await ring(", "await bruck("),
        "--allgather mine:allgather --max-np 4096",
    ),
    "allgather-improved": Change(
        _PODS, _PODS.replace("await ring(", "await bruck("), "--allgather mine:allgather"
    ),
    "allgather-fix-of-copying": Change(
        _PODS + "    table = b''\n    for _ in range(comm.nranks):\n        table += bytes(120)\n",
        _PODS + "    table = bytes(120) * (comm.nranks if comm.rank == 0 else 1)\n",
        "--allgather mine:allgather --max-np 4096",
    ),
}
