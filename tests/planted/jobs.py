"""Mistakes in what leads a fault-tolerant job, to be found by drawn faults:
`python -m tests.planted.jobs NAME ft run …` is `emucoll` with one of them.
"""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from emucoll.faulttolerance import manager, views
from emucoll.faulttolerance.attempt import Attempt
from emucoll.faulttolerance.manager import Manager
from emucoll.faulttolerance.peers import Peers
from emucoll.faulttolerance.trainer import Trainer
from emucoll.faulttolerance.views import Limits, Member, Situation, View
from emucoll.harness.resilience.ft.schema import StallParts
from emucoll.harness.resilience.ft.time_accounting import _StallAccounting
from emucoll.wire.replicas import Issued, Plan

Plant = Callable[[pytest.MonkeyPatch], None]


def _healers_contribute(patch: pytest.MonkeyPatch) -> None:
    """Their gradients count, though they have not done the steps before."""
    patch.setattr(Manager, "_contributors", lambda _, issued, step: (True,) * len(issued.members))


def _nobody_heals(patch: pytest.MonkeyPatch) -> None:
    """Who is behind goes on from its own state."""
    own = Trainer._state_before

    async def state_before(self: Trainer, plan: Plan) -> Any:
        await own(self, plan)
        return self.state

    patch.setattr(Trainer, "_state_before", state_before)


def _a_failed_step_is_kept(patch: pytest.MonkeyPatch) -> None:
    """One rank's vote is enough for all of a replica."""
    patch.setattr(manager, "all", any, raising=False)


def _a_state_is_kept_before_the_verdict(patch: pytest.MonkeyPatch) -> None:
    """Ranks that came through are ahead of those that did not."""
    own = Trainer._attempt

    async def attempt(self: Trainer, plan: Plan) -> Any:
        vote, new_state = await own(self, plan)
        if new_state is not None:
            self.state = new_state
        return vote, new_state

    patch.setattr(Trainer, "_attempt", attempt)


def _an_epoch_is_used_again(patch: pytest.MonkeyPatch) -> None:
    """Another view has the number of the last one."""

    def epoch(members: object, situation: Situation) -> int:
        return max(1, situation.last.epoch if situation.last is not None else 1)

    patch.setattr(views, "_strict_epoch", epoch)


def _an_old_state_is_given(patch: pytest.MonkeyPatch) -> None:
    """Who returns gets what its peer began with."""
    own = Peers.send_state

    async def send_state(self: Peers, state: bytes, receivers: int) -> None:
        await own(self, bytes(len(state)), receivers)

    patch.setattr(Peers, "send_state", send_state)


def _a_restart_is_overlooked(patch: pytest.MonkeyPatch) -> None:
    """Where all replicas are those of the last view, the epoch stays, whoever has restarted."""
    own = views._strict_epoch

    def epoch(members: tuple[Member, ...], situation: Situation) -> int:
        last = situation.last
        if last is not None and [m.replica for m in last.members] == [m.replica for m in members]:
            return last.epoch
        return own(members, situation)

    patch.setattr(views, "_strict_epoch", epoch)


def _policy(change: Callable[[View | str, Situation, Limits], View | str]) -> Plant:
    """`strict`, but for this."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        own = views.strict

        def decide(situation: Situation, limits: Limits) -> View | str:
            return change(own(situation, limits), situation, limits)

        patch.setitem(views.POLICIES, "strict", decide)

    return plant


def _who_asks(situation: Situation) -> View:
    epoch = situation.last.epoch if situation.last is not None else 0
    asking = sorted(situation.asks)
    return View(epoch + 1, tuple(situation.asks[replica].member for replica in asking))


def _nobody_is_waited_for(decided: View | str, situation: Situation, _: Limits) -> View | str:
    """Whoever asks first trains by itself."""
    return _who_asks(situation) if isinstance(decided, str) and situation.asks else decided


def _too_few_are_enough(decided: View | str, situation: Situation, limits: Limits) -> View | str:
    """A view may have fewer members than required."""
    return _who_asks(situation) if "required" in str(decided) else decided


def _a_healer_takes_it_from_anybody(patch: pytest.MonkeyPatch) -> None:
    """Also from who is behind itself."""

    def sources(issued: Issued, step: int) -> list[dict[int, int]]:
        behind = [index for index, member in enumerate(issued.members) if member.step < step]
        count = len(issued.members)
        return [{index: (index + 1) % count for index in behind}]

    patch.setattr(manager, "_state_sources", sources)


def _waiting_counts_as_work(patch: pytest.MonkeyPatch) -> None:
    """A replica that has just returned knows of no stall, and speaks for the whole job."""
    own = _StallAccounting.stall_before

    def stall_before(self: _StallAccounting, commit: Attempt, *more: Any) -> StallParts:
        return StallParts() if commit.heals else own(self, commit, *more)

    patch.setattr(_StallAccounting, "stall_before", stall_before)


PLANTS: dict[str, Plant] = {
    "healers-contribute": _healers_contribute,
    "nobody-heals": _nobody_heals,
    "a-failed-step-is-kept": _a_failed_step_is_kept,
    "kept-before-the-verdict": _a_state_is_kept_before_the_verdict,
    "an-epoch-again": _an_epoch_is_used_again,
    "an-old-state": _an_old_state_is_given,
    "nobody-is-waited-for": _policy(_nobody_is_waited_for),
    "too-few": _policy(_too_few_are_enough),
    "a-restart-is-overlooked": _a_restart_is_overlooked,
    "healed-by-anybody": _a_healer_takes_it_from_anybody,
    "waiting-counts-as-work": _waiting_counts_as_work,
}


def main() -> None:
    """`emucoll` with a mistake."""
    from emucoll.harness.cli.main import main as emucoll

    PLANTS[sys.argv.pop(1)](pytest.MonkeyPatch())
    emucoll()


if __name__ == "__main__":
    main()
