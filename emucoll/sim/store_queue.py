"""A TCPStore as a queue: its one thread serves requests in the order of their arrival.

A request is one event, where `emucoll.sim.network` has four. Only the sizes of values are kept.
Unlike in that module, a reply is written right after its request was read, and no accept queue
overflows.

Clients pass through stages, and belong to one team in each. What they do there is recorded once for
each role (`emucoll.sim.store_programs`), and a kernel steps all of them through these
programs (`emucoll.sim.store_events`). This module is pure.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.sim import store_events as kernel
from emucoll.sim.cost import Costs
from emucoll.sim.event_heap import empty_heap
from emucoll.sim.kernels import Kernel, one_record, read_only
from emucoll.sim.store_programs import Client, Program, Recording, Slots, store_read_s

Integers: TypeAlias = npt.NDArray[np.int64]
_NO_NUMBER = -1
_ADVANCE = Kernel(kernel.advance, step_s=20e-6)
"""Its steps are the stages of all clients."""


class Teams(NamedTuple):
    """Teams of clients that all do the same, each with keys and meetings of its own."""

    members: Integers
    """The clients, by team and position."""
    program: Callable[[Client, int], Program]
    """What the member at a position does."""
    roles: Integers | None = None
    """For each position, the position whose program it runs; None: its own."""
    numbers: Integers | None = None
    """The teams' numbers, which differ within a stage. Only some sleeps of `Client` need them."""

    @classmethod
    def of_equals(cls, clients: Integers, program: Callable[[Client], Program]) -> Teams:
        """Return one team, in which all run the same program."""
        return cls(clients[None, :], lambda client, _: program(client), np.zeros_like(clients))


class Stage(NamedTuple):
    """What clients do next, each as soon as it is ready. Those in no team skip the stage."""

    teams: Sequence[Teams]
    account: str = ""
    """The name under which spans and requests are counted."""
    shares_keys: bool = False
    """Whether keys and meetings of the same name are the same in all teams."""


class Served(NamedTuple):
    """The result of a simulation."""

    ends_s: list[float]
    """When each client has finished."""
    seconds: defaultdict[tuple[str, str], float]
    """The time of all clients' spans, by account and name."""
    requests: defaultdict[str, int]
    """By account."""


def serve(
    stages: Sequence[Stage], starts_s: Sequence[float], costs: Costs, scan_s: float = 0.0
) -> Served:
    """Simulate the clients of one store, which begin at `starts_s`. `scan_s` is the time that each
    open connection adds to accepting a new one.
    """
    count, recording = len(starts_s), Recording(costs)
    parts = np.zeros((count, len(stages)), kernel.PART)
    slot_count, link_count = _record(stages, recording, parts)
    codes = {name: code for code, name in enumerate(kernel.CODES)}
    rows = [(codes[code], *fields) for code, *fields in recording.operations]
    operations = np.array(rows, kernel.OPERATION)

    prices = ("send_s", "recv_s", "byte_s", "latency_s", "accept_s")
    store = one_record(
        kernel.STORE,
        links=1 + count,
        running=kernel.NOBODY,
        read_s=store_read_s(costs),
        scan_s=scan_s,
        **{name: getattr(costs, name) for name in prices},
    )
    clients = np.zeros(count, kernel.CLIENT)
    clients["now_s"], clients["stage"] = starts_s, -1
    awaited_keys = np.array(recording.awaited_keys, np.int64)
    slots, links = np.zeros(slot_count, kernel.SLOT), np.zeros(1 + count + link_count, kernel.LINK)
    tallies = np.zeros(max(len(recording.tallies), 1), kernel.TALLY)
    computed_s = np.full(recording.computed_count, np.nan)

    functions = {first: compute for compute, first in recording.computed.items()}
    programs = map(read_only, (parts, operations, awaited_keys))
    state = store, empty_heap(count), clients, *programs, slots, links, tallies, computed_s
    advance = _ADVANCE.bind(*state, steps=parts.size)
    while (index := advance(0)) != kernel.NOBODY:
        # Compiled code cannot call a Python function, so it has returned for a computed sleep.
        first = int(operations[clients[index]["operation"]]["argument"])
        members = _team_of(index, parts[:, clients[index]["stage"]])
        seconds = functions.pop(first)(clients["arrived_s"][members].tolist())
        computed_s[first : first + len(members)] = seconds
    assert (clients["stage"] == len(stages)).all(), "clients wait for what nobody does"

    served = Served(clients["now_s"].tolist(), defaultdict(float), defaultdict(int))
    for (account, span), tally in zip(recording.tallies, tallies, strict=False):
        if span is None:
            served.requests[account] = int(tally["requests"])
        else:
            served.seconds[account, span] = float(tally["seconds"])
    return served


def _record(stages: Sequence[Stage], recording: Recording, parts: Any) -> tuple[int, int]:
    """Record the program of each role, and fill in `parts`, by client and stage. Return the number
    of slots, and that of the keys in all waits.
    """
    slot_count, key_count = 1, 0  # slot 0 is the meeting of all clients
    parts["number"] = _NO_NUMBER
    for stage, column in zip(stages, parts.T, strict=True):
        shared = Slots()
        for teams in stage.teams:
            slots = shared if stage.shares_keys else Slots()
            count, size = teams.members.shape
            positions = np.arange(size)
            roles = positions if teams.roles is None else teams.roles
            programs = np.zeros(size, np.int64)
            for role in np.unique(roles).tolist():
                client = Client(recording, slots, stage.account)
                programs[role] = client.record(teams.program(client, role))
            column["program"][teams.members] = programs[roles]
            column["position"][teams.members] = positions
            if teams.numbers is not None:
                column["number"][teams.members] = teams.numbers[:, None]
            # Programs number their slots from 0. Each team gets its own copy of these slots at an
            # offset, so that one recording serves all teams.
            copies = 0 if stage.shares_keys else count
            offsets = np.arange(count)[:, None] * len(slots.numbers) if copies else 0
            column["first_slot"][teams.members] = slot_count + offsets
            slot_count += copies * len(slots.numbers)
            key_count += copies * sum(map(len, slots.waits.values()))
        slot_count += len(shared.numbers)
        key_count += sum(map(len, shared.waits.values()))
    return slot_count + 1, key_count  # a team without slots points at the one after the last


def _team_of(client: int, parts: Any) -> Integers:
    """Return the members of a client's team, in the order of their positions."""
    assert parts["number"][client] != _NO_NUMBER, "a team with computed sleeps needs a number"
    members = np.flatnonzero(parts["number"] == parts["number"][client])
    order: Integers = np.argsort(parts["position"][members])
    return members[order]
