"""The compiled loops of `emucoll.sim.rounds`.

The loops over ranks are written such that they become vector instructions: they count from 0 over
slices, because an index that might be negative keeps numba from vectorizing. Costs are added one at
a time, in the order in which a rank incurs them, so that all loops round in the same way.

Importing this module takes 64 to 100 MiB, for numba.
"""

from typing import Any

import numba
import numpy as np

from emucoll.sim.kernels import cached_kernel

_RANKS_PER_BLOCK = 1024
"""The number of ranks to process together, so that their numbers stay in a core's first-level
cache.
"""
_ROUNDS_PER_BLOCK = 64
"""The rounds through which `play_backward` takes one block of ranks before it turns to the next."""


@numba.njit
def _write(cpu: Any, wire: Any, leaves: Any, send_s: float, busy_s: float) -> None:
    """Let each rank write one message. `leaves` gets the time at which its last byte leaves."""
    if busy_s > 0.0:
        for r in range(len(cpu)):
            cpu[r] = written = cpu[r] + send_s
            leaves[r] = wire[r] = max(wire[r], written) + busy_s
    else:
        for r in range(len(cpu)):
            leaves[r] = cpu[r] = cpu[r] + send_s


@numba.njit
def _read(cpu: Any, leaves: Any, latency_s: Any, noise_s: Any, recv_s: float) -> None:
    """Let each rank read the message that has left its sender at `leaves`. `noise_s` is empty if
    there is no noise.
    """
    if len(noise_s):
        for r in range(len(cpu)):
            cpu[r] = max(cpu[r], leaves[r] + (latency_s[r] + noise_s[r])) + recv_s
    else:
        for r in range(len(cpu)):
            cpu[r] = max(cpu[r], leaves[r] + latency_s[r]) + recv_s


@cached_kernel
def play(
    cpu: Any,
    wire: Any,
    exchanges: Any,
    sources: Any,
    busy_s: Any,
    latency_s: Any,
    pool: Any,
    places: Any,
    send_s: float,
    recv_s: float,
    slow: Any,
    slower: Any,
) -> None:
    """Simulate a round of one shape for each row of `places`. Rank r receives message k of a round
    from rank (r + `sources[k]`) mod n.
    """
    n = len(cpu)
    leaves, slow_wire = np.empty((exchanges.max(), n + 1)), np.empty(len(slow))
    for step in range(len(places)):
        first = 0
        for count in exchanges:
            if count == 1 and sources[first] == n - 1 and not len(slow):
                # Everything comes from the rank before: process as many ranks together as fit into
                # the first-level cache.
                busy, noise, left = busy_s[first], pool[places[step, first] :], leaves[0]
                # Rank 0 reads from the last rank, whose block is processed last, so that rank's
                # write is computed in advance.
                left[0] = cpu[n - 1] + send_s
                if busy > 0.0:
                    left[0] = max(wire[n - 1], left[0]) + busy
                for start in range(0, n, _RANKS_PER_BLOCK):
                    block = cpu[start : start + _RANKS_PER_BLOCK]
                    _write(block, wire[start:], left[1:], send_s, busy)
                    _read(block, left, latency_s[first][start:], noise[start:], recv_s)
                    left[0] = left[len(block)]
                first += 1
                continue
            for k in range(count):
                # A slow rank's write ends later, so it is redone after all ranks' writes.
                busy, left = busy_s[first + k], leaves[k]
                for j in range(len(slow)):
                    slow_wire[j] = wire[slow[j]]
                _write(cpu, wire, left, send_s, busy)
                for j in range(len(slow)):
                    rank = slow[j]
                    left[rank] = cpu[rank] = cpu[rank] + send_s * slower[j]
                    if busy > 0.0:
                        left[rank] = wire[rank] = max(slow_wire[j], cpu[rank]) + busy
            for k in range(count):
                left, late, source = leaves[k], latency_s[first + k], sources[first + k]
                noise, wraps = pool[places[step, first + k] :], n - source
                _read(cpu[:wraps], left[source:], late, noise, recv_s)
                _read(cpu[wraps:], left, late[wraps:], noise[wraps:], recv_s)
                for j in range(len(slow)):
                    cpu[slow[j]] += recv_s * slower[j]
            first += count


@cached_kernel
def play_backward(
    cpu: Any, latency_s: Any, rounds: int, send_s: float, busy_s: float, recv_s: float
) -> None:
    """Simulate rounds in which each rank sends one message to the rank before it, without noise,
    slow ranks or a wait for the network interface. The times are those of `play`.

    After k rounds a rank depends only on the k ranks that follow it. So a block of ranks, together
    with a copy of those, can go through k rounds without leaving the first-level cache.
    """
    n = len(cpu)
    written = np.zeros(_RANKS_PER_BLOCK + _ROUNDS_PER_BLOCK + 1)
    # Both arrays repeat the first ranks after the last, so that the loops need no modulo.
    before, late = np.empty(n + _ROUNDS_PER_BLOCK), np.empty(n + _ROUNDS_PER_BLOCK)
    for r in range(n):
        late[r] = latency_s[r]
    for r in range(_ROUNDS_PER_BLOCK):
        late[n + r] = late[r]
    for done in range(0, rounds, _ROUNDS_PER_BLOCK):
        steps = min(_ROUNDS_PER_BLOCK, rounds - done)
        for r in range(n):
            before[r] = cpu[r] + send_s
        for r in range(steps):
            before[n + r] = before[r]
        for start in range(0, n, _RANKS_PER_BLOCK):
            block, times, links = (
                cpu[start : start + _RANKS_PER_BLOCK],
                before[start:],
                late[start:],
            )
            for r in range(len(block) + steps):
                written[r] = times[r]
            for _ in range(steps - 1):
                # Each round invalidates one more of the copied ranks, starting at the far end.
                # There are enough copies that the error never reaches the block itself.
                for r in range(len(block) + _ROUNDS_PER_BLOCK):
                    arrives = written[r + 1] + busy_s + links[r]
                    written[r] = max(written[r], arrives) + recv_s + send_s
            for r in range(len(block)):
                block[r] = max(written[r], written[r + 1] + busy_s + links[r]) + recv_s
