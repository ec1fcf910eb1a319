"""The kernel of `emucoll.sim.rounds`.

The loops over ranks are written such that they become vector instructions: they count from 0 over
slices, because an index that might be negative keeps numba from vectorizing. Costs are added one at
a time, in the order in which a rank incurs them, so that all loops round in the same way.

The interpreter does the same with numpy.
"""

import numpy as np

from emucoll.loop_forms import replaces_when_compiled
from emucoll.sim.kernels import Array, Records, record_type

PRICES = record_type("", "send_s recv_s")
RANKS_PER_BLOCK = 1024
"""The number of ranks to process together, so that their numbers stay in a core's first-level
cache.
"""


def _write(cpu: Array, wire: Array, leaves: Array, send_s: float, busy_s: Array) -> None:
    """Let each rank write one message. `leaves` gets the time at which its last byte leaves.
    `busy_s` has the time of the bytes for each rank, or one time for all.
    """
    n = len(cpu)
    cpu += send_s
    if len(busy_s) > 1 or busy_s[0] > 0.0:
        leaves[:n] = wire[:n] = np.maximum(wire[:n], cpu) + busy_s[:n]
    else:
        leaves[:n] = cpu


@replaces_when_compiled(_write)
def _write_each(cpu: Array, wire: Array, leaves: Array, send_s: float, busy_s: Array) -> None:
    first_s = busy_s[0]
    if len(busy_s) > 1:
        for r in range(len(cpu)):
            cpu[r] = written = cpu[r] + send_s
            leaves[r] = wire[r] = max(wire[r], written) + busy_s[r]
    elif first_s > 0.0:  # without an array to read, as for all small records, this is faster
        for r in range(len(cpu)):
            cpu[r] = written = cpu[r] + send_s
            leaves[r] = wire[r] = max(wire[r], written) + first_s
    else:
        for r in range(len(cpu)):
            leaves[r] = cpu[r] = cpu[r] + send_s


def _read(cpu: Array, leaves: Array, latency_s: Array, noise_s: Array, recv_s: float) -> None:
    """Let each rank read the message that has left its sender at `leaves`. `noise_s` is empty if
    there is no noise.
    """
    n = len(cpu)
    late_s = latency_s[:n] + noise_s[:n] if len(noise_s) else latency_s[:n]
    cpu[:] = np.maximum(cpu, leaves[:n] + late_s) + recv_s


@replaces_when_compiled(_read)
def _read_each(cpu: Array, leaves: Array, latency_s: Array, noise_s: Array, recv_s: float) -> None:
    if len(noise_s):
        for r in range(len(cpu)):
            cpu[r] = max(cpu[r], leaves[r] + (latency_s[r] + noise_s[r])) + recv_s
    else:
        for r in range(len(cpu)):
            cpu[r] = max(cpu[r], leaves[r] + latency_s[r]) + recv_s


def simulate_rounds(
    cpu: Array,
    wire: Array,
    exchanges: Array,
    sources: Array,
    busy_s: Array,
    latency_s: Array,
    pool: Array,
    places: Array,
    prices: Records,
    slow: Array,
    slower: Array,
    leaves: Array,
    slow_wire: Array,
    _number: int,
) -> int:
    """Simulate a round of one shape for each row of `places`. Rank r receives message k of a round
    from rank (r + `sources[k]`) mod n. `busy_s` has a row for each message, with a time for each
    rank or one for all.

    `leaves` is scratch space with a row of n + 1 times for each message of an exchange, and
    `slow_wire` with a time for each slow rank.
    """
    n, send_s, recv_s = len(cpu), prices[0]["send_s"], prices[0]["recv_s"]
    last_column = busy_s.shape[1] - 1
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
                if busy[last_column] > 0.0:
                    left[0] = max(wire[n - 1], left[0]) + busy[last_column]
                for start in range(0, n, RANKS_PER_BLOCK):
                    block = cpu[start : start + RANKS_PER_BLOCK]
                    _write(block, wire[start:], left[1:], send_s, busy[min(start, last_column) :])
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
                    own_s = busy[min(rank, last_column)]
                    if own_s > 0.0:
                        left[rank] = wire[rank] = max(slow_wire[j], cpu[rank]) + own_s
            for k in range(count):
                left, late, source = leaves[k], latency_s[first + k], sources[first + k]
                noise, wraps = pool[places[step, first + k] :], n - source
                _read(cpu[:wraps], left[source:], late, noise, recv_s)
                _read(cpu[wraps:], left, late[wraps:], noise[wraps:], recv_s)
                for j in range(len(slow)):
                    cpu[slow[j]] += recv_s * slower[j]
            first += count
    return 0
