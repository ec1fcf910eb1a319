"""Random designs as people first write them, and what each command says about their time."""

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.repositories import commit, write

_HELPERS = """\
import hashlib
import time

from emucoll.formation.tcpstore import TcpStoreRing

def prepare(rank, nranks):
    scratch = None
{work}
    return scratch

"""
_WORK = {
    "nothing": "    scratch = rank % 8",
    "a table in each rank": "    scratch = {{peer: peer // 8 for peer in range(nranks)}}[rank]",
    "a digest in one rank": "    if rank == 0:\n"
    "        scratch = [hashlib.sha256(bytes(64)).digest() for _ in range({k} * nranks)][-1]",
}
_DESIGNS = {
    "program": """\
def design(store, rank, nranks):
    prepare(rank, nranks)
    store.set(f"address/{{rank}}", "x" * {size})
    for step in range(1, {k}):
        store.get(f"address/{{(rank + step) % nranks}}")
""",
    "formation": """\
class design(TcpStoreRing):
    async def form(self, rank, job):
        prepare(rank.rank, job.nranks)
        await rank.clock.sleep(rank.rank % {k} * 0.01)
        return await super().form(rank, job)
""",
    "allgather": """\
async def design(comm):
    rank, nranks, distance = comm.rank, comm.nranks, 1
    prepare(rank, nranks)
    while distance < nranks:
        hops = [j * distance for j in range(1, {k}) if j * distance < nranks]
        for hop in hops:
            blocks = comm.wrap(range(rank, rank + min(distance, nranks - hop)))
            await comm.send((rank - hop) % nranks, blocks)
        for hop in hops:
            await comm.recv((rank + hop) % nranks)
        distance *= {k}
""",
}


class Design(NamedTuple):
    """The source of `mine.py`, whose `design` is of this kind."""

    kind: str
    source: str


def design(seed: int) -> Design:
    generator = random.Random(seed)
    kind, work = list(_DESIGNS)[seed % 3], list(_WORK)[seed // 3 % 3]
    values = {"k": generator.randint(2, 4), "size": generator.choice([16, 256, 2320])}
    source = _HELPERS.replace("{work}", _WORK[work]) + _DESIGNS[kind]
    return Design(kind, source.format(**values))


def emucoll(folder: Path, *words: object) -> tuple[int, dict[str, Any]]:
    command = [sys.executable, "-m", "emucoll", *map(str, words), "--json", "--quiet"]
    done = subprocess.run(command, cwd=folder, capture_output=True, check=False)
    return done.returncode, json.loads(done.stdout)


def agreement(seed: str, folder: Path, target: int = 8192, budget: str = "6s") -> dict[str, float]:
    """Ask all commands about one design. The budget keeps some designs from their target."""
    kind, source = design(int(seed))
    commit(folder := folder / "repository", {"mine.py": source})
    write(folder, {"mine.py": source.replace("scratch", "result")})
    code = f"--{kind}", "mine:design", "--budget", budget
    # A projection adds the default AllGather to a formation, but a profile and a check do not.
    both = ("--allgather", "none,ring-pipelined") if kind == "formation" else ()

    _, swept = emucoll(
        folder, "sweep", "-np", 16, "--target", target, *code, *both, "--out", "../s"
    )
    _, profiled = emucoll(folder, "profile", "--target", target, *code)
    _, checked = emucoll(folder, "check", "--base", "main", "--target", target, *code)
    swept_s = sorted(filter(None, (row["seconds"] for row in swept["ranking"])))
    gates = {
        gate["metric"]: gate["candidate"] for gate in checked["gates"] if gate["nranks"] == target
    }
    totals_s = [
        swept_s[0] if swept_s else None,
        profiled["total_at_target_s"],
        sum(gates.get(f"target.{part}_s") or 0.0 for part in ("waiting", "computation")),
    ]
    if kind != "program":
        _, projected = emucoll(folder, "project", "-np", target, *code, "--no-advice")
        share = swept_s[0] / swept_s[-1] if swept_s else 1.0
        totals_s.append(sum(plan["total_s"] for plan in projected["plans"]) * share)
    figures_s = list(filter(None, totals_s))
    spread = max(figures_s, default=1.0) / min(figures_s, default=1.0)
    return {
        "within 5 %": spread <= 1.05 and len(figures_s) in (0, len(totals_s)),
        "highest / lowest": spread,
        "no figure": not figures_s,
        "extrapolated": bool(swept["ranking"][0]["extrapolated_from"]),
    }


@contextmanager
def _busy_cores() -> Iterator[None]:
    spinners = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2)]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
            spinner.wait()


def same_code(seed: str, folder: Path, target: int = 1024) -> dict[str, float]:
    """Check a rename or unchanged code twice, the second time beside two busy processes."""
    kind, source = design(int(seed) // 2)
    commit(folder, {"mine.py": source})
    if int(seed) % 2:
        write(folder, {"mine.py": source.replace("scratch", "result")})
    words = "check", f"--{kind}", "mine:design", "--base", "main", "--target", target
    first, _ = emucoll(folder, *words)
    with _busy_cores():
        second, _ = emucoll(folder, *words)
    return {"fails": 1 in (first, second), "passes": first == 0, "same exit code": first == second}
