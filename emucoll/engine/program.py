"""Translates a lockstep schedule into rows that the compiled loop follows. All ranks share them,
since blocks are named by their offset from the rank. This module is pure.
"""

from emucoll.collectives.schedule import NEXT, PREV, Line, Part, Schedule
from emucoll.engine.gather_loop import MAX_LANES

LINES: tuple[Line, Line] = (NEXT, PREV)
"""The lines by the loop's indices of connections."""
MAX_ROUNDS = 1 << 17
"""The most rounds that are translated. Translating this many takes a second and 20 MB."""
Row = tuple[int, bool, int, int, int]
"""The fields of `emucoll.engine.gather_loop.TRANSFER`."""


def translate(schedule: Schedule, n: int, rounds: int) -> list[list[Row]] | None:
    """Return each lane's transfers of the first `rounds` rounds. None if the loop cannot follow
    them: it moves single blocks between neighbours, each direction in one lane.
    """
    if rounds > MAX_ROUNDS or not 1 <= schedule.lanes <= MAX_LANES:
        return None
    lanes: list[list[Row]] = [[] for _ in range(schedule.lanes)]
    lane_of: dict[Line, int] = {}
    for step in range(rounds):
        for exchange in schedule.exchanges(n, step):
            before = [len(rows) for rows in lanes]
            for each in exchange:
                if (
                    each.to not in LINES
                    or each.blocks != 1
                    or each.lane not in range(len(lanes))
                    or lane_of.setdefault(each.to, each.lane) != each.lane
                ):
                    return None
                to, is_header = LINES.index(each.to), each.part is Part.HEADER
                lanes[each.lane].append(
                    (to, is_header, each.sends % n, each.receives % n, before[each.lane])
                )
    return lanes
