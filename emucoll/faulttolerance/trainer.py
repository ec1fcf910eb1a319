"""A rank of a replica as it trains: it computes gradients, reduces them with the ranks of its
position in the other replicas, checks the sum, and commits the step if its whole replica does.

An attempt that fails changes nothing, even if the rank had already taken another rank's state:
either all ranks of a replica go on from the same step with the same state, or none does. This
module must not know which network it runs on.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from emucoll.errors import EmucollError, RemoteProtocolError
from emucoll.faulttolerance.checkpoint import Checkpoint
from emucoll.faulttolerance.gradients import (
    Numbers,
    apply_gradients,
    digest,
    gradients,
    initial_state,
)
from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.peers import Peers
from emucoll.net.base import Address
from emucoll.rank import Rank
from emucoll.wire.replicas import Plan, Ready, Skip, Verdict, Vote, pack


@dataclass(frozen=True, slots=True)
class Training:
    """The parameters of the training, the same for all ranks of a job."""

    magic: bytes
    seed: int
    steps: int
    """The number of steps of the job."""
    step_s: float
    """Seconds that a rank computes in each step."""
    elements: int
    """The number of elements of a rank's gradients, and of its state."""
    collective_s: float
    """Seconds after which a wait for a rank of another replica fails."""
    handshake_s: float = 10.0
    """Seconds that a new peer has to send its hello."""
    heal_s: float = 0.0
    """Seconds that it takes to hand over a state of real size, in addition to the few numbers
    here.
    """


class WrongSum(EmucollError):
    """Raised when a reduced gradient is not the sum of those that went in."""


class Trainer:
    """One rank, from its start to the job's last step."""

    __slots__ = ("_on_wrong", "_peers", "_rank", "state", "_step", "_training")

    def __init__(
        self,
        rank: Rank,
        training: Training,
        on_wrong: Callable[[int, int], None],
        checkpoint: Checkpoint | None = None,
    ) -> None:
        """Prepare one rank, whose `rank.rank` is its position in its replica. `on_wrong` is called
        with the position and the step of a wrong sum. The rank starts with the state of its
        position in `checkpoint`, if there is one.
        """
        self._rank = rank
        self._training = training
        self._on_wrong = on_wrong
        self._peers = Peers(rank, training.magic, training.collective_s, training.handshake_s)
        self.state = initial_state(training.elements)
        self._step = 0
        if checkpoint is not None:
            self.state, self._step = checkpoint.states[rank.rank], checkpoint.step

    async def run(self, manager: Address) -> None:
        """Train, led by the replica's manager at this address. After the last step the rank's
        connections stay open for peers that are not finished; they are closed with its network.
        """
        leader = await self._rank.network.connect(manager, self._training.collective_s)
        try:
            await leader.send(pack(self._peers.join_message()))
            await self._train(MessageReader(leader))
        except BaseException:
            leader.close()  # this is how the manager detects a lost rank
            raise

    async def _train(self, leader: MessageReader) -> None:
        """Run the steps as directed by the manager `leader`, until all are done."""
        rank, training = self._rank, self._training
        while True:
            # Ready is sent before the computation, so that the manager gets the view meanwhile.
            # After the last step, it carries the digest of the final state.
            await leader.channel.send(pack(Ready(self._step, digest(self.state))))
            if self._step == training.steps:
                return
            with rank.span("compute"):
                await rank.clock.sleep(training.step_s)
            with rank.span("view", peer="manager"):
                while isinstance(plan := await leader.receive(Plan, Skip), Skip):
                    self._peers.skip(plan.epoch)
            vote, new_state = await self._attempt(plan)
            await leader.channel.send(pack(vote))
            with rank.span("vote", peer="manager"):
                verdict = await leader.receive(Verdict)
            if verdict.commit:
                if new_state is None:
                    raise RemoteProtocolError(
                        "the manager committed a step that this rank had not done"
                    )
                self.state, self._step = new_state, plan.step + 1

    async def _attempt(self, plan: Plan) -> tuple[Vote, Numbers | None]:
        """Try a step. Return the vote on it, and the state after it, or None if the step failed."""
        now = self._rank.clock.now
        times, new_state = [now()], None
        try:
            await self._peers.enter(plan)
            times.append(now())
            state = await self._state_before(plan)
            times.append(now())
            new_state = apply_gradients(state, await self._reduce(plan))
        except EmucollError:
            self._peers.leave()
        # After a failure, the stages that were not reached get a duration of zero.
        times += [now()] * (4 - len(times))
        took = [after - before for before, after in pairwise(times)]
        return Vote(plan.step, plan.epoch, new_state is not None, *took), new_state

    async def _state_before(self, plan: Plan) -> Numbers:
        """Return the state with which the step begins: the rank's own, or a peer's if this rank is
        behind.
        """
        if plan.source is not None:
            received = await self._peers.fetch_state(plan.source, self.state.nbytes)
            if self._training.heal_s:
                await self._rank.clock.sleep(self._training.heal_s)
            return np.frombuffer(received, dtype=np.uint64)
        if plan.step != self._step:
            raise RemoteProtocolError(f"step {plan.step} was requested after {self._step} steps")
        if plan.receivers:
            await self._peers.send_state(self.state.tobytes(), plan.receivers)
        return self.state

    async def _reduce(self, plan: Plan) -> Numbers:
        """Return the sum of the step's gradients. Raises WrongSum if it is not what they add up
        to.
        """
        own, expected = self._gradients(plan)
        with self._rank.span("reduce"):
            total = await self._peers.reduce(own, plan.index)
        if total.tobytes() != expected.tobytes():
            self._on_wrong(self._rank.rank, plan.step)
            raise WrongSum(f"the sum of the gradients in step {plan.step} is wrong")
        return total

    def _gradients(self, plan: Plan) -> tuple[Numbers, Numbers]:
        """Return the rank's own gradients and the expected sum, to which only replicas that are up
        to date contribute. The other replicas' gradients are not kept, to save memory: all ranks
        reduce at once.
        """
        training, position = self._training, self._rank.rank
        every = gradients(training.seed, plan.replicas, position, plan.step, training.elements)
        if not all(plan.contribute):
            every[[not counts for counts in plan.contribute]] = 0
        # Without the copy, the row would keep the whole array alive.
        return every[plan.index].copy(), np.add.reduce(every, axis=0)
