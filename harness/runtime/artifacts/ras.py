"""Writes the status that NCCL's RAS would give, as JSON and as the text of `ncclras -v`.

RAS knows a communicator only once its bootstrap has ended, and counts what ranks have launched.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from emucoll.harness.runtime.artifacts.nccl_logs import format_stamp
from emucoll.harness.runtime.artifacts.snapshot import Group, InitStage, JobSnapshot, Placement

_COLLECTIVES = {
    "broadcast": "Broadcast",
    "reduce": "Reduce",
    "_all_gather_base": "AllGather",
    "_reduce_scatter_base": "ReduceScatter",
    "all_reduce": "AllReduce",
}
_Details = tuple[int, list[str], list[str]]
"""A communicator's id, its lines about missing ranks, and those about differing counts."""
_CUDA_VERSION, _QUERIED_AFTER_S = 13000, 600
_NCCL_SUCCESS, _NCCL_IN_PROGRESS = 0, 7


class _Member(NamedTuple):
    position: int
    place: Placement
    is_dead: bool
    is_initialized: bool
    counts: dict[str, int]

    @property
    def location(self) -> str:
        place = self.place
        return f"GPU {place.device} managed by process {place.pid} on node {place.address}"


class RasWriter:
    """Renders the RAS status of a snapshot."""

    def __init__(self, snapshot: JobSnapshot) -> None:
        """Collect for each communicator what its ranks would report to NCCL's RAS subsystem: their
        state, and how many collectives of each type they have launched.
        """
        self._snapshot = snapshot
        self._members: defaultdict[Group, list[_Member]] = defaultdict(list)
        for process, place in zip(snapshot.processes, snapshot.places, strict=True):
            launched = Counter((call.group, call.operation) for call in process.calls)
            for init in process.inits:
                if init.progress > InitStage.BEGUN:  # RAS knows a rank only after its bootstrap
                    # `_COLLECTIVES` maps PyTorch's names of the collectives to NCCL's.
                    counts = {name: launched[init.group, op] for op, name in _COLLECTIVES.items()}
                    is_dead = process.state == "dead"
                    is_initialized = init.progress is InitStage.DONE
                    member = _Member(init.position, place, is_dead, is_initialized, counts)
                    self._members[init.group].append(member)

    def as_json(self) -> bytes:
        """Return what `ncclras -f json` prints."""
        communicators = []
        for group, members in self._members.items():
            ranks = [_rank_json(member) for member in members if not member.is_dead]
            missing = [_rank_json(member) for member in members if member.is_dead]
            if not ranks:
                continue  # nobody is left to report this communicator
            communicator = {
                "hash": hex(group.comm_id),
                "secondary_hash": "0x0:0x0",
                "size": len(group.members),
                "ranks_count": len(ranks),
                "missing_ranks_count": len(missing),
                "ranks": ranks,
                "missing_ranks": missing,
            }
            communicators.append(communicator)
        status = {
            "nccl_version": self._snapshot.version,
            "cuda_runtime_version": _CUDA_VERSION,
            "cuda_driver_version": _CUDA_VERSION,
            "timestamp": format_stamp(_QUERIED_AFTER_S),
            "communicators_count": len(communicators),
            "communicators": communicators,
            "ras": {"collection_time_sec": 0.0, "timeouts_count": 0},
        }
        return msgspec.json.encode(status) + b"\n"

    def as_text(self) -> str:
        """Return what `ncclras -v` prints."""
        world = self._members.get(self._snapshot.world, [])
        # Before the bootstrap has ended, RAS knows no other rank: the job seems to have one GPU.
        nodes, gpus = len({member.place.host for member in world}) or 1, len(world) or 1
        rows, errors, warnings = self._communicator_lines()
        if dead := [member.place for member in world if member.is_dead]:
            subject = f"{len(dead)} job {'process is' if len(dead) == 1 else 'processes are'}"
            errors[:0] = [  # the dead processes come first
                "DEAD",
                f"  {subject} considered dead (unreachable via the RAS network)",
                *(f"  Process {pid} on node {ip} managing GPU {gpu}" for _, ip, pid, gpu in dead),
                "",
            ]
        lines = [
            f"NCCL version {self._snapshot.version} compiled with CUDA 13.0",
            f"CUDA runtime version {_CUDA_VERSION}, driver version {_CUDA_VERSION}",
            "\nJob summary\n===========\n",
            "  Nodes  Processes         GPUs  Processes     GPUs",
            "(total)   per node  per process    (total)  (total)",
            f"{nodes:7}  {gpus // nodes:9}  {1:11}  {gpus:9}  {gpus:7}",  # one GPU per process
            "\nCommunicators... (0.00s)\n=============\n",
            "Group     Comms     Nodes     Ranks     Ranks     Ranks    Status  Errors",
            "    #  in group  per comm  per node  per comm  in group",
            *(rows or ["No communicator data collected!"]),
            *("\nErrors\n======\n", *errors, "Warnings\n========\n", *warnings, ""),
        ]
        return "\n".join(lines)

    def _communicator_lines(self) -> tuple[list[str], list[str], list[str]]:
        """Return the lines of three sections of `ncclras -v`: the table of communicators, the
        errors (missing ranks) and the warnings (differing counts of collectives).
        """
        # Communicators with the same size, number of nodes, status and problems share a table row.
        # One without a living rank is left out, since nobody can report it.
        by_row: defaultdict[tuple[int, int, str, str], list[_Details]] = defaultdict(list)
        for group, members in self._members.items():
            if alive := [member for member in members if not member.is_dead]:
                dead = (member for member in members if member.is_dead)
                missing = [f"  Rank {member.position} -- {member.location}" for member in dead]
                mismatches = list(_mismatch_lines(alive))
                lines_by_problem = {"INCOMPLETE": missing, "MISMATCH": mismatches}
                problems = ",".join(name for name, lines in lines_by_problem.items() if lines)
                status = "RUNNING" if all(member.is_initialized for member in alive) else "INIT"
                nodes = len({member.place.host for member in alive})
                key = len(group.members), nodes, status, problems
                by_row[key].append((group.comm_id, missing, mismatches))
        # The largest communicators come first. Errors and warnings name each as #ROW-NUMBER.
        rows, errors, warnings = [], [], []
        for row, key in enumerate(sorted(by_row, reverse=True)):
            (size, nodes, status, problems), count = key, len(by_row[key])
            rows.append(
                f"{row:5}{count:10}{nodes:10}{size // nodes:10}{size:10}{count * size:10}"
                f"  {status:>8}  {problems or 'OK':>6}"
            )
            for number, (comm_id, missing, mismatches) in enumerate(by_row[key]):
                heading = f"#{row}-{number} ({comm_id:016x})"
                if missing:
                    ranks = "1 rank" if len(missing) == 1 else f"{len(missing)} ranks"
                    errors += [f"{heading} INCOMPLETE", f"  Missing communicator data from {ranks}"]
                    errors += [*missing, ""]
                if mismatches:
                    warnings += [f"{heading} MISMATCH", *mismatches]
        return rows, errors, warnings


def _rank_json(member: _Member) -> dict[str, object]:
    """Return the JSON object with which RAS describes one rank of a communicator."""
    _, address, pid, device = member.place
    rank = {"rank": member.position, "host": address, "pid": pid}
    rank |= {"cuda_dev": device, "nvml_dev": device}
    if member.is_dead:
        return rank | {"status": {"unresponsive": True, "considered_dead": True}}
    flags = dict.fromkeys(("finalize_called", "destroy_flag", "abort_flag"), False)
    init_state = _NCCL_SUCCESS if member.is_initialized else _NCCL_IN_PROGRESS
    status = {"init_state": init_state, "async_error": _NCCL_SUCCESS, **flags}
    return rank | {"status": status, "collective_counts": member.counts}


def _mismatch_lines(members: list[_Member]) -> Iterator[str]:
    """Yield RAS's lines for each collective that the members have launched different numbers of
    times. As in RAS, only minorities are listed by rank.
    """
    for name in _COLLECTIVES.values():
        by_count: defaultdict[int, list[_Member]] = defaultdict(list)
        for member in members:
            by_count[member.counts[name]].append(member)
        if len(by_count) == 1:
            continue
        yield f"  Communicator ranks have different {name} operation counts"
        # The count that most ranks have comes first; among equally common ones, the highest.
        counts = sorted(by_count, key=lambda count: (len(by_count[count]), count), reverse=True)
        for count in counts:
            ranks = by_count[count]
            launched = (
                f"launched up to operation {count}" if count else "not launched any operations"
            )
            if len(ranks) == 1:
                yield f"  Rank {ranks[0].position} has {launched} -- {ranks[0].location}"
                continue
            yield f"  {len(ranks)} ranks have {launched}"
            if 2 * len(ranks) < len(members):
                yield from (f"  Rank {member.position} -- {member.location}" for member in ranks)
        yield ""
