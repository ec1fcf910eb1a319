"""The costs of operations in a modelled cluster: LogGP (Alexandrov et al., SPAA 1995) with a CPU
that does one thing at a time per process, and Linux's rules for connections.

This module has numbers and rules only, no clock and no event.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from emucoll.wire.tcpstore import LENGTH_BYTES, Op, Request

SYN_RETRIES_S = (1.0, 2.0, 3.0, 4.0, 5.0, 7.0, 11.0, 19.0, 35.0, 67.0)
"""Seconds after the first SYN at which Linux sends an unanswered SYN again: every second at first
(tcp_syn_linear_timeouts, Linux 6.5 and later), then after intervals that double (tcp_syn_retries:
6).
"""
SYN_GIVE_UP_S = 131.0
"""Seconds after the first SYN at which connect fails with ETIMEDOUT."""
DEFAULT_SYN_RETRIES, MAX_SYN_RETRIES = 6, 127
"""The default and the largest value of net.ipv4.tcp_syn_retries."""
_LOOK_UP_IN_EACH_PASS = (Op.MULTI_GET, Op.MULTI_SET)
STORE_READ_BYTES = 4096
"""How much PyTorch's libuv server reads at a time."""
BULK_BYTES = 256
"""The size from which a write can gain from the bandwidth within a host. It is above the messages
of the built-in formations, so that these can be computed for all ranks at once.
"""
GREETING_BYTES = 12
"""Writes of up to this size, such as those that open a connection, never wait for a host's link."""


def syn_schedule(retries: int, *, is_old_kernel: bool) -> tuple[tuple[float, ...], float]:
    """Return when Linux sends a SYN again and when it gives up, in seconds after the first, for
    this value of net.ipv4.tcp_syn_retries. No interval is longer than TCP_RTO_MAX, 120 s.
    """
    linear = [] if is_old_kernel else [1.0] * 4
    *again_s, give_up_s = accumulate(linear + [min(2.0**k, 120.0) for k in range(retries + 1)])
    return tuple(again_s), give_up_s


def wire_bytes(batch: Request) -> int:
    """Return the length of a request of several keys: a one-byte opcode, the number of keys, and
    each string with its length.
    """
    strings = (*batch.keys, *batch.values)
    return 1 + LENGTH_BYTES * (1 + len(strings)) + sum(map(len, strings))


@dataclass(frozen=True, kw_only=True)
class BatchCosts:
    """The CPU seconds of the keys of a user's batch (`wait`, `check`, `multi_get`, `multi_set`).
    The first key is part of the cost of any request.
    """

    parse_s: float = 0.0
    """For the store to parse a key, once."""
    lookup_s: float = 0.0
    """For the store to look a key up, once."""
    copy_s: float = 0.0
    """For the store to copy one byte of a value again."""
    client_send_s: float = 0.0
    """For the client to convert and send a key or a value."""
    client_receive_s: float = 0.0
    """For the client to receive a value, which takes it two system calls."""

    def store_s(self, request: Request, value_bytes: float = 0) -> float:
        """Return the store's seconds for a request of several keys, which reads values of
        `value_bytes` in all.

        After each read, PyTorch's server parses an incomplete request from its beginning, so the
        cost grows with the square of a long batch. MULTI_GET and MULTI_SET also look up each key
        and copy its value whenever they parse it. WAIT and CHECK look keys up only at the end.
        """
        size = wire_bytes(request)
        reads = math.ceil(size / STORE_READ_BYTES)
        # After read number i the server parses the share i * STORE_READ_BYTES / size of the
        # request. Sum this over all reads but the last, and add one complete pass.
        passes = 1 + STORE_READ_BYTES / size * reads * (reads - 1) / 2
        lookups = passes if request.op in _LOOK_UP_IN_EACH_PASS else 1
        keys_s = (len(request.keys) - 1) * (passes * self.parse_s + lookups * self.lookup_s)
        # One copy of the values is a part of sending them.
        return keys_s + (lookups - 1) * value_bytes * self.copy_s

    def client_s(self, sent_strings: int, received_strings: int) -> float:
        """Return the client's seconds for sending and receiving so many keys and values."""
        return sent_strings * self.client_send_s + received_strings * self.client_receive_s


@dataclass(frozen=True, kw_only=True)
class Costs:
    """The cost of each operation, in seconds or seconds per byte. With all costs zero, only waiting
    for a peer takes time.
    """

    latency_s: float = 0.0
    """LogGP's L between hosts: from the sender's network interface to the receiver's."""
    intra_host_latency_s: float | None = None
    """The latency within a host; None: the same as between hosts."""
    intra_rack_latency_s: float | None = None
    """The latency between the hosts of a rack; None: the same as between any two hosts."""
    hosts_per_rack: int = 1
    """The number of hosts per rack. Hosts with successive numbers share one."""
    handshake_latency_s: float | None = None
    """The one-way latency of the packets that establish a connection; None: that of its
    messages.
    """
    send_s: float = 0.0
    """LogGP's o of a write, on the sender's CPU."""
    recv_s: float = 0.0
    """LogGP's o of a read, on the receiver's CPU."""
    store_read_s: float | None = None
    """Time on a store's CPU for a read of requests, including their lookup; None: `recv_s`."""
    batch: BatchCosts = BatchCosts()
    """The additional cost of a program's batches. Batches of plans and formations are not charged.
    """
    byte_s: float = 0.0
    """LogGP's G: how long one byte keeps the sender's network interface busy."""
    intra_host_byte_s: float | None = None
    """G of a bulk write to a process on the same host; None: `byte_s`."""
    link_byte_s: float = 0.0
    """How long one byte of a write to another host keeps the link of the sender's host busy.
    The host's processes share that link, which sends their writes in the order of their calls. A
    write has left when both the interface and the link have sent it.
    """
    contention_s: float = 0.0
    """Extra time of a write or a read on a socket that a collective uses in both directions, which
    share the socket's lock.
    """
    connect_s: float = 0.0
    """Time to open a connection, on the CPU of the process that connects."""
    accept_s: float = 0.0
    """Time to accept a connection, on the CPU of the process that accepts."""
    listen_s: float = 0.0
    """Time to open a listener."""
    somaxconn: int = 65_535
    """The upper limit of a listener's backlog (net.core.somaxconn)."""
    window_bytes: int = 4 << 20
    """The number of unread bytes that a connection holds, in the socket buffers of both sides."""
    syn_retries_s: tuple[float, ...] = SYN_RETRIES_S
    """When an unanswered SYN is sent again, in seconds after the first."""
    syn_give_up_s: float = SYN_GIVE_UP_S
    """When connect fails with ETIMEDOUT, in seconds after the first SYN."""
    peer_connect_s: float = 0.0
    """Time for NCCL to connect a GPU to one more peer, before their first message."""

    def latency_between(self, host: int, other: int) -> float:
        """Return the latency from `host` to `other`, which may share a rack or be the same host."""
        if host == other and self.intra_host_latency_s is not None:
            return self.intra_host_latency_s
        if (
            self.intra_rack_latency_s is not None
            and host // self.hosts_per_rack == other // self.hosts_per_rack
        ):
            return self.intra_rack_latency_s
        return self.latency_s

    @property
    def byte_within_host_s(self) -> float:
        """G of a bulk write within a host."""
        return self.byte_s if self.intra_host_byte_s is None else self.intra_host_byte_s

    @cached_property
    def min_bulk_s(self) -> float:
        """The least time of a bulk write within a host, which must not beat a shorter write."""
        return BULK_BYTES * self.byte_s


LOOPBACK_COSTS = Costs(connect_s=15e-6, accept_s=13e-6, byte_s=0.4e-9)
"""The CPU that large messages cost a process on one machine, where it sends and receives each byte
once. A run over real sockets charges this for messages that it does not send.
"""
