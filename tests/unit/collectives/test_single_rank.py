"""A rank that runs without the whole job receives what it does in the dry run of all ranks."""

from collections import Counter
from dataclasses import replace

import pytest

from emucoll.collectives import Blocks, Comm, CoroutineAllGather
from emucoll.collectives.comm import AllGatherFunction
from emucoll.collectives.script import unpack_operations
from emucoll.collectives.single_rank import run_single_rank
from emucoll.errors import LocalProtocolError
from examples.allgathers import hierarchical, pat, recursive_doubling
from tests.planted.allgathers import ring
from tests.planted.slow_allgathers import one_root


async def ring_with_even_ranks_first(comm: Comm) -> None:
    after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
    newest = comm.have
    for _ in range(comm.nranks - 1):
        if comm.rank % 2 == 0:
            await comm.send(after, newest)
            newest = await comm.recv(before)
        else:
            older, newest = newest, await comm.recv(before)
            await comm.send(after, older)


async def ring_of_leaders(comm: Comm) -> None:
    leader, *others = comm.host_ranks
    if comm.rank != leader:
        await comm.sendrecv(leader, comm.rank)
        return
    for rank in others:
        await comm.recv(rank)
    after, before = (comm.leaders[(comm.host + step) % len(comm.hosts)] for step in (1, -1))
    newest = comm.have
    for _ in comm.hosts[1:]:
        newest = await comm.sendrecv(after, newest, source=before)
    for rank in others:
        await comm.send(rank, comm.have)


class Record:
    """Notes what one rank receives, and how many calls each rank makes."""

    def __init__(self, function: AllGatherFunction, rank: int) -> None:
        self._function, self._rank = function, rank
        self.received: list[tuple[int, Blocks]] = []
        self.calls = Counter[int]()
        self.observed: set[int] = set()

    async def allgather(self, comm: Comm) -> None:
        exchange = comm._exchange

        async def recording(peer: int | None, blocks: Blocks, source: int | None) -> Blocks:
            self.calls[comm.rank] += 1
            got = await exchange(peer, blocks, source)
            if comm.rank == self._rank and source is not None:
                self.received.append((source, got))
            return got

        comm._exchange = recording  # type: ignore[method-assign]
        await self._function(comm)

    def begin_turn(self, rank: int) -> None:
        self.observed.add(rank)

    def end_turn(self) -> None:
        pass

    def note_other_rank(self) -> None:
        pass

    def forget_rank(self, rank: int) -> None:
        self.received.clear()


def run_alone(
    function: AllGatherFunction, rank: int, n: int, per_host: int | tuple[int, ...] = 8
) -> Record:
    record = Record(function, rank)
    run_single_rank(CoroutineAllGather(record.allgather, "own", "", per_host), rank, n, record)
    return record


@pytest.mark.sampled
@pytest.mark.parametrize(("n", "per_host"), [(32, 8), (16, 1), (30, 8), (36, (8, 4))])
@pytest.mark.parametrize(
    "function", [ring, ring_with_even_ranks_first, ring_of_leaders, one_root, hierarchical, pat]
)
def test_each_rank_receives_the_messages_of_the_dry_run(
    function: AllGatherFunction, n: int, per_host: int | tuple[int, ...]
) -> None:
    script = replace(CoroutineAllGather.of(function), ranks_per_host=per_host).script(n)
    for rank, packed in enumerate(script.pack(range(n))):
        receives = [step for step in unpack_operations(packed) if not step.is_send]
        record = run_alone(function, rank, n, per_host)
        assert record.received == [(step.peer, step.blocks) for step in receives]
        assert record.observed == {rank}


@pytest.mark.parametrize(
    ("function", "calls_per_rank"),
    [
        (ring, 1),
        (ring_with_even_ranks_first, 17),
        (ring_of_leaders, 1),
        (recursive_doubling, 2),
        (one_root, 3),
    ],
)
def test_the_work_is_linear_in_the_ranks(function: AllGatherFunction, calls_per_rank: int) -> None:
    assert run_alone(function, 0, 1024).calls.total() <= calls_per_rank * 1024 + 32


def test_a_deadlock_and_missing_blocks_are_errors() -> None:
    async def receives_first(comm: Comm) -> None:
        await comm.recv((comm.rank + 1) % comm.nranks)

    async def stops_early(comm: Comm) -> None:
        await comm.sendrecv(comm.rank ^ 1, comm.have)

    with pytest.raises(LocalProtocolError, match="waits in vain"):
        run_alone(receives_first, 3, 16)
    with pytest.raises(LocalProtocolError, match="without all blocks"):
        run_alone(stops_early, 3, 16)


async def ring_of_pods(comm: Comm) -> None:
    leaders, pod = range(0, comm.nranks, 32), comm.rank // 32
    if comm.rank != leaders[pod]:
        await comm.sendrecv(leaders[pod], comm.rank)
        return
    members = range(comm.rank + 1, comm.rank + 32)
    for rank in members:
        await comm.recv(rank)
    newest = comm.have
    for _ in leaders[1:]:
        newest = await comm.sendrecv(leaders[(pod + 1) % len(leaders)], newest, leaders[pod - 1])
    for rank in members:
        await comm.send(rank, comm.have)


def test_a_ring_of_groups_runs_only_a_few_groups() -> None:
    record = run_alone(ring_of_pods, 64, 512)
    assert len(record.calls) <= 3 * 32 and len(record.received) == 31 + 15
    assert record.received[-1] == (32, Blocks([range(96, 128)]))
