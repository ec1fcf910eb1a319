"""Calculate how much of each resource a run takes when it is laid out over a given number of
workers.

All of it is pure arithmetic on counts and bytes. An amount that may block a run never shrinks when
ranks are added to the same number of workers.

This module must not know limits: `limits` compares, and `choose_layout` chooses.
"""

from dataclasses import dataclass
from typing import Literal

from emucoll.machine import Machine

Server = Literal["none", "builtin", "external"]
""""builtin" is a process that this run starts on this machine, be it emucoll's own server or a real
one. "external" is a server that is reached by its address, so the limits of its machine can't be
read here.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatherDemand:
    """What one AllGather takes of the machine."""

    record_bytes: int
    blocks: int | None = None
    """The number of blocks that one rank receives; None for all n - 1."""
    piece_bytes: int | None = None
    """The most bytes that a rank holds at once in each direction, coming in or going out; None for
    one record.
    """
    cut_through: bool
    """True if blocks are coalesced; otherwise `messages_per_block` messages a block are sent in
    lockstep.
    """
    messages_per_block: float = 2.0
    tables: int = 1
    """The copies of the records in each worker. Each direction of a pipelined ring has one."""

    @property
    def held_bytes(self) -> int:
        """The bytes of this AllGather that a rank may buffer at once in each direction. A
        cut-through AllGather is counted with none.
        """
        if self.cut_through:
            return 0
        return self.record_bytes if self.piece_bytes is None else self.piece_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """What a run asks for. Counts are per rank unless the name says otherwise."""

    nranks: int
    all_ranks: int | None = None
    """The ranks of the whole run, if this is the demand on one of several hosts."""
    gathers: tuple[GatherDemand, ...]
    """The AllGathers of the run, which run one after the other."""
    formed_descriptors: int
    """The descriptors that a rank holds once it has its place in the ring."""
    unformed_descriptors: int
    """The most descriptors that a rank holds at once while it forms."""
    listeners_per_rank: int
    """The most ports that a rank binds at once on its worker's source address."""
    uses_store: Server = "none"
    uses_root: Server = "none"
    nroots: int | None = 1
    """The number of roots; None for one per `ranks_per_root` ranks."""
    ranks_per_root: int | None = None
    has_groups: bool = False
    """True if process groups tie the run to its number of ranks."""
    group_roots: int = 0
    """The number of process groups' roots, which run in the same process."""
    threads_per_root: int = 0
    """The threads that each root takes in addition to those of its process."""
    store_descriptors_per_unformed_rank: int = 0
    store_descriptors_per_rank: int = 0
    """The connections to the store that all ranks have at once for their process groups."""
    ranks_per_store_client: int = 1
    """Only one of so many ranks has these connections to the store."""
    has_coordinating_rank: bool = False
    """True if one rank may hold a connection from every other. It need not, so this can ask for
    more workers, but never blocks a run.
    """
    windowable: bool
    """True if ranks may be admitted one window at a time. That is impossible where no rank gets an
    answer before all ranks have checked in.
    """
    p2p_connections_per_rank: int = 0
    """The number of point-to-point connections: one for each message, closed at once."""
    latency_s: float = 0.0
    """The seconds that the AllGathers wait for messages that are delayed on purpose."""
    least_skew_s: float = 0.0
    """The seconds by which the last rank starts late on purpose, at least."""
    skew_s: float = 0.0
    """The seconds by which the last rank is expected to start late."""
    local_s: float = 0.0
    """The seconds that the ranks' local work takes, be it run or charged."""
    bring_ups: int = 1
    """How often all ranks are brought up, one time after the other."""
    stagger_s: float = 0.0
    """The seconds that the formation makes its last rank wait on purpose."""
    ipv6: bool = False
    workers: int | None = None
    window: int | None = None
    """The start window of each worker. `workers` and `window` are None where they are chosen
    automatically.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """Constants for the estimates, measured on 2 cores with kernel 6.18."""

    worker_base_bytes: int = 37 << 20
    """The memory of a worker before its first rank: interpreter, uvloop, numpy, pyzmq and LLVM. Its
    resident memory is 48 MiB, but it shares most of that with the other workers.
    """
    worker_bytes_per_rank: int = 7 << 10
    record_copies_per_rank: int = 2
    """How many records a rank may hold in lockstep: one that comes in and one that goes out."""
    server_base_bytes: int = 40 << 20
    server_bytes_per_rank: int = 2 << 10
    controller_bytes: int = 110 << 20
    """The resident memory of the controller. It is larger than a worker, since it imports what
    serves people (click, rich).
    """
    kernel_bytes_per_socket: int = 4 << 10
    """The kernel's memory for one end of a connection. A connection takes 7,381 bytes of slab, so
    an end takes 3,690: TCP 2,330, sock_inode_cache 806, and the dentry, filp and epoll items.
    """
    skb_overhead_bytes: int = 832
    """What the kernel charges for a buffer in addition to its payload. With it, 28 to 2,320 bytes
    under way take one page, as was measured.
    """
    reserve_descriptors: int = 64
    """The descriptors of each process that belong to no rank: control plane, epoll, libraries."""
    store_share: float = 0.75
    """The share of the store's descriptors that windows may fill. It is less than 1 because a
    formed rank's place is given to the next one before the store has seen the connection close;
    filled to the last descriptor, a store ran out.
    """
    threads_per_process: int = 4
    """The process's own thread, two of ZeroMQ and one to spare."""
    cpu_per_formed_rank_s: float = 0.42e-3
    """The CPU time to form one rank, the store's part included: 20.1 s for 98,304 ranks by TCPStore
    on 2 cores.
    """
    bytes_per_s_per_core: float = 3e9
    """The throughput of an AllGather: 38.8 s for 98,304 × 24 bytes, cut-through, with reads of up
    to 256 KiB. In lockstep this time is added to that of the messages.
    """
    lockstep_messages_per_s_per_core: float = 80e3
    """How many messages one core handles in a second, in lockstep."""
    import_s: float = 0.5
    """The CPU time of the imports, spent once, because all processes are forked from one."""
    process_start_s: float = 0.04
    """The CPU time to start one process: 40 workers took 1.4 s more than one (Intel Xeon, 2.0 GHz).
    """
    low_factor: float = 0.7
    high_factor: float = 4.0
    """`low_factor` and `high_factor` turn the expected time into its bounds. They are wide because
    1.5 to 6.0 GB/s were measured at 98,304 ranks, depending on record size and kernel TCP memory.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceUsage:
    """The resources that a demand takes on a machine, with a given number of workers and start
    window. `window` is how many ranks of a worker may be in ring formation (bootstrap) at once;
    None if all start together.
    """

    demand: Demand
    machine: Machine
    costs: Costs
    workers: int = 1
    window: int | None = None

    # -- Ranks and processes

    @property
    def nranks(self) -> int:
        """The number of ranks on this machine."""
        return self.demand.nranks

    @property
    def all_ranks(self) -> int:
        """The number of ranks on all hosts."""
        return self.demand.all_ranks or self.nranks

    @property
    def max_ranks_per_worker(self) -> int:
        """The number of ranks of the fullest worker."""
        return ceil_div(self.nranks, self.workers)

    @property
    def max_forming_per_worker(self) -> int:
        """The most ranks that are in ring formation (bootstrap) at once in the fullest worker."""
        ranks = self.max_ranks_per_worker
        return ranks if self.window is None else min(self.window, ranks)

    @property
    def max_forming_ranks(self) -> int:
        """The most ranks that are in formation at once in all workers together."""
        return self.nranks if self.window is None else min(self.window * self.workers, self.nranks)

    @property
    def forming_ranks_bound(self) -> int:
        """An upper bound of the ranks that are in ring formation (bootstrap) at once.

        Unlike `max_forming_ranks`, it never shrinks when ranks are added. An automatic start window
        shrinks as a worker gets more ranks, and a larger run must never seem to need less than a
        smaller one.
        """
        is_window_automatic = self.window is not None and self.demand.window is None
        # An automatic window never admits more ranks than the store has descriptors for.
        return self.store_capacity if is_window_automatic else self.max_forming_ranks

    def blocks(self, gather: GatherDemand) -> int:
        """Return the number of blocks that the AllGather brings to one rank."""
        peers = self.all_ranks - 1
        return peers if gather.blocks is None else min(gather.blocks, peers)

    @property
    def piece_bytes(self) -> int:
        """The most bytes of any AllGather that a rank may hold at once in each direction."""
        return max((gather.held_bytes for gather in self.demand.gathers), default=0)

    @property
    def servers(self) -> int:
        """The number of root and store processes that this run starts."""
        return [self.demand.uses_root, self.demand.uses_store].count("builtin")

    @property
    def world_roots(self) -> int:
        """The number of roots for the communicator of all ranks; 0 if there are none."""
        demand = self.demand
        if demand.uses_root == "none" or demand.nroots == 0:
            return 0
        # Without a fixed number, there is a root for every `ranks_per_root` ranks, or just one.
        requested = demand.nroots or ceil_div(self.nranks, demand.ranks_per_root or self.nranks)
        return min(requested, self.nranks)

    @property
    def roots(self) -> int:
        """The number of all roots, process groups' roots included. They share one process."""
        return self.world_roots + self.demand.group_roots

    @property
    def max_ranks_per_root(self) -> int:
        """The number of ranks that check in with the busiest root. With several roots, one rank of
        the next root's share checks in too.
        """
        if not self.world_roots:
            return 0
        return ceil_div(self.nranks, self.world_roots) + (1 if self.world_roots > 1 else 0)

    @property
    def processes(self) -> int:
        """The number of processes: workers, servers and the controller."""
        return self.workers + self.servers + 1

    @property
    def cores(self) -> float:
        """The CPU time that the run can use, in cores; 1 if nothing is known."""
        machine = self.machine
        known = (machine.cores_online, machine.cores_allowed, machine.cgroup_cores)
        return min((cores for cores in known if cores is not None), default=1)

    # -- Descriptors and sockets

    @property
    def free_descriptors(self) -> int | None:
        """The descriptors that one process has left for ranks; None if unknown. Counted from the
        hard limit, because processes raise their soft limit to it.
        """
        nofile = self.machine.nofile_hard
        return None if nofile is None else max(0, nofile - self.costs.reserve_descriptors)

    @property
    def extra_fds_while_forming(self) -> int:
        """The descriptors that a rank holds only while it forms."""
        return max(0, self.demand.unformed_descriptors - self.demand.formed_descriptors)

    @property
    def store_descriptors(self) -> int:
        """The descriptors that emucoll's own store holds for each rank in formation; 0 without such
        a store.
        """
        is_local = self.demand.uses_store == "builtin"
        return self.demand.store_descriptors_per_unformed_rank if is_local else 0

    @property
    def store_capacity(self) -> int:
        """The most ranks that can be in ring formation at once before the store runs out of
        descriptors. That is all ranks if this run starts no store, or if the limit is unknown.
        """
        if self.free_descriptors is None or self.store_descriptors < 1:
            return self.nranks
        clients = self.free_descriptors // self.store_descriptors
        return min(self.nranks, clients * self.demand.ranks_per_store_client)

    @property
    def sockets(self) -> int:
        """The number of sockets: those of the ranks, the store's ends of their connections, and
        those of several roots.
        """
        formed = self.nranks * self.demand.formed_descriptors
        forming = self.forming_ranks_bound * self.extra_fds_while_forming
        at_store = self.store_clients(self.forming_ranks_bound) * self.store_descriptors
        return formed + forming + at_store + self.root_descriptors

    def store_clients(self, ranks: int) -> int:
        """Return how many of so many successive ranks connect to the store."""
        return ceil_div(ranks, self.demand.ranks_per_store_client)

    @property
    def root_descriptors(self) -> int:
        """The descriptors of all roots: each has a listener and one connection at a time. A single
        root isn't counted.
        """
        return 2 * self.roots if self.roots > 1 else 0

    def min_workers_for_fds(self, window: int | None) -> int:
        """Return the fewest workers that have enough descriptors for all ranks, if `window` ranks
        of each form at once (None: all of them).
        """
        if self.free_descriptors is None:
            return 1
        fds_per_rank = max(1, self.demand.formed_descriptors)
        ranks_per_worker = self.free_descriptors // (fds_per_rank + self.extra_fds_while_forming)
        if window is not None:  # only the ranks in the window need the extra descriptors
            fds_left = self.free_descriptors - self.extra_fds_while_forming * window
            ranks_per_worker = max(ranks_per_worker, fds_left // fds_per_rank)
        # If not even one rank fits, the nearest to it is a worker for each rank.
        return ceil_div(self.nranks, ranks_per_worker) if ranks_per_worker > 0 else self.nranks

    # -- Ports

    @property
    def ports(self) -> int | None:
        """The ports that one address has for listeners and connections; None if unknown."""
        low, high = self.machine.port_low, self.machine.port_high
        if low is None or high is None:
            return None
        return max(0, high - low + 1 - (self.machine.ports_reserved or 0))

    @property
    def half_port_range(self) -> int | None:
        """Half of the ephemeral port range: the kernel prefers one half for listeners and the other
        for outgoing connections.

        A listener that leaves the choice to the kernel gets a port of odd offset in the range while
        one is free. A connection gets a port of even offset first, and never one that a listener
        holds on any address (inet_csk_find_open_port, __inet_hash_connect; observed with kernel
        6.18).
        """
        return None if self.ports is None else self.ports // 2

    @property
    def ranks_per_address(self) -> int:
        """The most ranks that share a source address: those of one worker, but all ranks with IPv6,
        which has ::1 alone.
        """
        return self.nranks if self.demand.ipv6 else self.max_ranks_per_worker

    @property
    def listeners(self) -> int:
        """The most listeners on one address."""
        return self.ranks_per_address * self.demand.listeners_per_rank

    @property
    def server_connections(self) -> int:
        """The most connections at once from one address to one server; 0 without servers.

        A window that is chosen automatically doesn't lower this number: it is chosen for
        descriptors, and a closed connection keeps its port for another second.
        """
        if self.demand.uses_root == self.demand.uses_store == "none":
            return 0
        clients = self.nranks if self.demand.uses_store != "none" else self.max_ranks_per_root
        if self.demand.ipv6:  # all workers share the address ::1; with IPv4 each has its own
            return min(clients, self.forming_ranks_bound)
        return min(
            clients, self.max_ranks_per_worker, self.demand.window or self.max_ranks_per_worker
        )

    @property
    def connections_per_rank(self) -> int:
        """The number of connections of one rank in a whole run: one in the ring, one to a store,
        one to and one from a root, and its point-to-point connections.
        """
        store = 0 if self.demand.uses_store == "none" else 1
        root = 0 if self.demand.uses_root == "none" else 2
        return 1 + store + root + self.demand.p2p_connections_per_rank

    @property
    def connections(self) -> int:
        """The number of connections of all ranks in a whole run. With several roots, the first rank
        of each checks in twice.
        """
        second_check_ins = self.world_roots if self.world_roots > 1 else 0
        return self.nranks * self.connections_per_rank + second_check_ins

    # -- Bytes

    @property
    def table_bytes(self) -> int:
        """The size of one worker's verification tables. They hold only the records that the
        worker's ranks, which are neighbours in the ring, can receive.
        """
        return sum(
            min(self.all_ranks, self.max_ranks_per_worker + self.blocks(gather))
            * gather.record_bytes
            * gather.tables
            for gather in self.demand.gathers
        )

    @property
    def bytes_per_rank(self) -> int:
        """The memory that one rank takes in its worker: a fixed part, and the bytes of an AllGather
        that it holds on their way in and out.
        """
        copies = self.costs.record_copies_per_rank
        return self.costs.worker_bytes_per_rank + copies * self.piece_bytes

    @property
    def worker_memory_bytes(self) -> int:
        """The memory of all workers."""
        per_worker = self.costs.worker_base_bytes + self.table_bytes
        return self.workers * per_worker + self.nranks * self.bytes_per_rank

    @property
    def server_memory_bytes(self) -> int:
        """The memory of the root, the store and the controller."""
        per_server = self.costs.server_base_bytes + self.nranks * self.costs.server_bytes_per_rank
        return self.costs.controller_bytes + self.servers * per_server

    @property
    def page_bytes(self) -> int:
        """The machine's page size; 4,096 if unknown."""
        return self.machine.page_bytes or 4096

    @property
    def ring_pages(self) -> int:
        """The pages of socket buffers while a record is under way on each ring connection. The
        receiver holds it until it is read, the sender until it is acknowledged (28 bytes took 1.92
        pages a connection).

        Cut-through AllGathers are counted with the minimum, as their blocks are read before they
        pile up (0.75 pages a connection were measured).
        """
        pages = 0
        for min_default_max in (self.machine.tcp_rmem_bytes, self.machine.tcp_wmem_bytes):
            # The kernel holds the bytes under way, up to the largest buffer that it allows.
            max_buffer = self.piece_bytes if min_default_max is None else min_default_max[-1]
            held = min(self.piece_bytes, max_buffer)
            pages += ceil_div(held + self.costs.skb_overhead_bytes, self.page_bytes)
        return pages * self.nranks

    @property
    def kernel_memory_bytes(self) -> int:
        """The kernel's memory for all sockets: slabs and buffers."""
        slabs = self.sockets * self.costs.kernel_bytes_per_socket
        return slabs + self.ring_pages * self.page_bytes

    @property
    def memory_bytes(self) -> int:
        """The memory of the whole run: workers, servers and kernel."""
        return self.worker_memory_bytes + self.server_memory_bytes + self.kernel_memory_bytes


def ceil_div(dividend: int, divisor: int) -> int:
    """Return the quotient, rounded up. Exact also for integers that a float can't hold."""
    return -(-dividend // divisor)
