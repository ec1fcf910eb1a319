"""AllGathers, written as coroutines (`Comm`) or as schedules, and the drivers that run them.
`ALLGATHERS` has the registered schedules by name, and `COROUTINE_ALLGATHERS` the coroutines.
"""

from typing import TypeAlias

from emucoll.collectives.blocks import Blocks
from emucoll.collectives.bruck import BRUCK
from emucoll.collectives.comm import Comm
from emucoll.collectives.coroutine import CoroutineAllGather
from emucoll.collectives.doubling import HIERARCHICAL, RECURSIVE_DOUBLING
from emucoll.collectives.rings import (
    RING,
    RING_BIDIR,
    RING_BIDIR_HEADERLESS,
    RING_BIDIR_PIPELINED,
    RING_PIPELINED,
)
from emucoll.collectives.schedule import Schedule

__all__ = [
    "ALLGATHERS",
    "ALL_ALLGATHERS",
    "BRUCK",
    "COROUTINE_ALLGATHERS",
    "HIERARCHICAL",
    "RECURSIVE_DOUBLING",
    "RING",
    "RING_BIDIR",
    "RING_BIDIR_HEADERLESS",
    "RING_BIDIR_PIPELINED",
    "RING_PIPELINED",
    "AnyAllGather",
    "Blocks",
    "Comm",
    "CoroutineAllGather",
]

AnyAllGather: TypeAlias = Schedule | CoroutineAllGather

ALLGATHERS: dict[str, Schedule] = {
    schedule.name: schedule
    for schedule in (
        RING,
        RING_BIDIR,
        RING_BIDIR_HEADERLESS,
        RING_PIPELINED,
        RING_BIDIR_PIPELINED,
        BRUCK,
    )
}
COROUTINE_ALLGATHERS = {
    allgather.name: allgather for allgather in (RECURSIVE_DOUBLING, HIERARCHICAL)
}
ALL_ALLGATHERS: dict[str, AnyAllGather] = {**ALLGATHERS, **COROUTINE_ALLGATHERS}
