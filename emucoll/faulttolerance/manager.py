"""The manager of a replica. Before each step it waits until all of the replica's ranks are ready,
asks the coordinator for a view, and sends each rank its part. The replica commits the step only if
all its ranks vote for it.

This module must not know which network it runs on.
"""

from collections.abc import Callable
from dataclasses import replace

from emucoll.errors import DeadlineExceeded, EmucollError, RemoteProtocolError
from emucoll.faulttolerance.attempt import Attempt
from emucoll.faulttolerance.clients import Clients
from emucoll.faulttolerance.leader import make_coordinator_client
from emucoll.faulttolerance.message_reader import MessageReader, close_on_timeout
from emucoll.faulttolerance.replica import Replica
from emucoll.faulttolerance.replica_ranks import ReplicaRanks
from emucoll.faulttolerance.views import Member, View, healing_sources
from emucoll.net.base import Channel, Clock, Network, within
from emucoll.trace import DroppedConnections
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address
from emucoll.wire.replicas import (
    FEW_BYTES,
    Asking,
    Issued,
    Joining,
    Placed,
    Plan,
    Ready,
    Skip,
    Table,
    Verdict,
    Vote,
    Where,
    pack,
)

RETRY_S = 0.1
"""Seconds after which a manager tries again to reach a coordinator that has gone."""


class QuorumTimeout(EmucollError):
    """A manager got no view in time. torchft's manager raises then, too, and by default does not
    ask again, so the replica's processes end.
    """


class Manager:
    """The manager of one replica. `run` ends after the job's last step."""

    def __init__(
        self,
        network: Network,
        clock: Clock,
        replica: Replica,
        on_attempt: Callable[[Attempt], None],
        on_ready: Callable[[int], object] = lambda step: None,
    ) -> None:
        """Listen for the replica's ranks and for other managers. `on_attempt` is called with the
        record of each attempt at a step. `on_ready` is called each time that all ranks are ready
        for the next step, with the number of steps that the replica has committed.
        """
        self._network = network
        self._clock = clock
        self._replica = replica
        self._on_attempt = on_attempt
        self._on_ready = on_ready
        self._listener = network.listen()
        self.address = self._listener.address
        """The address at which its ranks and other managers reach it."""
        self.dropped = DroppedConnections()
        """Why peers were turned away."""
        self._leader = make_coordinator_client(network, replica)
        self._ranks = ReplicaRanks(replica.ranks, clock.now, self._leader.disconnect)
        self._clients = Clients(clock, self._serve_client)
        self._tables: dict[tuple[int, int], Table] = {}
        """The addresses of the last view's other members' ranks, by replica and incarnation."""
        self.epoch = replica.epoch
        """The epoch of the last view."""
        self.is_first = False
        """True if the replica was the first member of the last view."""
        self._failures = 0
        """The number of steps in a row that the replica failed to commit."""

    # -- connections

    async def serve(self) -> None:
        """Serve the replica's ranks, and managers that ask for their addresses, until cancelled."""
        await self._clients.serve(self._listener)

    async def _serve_client(self, channel: Channel) -> None:
        """Serve one connection: a rank that joins, or another manager that asks where the ranks
        listen.
        """
        position: int | None = None
        try:
            reader = MessageReader(channel, FEW_BYTES)
            with close_on_timeout(self._replica.handshake_s, channel):
                first = await reader.receive(Joining, Where)
            if first.magic != self._replica.magic:
                raise RemoteProtocolError("the peer belongs to another job")
            if isinstance(first, Where):
                with close_on_timeout(self._replica.deadline_s, channel):
                    await channel.send(pack(self._ranks.address_table()))
                    await channel.flush()
                return
            self._ranks.join(first, channel)
            position = first.position
            while True:
                self._ranks.on_message(position, await reader.receive(Ready, Vote))
        except EmucollError as error:
            if position is None:
                self.dropped.append(str(error))
            else:
                self._ranks.mark_lost(position, error)

    # -- step by step

    async def run(self, steps: int) -> bytes:
        """Lead the replica through the job's `steps`, and return the digest of its last state.
        Raises ConnectionClosed when a rank is lost, and QuorumTimeout.
        """
        while True:
            readies, began_s = await self._ranks.receive_all(Ready)
            at = {ready.step for ready in readies}
            if len(at) > 1:
                raise RemoteProtocolError(f"its ranks are at different steps: {sorted(at)}")
            if readies[0].step >= steps:
                return _digest_of(readies)
            await self._attempt(readies, began_s)

    async def _attempt(self, readies: list[Ready], began_s: float) -> None:
        """Try one step, in the first view whose members all answer. The step is committed or
        not.
        """
        asked_s = self._clock.now()
        from_step, digest = readies[0].step, _digest_of(readies)
        self._on_ready(from_step)
        while True:
            issued = await self._next_view(from_step)
            viewed_s = self._clock.now()
            step = max(member.step for member in issued.members)
            placed_at = {_key_of(member): member.step for member in issued.members}
            attempt = Attempt(
                step=step,
                epoch=issued.epoch,
                members=tuple(map(_key_of, issued.members)),
                committed=False,
                began_s=began_s,
                asked_s=asked_s,
                viewed_s=viewed_s,
                voted_s=viewed_s,
                reconfigure_s=0.0,
                heal_s=0.0,
                reduce_s=0.0,
                contributors=0,
                from_step=from_step,
                digest=digest,
                heals=placed_at[self._replica.key] < step,
            )
            try:
                plans = await self._make_plans(issued)
                break
            except EmucollError as error:  # a member has died since the view was issued
                # Other replicas may already be connecting to this one's ranks, which must turn them
                # away.
                skip = pack(Skip(issued.epoch))
                self._ranks.send_all([skip] * self._replica.ranks, then=None)
                # Reporting a failure makes the coordinator give the next view a new epoch.
                self._failures += 1
                began_s = asked_s = self._clock.now()
                self._on_attempt(replace(attempt, voted_s=began_s, why=str(error)))
        self._ranks.send_all(map(pack, plans), then=Vote)
        votes, _ = await self._ranks.receive_all(Vote)
        of_this = attempt.step, attempt.epoch
        commit = all(vote.ok and (vote.step, vote.epoch) == of_this for vote in votes)
        self._ranks.send_all([pack(Verdict(commit))] * len(votes), then=Ready)
        self._failures = 0 if commit else self._failures + 1
        self._on_attempt(
            replace(
                attempt,
                committed=commit,
                voted_s=self._clock.now(),
                reconfigure_s=max(vote.reconfigure_s for vote in votes),
                heal_s=max(vote.heal_s for vote in votes),
                reduce_s=max(vote.reduce_s for vote in votes),
                contributors=sum(plans[0].contribute),
                why="" if commit else "not all ranks completed the step",
            )
        )

    # -- the coordinator

    async def _next_view(self, step: int) -> Issued:
        """Return the next view. Raises QuorumTimeout."""
        limit_s = self._replica.quorum_timeout_s
        if limit_s is None:
            return await self._ask_until_answered(step)
        try:
            return await within(limit_s, self._ask_until_answered(step))
        except TimeoutError:
            raise QuorumTimeout(f"there was no view within {limit_s:g} s") from None

    async def _ask_until_answered(self, step: int) -> Issued:
        """Ask for the next view, and ask again whenever the coordinator goes or falls silent."""
        while True:
            # Losing a rank also closes the coordinator's connection, which must not be retried.
            self._ranks.raise_if_lost()
            try:
                return await self._request_view(step)
            except EmucollError:
                self._leader.disconnect()
                await self._clock.sleep(RETRY_S)

    async def _request_view(self, step: int) -> Issued:
        """Ask the coordinator for the next view once. Raises an EmucollError if that fails."""
        address = pack_address(self.address)
        asking = Asking(step, self._replica.ranks, self._failures, self.epoch, address)
        issued = await self._leader.next_view(asking)
        if self._replica.key not in map(_key_of, issued.members):
            raise RemoteProtocolError(
                "the coordinator sent a view that does not include this replica"
            )
        self.epoch = issued.epoch
        self.is_first = _key_of(issued.members[0]) == self._replica.key
        return issued

    # -- what a view means for each rank

    async def _make_plans(self, issued: Issued) -> list[Plan]:
        """Return each rank's part in the view. Raises an EmucollError when a member does not report
        its ranks' addresses.
        """
        members = issued.members
        replicas = tuple(member.replica for member in members)
        step = max(member.step for member in members)
        keys = [_key_of(member) for member in members]
        me = keys.index(self._replica.key)
        contribute = self._contributors(issued, step)
        self._tables = {key: table for key, table in self._tables.items() if key in keys}
        # Fetch only the addresses that this replica connects to: those of the next member in the
        # ring, and of the members from which it takes state.
        rings = (await self._address_table(members[(me + 1) % len(members)])).ring
        sources = _state_sources(issued, step)
        states = {}
        for giver in {of[me] for of in sources if me in of}:
            states[giver] = (await self._address_table(members[giver])).state
        plans = []
        for position in range(self._replica.ranks):
            at = slice(ADDRESS_BYTES * position, ADDRESS_BYTES * (position + 1))
            of_position = sources[position % len(sources)]
            plans.append(
                Plan(
                    epoch=issued.epoch,
                    step=step,
                    index=me,
                    replicas=replicas,
                    contribute=contribute,
                    next=rings[at],
                    source=states[of_position[me]][at] if me in of_position else None,
                    receivers=sum(giver == me for giver in of_position.values()),
                )
            )
        return plans

    def _contributors(self, issued: Issued, step: int) -> tuple[bool, ...]:
        """Return for each member whether its gradients count. They do for members that have no step
        to catch up with, except for spare ones.
        """
        left = self._replica.contributors or len(issued.members)
        contribute = []
        for member in issued.members:
            contribute.append(member.step == step and left > 0)
            left -= contribute[-1]
        return tuple(contribute)

    async def _address_table(self, member: Placed) -> Table:
        """Return where another replica's ranks listen. That stays the same as long as the replica
        lives.
        """
        key = _key_of(member)
        if key == self._replica.key:
            return self._ranks.address_table()
        if key not in self._tables:
            try:
                table = await within(self._replica.deadline_s, self._fetch_address_table(member))
            except TimeoutError:
                raise DeadlineExceeded(f"replica {member.replica} does not answer") from None
            size = ADDRESS_BYTES * self._replica.ranks
            if not len(table.ring) == len(table.state) == size:
                raise RemoteProtocolError(
                    f"replica {member.replica} has a different number of ranks"
                )
            self._tables[key] = table
        return self._tables[key]

    async def _fetch_address_table(self, member: Placed) -> Table:
        """Ask another replica's manager where its ranks listen."""
        address = unpack_address(member.address)
        channel = await self._network.connect(address, self._replica.deadline_s)
        try:
            await channel.send(pack(Where(self._replica.magic)))
            return await MessageReader(channel).receive(Table)
        finally:
            channel.close()


def _key_of(member: Placed) -> tuple[int, int]:
    """Return the key of a member's replica: see Replica.key."""
    return member.replica, member.incarnation


def _state_sources(issued: Issued, step: int) -> list[dict[int, int]]:
    """Return which member takes state from which (see `healing_sources`), for each of the first
    positions. The assignment repeats after as many positions as there are members that can give
    state.
    """
    givers = sum(member.step == step for member in issued.members)
    if givers == len(issued.members):
        return [{}]
    members = tuple(
        Member(str(placed.replica), placed.step, placed.incarnation) for placed in issued.members
    )
    view = View(issued.epoch, members)
    # All ranks begin with the same state, so none has to be copied before the first step.
    return [healing_sources(view, position, at_first_step=False) for position in range(givers)]


def _digest_of(readies: list[Ready]) -> bytes:
    """Return the digest of a replica's state, made from the digests of all its ranks in their
    order.
    """
    digest = 0
    for ready in readies:
        digest = (digest * 31 + int.from_bytes(ready.digest, "little")) & ((1 << 64) - 1)
    return digest.to_bytes(8, "little")
