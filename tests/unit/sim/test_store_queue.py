"""The store's queue, against times and counts that are worked out by hand."""

import asyncio
from collections.abc import Sequence

import numpy as np
import pytest

from emucoll.plans.new_group import POLL_S, Calls
from emucoll.sim.cost import Costs
from emucoll.sim.store_programs import Client
from emucoll.sim.store_queue import Stage, Teams, serve

PAIRS = np.array([[0, 1], [3, 2]])


def test_requests_are_served_by_arrival_and_ties_by_client() -> None:
    starts_s = np.random.default_rng(0).integers(0, 20, 200) / 32
    stage = Stage([Teams.of_equals(np.arange(200), lambda client: client.wait((b"key",)))])
    first = Stage([Teams.of_equals(np.array([200]), lambda client: client.set(b"key", b""))])
    both = Stage([*stage.teams, *first.teams], shares_keys=True)
    ends_s = serve([both], [*(1 + starts_s), 0.0], Costs(store_read_s=1.0)).ends_s
    # The store is busy from the first request on, and reads one in each second.
    in_order = sorted(range(200), key=lambda client: starts_s[client])
    assert [ends_s[client] for client in in_order] == [2.0 + turn for turn in range(200)]


@pytest.mark.parametrize(("shares_keys", "ends_s"), [(False, [1, 1, 5, 5]), (True, [1, 1, 1, 5])])
def test_each_team_has_its_own_keys(shares_keys: bool, ends_s: list[float]) -> None:
    async def program(client: Client, position: int) -> None:
        await (client.wait((b"id",)) if position else client.set(b"id", b""))

    stage = Stage([Teams(PAIRS, program)], shares_keys=shares_keys)
    assert serve([stage], [1.0, 0.0, 0.0, 5.0], Costs()).ends_s == ends_s


@pytest.mark.parametrize(
    ("barrier", "requests", "end"), [("on", 3 * 2 + 1, 2.5), ("polling", 7, 3)]
)
def test_barriers_depend_on_the_answers(barrier: str, requests: int, end: float) -> None:
    """The first client polls four times, and only the last one to come sets the key."""
    calls = Calls(range(1, 2), 2, "all", barrier, call_s=0.0)
    teams = Teams.of_equals(np.arange(2), lambda client: calls.make(client, client, None))
    served = serve([Stage([teams], "tp")], [0.0, 2.5 * POLL_S], Costs())
    assert served.requests == {"tp": requests}
    assert served.ends_s == pytest.approx([end * POLL_S, 2.5 * POLL_S])
    assert served.seconds == pytest.approx({("tp", "store_barrier"): end * POLL_S})


def test_computed_sleeps_come_from_the_first_team_that_meets() -> None:
    asked = []

    def compute(arrivals_s: Sequence[float]) -> list[float]:
        asked.append(arrivals_s)
        return [100.0, 200.0]

    async def program(client: Client, _position: int) -> None:
        await client.sleep_repeatedly(1.0, times=1, times_number=2)
        await client.meet("ring", 2, takes_s=0.5)
        await client.sleep_computed(compute, 2)

    teams = Teams(PAIRS, program, roles=np.zeros(2, int), numbers=np.array([4, 1]))
    served = serve([Stage([teams])], [0.0, 0.0, 1.0, 2.0, 7.0], Costs())
    assert asked == [[5.0, 4.0]]
    assert served.ends_s == [109.5, 209.5, 205.5, 105.5, 7.0]


def test_a_wait_for_a_key_that_nobody_sets_is_an_error() -> None:
    teams = Teams.of_equals(np.arange(2), lambda client: client.wait((b"key",)))
    with pytest.raises(AssertionError, match="what nobody does"):
        serve([Stage([teams])], [0.0, 0.0], Costs())


def test_a_program_may_await_only_its_client() -> None:
    teams = Teams.of_equals(np.arange(1), lambda _client: asyncio.sleep(0))
    with pytest.raises(TypeError, match="nothing but its client"):
        serve([Stage([teams])], [0.0], Costs())
