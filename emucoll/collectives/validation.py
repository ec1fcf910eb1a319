"""A check that a schedule brings every block to every rank.

The verification of received bytes cannot show this, since it compares only the blocks that the
schedule sends. All ranks follow the same formulas, so the offsets of one rank stand for all ranks.
This module has pure functions only.
"""

from collections.abc import Iterator

from emucoll.collectives.schedule import NEXT, PREV, Part, Schedule, Traffic, Transfer

MOST_CHECKED = 1 << 17
"""The most rounds that are checked for a run that is cut short. They take about a second."""


def mistakes(
    schedule: Schedule, n: int, record_bytes: int, is_cut_short: bool = False
) -> Iterator[str]:
    """Yield a message for each mistake in the schedule for `n` ranks with blocks of `record_bytes`
    bytes. After a mistake that makes the rest meaningless, the check stops. A run that
    `is_cut_short` claims no complete AllGather, so it does not wait for the check of a long one.
    """
    rounds = schedule.rounds(n)
    if not isinstance(rounds, int) or rounds < 0:
        yield f"rounds({n}) is {rounds!r}: expected 0 or more"
        return
    if n == 1 or (is_cut_short and rounds > MOST_CHECKED):
        return
    lines = (NEXT, PREV, *schedule.peers(n))
    # Lanes do not wait for each other, so a lane may send only what it has received itself.
    held = [{0} for _ in range(max(1, schedule.lanes))]
    blocks = messages = sent_bytes = 0
    for step in range(rounds):
        exchanges = schedule.exchanges(n, step)
        if not isinstance(exchanges, tuple) or not all(
            isinstance(each, tuple) and all(isinstance(one, Transfer) for one in each)
            for each in exchanges
        ):
            yield f"exchanges({n}, {step}) is {exchanges!r}: expected a tuple of tuples of Transfer"
            return
        if schedule.flow == "cut-through":
            forward = Transfer(NEXT, -step, -step - 1)
            backward = Transfer(PREV, step, step + 1, lane=1)
            allowed = (forward,), (forward, backward), (backward, forward)
            if len(exchanges) != 1 or exchanges[0] not in allowed:
                yield (
                    f"step {step} differs from a ring without sizes. A cut-through schedule must "
                    "send block rank - step to rank + 1. In lane 1 of the same exchange, it may "
                    "also send block rank + step to rank - 1"
                )
                return
        for exchange in exchanges:
            received: list[tuple[int, int]] = []
            for transfer in exchange:
                for mistake in _transfer_mistakes(transfer, n, lines, len(held)):
                    yield f"step {step}: {mistake}"
                    return
                size = 4 if transfer.part is Part.HEADER else record_bytes * transfer.blocks
                messages, sent_bytes = messages + (size > 0), sent_bytes + size
                if transfer.part is Part.HEADER:
                    continue
                lane = transfer.lane
                for i in range(transfer.blocks):
                    if (transfer.sends + i) % n not in held[lane]:
                        yield (
                            f"step {step} sends block rank + {(transfer.sends + i) % n}, which the "
                            "rank has not received before"
                        )
                        return
                    received.append((lane, (transfer.receives + i) % n))
                blocks += transfer.blocks
            # The transfers of an exchange run concurrently, so none can send what another receives.
            for lane, block in received:
                held[lane].add(block)
    everything = set().union(*held)
    if len(everything) < n:
        first = next(block for block in range(n) if block not in everything)
        yield (
            f"after {rounds} steps with {n} ranks, each rank lacks {n - len(everything)} blocks. "
            f"The first of them is block rank + {first}"
        )
    expected = Traffic(messages, sent_bytes, blocks)
    if (stated := schedule.traffic(n, rounds, record_bytes)) != expected:
        yield (
            f"traffic({n}, {rounds}, {record_bytes}) is {stated!r}, but its exchanges add up to "
            f"{expected}"
        )
    if (reach := schedule.reach(n, rounds)) and min(n, 1 + sum(reach)) < n:
        yield f"reach({n}, {rounds}) is {reach!r}, but all {n} blocks arrive"


def _transfer_mistakes(
    transfer: Transfer, n: int, lines: tuple[int, ...], lanes: int
) -> Iterator[str]:
    """Yield a message for each mistake in one transfer."""
    if transfer.to not in lines:
        yield (
            f"it sends on line {transfer.to}, which is neither a line of the ring nor one of "
            f"peers({n})"
        )
    if not 0 <= transfer.lane < lanes:
        yield f"a transfer has lane {transfer.lane}, but the schedule has lanes = {lanes}"
    if (transfer.source + transfer.sends - transfer.receives) % n:
        yield (
            f"a rank expects block rank + {transfer.receives}, but rank + {transfer.source} sends "
            f"block rank + {transfer.source + transfer.sends}"
        )
