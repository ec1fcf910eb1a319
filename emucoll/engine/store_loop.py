"""The store's inner loop and the layout of its memory. `emucoll.machine_code` compiles `serve`.

The loop handles only the requests of the formation `tcpstore`, from the run's own workers:
VALIDATE, PING, and for each short key one SET, one waiting client and one GET. At anything else it
stops permanently, before that request has had any effect.
"""

from errno import EAGAIN
from typing import NamedTuple

from emucoll.libc import (
    EPOLL_CTL_ADD,
    EPOLLIN,
    MSG_DONTWAIT,
    MSG_NOSIGNAL,
    SOCK_CLOEXEC,
    SOCK_NONBLOCK,
    Array,
    accept4,
    address_of,
    close,
    epoll_wait,
    integers,
    last_errno,
    memcmp,
    memcpy,
    now_ns,
    recv,
    send,
    watch,
)

VALIDATE, SET, GET, WAIT, PING = 0, 1, 3, 6, 13
MAGIC, STOP_WAITING = 0x3C85F7CE, 0
"""Copied from `emucoll.wire.tcpstore`, because cached machine code must not depend on another file.
"""
KEY_BYTES, VALUE_BYTES = 64, 32
"""The longest key and value."""
IDLE_MS = 2
"""How long the loop waits for a request. Returning to Python for each request would cost more than
serving it.
"""
ACCEPTS_AT_ONCE = 64
NONE = 0
"""No entry, or no client. Index 0 of both arrays is unused."""
ABSENT, NEW, VALID = range(3)
"""The states of a client."""

CLIENT = integers("state", "since_ns", "waits_for", "is_owed_wake")
ENTRY = integers("next", "key_bytes", "value_bytes", "is_set", "was_read", "waiter")
"""A key. `next` is the following entry of its bucket."""
COUNTS = integers(
    "accepts",
    "reads",
    "writes",
    "other",
    "messages",
    "bytes_sent",
    "connections",
    "validated",
    "requests",
    "spans",
)
"""What one call has done."""
CONTROL = integers(
    "epoll",
    "listener",
    "last_entry",
    "has_stopped",
    "client",  # the descriptor that was served last
    "parsed",  # how many of the bytes in `requests` are handled,
    "received",  # and how many there are
    "sent",  # the same for `replies`
    "replied",
)


class Memory(NamedTuple):
    """All that the loop reads and writes."""

    control: Array
    counts: Array
    workers: Array
    """Their IPv4 addresses, as little-endian numbers."""
    clients: Array
    """By descriptor."""
    buckets: Array
    entries: Array
    texts: Array
    """For each entry, its key, followed by its value at offset KEY_BYTES."""
    spans: Array
    """When each read's requests were begun and done, in nanoseconds. A call ends when it
    is full.
    """
    events: Array
    requests: Array
    replies: Array
    scratch: Array


def serve(
    control: Array,
    counts: Array,
    workers: Array,
    clients: Array,
    buckets: Array,
    entries: Array,
    texts: Array,
    spans: Array,
    events: Array,
    requests: Array,
    replies: Array,
    scratch: Array,
    budget_ns: int,
) -> int:
    """Serve clients until there are no requests, or `budget_ns` have passed. Return 1 if the loop
    has stopped.
    """
    memory = Memory(
        control,
        counts,
        workers,
        clients,
        buckets,
        entries,
        texts,
        spans,
        events,
        requests,
        replies,
        scratch,
    )
    until, count = now_ns(scratch) + budget_ns, 1
    while count > 0 and now_ns(scratch) < until:
        counts[0].other += 1
        count = epoll_wait(control[0].epoll, address_of(events), len(events), IDLE_MS)
        for index in range(count):  # level-triggered, so skipped events are reported again
            if events[index].fd == control[0].listener:
                _accept(memory)
            else:
                _serve_client(memory, events[index].fd)
            if control[0].has_stopped or counts[0].spans == len(spans):
                return int(control[0].has_stopped)
    return 0


def _accept(memory: Memory) -> None:
    """Accept some connections."""
    control, counts, peer = memory.control[0], memory.counts[0], memory.scratch
    for _ in range(ACCEPTS_AT_ONCE):
        counts.accepts += 1
        peer[1] = 8  # room for family, port and address
        fd = accept4(
            control.listener, address_of(peer), address_of(peer) + 8, SOCK_NONBLOCK | SOCK_CLOEXEC
        )
        if fd < 0:
            control.has_stopped = last_errno(memory.scratch) != EAGAIN
            return
        # Bytes 4 to 7 of a sockaddr_in are the address. An unexpected client is recorded like any
        # other, so that it is handed over to Python.
        is_unexpected = (peer[0] >> 32) & 0xFFFFFFFF not in memory.workers
        memory.clients[fd].state, memory.clients[fd].since_ns = NEW, now_ns(memory.scratch)
        counts.connections += 1
        counts.other += 1
        has_failed = watch(memory.scratch, control.epoll, EPOLL_CTL_ADD, fd, EPOLLIN) < 0
        # The kernel gives the lowest free number, so no descriptor ever lies beyond `clients`.
        if is_unexpected or has_failed or fd > len(memory.clients) // 2:
            control.has_stopped = True
            return


def _serve_client(memory: Memory, fd: int) -> None:
    """Read once from a client, and answer its requests with one write."""
    control, counts, client = memory.control[0], memory.counts[0], memory.clients[fd]
    counts.reads += 1
    count = recv(fd, address_of(memory.requests), len(memory.requests), MSG_DONTWAIT)
    if count <= 0:
        if not count or last_errno(memory.scratch) != EAGAIN:
            # If the client waits for nothing, this writes to the unused entry 0.
            memory.entries[client.waits_for].waiter = NONE
            client.state, client.waits_for = ABSENT, NONE
            close(fd)
        return
    memory.spans[counts.spans, 0] = now_ns(memory.scratch)
    control.client, control.received = fd, count
    control.parsed = control.sent = control.replied = 0
    while control.parsed < count:
        end = _handle(memory, fd, control.parsed)
        if not end:
            break
        control.parsed = end
        counts.requests += 1
    memory.spans[counts.spans, 1] = now_ns(memory.scratch)
    counts.spans += control.parsed > 0
    if control.replied:
        control.sent = _send(memory, fd, address_of(memory.replies), control.replied)
    control.has_stopped |= control.parsed < count or control.sent < control.replied


def _handle(memory: Memory, fd: int, at: int) -> int:
    """Handle the request that begins at byte `at`, and return where it ends; 0 if it is incomplete
    or not for this loop.
    """
    client, op = memory.clients[fd], memory.requests[at]
    if client.state == NEW:
        if op != VALIDATE or _number(memory, at + 1, 4) != MAGIC:
            return 0
        client.state = VALID
        memory.counts[0].validated += 1
        return at + 5
    if client.waits_for != NONE:
        return 0
    if op == PING and _number(memory, at + 1, 4) >= 0:
        _reply(memory, _number(memory, at + 1, 4), 4)
        return at + 5
    if not (op in (SET, GET) or (op == WAIT and _number(memory, at + 1, 8) == 1)):
        return 0
    key_at = at + (9 if op == WAIT else 1)
    end = _end_of_text(memory, key_at, KEY_BYTES)
    index = _find_or_add(memory, key_at + 8, end) if end else NONE
    if index == NONE:
        return 0
    if op == SET:
        return _set(memory, index, end)
    is_handled = _get(memory, index) if op == GET else _wait(memory, index, fd)
    return end if is_handled else 0


def _set(memory: Memory, index: int, at: int) -> int:
    """Give an entry the value at byte `at`, and wake its waiter. Return as `_handle` does."""
    entry, end = memory.entries[index], _end_of_text(memory, at, VALUE_BYTES)
    if not end or entry.is_set:
        return 0
    entry.is_set, entry.value_bytes = True, end - at - 8
    memcpy(
        address_of(memory.texts[index]) + KEY_BYTES,
        address_of(memory.requests) + at + 8,
        entry.value_bytes,
    )
    if entry.waiter != NONE:
        waiter, memory.scratch[0] = memory.clients[entry.waiter], STOP_WAITING
        memory.counts[0].messages += 1
        if not _send(memory, entry.waiter, address_of(memory.scratch), 1):
            # The loop has no send queue, so Python sends this reply after the handover.
            waiter.is_owed_wake = memory.control[0].has_stopped = True
        waiter.waits_for = entry.waiter = NONE
    return end


def _get(memory: Memory, index: int) -> bool:
    """Reply with an entry's value. Return False for a key that others read, too: Python counts
    those.
    """
    entry, control = memory.entries[index], memory.control[0]
    if entry.was_read or not entry.is_set:
        return False
    entry.was_read = True
    _reply(memory, entry.value_bytes, 8)
    memcpy(
        address_of(memory.replies) + control.replied,
        address_of(memory.texts[index]) + KEY_BYTES,
        entry.value_bytes,
    )
    control.replied += entry.value_bytes
    return True


def _wait(memory: Memory, index: int, fd: int) -> bool:
    """Let a client wait for an entry, or reply at once if it is set. Return False if another client
    already waits for it.
    """
    entry = memory.entries[index]
    if entry.waiter != NONE:
        return False
    if entry.is_set:
        _reply(memory, STOP_WAITING, 1)
    else:
        entry.waiter, memory.clients[fd].waits_for = fd, index
    return True


def _find_or_add(memory: Memory, start: int, end: int) -> int:
    """Return the entry of the key between these bytes of the requests; NONE if there is no room."""
    digest = 0x811C9DC5  # FNV-1a
    for at in range(start, end):
        digest = ((digest ^ memory.requests[at]) * 0x01000193) & 0xFFFFFFFF
    bucket, key, size = (
        digest % len(memory.buckets),
        address_of(memory.requests) + start,
        end - start,
    )
    index, control = int(memory.buckets[bucket]), memory.control[0]
    while index != NONE:
        if memory.entries[index].key_bytes == size and not memcmp(
            address_of(memory.texts[index]), key, size
        ):
            return index
        index = memory.entries[index].next
    if control.last_entry + 1 < len(memory.entries):
        index = control.last_entry = control.last_entry + 1
        memory.entries[index].next, memory.entries[index].key_bytes = memory.buckets[bucket], size
        memory.buckets[bucket] = index
        memcpy(address_of(memory.texts[index]), key, size)
    return index


def _number(memory: Memory, at: int, size: int) -> int:
    """Return the number in `size` bytes of the requests; a negative one if they have not all
    arrived.
    """
    if at + size > memory.control[0].received:
        return -1
    memory.scratch[0] = 0
    memcpy(address_of(memory.scratch), address_of(memory.requests) + at, size)
    return int(memory.scratch[0])


def _end_of_text(memory: Memory, at: int, limit: int) -> int:
    """Return where the text ends whose length is at byte `at`; 0 if it is incomplete or
    too long.
    """
    size = _number(memory, at, 8)
    return at + 8 + size if 0 <= size <= min(limit, memory.control[0].received - at - 8) else 0


def _reply(memory: Memory, number: int, size: int) -> None:
    """Begin a further reply with a number of `size` bytes."""
    control, memory.scratch[0] = memory.control[0], number
    memcpy(address_of(memory.replies) + control.replied, address_of(memory.scratch), size)
    control.replied += size
    memory.counts[0].messages += 1


def _send(memory: Memory, fd: int, address: int, size: int) -> int:
    """Write once, and return how many bytes were sent."""
    count = max(0, send(fd, address, size, MSG_DONTWAIT | MSG_NOSIGNAL))
    memory.counts[0].writes += 1
    memory.counts[0].bytes_sent += count
    return count
