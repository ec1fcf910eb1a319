"""A vectorized simulation of ranks that check in with NCCL's roots and receive their successors'
addresses.

This gives the times of `emucoll.formation.nccl` and `emucoll.servers.root` over
`emucoll.sim.network`, to the last digit. Events are needed only until a connection enters a root's
accept queue. A root serves one connection at a time and never waits for a rank's CPU, so all that
follows from a check-in is known as soon as it has its place in that queue. This module is pure: it
computes times from costs and hosts.
"""

import heapq
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.sim.clients import Seconds
from emucoll.sim.cost import Costs
from emucoll.sim.rounds import latencies_between
from emucoll.wire.nccl import HELLO_BYTES, LENGTH_BYTES, CheckInLayout, root_ranks

MIN_COMPILED_RANKS = 1024
"""The fewest ranks for which the simulation is compiled. With fewer, the interpreter finishes
sooner than numba can be imported.
"""
_START, _CONNECT, _SYN, _SYN_ACK, _ESTABLISHED = range(5)
"""The events of a visit, which is a rank's connection to a root for one check-in."""
CONNECTION, HELLO, FRAME = range(1, 4)
"""The parts of a message, in the order of their arrival."""


class Newcomers(NamedTuple):
    """The ranks that are to check in, with one value for each."""

    hosts: npt.NDArray[np.int64]
    starts_s: Seconds
    """When it opens its two listeners."""
    staggers_s: Seconds
    """How long it waits after that."""


class Sent(NamedTuple):
    """The times of one message at its sender, and on its way."""

    asked: float
    """When the sender has asked for the connection."""
    connected: float
    established: float
    """When the listener's machine has the connection."""
    hello_written: float
    hello_leaves: float
    hello_arrives: float
    frame_written: float
    frame_leaves: float
    frame_arrives: float


class Log(NamedTuple):
    """What has happened to each message: the check-in of each visit, then each rank's answer."""

    sent: Seconds
    """A row with the fields of `Sent`."""
    read_s: Seconds
    awaited: npt.NDArray[np.int64]
    """The last part that the receiver has had to wait for, or 0."""
    previous: npt.NDArray[np.int64]
    """The message that the root has read or sent before this one, or -1."""
    busy_s: Seconds
    """The CPU seconds of each process. This array is indexed by rank and then by root, not by
    message.
    """


class CheckIns(NamedTuple):
    """The result of `check_in_all`, with what `emucoll.sim.check_in_path` needs to explain it."""

    checked_in_s: Seconds
    """When each rank has checked in."""
    answered_s: Seconds
    """When it has read its successor's address."""
    ranks: Newcomers
    listen_s: float
    visitors: npt.NDArray[np.int64]
    """The rank of each visit."""
    roots: npt.NDArray[np.int64]
    """The root of each visit."""
    latency_s: Seconds
    """The latency between the two."""
    log: Log


class _Prices(NamedTuple):
    """What `_simulate` needs of `Costs`, and the seconds for which each message is on the wire."""

    listen_s: float
    connect_s: float
    accept_s: float
    send_s: float
    recv_s: float
    hello_s: float
    check_in_s: float
    answer_s: float


def check_in_all(
    ranks: Newcomers,
    order: Sequence[int],
    root_hosts: Sequence[int],
    layout: CheckInLayout,
    costs: Costs,
    backlog: int,
    keeps_log: bool = False,
) -> CheckIns | None:
    """Return when each rank has checked in, and when it has read its successor's address.

    Ranks that start at the same time do so in this `order`. Writes, reads and accepts must cost
    something, and each message must fit into half the window. Returns None where this simulation
    would not be exact: when a rank gives up connecting, and when a SYN meets a full queue at the
    very moment at which the root takes a connection from it. The log is empty unless `keeps_log`.
    The log cannot represent dropped SYNs, so with `keeps_log` a dropped SYN also makes the result
    None.
    """
    n, nroots = len(ranks.hosts), len(root_hosts)
    firsts = np.array([*(root_ranks(n, nroots, iroot).start for iroot in range(nroots)), n])
    # Visit r is that of rank r to its own root. With several roots, the first rank of each then
    # checks in with the root before: visit n + i is the one that root i gets in this way.
    visitors, roots = np.arange(n), np.repeat(np.arange(nroots), np.diff(firsts))
    if nroots > 1:
        visitors, roots = np.append(visitors, firsts[1:] % n), np.append(roots, np.arange(nroots))
    latency_s = latencies_between(ranks.hosts[visitors], np.array(root_hosts)[roots], costs)
    handshake_s = latency_s
    if costs.handshake_latency_s is not None:
        handshake_s = np.full(len(visitors), float(costs.handshake_latency_s))
    prices = _Prices(
        listen_s=float(costs.listen_s),
        connect_s=float(costs.connect_s),
        accept_s=float(costs.accept_s),
        send_s=float(costs.send_s),
        recv_s=float(costs.recv_s),
        hello_s=float(costs.byte_s * HELLO_BYTES),
        check_in_s=float(costs.byte_s * (LENGTH_BYTES + layout.size)),
        answer_s=float(costs.byte_s * (LENGTH_BYTES + layout.connect_info_bytes)),
    )
    checked_in_s, answered_s = np.zeros(n), np.zeros(n)
    nmessages, nprocesses = (len(visitors) + n, n + nroots) if keeps_log else (0, 0)
    log = Log(
        sent=np.zeros((nmessages, len(Sent._fields))),
        read_s=np.zeros(nmessages),
        awaited=np.zeros(nmessages, dtype=np.int64),
        previous=np.zeros(nmessages, dtype=np.int64),
        busy_s=np.zeros(nprocesses),
    )
    log.busy_s[n:] = costs.listen_s
    inputs: list[Any] = [np.array(order), ranks.starts_s, ranks.staggers_s, firsts, visitors, roots]
    inputs += [latency_s, handshake_s, np.array(costs.syn_retries_s, dtype=np.float64)]
    if n >= MIN_COMPILED_RANKS:
        simulate = _compiled_simulate()
    else:  # the interpreter is faster with lists than with arrays
        simulate, inputs = _simulate, [values.tolist() for values in inputs]
    is_exact = simulate(
        *inputs,
        prices,
        min(backlog, costs.somaxconn),
        layout.collects,
        checked_in_s,
        answered_s,
        log,
    )
    if not is_exact:
        return None
    return CheckIns(
        checked_in_s, answered_s, ranks, costs.listen_s, visitors, roots, latency_s, log
    )


def _simulate(
    order: Any,
    starts_s: Any,
    staggers_s: Any,
    firsts: Any,
    visitors: Any,
    roots: Any,
    latency_s: Any,
    handshake_s: Any,
    syn_retries_s: Any,
    prices: _Prices,
    backlog: int,
    collects: bool,
    checked_in_s: Any,
    answered_s: Any,
    log: Log,
) -> bool:
    """Fill `checked_in_s`, `answered_s` and `log`, and return whether they are exact. `firsts` has
    each root's first rank, and then n. `visitors`, `roots`, `latency_s` and `handshake_s` are
    indexed by visit.

    The steps are inner functions, so that the same code runs with numba and without it.
    """
    n, nroots, nvisits = len(order), len(firsts) - 1, len(visitors)
    sent, read_s, awaited, previous, busy_s = log
    keeps_log = len(sent) > 0
    # By process: rank r is process r, and root i is process n + i. The costs of a rank's two
    # listeners are added one at a time, so that the sum is rounded as in `emucoll.sim.network`.
    cpu_free_s = [starts_s[rank] + prices.listen_s + prices.listen_s for rank in range(n)]
    cpu_free_s.extend([prices.listen_s] * nroots)
    wire_free_s = [0.0] * (n + nroots)
    # By root. It has served all connections that are established so far at `ready_s`.
    ready_s, half_open, served = [0.0] * nroots, [0] * nroots, [0] * nroots
    last_message = [-1] * nroots
    # When each queued connection is accepted. The queues of all roots share one list, in which each
    # has room for its own ranks and for the next root's first rank.
    queued_until_s = [0.0] * (n + nroots)
    heads = [firsts[root] + root for root in range(nroots)]
    tails = heads.copy()
    # By visit.
    began_s, dropped_syns, is_served = [0.0] * nvisits, [0] * nvisits, [False] * nvisits
    # By message: when its connection, its hello and its only frame reach the listener.
    arrivals = [(0.0, 0.0, 0.0)] * (nvisits + n)
    # Events at the same time happen in the order in which they were scheduled.
    events = [(starts_s[order[place]], place, _START, order[place]) for place in range(n)]
    heapq.heapify(events)
    scheduled = [n]

    def schedule(when: float, what: int, visit: int) -> None:
        scheduled[0] += 1
        heapq.heappush(events, (when, scheduled[0], what, visit))

    def spend(process: int, now: float, seconds: float) -> float:
        """Keep the CPU busy as soon as it is free, and return when that is done."""
        if keeps_log:
            busy_s[process] += seconds
        cpu_free_s[process] = max(cpu_free_s[process], now) + seconds
        return cpu_free_s[process]  # type: ignore[no-any-return]

    def send(process: int, now: float, wire_s: float) -> float:
        """Write to a connection, and return when the last byte leaves the machine."""
        written = spend(process, now, prices.send_s)
        wire_free_s[process] = max(wire_free_s[process], written) + wire_s
        return wire_free_s[process]

    def deliver(process: int, now: float, visit: int, message: int, frame_s: float) -> None:
        """Write a hello and a frame to a connection that this process obtained at `now`."""
        asked, established = cpu_free_s[process], now + handshake_s[visit]
        hello_leaves = send(process, now, prices.hello_s)
        hello = (cpu_free_s[process], hello_leaves, hello_leaves + latency_s[visit])
        frame_leaves = send(process, now, frame_s)
        frame = (cpu_free_s[process], frame_leaves, frame_leaves + latency_s[visit])
        arrivals[message] = (established, hello[2], frame[2])
        if keeps_log:
            for field, time in enumerate((asked, now, established) + hello + frame):  # noqa: RUF005
                sent[message, field] = time

    def receive(process: int, since: float, message: int) -> float:
        """Accept a connection that the process has awaited from the time `since`, and return when
        its whole message has been read.
        """
        established, hello_arrives, frame_arrives = arrivals[message]
        ready = max(since, cpu_free_s[process])
        accepted = spend(process, max(since, established), prices.accept_s)
        has_hello = spend(process, hello_arrives, prices.recv_s)
        # A frame takes two reads: one for its length and one for its content.
        has_length = spend(process, frame_arrives, prices.recv_s)
        has_frame = spend(process, has_length, prices.recv_s)
        if keeps_log:
            read_s[message] = has_frame
            if frame_arrives > has_hello:
                awaited[message] = FRAME
            elif hello_arrives > accepted:
                awaited[message] = HELLO
            elif established > ready:
                awaited[message] = CONNECTION
        return has_frame

    def turn_to(root: int, message: int) -> None:
        if keeps_log:
            previous[message] = last_message[root]
            last_message[root] = message

    def answer(rank: int) -> None:
        """Let a rank's root connect to it and send it its successor's address."""
        root = roots[rank]
        turn_to(root, nvisits + rank)
        began = spend(n + root, ready_s[root], prices.connect_s)
        ready_s[root] = began + handshake_s[rank] + handshake_s[rank]
        deliver(n + root, ready_s[root], rank, nvisits + rank, prices.answer_s)

    while len(events):
        now, _, what, visit = heapq.heappop(events)
        rank, root = visitors[visit], roots[visit]
        if what == _START and staggers_s[rank] > 0:
            schedule(now + staggers_s[rank], _CONNECT, visit)
        elif what in (_START, _CONNECT):
            began_s[visit] = spend(rank, now, prices.connect_s)
            schedule(began_s[visit] + handshake_s[visit], _SYN, visit)
        elif what == _SYN:
            while heads[root] < tails[root] and queued_until_s[heads[root]] < now:
                heads[root] += 1
            next_taken = queued_until_s[heads[root]] if heads[root] < tails[root] else math.inf
            # The comparison is `<=` because Linux queues one connection more than the backlog.
            if half_open[root] + tails[root] - heads[root] <= backlog:
                half_open[root] += 1
                schedule(now + handshake_s[visit], _SYN_ACK, visit)
            elif keeps_log or dropped_syns[visit] == len(syn_retries_s) or next_taken == now:
                return False
            else:
                again = began_s[visit] + syn_retries_s[dropped_syns[visit]]
                dropped_syns[visit] += 1
                schedule(again + handshake_s[visit], _SYN, visit)
        elif what == _SYN_ACK:  # the rank checks in, and waits for the acknowledgement
            deliver(rank, now, visit, visit, prices.check_in_s)
            schedule(arrivals[visit][0], _ESTABLISHED, visit)
            acknowledged = arrivals[visit][2] + latency_s[visit]
            checked_in_s[rank] = acknowledged
            if nroots > 1 and visit == firsts[root]:
                schedule(acknowledged, _CONNECT, n + (root - 1) % nroots)
        else:  # queue the connection, and work out all that the root will do about it
            half_open[root] -= 1
            # An idle root accepts at once, so the connection takes no place in the queue.
            if ready_s[root] >= now:
                queued_until_s[tails[root]] = ready_s[root]
                tails[root] += 1
            turn_to(root, visit)
            ready_s[root] = receive(n + root, ready_s[root], visit)
            is_served[visit] = True
            served[root] += 1
            # The answers are those of `emucoll.servers.root_state`, in the same order.
            if collects:
                for waiting in range(n if served[root] == n else 0):
                    answer(waiting)
                continue
            predecessor = (rank - 1) % n
            if roots[predecessor] == root and is_served[predecessor]:
                answer(predecessor)
            is_last_of_root = nroots > 1 and visit + 1 == firsts[root + 1]
            if visit < n and is_served[n + root if is_last_of_root else (visit + 1) % n]:
                answer(rank)
    # No root waits for a rank to read its answer, so these reads need no events.
    for rank in range(n):
        answered_s[rank] = receive(rank, checked_in_s[rank], nvisits + rank)
    return True


@lru_cache(maxsize=1)
def _compiled_simulate() -> Callable[..., bool]:
    # numba takes 64 to 100 MiB, so it is imported only when it is needed.
    from emucoll.sim.kernels import cached_kernel

    return cached_kernel(_simulate)
