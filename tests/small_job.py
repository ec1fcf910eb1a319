"""A small fault-tolerant job inside a world, whose replicas die when and where a test says.

Coordinator, managers and ranks are the real ones. A replica is a process of its own: when it is
killed its connections are reset, and it can be started again.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from emucoll.faulttolerance.attempt import Attempt
from emucoll.faulttolerance.coordinator import Coordinator
from emucoll.faulttolerance.gradients import apply_gradients, digest, gradients, initial_state
from emucoll.faulttolerance.leader import run_heartbeats
from emucoll.faulttolerance.manager import Manager
from emucoll.faulttolerance.replica import Replica
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.trainer import Trainer, Training
from emucoll.faulttolerance.views import BEGINNING, Limits, Policy, strict
from emucoll.net.base import Address, Network
from emucoll.net.waits import DirectTask
from emucoll.rank import Rank
from emucoll.trace import Timed, Unmetered
from emucoll.wire.replicas import Issued
from tests.worlds import World

MAGIC = b"smalljob"


@dataclass(slots=True)
class Life:
    """One incarnation of a replica."""

    incarnation: int
    network: Network
    leading: asyncio.Task[bytes]
    tasks: list[asyncio.Future[None]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class StepAttempt:
    """An attempt, and whose it was."""

    replica: int
    incarnation: int
    attempt: Attempt


class SmallJob:
    """Some replicas of a few ranks."""

    def __init__(
        self,
        world: World,
        replicas: int = 3,
        ranks: int = 2,
        steps: int = 8,
        elements: int = 5,
        policy: Policy = strict,
        required: int = 1,
        heartbeat_timeout_s: float = 5.0,
        collective_s: float = 20.0,
    ) -> None:
        self.world = world
        self.replicas = replicas
        self.ranks = ranks
        self.training = Training(MAGIC, 1, steps, 0.005, elements, collective_s)
        self.tried: list[StepAttempt] = []
        self.views: list[Issued] = []
        self.wrong: list[tuple[int, int]] = []
        self.lives: dict[int, Life] = {}
        self.on_view: Callable[[Issued], None] = lambda issued: None
        self.on_phase: Callable[[int, int, str], None] = lambda replica, position, phase: None
        """Hears of each rank that is in another phase now."""
        limits = Limits(required, 10.0, heartbeat_timeout_s)
        views = QuorumState(policy, limits, BEGINNING)
        self.coordinator = Coordinator(world.clock, views, MAGIC, self._viewed)
        listener = world.network().listen()
        self.address: Address = listener.address
        self._serving = DirectTask(self.coordinator.serve(listener))

    def _viewed(self, at_s: float, issued: Issued) -> None:
        self.views.append(issued)
        self.on_view(issued)

    def launch(self, number: int, incarnation: int = 0) -> None:
        """Start a replica."""
        world, training = self.world, self.training
        network = world.network()
        replica = Replica(
            number, incarnation, self.ranks, MAGIC, self.address, training.collective_s
        )
        manager = Manager(network, world.clock, replica, partial(self._attempted, replica))
        life = Life(incarnation, network, asyncio.create_task(manager.run(training.steps)))
        self.lives[number] = life
        life.tasks.append(DirectTask(manager.serve()))
        life.tasks.append(DirectTask(run_heartbeats(network, world.clock, replica, 0.05)))
        trace = Unmetered(self.ranks, world.clock.now)

        def moved(rank: Timed) -> None:
            self.on_phase(number, rank.slot, trace.names[rank.phase])

        trace.moved = moved
        for position in range(self.ranks):
            rank = Rank(position, position, network, world.clock, trace, random.Random(1))
            trainer = Trainer(rank, training, lambda *where: self.wrong.append(where))
            life.tasks.append(DirectTask(trainer.run(manager.address)))

    def _attempted(self, replica: Replica, attempt: Attempt) -> None:
        self.tried.append(StepAttempt(replica.number, replica.incarnation, attempt))

    def kill(self, number: int) -> None:
        """End a replica's process."""
        life = self.lives[number]
        for task in (life.leading, *life.tasks):
            task.cancel()
        self.world.close(life.network)

    def restart(self, number: int) -> None:
        """End it, and start it again."""
        self.kill(number)
        self.launch(number, self.lives[number].incarnation + 1)

    async def finish(self) -> list[bytes]:
        """Wait for the replicas that were started last: the digests of their states."""
        try:
            while True:
                leading = [life.leading for life in self.lives.values()]
                await asyncio.wait(leading)
                if leading == [life.leading for life in self.lives.values()]:
                    return [task.result() for task in leading if not task.cancelled()]
        finally:
            await self.stop()

    async def stop(self) -> None:
        """End all processes; none may have failed by itself."""
        for number in self.lives:
            self.kill(number)
        self._serving.cancel()
        tasks = [self._serving, *(task for life in self.lives.values() for task in life.tasks)]
        for ended in await asyncio.gather(*tasks, return_exceptions=True):
            assert ended is None or isinstance(ended, asyncio.CancelledError), ended

    def expected(self) -> bytes:
        """The digest of a replica that has done each step once, with the gradients of those who
        were up to date in the view in which it was kept last.
        """
        states = [initial_state(self.training.elements) for _ in range(self.ranks)]
        for step in range(self.training.steps):
            epoch = max(
                tried.attempt.epoch
                for tried in self.tried
                if tried.attempt.committed and tried.attempt.step == step
            )
            issued = next(view for view in self.views if view.epoch == epoch)
            counted = self._contributors(issued, step)
            for position in range(self.ranks):
                every = gradients(1, counted, position, step, self.training.elements)
                total = every.sum(axis=0, dtype=np.uint64)
                states[position] = apply_gradients(states[position], total)
        whole = 0
        for state in states:
            whole = (whole * 31 + int.from_bytes(digest(state), "little")) % 2**64
        return whole.to_bytes(8, "little")

    def _contributors(self, issued: Issued, step: int) -> tuple[int, ...]:
        """A view holds for several steps, and who heals in its first one counts from the next."""
        first = max(member.step for member in issued.members)
        return tuple(
            member.replica for member in issued.members if step > first or member.step == first
        )


def steps_kept(tried: Sequence[StepAttempt], replica: int, incarnation: int) -> list[int]:
    """Which steps a replica has kept, in order."""
    return [
        each.attempt.step
        for each in tried
        if (each.replica, each.incarnation) == (replica, incarnation) and each.attempt.committed
    ]
