"""Runs a plan's AllGathers that are written as coroutines on the ranks of one worker: the lookup of
the peers' addresses, the connections to the peers, and the function itself.

The controller makes the dry run, and sends each worker the operations of its ranks.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.comm_driver import NetworkComm
from emucoll.collectives.script import peers_in
from emucoll.collectives.send_window import SendWindow, WindowedComm
from emucoll.collectives.table import RecordTable, WrongBlocks
from emucoll.formation.lookup import check_provided, leaves_addresses_in_store, look_up_addresses
from emucoll.harness.runtime.ranks.fault_injection import KillingChannel, RankFaults
from emucoll.harness.runtime.rpc.messages import Setup
from emucoll.net.base import Address, Channel
from emucoll.net.delay import LateChannel
from emucoll.net.tcp import TcpNetwork
from emucoll.own_algorithms import as_ranks_run_it
from emucoll.p2p import PointToPoint, connect_peers
from emucoll.plans.steps import Gather, Plan
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, unpack_address


def pack_scripts(gathers: Iterable[Gather], nranks: int, ranks: range) -> dict[str, list[bytes]]:
    """Return `Setup.scripts` for the worker that has `ranks`."""
    return {
        gather.phase: gather.schedule.script(nranks).pack(ranks)
        for gather in gathers
        if isinstance(gather.schedule, CoroutineAllGather)
    }


class CoroutineGathers:
    """What the ranks of one worker keep from one such AllGather to the next."""

    def __init__(self, setup: Setup, plan: Plan, faults: RankFaults) -> None:
        """Begin without an address or a connection."""
        self._setup, self._plan, self._faults = setup, plan, faults
        self._gathers = plan.gathers
        self._looked_up: dict[int, tuple[Sequence[int], bytes]] = {}
        """By rank, its `_lower_peers` and their packed addresses."""
        self._channels: dict[int, dict[int, Channel]] = {}
        """By rank, its connections by peer."""
        # With one window for all, the messages of ranks that are ahead could fill it for good.
        self._send_windows = {gather.phase: SendWindow() for gather in self._gathers}
        self._must_publish = not leaves_addresses_in_store(plan.formation)
        # The start window is as wide as the store's descriptors allow, so it holds for lookups too.
        # Ranks that publish only now wait for each other, and must all be connected at once.
        window = None if self._must_publish else setup.window
        self._store_window = nullcontext() if window is None else asyncio.Semaphore(window)

    async def look_up(self, rank: Rank, job: Job, own_address: Address) -> None:
        """Fetch from the store the addresses of the peers to which a rank will connect."""
        publish = own_address if self._must_publish else None
        async with self._store_window:
            peers = self._lower_peers(rank)
            self._looked_up[rank.rank] = peers, await look_up_addresses(rank, job, peers, publish)

    async def ask_formation(
        self, rank: Rank, job: Job, ring: Ring, true_address: Callable[[int], Address]
    ) -> None:
        """Let the formation provide these addresses instead, and check them."""
        peers = tuple(self._lower_peers(rank))
        formation = as_ranks_run_it(self._plan.formation)
        provided = await formation.provide_addresses(rank, job, ring, peers)
        rank.peer = None  # whom it has asked last is not to blame
        self._looked_up[rank.rank] = peers, check_provided(provided, peers, true_address)

    def _lower_peers(self, rank: Rank) -> list[int]:
        """Return the peers to which a rank connects in any of the plan's AllGathers, ascending."""
        peers: set[int] = set()
        for gather in self._gathers:
            if gather.phase in self._setup.scripts:
                peers.update(peers_in(self._setup.scripts[gather.phase][rank.slot]))
            elif isinstance(gather.schedule, CoroutineAllGather):  # it is vectorized
                peers.update(gather.schedule.script(self._setup.spec.nranks).lower_peers(rank.rank))
        return sorted(peer for peer in peers if peer < rank.rank)

    async def run(
        self,
        rank: Rank,
        gather: Gather,
        table: RecordTable,
        wrong: WrongBlocks,
        p2p: PointToPoint,
        gathered_address: Callable[[int], Address],
    ) -> None:
        """Connect a rank to its peers and run its function. `gathered_address` returns a rank's
        address from an earlier AllGather; it is used unless addresses were looked up.
        """
        assert isinstance(gather.schedule, CoroutineAllGather)
        operations = self._setup.scripts[gather.phase][rank.slot]
        channels = self._channels.setdefault(rank.rank, {})
        new_peers = [peer for peer in peers_in(operations) if peer not in channels]
        addresses = self._addresses(rank) if rank.rank in self._looked_up else gathered_address
        channels |= await connect_peers(rank, p2p, new_peers, addresses)
        prepared = {
            peer: self._prepare(rank.rank, peer, channel, gather)
            for peer, channel in channels.items()
        }
        arguments = rank, gather.schedule, operations, prepared, table, wrong
        if isinstance(rank.network, TcpNetwork):
            await WindowedComm(*arguments, self._send_windows[gather.phase]).run()
        else:  # a simulated rank has a kernel and a link of its own
            await NetworkComm(*arguments).run()

    def _addresses(self, rank: Rank) -> Callable[[int], Address]:
        peers, packed = self._looked_up[rank.rank]
        at = {peer: index * ADDRESS_BYTES for index, peer in enumerate(peers)}
        return lambda peer: unpack_address(packed[at[peer] : at[peer] + ADDRESS_BYTES])

    def _prepare(self, rank: int, peer: int, channel: Channel, gather: Gather) -> Channel:
        """Return a connection with the delay and the faults that are injected into it."""
        spec = self._setup.spec
        channel.bound = 0  # the next chunk is made when this one is in the network's hands
        delay_s = spec.intra_host_delay_s
        if (
            isinstance(channel, LateChannel)
            and delay_s is not None
            and peer in spec.host_map.beside(rank)
        ):
            channel.delay_s = delay_s
        # `--inject corrupt` flips bytes only in the plan's last AllGather.
        if gather is self._gathers[-1] and (corrupt := self._faults.corrupting_wrapper(rank, peer)):
            channel = corrupt(channel)
        return KillingChannel(channel) if self._setup.kill_at_first_block else channel
