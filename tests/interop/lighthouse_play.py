"""Replicas that live, ask and die by a script, led by a real lighthouse; and what `QuorumState`
decides when it is told the same at the same times.

A lighthouse that hears two replicas within a few milliseconds may take either first, and what it
decides by time alone it decides at its next tick. So the rounds are played several times, each time
with everything a little earlier or later: the real result has to be one of theirs.
"""

import asyncio
import random
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import Limits, Member, View, torchft
from emucoll.net.base import Address, Network
from emucoll.net.grpc import GrpcClient
from emucoll.wire.torchft import (
    LIGHTHOUSE_HEARTBEAT,
    LIGHTHOUSE_QUORUM,
    Heartbeat,
    Quorum,
    QuorumMember,
)

BEAT_S = 0.1
NEVER_S = 60.0
SHIFT_S = 0.02
"""By how much a lighthouse may hear, or decide, later than it was told."""
VARIANTS = 40

Deed = Literal["lives", "asks", "trains", "rests", "gives up", "falls silent", "dies"]
"""Who falls silent still waits; who dies is gone, connection and all. Who trains asks again a step
after each answer, until it rests.
"""


class Move(NamedTuple):
    """What a replica does, and when."""

    at_s: float
    replica: str
    deed: Deed
    shrink_only: bool = False
    failures: int = 0


class Told(NamedTuple):
    """What a lighthouse was told: that a replica lives, asks (as this member), or gave up."""

    at_s: float
    replica: str
    what: Literal["heard", "asked", "gave up"]
    member: Member


class Issued(NamedTuple):
    """A view that somebody got."""

    epoch: int
    members: str
    answered: str
    """Those of them who waited for it. Ids are single letters."""

    def __str__(self) -> str:
        """As scripts expect it."""
        to = "" if self.answered == self.members else f" for {self.answered}"
        return f"{self.epoch} {self.members}{to}"


class Played(NamedTuple):
    """What came of a script."""

    told: list[Told]
    issued: tuple[Issued, ...]
    end_s: float


class _Replica:
    """One that does as it is told, over a connection of its own."""

    def __init__(self, job: _Job, name: str, client: GrpcClient) -> None:
        self._job = job
        self._name = name
        self._client = client
        self._beating = asyncio.ensure_future(self._beat())
        self._training: asyncio.Task[None] | None = None
        self._waiting: asyncio.Task[None] | None = None

    async def _beat(self) -> None:
        while True:
            self._job.tell(self._name, "heard")
            await self._client.call(LIGHTHOUSE_HEARTBEAT, Heartbeat(self._name), NEVER_S)
            await asyncio.sleep(BEAT_S)

    def ask(self, move: Move) -> None:
        """Unless it still waits."""
        if self._waiting is None or self._waiting.done():
            self._waiting = asyncio.ensure_future(self._ask(move))

    async def _ask(self, move: Move) -> None:
        self._job.tell(self._name, "asked", move)
        asked = QuorumMember(
            self._name, shrink_only=move.shrink_only, commit_failures=move.failures
        )
        view = await self._client.call(LIGHTHOUSE_QUORUM, asked, NEVER_S)
        self._job.views.setdefault(view, []).append(self._name)

    def train(self, move: Move, step_s: float) -> None:
        self._training = asyncio.ensure_future(self._train(move, step_s))

    async def _train(self, move: Move, step_s: float) -> None:
        while True:
            self.ask(move)
            assert self._waiting is not None
            await asyncio.wait({self._waiting})  # which goes on when this task is cancelled
            await asyncio.sleep(step_s)

    def rest(self) -> None:
        if self._training is not None:
            self._training.cancel()

    def give_up(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.cancel()
            self._job.tell(self._name, "gave up")

    def fall_silent(self) -> None:
        self._beating.cancel()

    def die(self) -> None:
        self.rest()
        self.fall_silent()
        self.give_up()
        self._client.close()


class _Job:
    """All replicas of one lighthouse."""

    def __init__(self) -> None:
        self._began_s = asyncio.get_running_loop().time()
        self.told: list[Told] = []
        self.views: dict[Quorum, list[str]] = {}
        """Each has the time at which it was made, so no two are equal."""

    def now_s(self) -> float:
        return asyncio.get_running_loop().time() - self._began_s

    async def until(self, at_s: float) -> None:
        await asyncio.sleep(max(0.0, at_s - self.now_s()))

    def tell(
        self, replica: str, what: Literal["heard", "asked", "gave up"], move: Move | None = None
    ) -> None:
        member = Member(replica, 0)
        if move is not None:
            member = Member(replica, 0, shrink_only=move.shrink_only, failures=move.failures)
        self.told.append(Told(self.now_s(), replica, what, member))

    def issued(self) -> tuple[Issued, ...]:
        return tuple(
            Issued(
                view.quorum_id,
                "".join(member.replica_id for member in view.participants),
                "".join(sorted(self.views[view])),
            )
            for view in sorted(self.views, key=lambda view: view.created)
        )


async def play(
    network: Network,
    lighthouse: Address,
    script: Sequence[Move],
    end_s: float,
    step_s: float = 0.06,
) -> Played:
    """Play a script on a real lighthouse that nobody has spoken with yet."""
    connected = [
        await GrpcClient.connect(network, lighthouse, NEVER_S)
        for move in script
        if move.deed == "lives"
    ]
    job = _Job()
    replicas: dict[str, _Replica] = {}
    for move in sorted(script, key=lambda move: move.at_s):
        await job.until(move.at_s)
        if move.deed == "lives":
            replicas[move.replica] = _Replica(job, move.replica, connected.pop())
            continue
        replica = replicas[move.replica]
        match move.deed:
            case "asks":
                replica.ask(move)
            case "trains":
                replica.train(move, step_s)
            case "rests":
                replica.rest()
            case "gives up":
                replica.give_up()
            case "falls silent":
                replica.fall_silent()
            case "dies":
                replica.die()
    await job.until(end_s)
    played = Played(list(job.told), job.issued(), job.now_s())
    for replica in replicas.values():
        replica.die()
    return played


def agrees(played: Played, limits: Limits, seed: int = 1) -> bool:
    """Whether `QuorumState` issues the same views when it is told the same, at most a little
    earlier or later.
    """
    draw = random.Random(seed)
    variant = played
    for _ in range(VARIANTS):
        if decide(variant, limits) == played.issued:
            return True
        shifted = sorted(_shifted(played.told, draw), key=lambda told: told.at_s)
        variant = played._replace(told=shifted)
    return False


def _shifted(told: Iterable[Told], draw: random.Random) -> Iterable[Told]:
    """Everything a little earlier or later; what one replica said stays in its order."""
    said_s: dict[str, float] = {}
    for each in told:
        at_s = each.at_s + draw.uniform(-SHIFT_S, SHIFT_S)
        at_s = said_s[each.replica] = max(at_s, said_s.get(each.replica, at_s))
        yield each._replace(at_s=at_s)


def decide(played: Played, limits: Limits) -> tuple[Issued, ...]:
    """What `QuorumState` issues by torchft's rules when it is told what a lighthouse was."""
    rounds = QuorumState(torchft, limits)
    waiting: set[str] = set()
    issued: list[Issued] = []

    def look(now_s: float) -> None:
        view = rounds.decide(now_s)
        if isinstance(view, View):
            members = [member.replica for member in view.members]
            answered = sorted(waiting & set(members))
            waiting.difference_update(answered)
            if answered:
                issued.append(Issued(view.epoch, "".join(members), "".join(answered)))

    def look_until(end_s: float) -> None:
        while (at_s := rounds.next_decision_s) is not None and at_s < end_s:
            look(at_s)

    for each in played.told:
        look_until(each.at_s)
        if each.what == "heard":
            rounds.on_heartbeat(each.replica, each.at_s)
        elif each.what == "asked":
            waiting.add(each.replica)
            rounds.on_request(each.member, each.at_s)
        else:
            waiting.discard(each.replica)
            rounds.cancel_request(each.replica)
        look(each.at_s)
    look_until(played.end_s)
    return tuple(issued)
