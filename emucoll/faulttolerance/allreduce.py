"""A ring AllReduce of whole numbers among the ranks of one position in all replicas. Each part of
the array goes round the ring once to be summed, and once more to give every member the sum.

The coroutine awaits only channels, so it can be run by `drive`. This module must not know views,
nor what the numbers mean.
"""

from functools import lru_cache
from itertools import pairwise

import numpy as np

from emucoll.faulttolerance.gradients import Numbers
from emucoll.net.base import Channel

_ELEMENT_BYTES = 8


@lru_cache(maxsize=64)
def chunk_slices(elements: int, members: int) -> tuple[slice, ...]:
    """Return the parts of an array of `elements` numbers, one for each member, of sizes as equal as
    possible.
    """
    bounds = [elements * index // members for index in range(members + 1)]
    return tuple(slice(first, end) for first, end in pairwise(bounds))


async def reduce_in_ring(
    numbers: Numbers, index: int, members: int, to: Channel, source: Channel
) -> Numbers:
    """Return the sum of all members' numbers. `to` leads to the next member, `source` from the one
    before. Raises ConnectionClosed when one of them is lost.

    In each turn, a member sends the result of the previous turn. A part whose sum is complete is
    forwarded as it was received.
    """
    parts = chunk_slices(len(numbers), members)
    passed_on = numbers[parts[index]].tobytes()
    for turn in range(1, members):
        to.send(passed_on)
        part = parts[(index - turn) % members]
        received = await source.recv(_ELEMENT_BYTES * (part.stop - part.start))
        passed_on = (numbers[part] + np.frombuffer(received, dtype=np.uint64)).tobytes()
    # The part that was summed last has passed through all members, so its sum is complete.
    summed = {(index + 1) % members: passed_on}
    for turn in range(members - 1):
        to.send(passed_on)
        number = (index - turn) % members
        part = parts[number]
        passed_on = await source.recv(_ELEMENT_BYTES * (part.stop - part.start))
        summed[number] = passed_on
    await to.flush()
    return np.frombuffer(b"".join(summed[number] for number in range(members)), dtype=np.uint64)
