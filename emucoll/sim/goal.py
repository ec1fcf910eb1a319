"""Export of a schedule to GOAL, the language of LogGOPSim (Hoefler, Schneider, Lumsdaine, LSAP
2010), so that other simulators can run it.

A rank's operations have the order of `emucoll.collectives.driver`: in an exchange the rank sends,
then receives, each operation after the one before. Each lane is a separate chain of dependencies.
This module is pure.
"""

from collections.abc import Iterator

from emucoll.collectives.rings import HEADER_BYTES
from emucoll.collectives.schedule import NEXT, PREV, Line, Part, Schedule
from emucoll.errors import UsageError

_TAGS = {NEXT: 1, PREV: 2}
"""The GOAL tag of each line. In a ring of two ranks both lines lead to the same peer, and only the
tag distinguishes their messages.
"""


def goal(schedule: Schedule, n: int, rounds: int, record_bytes: int) -> Iterator[str]:
    """Yield the lines of a GOAL file for a schedule of `n` ranks. Raises UsageError for a schedule
    that connects to peers, or whose messages are cut through: GOAL has neither connections nor
    parts of messages.
    """
    if schedule.peers(n) or schedule.flow != "lockstep":
        raise UsageError(
            f"{schedule.name} is not a ring that runs in lockstep, so GOAL cannot describe it"
        )
    yield f"num_ranks {n}\n"
    operations = list(_operations(schedule, n, rounds, record_bytes))
    for rank in range(n):
        yield f"\nrank {rank} {{\n"
        last: dict[int, int] = {}
        for number, (kind, line, size, lane) in enumerate(operations, 1):
            way = "to" if kind == "send" else "from"
            # What arrives from rank + line was sent there on the opposite line, which leads to this
            # rank.
            tag = _TAGS[line if kind == "send" else -line]
            yield f"l{number}: {kind} {size}b {way} {(rank + line) % n} tag {tag}\n"
            if lane in last:
                yield f"l{number} requires l{last[lane]}\n"
            last[lane] = number
        yield "}\n"


def _operations(
    schedule: Schedule, n: int, rounds: int, record_bytes: int
) -> Iterator[tuple[str, Line, int, int]]:
    """Yield the operations of a rank, as kind, line, bytes and lane. They are the same for all
    ranks.
    """
    for step in range(rounds):
        for exchange in schedule.exchanges(n, step):
            sizes = [
                HEADER_BYTES if each.part is Part.HEADER else record_bytes * each.blocks
                for each in exchange
            ]
            sent = [(each, size) for each, size in zip(exchange, sizes, strict=True) if size]
            for each, size in sent:
                yield "send", each.to, size, each.lane
            for each, size in sent:
                yield "recv", each.source, size, each.lane
