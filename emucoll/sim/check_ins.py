"""A vectorized simulation of ranks that check in with NCCL's roots and receive their successors'
addresses.

This gives the times of `emucoll.formation.nccl` and `emucoll.servers.root` over
`emucoll.sim.network`, to the last digit. Events are needed only until a connection enters a root's
accept queue. A root serves one connection at a time and never waits for a rank's CPU, so all that
follows from a check-in is known as soon as it has its place in that queue. This module is pure: it
computes times from costs and hosts.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.sim import check_in_events as kernel
from emucoll.sim.clients import Seconds
from emucoll.sim.cost import Costs
from emucoll.sim.event_heap import empty_heap
from emucoll.sim.kernels import Kernel, one_record, read_only
from emucoll.sim.rounds import latencies_between
from emucoll.wire.nccl import HELLO_BYTES, LENGTH_BYTES, CheckInLayout, root_ranks

Integers: TypeAlias = npt.NDArray[np.int64]
_CHECK_IN = Kernel(kernel.check_in, step_s=20e-6)
"""Its steps are the ranks."""


class Newcomers(NamedTuple):
    """The ranks that are to check in, with one value for each."""

    hosts: Integers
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

    sent: npt.NDArray[Any]
    """A record with the fields of `Sent`."""
    read_s: Seconds
    awaited: Integers
    """The last part that the receiver has had to wait for, or 0."""
    previous: Integers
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
    visitors: Integers
    """The rank of each visit."""
    roots: Integers
    """The root of each visit."""
    latency_s: Seconds
    """The latency between the two."""
    log: Log


def check_in_all(
    ranks: Newcomers,
    order: Sequence[int] | Integers,
    root_hosts: Sequence[int],
    layout: CheckInLayout,
    costs: Costs,
    backlog: int,
    needs_log: bool = False,
) -> CheckIns | None:
    """Return when each rank has checked in, and when it has read its successor's address.

    Ranks that start at the same time do so in this `order`. Writes, reads and accepts must cost
    something, and each message must fit into half the window. Returns None where this simulation
    would not be exact: when a rank gives up connecting, and when a SYN meets a full queue at the
    very moment at which the root takes a connection from it. The log cannot represent dropped
    SYNs, so with `needs_log` a dropped SYN also makes the result None.
    """
    n, nroots = len(ranks.hosts), len(root_hosts)
    firsts = np.array([*(root_ranks(n, nroots, iroot).start for iroot in range(nroots)), n])
    visits = _make_visits(ranks.hosts, firsts, np.array(root_hosts), costs)
    settings = one_record(
        kernel.SETTINGS,
        backlog=min(backlog, costs.somaxconn),
        collects=layout.collects,
        allows_drops=not needs_log,
        connect_s=costs.connect_s,
        accept_s=costs.accept_s,
        send_s=costs.send_s,
        recv_s=costs.recv_s,
        hello_s=costs.byte_s * HELLO_BYTES,
        check_in_s=costs.byte_s * (LENGTH_BYTES + layout.size),
        answer_s=costs.byte_s * (LENGTH_BYTES + layout.connect_info_bytes),
    )
    processes, rank_records = np.zeros(n + nroots, kernel.PROCESS), np.zeros(n, kernel.RANK)
    # The costs of a rank's two listeners are added one at a time, so that the sum is rounded as in
    # `emucoll.sim.network`.
    processes["cpu_free_s"][:n] = ranks.starts_s + costs.listen_s + costs.listen_s
    processes["cpu_free_s"][n:] = processes["busy_s"][n:] = costs.listen_s
    rank_records["start_s"], rank_records["stagger_s"] = ranks.starts_s, ranks.staggers_s
    messages = np.zeros(len(visits) + n, kernel.MESSAGE)
    is_exact = _CHECK_IN.run(
        settings,
        empty_heap(len(visits)),
        processes,
        rank_records,
        _make_roots(firsts),
        visits,
        messages,
        np.zeros(n + nroots),
        read_only(np.asarray(order, dtype=np.int64)),
        read_only(np.array(costs.syn_retries_s, dtype=np.float64)),
        steps=n,
    )
    if not is_exact:
        return None
    return CheckIns(
        checked_in_s=rank_records["checked_in_s"],
        answered_s=messages["read_s"][len(visits) :],
        ranks=ranks,
        listen_s=costs.listen_s,
        visitors=visits["rank"],
        roots=visits["root"],
        latency_s=visits["latency_s"],
        log=Log(
            sent=messages[list(Sent._fields)],
            read_s=messages["read_s"],
            awaited=messages["awaited"],
            previous=messages["previous"],
            busy_s=processes["busy_s"],
        ),
    )


def _make_visits(
    hosts: Integers, firsts: Integers, root_hosts: Integers, costs: Costs
) -> npt.NDArray[Any]:
    """Return the visits of ranks on `hosts`. `firsts` has each root's first rank, and then n.

    Visit r is that of rank r to its own root. With several roots, the first rank of each then
    checks in with the root before: visit n + i is the one that root i gets in this way.
    """
    n, nroots = len(hosts), len(root_hosts)
    visitors, roots = np.arange(n), np.repeat(np.arange(nroots), np.diff(firsts))
    if nroots > 1:
        visitors, roots = np.append(visitors, firsts[1:] % n), np.append(roots, np.arange(nroots))
    visits = np.zeros(len(visitors), kernel.VISIT)
    visits["rank"], visits["root"] = visitors, roots
    latency_s = latencies_between(hosts[visitors], root_hosts[roots], costs)
    visits["latency_s"] = visits["handshake_s"] = latency_s
    if costs.handshake_latency_s is not None:
        visits["handshake_s"] = costs.handshake_latency_s
    return visits


def _make_roots(firsts: Integers) -> npt.NDArray[Any]:
    """Return idle roots. `firsts` has each root's first rank, and then n."""
    numbers = np.arange(len(firsts) - 1)
    roots = np.zeros(len(numbers), kernel.ROOT)
    roots["process"], roots["last_message"] = firsts[-1] + numbers, -1
    roots["first_rank"], roots["end_rank"] = firsts[:-1], firsts[1:]
    # Each accept queue has room for the root's own ranks and for the next root's first rank.
    roots["head"] = roots["tail"] = firsts[:-1] + numbers
    return roots
