"""Every schedule, simulated: everybody gets everything once, and sends only what it has."""

import numpy as np
import pytest

from emucoll.collectives import ALLGATHERS
from emucoll.collectives.bruck import BRUCK
from emucoll.collectives.rings import RING, RING_BIDIR, RING_BIDIR_HEADERLESS, RING_PIPELINED
from emucoll.collectives.schedule import Line, Part, Schedule

EACH = pytest.mark.parametrize("schedule", ALLGATHERS.values(), ids=ALLGATHERS)


def neighbour(rank: int, line: Line, n: int) -> int:
    return (rank + line) % n


@EACH
@pytest.mark.parametrize("n", range(1, 18))
def test_everybody_gets_every_block_once_and_forwards_only_what_it_has(
    schedule: Schedule, n: int
) -> None:
    has = [{rank} for rank in range(n)]
    for step in range(schedule.rounds(n)):
        for exchange in schedule.exchanges(n, step):
            under_way = {}
            for transfer in exchange:
                for rank in range(n):
                    first = transfer.sent_block(rank, n)
                    blocks = {(first + i) % n for i in range(transfer.blocks)}
                    if transfer.part is Part.DATA:
                        assert blocks <= has[rank], "it sends what it has not got"
                    to = neighbour(rank, transfer.to, n)
                    under_way[to, transfer.to, transfer.part] = blocks
            for transfer in exchange:
                for rank in range(n):
                    first = transfer.received_block(rank, n)
                    blocks = {(first + i) % n for i in range(transfer.blocks)}
                    sent = under_way.pop((rank, transfer.to, transfer.part))
                    assert sent == blocks, "it expects other blocks than it is sent"
                    if transfer.part is Part.DATA:
                        # In NCCLX, the block of the opposite rank comes from both sides.
                        is_opposite = transfer.lane == 1 and 2 * (step + 1) == n
                        assert blocks & has[rank] == (blocks if is_opposite else set())
                        has[rank] |= blocks
            assert not under_way
    assert has == [set(range(n))] * n


@EACH
@pytest.mark.parametrize("n", [1, 2, 17, 1000])
def test_an_int_and_an_array_of_ranks_agree(schedule: Schedule, n: int) -> None:
    ranks = np.arange(n, dtype=np.int64)
    for step in {0, 1, n // 2, n - 2} & set(range(schedule.rounds(n))):
        for exchange in schedule.exchanges(n, step):
            for transfer in exchange:
                sent = [transfer.sent_block(rank, n) for rank in range(n)]
                received = [transfer.received_block(rank, n) for rank in range(n)]
                assert transfer.sent_block(ranks, n).tolist() == sent
                assert transfer.received_block(ranks, n).tolist() == received


@EACH
@pytest.mark.parametrize("record_bytes", [0, 1, 28])
def test_traffic_is_what_the_exchanges_add_up_to(schedule: Schedule, record_bytes: int) -> None:
    n = 9
    for rounds in range(schedule.rounds(n) + 1):
        transfers = [
            transfer
            for step in range(rounds)
            for exchange in schedule.exchanges(n, step)
            for transfer in exchange
        ]
        headers = sum(transfer.part is Part.HEADER for transfer in transfers)
        data = [transfer for transfer in transfers if transfer.part is Part.DATA]
        blocks = sum(transfer.blocks for transfer in data)
        traffic = schedule.traffic(n, rounds, record_bytes)
        assert traffic.blocks == blocks
        assert traffic.messages == headers + (len(data) if record_bytes else 0)
        assert traffic.sent_bytes == 4 * headers + record_bytes * blocks


@pytest.mark.sampled
@EACH
@pytest.mark.parametrize("n", range(1, 18))
def test_reach_is_how_far_the_blocks_come_from(schedule: Schedule, n: int) -> None:
    for rounds in range(schedule.rounds(n) + 1):
        offsets = [
            transfer.receives + block
            for step in range(rounds)
            for exchange in schedule.exchanges(n, step)
            for transfer in exchange
            for block in range(transfer.blocks)
        ]
        below, above = schedule.reach(n, rounds)
        assert below == -min(offsets, default=0) if below else min(offsets, default=0) >= 0
        assert above == max(offsets, default=0) if above else max(offsets, default=0) <= 0


def test_both_ways_every_step_has_three_dependent_exchanges_with_sizes_and_one_without() -> None:
    for n in (7, 8):
        for step in range(n // 2):
            forward_only = n == 8 and step == 3
            exchanges = RING_BIDIR.exchanges(n, step)
            transfers = [len(exchange) for exchange in exchanges]
            assert transfers == ([1, 1] if forward_only else [1, 1, 2])
            (exchange,) = RING_BIDIR_HEADERLESS.exchanges(n, step)
            assert [each.lane for each in exchange] == [0, 1]
    assert (RING_BIDIR.lanes, RING_BIDIR_HEADERLESS.lanes) == (1, 2)


def test_the_ring_announces_sizes_before_data_and_the_pipelined_one_does_not() -> None:
    header, data = RING.exchanges(5, 2)
    assert [transfer.part for transfer in header] == [Part.HEADER]
    assert [transfer.part for transfer in data] == [Part.DATA]
    assert RING_PIPELINED.exchanges(5, 2) == (data,)
    assert (data[0].sent_block(1, 5), data[0].received_block(1, 5)) == (4, 3)
    for name, schedule in ALLGATHERS.items():
        assert schedule.name == name
        assert schedule.rounds(1) == 0
    rounds = {name: schedule.rounds(98_304) for name, schedule in ALLGATHERS.items()}
    assert rounds == {
        "ring": 98_303,
        "ring-bidir": 49_152,
        "ring-bidir-headerless": 49_152,
        "ring-pipelined": 98_303,
        "ring-bidir-pipelined": 49_152,
        "bruck": 17,
    }
    assert BRUCK.peers(5) == (-1, -2, -4)
