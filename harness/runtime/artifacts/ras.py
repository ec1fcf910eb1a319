"""Writes the status that NCCL's RAS would give, as JSON and as the text of `ncclras -v`.

RAS knows a communicator only once its bootstrap has ended, and counts what ranks have launched.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from emucoll.harness.runtime.artifacts.nccl_logs import format_stamp
from emucoll.harness.runtime.artifacts.snapshot import Group, Place, Reach, Scene

_COLLECTIVES = {
    "broadcast": "Broadcast",
    "reduce": "Reduce",
    "_all_gather_base": "AllGather",
    "_reduce_scatter_base": "ReduceScatter",
    "all_reduce": "AllReduce",
}
_CUDA, _IN_PROGRESS, _ASKED_AFTER_S = 13000, 7, 600


class _Member(NamedTuple):
    position: int
    place: Place
    is_dead: bool
    is_ready: bool
    counts: dict[str, int]

    @property
    def where(self) -> str:
        place = self.place
        return f"GPU {place.device} managed by process {place.pid} on node {place.address}"


class RasWriter:
    """The status of a scene."""

    def __init__(self, scene: Scene) -> None:
        """Collect what each rank would answer."""
        self._scene = scene
        self._members: defaultdict[Group, list[_Member]] = defaultdict(list)
        for process, place in zip(scene.processes, scene.places, strict=True):
            launched = Counter((call.group, call.operation) for call in process.calls)
            for group, position, _, reach, _ in process.inits:
                if reach > Reach.BEGUN:
                    counts = {name: launched[group, each] for each, name in _COLLECTIVES.items()}
                    is_dead = process.state == "dead"
                    self._members[group].append(
                        _Member(position, place, is_dead, reach is Reach.DONE, counts)
                    )

    def as_json(self) -> bytes:
        """Return what `ncclras -f json` prints."""
        communicators = []
        for group, members in self._members.items():
            ranks = [_rank_json(each) for each in members if not each.is_dead]
            missing = [_rank_json(each) for each in members if each.is_dead]
            communicators += [
                {
                    "hash": hex(group.comm_id),
                    "secondary_hash": "0x0:0x0",
                    "size": len(group.members),
                    "ranks_count": len(ranks),
                    "missing_ranks_count": len(missing),
                    "ranks": ranks,
                    "missing_ranks": missing,
                }
            ] * bool(ranks)
        status = {
            "nccl_version": self._scene.version,
            "cuda_runtime_version": _CUDA,
            "cuda_driver_version": _CUDA,
            "timestamp": format_stamp(_ASKED_AFTER_S),
            "communicators_count": len(communicators),
            "communicators": communicators,
            "ras": {"collection_time_sec": 0.0, "timeouts_count": 0},
        }
        return msgspec.json.encode(status) + b"\n"

    def as_text(self) -> str:
        """Return what `ncclras -v` prints."""
        known = self._members.get(self._scene.world, [])
        nodes, gpus = len({each.place.host for each in known}) or 1, len(known) or 1
        rows, errors, warnings = self._communicator_lines()
        if dead := [each.place for each in known if each.is_dead]:
            are = " is" if len(dead) == 1 else "es are"
            errors[:0] = [
                "DEAD",
                f"  {len(dead)} job process{are} considered dead (unreachable via the RAS network)",
                *(f"  Process {p.pid} on node {p.address} managing GPU {p.device}" for p in dead),
                "",
            ]
        lines = [
            f"NCCL version {self._scene.version} compiled with CUDA 13.0",
            f"CUDA runtime version {_CUDA}, driver version {_CUDA}\n\nJob summary\n===========\n",
            "  Nodes  Processes         GPUs  Processes     GPUs",
            "(total)   per node  per process    (total)  (total)",
            f"{nodes:7}  {gpus // nodes:9}  {1:11}  {gpus:9}  {gpus:7}",
            "\nCommunicators... (0.00s)\n=============\n",
            "Group     Comms     Nodes     Ranks     Ranks     Ranks    Status  Errors",
            "    #  in group  per comm  per node  per comm  in group",
            *(rows or ["No communicator data collected!"]),
            *("\nErrors\n======\n", *errors, "Warnings\n========\n", *warnings, ""),
        ]
        return "\n".join(lines)

    def _communicator_lines(self) -> tuple[list[str], list[str], list[str]]:
        """Return the table's rows, each for like communicators, the errors, and the warnings."""
        alike: defaultdict[tuple[int, int, str, str], list[tuple[int, list[str], list[str]]]] = (
            defaultdict(list)
        )
        for group, members in self._members.items():
            if alive := [each for each in members if not each.is_dead]:
                missing = [f"  Rank {m.position} -- {m.where}" for m in members if m.is_dead]
                differing = list(_mismatch_lines(alive))
                marks = ",".join(["INCOMPLETE"] * bool(missing) + ["MISMATCH"] * bool(differing))
                status = "RUNNING" if all(each.is_ready for each in alive) else "INIT"
                key = len(group.members), len({each.place.host for each in alive}), status, marks
                alike[key].append((group.comm_id, missing, differing))
        rows, errors, warnings = [], [], []
        for row, key in enumerate(sorted(alike, reverse=True)):
            (size, nodes, status, marks), count = key, len(alike[key])
            rows.append(
                f"{row:5}{count:10}{nodes:10}{size // nodes:10}{size:10}{count * size:10}"
                f"  {status:>8}  {marks or 'OK':>6}"
            )
            for number, (comm_id, missing, differing) in enumerate(alike[key]):
                head = f"#{row}-{number} ({comm_id:016x})"
                if missing:
                    ranks = f"{len(missing)} rank{'s' * (len(missing) > 1)}"
                    errors += [
                        f"{head} INCOMPLETE",
                        f"  Missing communicator data from {ranks}",
                        *missing,
                        "",
                    ]
                if differing:
                    warnings += [f"{head} MISMATCH", *differing]
        return rows, errors, warnings


def _rank_json(member: _Member) -> dict[str, object]:
    _, address, pid, device = member.place
    rank = {
        "rank": member.position,
        "host": address,
        "pid": pid,
        "cuda_dev": device,
        "nvml_dev": device,
    }
    if member.is_dead:
        return rank | {"status": {"unresponsive": True, "considered_dead": True}}
    flags = dict.fromkeys(("finalize_called", "destroy_flag", "abort_flag"), False)
    status = {"init_state": 0 if member.is_ready else _IN_PROGRESS, "async_error": 0, **flags}
    return rank | {"status": status, "collective_counts": member.counts}


def _mismatch_lines(members: list[_Member]) -> Iterator[str]:
    """Yield a block for each collective whose counts differ. Only minorities are listed."""
    for name in _COLLECTIVES.values():
        sides: defaultdict[int, list[_Member]] = defaultdict(list)
        for each in members:
            sides[each.counts[name]].append(each)
        if len(sides) == 1:
            continue
        yield f"  Communicator ranks have different {name} operation counts"
        for count in sorted(sides, key=lambda count: (len(sides[count]), count), reverse=True):
            side = sides[count]
            did = f"launched up to operation {count}" if count else "not launched any operations"
            if len(side) == 1:
                yield f"  Rank {side[0].position} has {did} -- {side[0].where}"
                continue
            yield f"  {len(side)} ranks have {did}"
            if 2 * len(side) < len(members):
                yield from (f"  Rank {each.position} -- {each.where}" for each in side)
        yield ""
