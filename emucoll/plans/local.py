"""Local work: the loops over all ranks that every rank runs by itself between an initialization's
AllGathers. Each is declared once, with its code and its cost.

The code is compiled with numba and runs on data with the sizes and strides of NCCL's own. If the
loops of all ranks would take this machine too long, a few are timed and their time is charged to
all ranks; the harness decides that. In virtual time, the cost follows from `iterations`. This
module is pure except for the compiler, and knows no clock.

Source: NCCL 2.22.3 to 2.30.7, src/init.cc (initTransportsRank) and src/graph/rings.cc
(ncclBuildRings).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.hosts import HostMap, RanksPerHost

Data = tuple[npt.NDArray[Any], ...]
"""The arrays that a loop works on."""


class Extent(NamedTuple):
    """The size of a job, which determines how many iterations a rank's loops have."""

    nranks: int
    ranks_per_host: RanksPerHost
    channels: int

    @property
    def host_map(self) -> HostMap:
        """Which ranks share a host."""
        return HostMap(self.nranks, self.ranks_per_host)

    @property
    def hosts(self) -> int:
        """The number of emulated hosts; the last may have fewer ranks."""
        return self.host_map.count


@dataclass(frozen=True)
class LocalWork:
    """A loop that every rank runs by itself."""

    name: str
    text: str
    """A description in one line."""
    iterations: Callable[[Extent], int]
    """A function that returns the number of loop iterations in one call of `code`, as a measure of
    its cost.
    """
    data: Callable[[Extent], Data]
    """A function that returns the arrays that the code works on, including scratch space. All ranks
    get the same arrays.
    """
    code: Callable[..., int]
    """The loop itself, in the subset of Python that numba compiles. It is called with the arrays of
    `data` and the rank, and returns 0 on success.
    """
    per_channel: bool = False
    """Whether the code is called once for every channel, not just once."""

    def calls(self, extent: Extent) -> int:
        """Return how many times each rank calls the code."""
        return extent.channels if self.per_channel else 1

    def total_iterations(self, extent: Extent) -> int:
        """Return how many times the innermost loops run in all calls of one rank."""
        return self.iterations(extent) * self.calls(extent)

    def on(self, data: Data, extent: Extent) -> Callable[[int], None]:
        """Return a compiled function that makes all calls of the rank that it is given. It raises
        ValueError if the code finds a fault.
        """
        function, calls = compiled(self)(data), range(self.calls(extent))

        def run(rank: int) -> None:
            for _ in calls:
                if fault := function(rank):
                    raise ValueError(f"local work {self.name} of rank {rank} found fault {fault}")

        return run

    def run(self, data: Data, rank: int, extent: Extent) -> None:
        """Make all calls of one rank. Raises ValueError if the code finds a fault."""
        self.on(data, extent)(rank)


_TWO_RANKS = Extent(2, 1, 1)
"""Compiling needs only the types of the data, so it gets that of the smallest job."""


def compiled(work: LocalWork) -> Callable[[Data], Callable[[int], int]]:
    """Compile the work's code and return a function that binds it to data. Raises UsageError if
    numba cannot compile the code.
    """
    two = work.data(_TWO_RANKS)
    if work.code.__module__ == __name__:
        # It needs llvmlite, so only processes that run loops import it.
        from emucoll.machine_code import compile_once

        return compile_once(work.code, two)
    import numba  # takes 130 MiB, so only users with a loop of their own pay for it

    function = _jitted(work.code)
    try:
        function(*two, 0)  # the first call compiles it for data of these types
    except numba.core.errors.NumbaError as error:
        raise UsageError(f"local work {work.name}: numba cannot compile it: {error}") from error
    except Exception as error:
        raise UsageError(
            f"local work {work.name}: it failed for 2 ranks: {type(error).__name__}: {error}"
        ) from error
    return lambda data: partial(function, *data)


def compile_all(loops: Iterable[LocalWork]) -> None:
    """Compile the built-in ones of these loops together, so that other processes find them in the
    cache. Raises HarnessError.
    """
    if built_in := [work for work in loops if work.code.__module__ == __name__]:
        from emucoll.machine_code import load_all

        load_all([(work.code, work.data(_TWO_RANKS)) for work in built_in])


@lru_cache
def _jitted(code: Callable[..., int]) -> Callable[..., int]:
    """Return the code as a function that numba compiles when it is first called."""
    import numba

    function: Callable[..., int] = numba.njit(code)
    return function


# -- NCCL's loops


def _successors(extent: Extent) -> Data:
    """Return each rank's successor in the ring, and scratch space for the ring."""
    n = extent.nranks
    return np.roll(np.arange(n, dtype=np.int32), -1), np.zeros(n, dtype=np.int32)


def _ring_check_nested(successor: Any, ring: Any, rank: int) -> int:
    """Follow the ring from `rank` on, then search it for every rank. Returns 1 if it is not closed,
    2 if a rank is missing.
    """
    n = len(successor)
    current = rank
    for i in range(n):
        ring[i] = current
        current = successor[current]
    if current != rank:
        return 1
    for i in range(n):
        found = False
        for j in range(n):
            if ring[j] == i:
                found = True
                break
        if not found:
            return 2
    return 0


RING_CHECK_NESTED = LocalWork(
    name="ring_check",
    text="walks the ring and searches it for each rank: n²/2 per channel (up to 2.28.6)",
    iterations=lambda extent: extent.nranks * (extent.nranks + 1) // 2 + extent.nranks,
    data=_successors,
    code=_ring_check_nested,
    per_channel=True,
)


def _ring_check_bitmap(successor: Any, ring: Any, words: Any, rank: int) -> int:
    """Follow the ring from `rank` on and mark each rank in a bitmap. Returns 1 if the ring is not
    closed, 2 if a rank is missing.
    """
    n = len(successor)
    words[:] = 0
    current = rank
    for i in range(n):
        words[current >> 6] |= np.uint64(1) << np.uint64(current & 63)
        ring[i] = current
        current = successor[current]
    if current != rank:
        return 1
    i = 0
    while i < n:
        bits = words[i >> 6]
        if i & 63 == 0 and bits == np.uint64(0xFFFFFFFFFFFFFFFF):
            i += 64
            continue
        if bits & (np.uint64(1) << np.uint64(i & 63)) == 0:
            return 2
        i += 1
    return 0


RING_CHECK_BITMAP = LocalWork(
    name="ring_check",
    text="walks the ring and marks each rank in a bitmap: n per channel (since 2.28.7)",
    iterations=lambda extent: extent.nranks + extent.nranks // 64 + extent.nranks % 64,
    data=lambda extent: (
        *_successors(extent),
        np.zeros(-(-extent.nranks // 64), dtype=np.uint64),
    ),
    code=_ring_check_bitmap,
    per_channel=True,
)

_HOST, _PID, _UUID, _DEVICE = 0, 1, 2, 4
"""The index of each field in a peer info record, in words of 8 bytes; the UUID takes two."""


def _peer_infos(record_bytes: int) -> Callable[[Extent], Data]:
    """Return a function that makes the peer info records of all ranks. They lie one after another,
    as in a rank's memory, so that the loops over pairs step over the same distances as NCCL's.
    """

    def data(extent: Extent) -> Data:
        ranks = np.arange(extent.nranks, dtype=np.uint64)
        peers = np.zeros((extent.nranks, record_bytes // 8), dtype=np.uint64)
        golden = np.uint64(0x9E3779B97F4A7C15)
        first = _first_ranks(extent)[0].astype(np.uint64)
        peers[:, _HOST] = (first + np.uint64(1)) * golden
        peers[:, _PID] = (ranks + np.uint64(1)) * golden
        peers[:, _UUID] = peers[:, _UUID + 1] = ranks
        peers[:, _DEVICE] = ranks - first
        return (peers,)

    return data


def _same_process(peers: Any, rank: int) -> int:
    """Return 1 if any two ranks share a process, else 0. `peers` has the host in word 0 and the
    process in word 1.
    """
    n = len(peers)
    here = 0
    for i in range(n):
        if peers[i, 0] == peers[rank, 0] and peers[i, 1] == peers[rank, 1]:
            here += 1
        for j in range(i + 1, n):
            if peers[i, 0] == peers[j, 0] and peers[i, 1] == peers[j, 1]:
                return 1
    return here - 1


def same_process(record_bytes: int) -> LocalWork:
    """Return the loop over pairs with which NCCL finds ranks that share a process. It ends early if
    there are any, and runs in full in the usual job with one process per GPU.
    """
    return LocalWork(
        name="same_process",
        text="compares every pair of peers for a shared process: n²/2",
        iterations=lambda extent: extent.nranks * (extent.nranks - 1) // 2 + extent.nranks,
        data=_peer_infos(record_bytes),
        code=_same_process,
    )


def _duplicate_gpu(peers: Any, rank: int) -> int:
    """Return 1 if two ranks of a host share a GPU. `peers` has the GPU's UUID in the words 2 and 3,
    and its number in word 4.
    """
    n = len(peers)
    several = False
    for i in range(n):
        for j in range(i):
            same_host = peers[i, 0] == peers[j, 0]
            several = same_host and peers[i, 4] == peers[j, 4]
            if same_host and peers[i, 2] == peers[j, 2] and peers[i, 3] == peers[j, 3]:
                return 1
    return int(several)


def duplicate_gpu(record_bytes: int) -> LocalWork:
    """Return the loop over pairs with which NCCL 2.30.7 finds ranks that share a GPU."""
    return LocalWork(
        name="duplicate_gpu",
        text="compares every pair of peers for a shared GPU: n²/2",
        iterations=lambda extent: extent.nranks * (extent.nranks - 1) // 2,
        data=_peer_infos(record_bytes),
        code=_duplicate_gpu,
    )


def _first_ranks(extent: Extent) -> Data:
    """Return the first rank on each rank's host, and scratch space for the list of hosts and for
    each rank's index in it.
    """
    sizes = extent.host_map.sizes
    first = np.repeat(np.cumsum(sizes) - sizes, sizes).astype(np.int32)
    return first, np.zeros(extent.hosts, dtype=np.int32), np.zeros(extent.nranks, dtype=np.int32)


def _node_numbering(first_ranks: Any, nodes: Any, node_of: Any, rank: int) -> int:
    """Number the hosts by searching the list of known ones for each rank. Returns how many hosts
    are missing.
    """
    count = 0
    for r in range(len(first_ranks)):
        first = first_ranks[r]
        node = 0
        while node < count and nodes[node] != first:
            node += 1
        if node == count:
            nodes[node] = first
            count += 1
        node_of[r] = node
    return len(nodes) - count


def _node_numbering_iterations(extent: Extent) -> int:
    """Return the number of comparisons: the first rank of host h makes h of them, each other rank h
    + 1.
    """
    n, size, hosts = extent.nranks, extent.ranks_per_host, extent.hosts
    if not isinstance(size, int):
        return sum(ranks * (host + 1) for host, ranks in enumerate(extent.host_map.sizes)) - hosts
    last = n - (hosts - 1) * size
    return size * (hosts - 1) * hosts // 2 + last * hosts - hosts


NODE_NUMBERING = LocalWork(
    name="node_numbering",
    text="looks each rank's node up in the list of nodes: n × nodes / 2",
    iterations=_node_numbering_iterations,
    data=_first_ranks,
    code=_node_numbering,
)


def _split_sort(colors: Any, ranks: Any, rank: int) -> int:
    """Sort the ranks of this rank's color by key. Returns 1 if the rank is not at the position that
    its key specifies.
    """
    color, count = colors[rank, 0], 0
    if color < 0:
        return 0
    for i in range(len(colors)):
        if colors[i, 0] != color:
            continue
        insert = 0
        while insert < count and colors[ranks[insert], 1] <= colors[i, 1]:
            insert += 1
        for r in range(count, insert, -1):
            ranks[r] = ranks[r - 1]
        ranks[insert] = i
        count += 1
    return 0 if ranks[colors[rank, 1]] == rank else 1


def split_sort(colors: npt.NDArray[np.int32], size: int) -> LocalWork:
    """Return the insertion sort with which a rank finds its group in a split.

    `colors` has all ranks' (color, key), with shape (nranks, 2). `size` is the number of ranks in a
    group. The cost is that of keys in ascending order.
    """
    return LocalWork(
        name="split_sort",
        text="insertion sort of a group's ranks among all: n + size²/2",
        iterations=lambda _: len(colors) + size * (size - 1) // 2,
        data=lambda _: (colors, np.zeros(len(colors), dtype=np.int64)),
        code=_split_sort,
    )
