"""AllGathers in a logarithmic number of rounds, written as coroutines and correct for any number
of ranks: recursive doubling among all ranks, and among the leaders of the hosts.
"""

from collections.abc import Sequence

from emucoll.collectives.comm import Comm
from emucoll.collectives.coroutine import CoroutineAllGather


async def recursive_doubling(comm: Comm) -> None:
    """Exchange everything with the rank at distance 1, 2, 4 and so on."""
    await double_among(comm, range(comm.nranks), comm.rank)


async def hierarchical(comm: Comm) -> None:
    """Gather on each host's first rank, double among these leaders, and hand the result out."""
    leader, others = comm.host_ranks[0], comm.host_ranks[1:]
    if comm.rank != leader:
        await comm.sendrecv(leader, comm.rank)
        return
    for rank in others:
        await comm.recv(rank)
    await double_among(comm, comm.leaders, comm.host)
    for rank in others:
        await comm.send(rank, comm.have - rank)


async def double_among(comm: Comm, members: Sequence[int], index: int) -> None:
    """Give each of `members` the blocks of all of them. This rank is `members[index]`.

    Doubling needs a power of two. For each member beyond that power, two of the first members form
    a pair, in which the first acts for both. Neighbours are paired, so that a member's blocks
    remain one range.
    """
    doubling = 1 << (len(members).bit_length() - 1)
    pairs = len(members) - doubling
    is_paired = index < 2 * pairs
    if is_paired and index % 2:
        await comm.sendrecv(members[index - 1], comm.have)
        return
    if is_paired:
        partners_blocks = await comm.recv(members[index + 1])
    # Number the members that take part from 0 without gaps, so that XOR finds each partner.
    place = index // 2 if is_paired else index - pairs
    for step in range(doubling.bit_length() - 1):
        other = place ^ (1 << step)
        await comm.sendrecv(members[2 * other if other < pairs else other + pairs], comm.have)
    if is_paired:
        await comm.send(members[index + 1], comm.have - partners_blocks)


RECURSIVE_DOUBLING = CoroutineAllGather(
    recursive_doubling,
    "recursive-doubling",
    "A coroutine with log2 n exchanges of 1, 2, 4 ... blocks over connections that stay open. It "
    "takes two more messages unless n is a power of two.",
)
HIERARCHICAL = CoroutineAllGather(
    hierarchical,
    "hierarchical",
    "A coroutine in which each host's first rank gathers the host's blocks, does recursive "
    "doubling with the other hosts' first ranks, and distributes the result.",
)
