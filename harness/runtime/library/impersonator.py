"""Impersonates all other ranks of a job, for `--real one`.

A rank meets the rest of its job only at the root and through its two ring neighbours. For each real
rank the impersonator is all three. In an AllGather it takes the real ranks' own records, makes up
the others (`records`), and streams them to each rank in the order of the ring. It compares what a
rank passes on with what it should.

Streams are blocking threads, and not in lockstep: the kernel then merges the rank's small messages,
and 98,304 ranks cost the impersonator a few seconds.
"""

import os
import re
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

import numpy as np

from emucoll.harness.results.library import LibraryAllGather
from emucoll.harness.runtime.library.events import rank_name
from emucoll.harness.runtime.library.layout import Layout
from emucoll.harness.runtime.library.observation import Failure
from emucoll.harness.runtime.library.records import CutOffRank, NotExtrapolable, Ranks, Records
from emucoll.wire.address import Address
from emucoll.wire.nccl import HELLO_BYTES, LENGTH_BYTES, SocketType, UniqueId, frame, pack_hello

_LOOPBACK = "127.0.0.1"
_ADDRESS = re.compile(rb"\x02\x00(?P<port>..)\x7f\x00\x00\x01", re.DOTALL)
"""A `sockaddr_in` of 127.0.0.1."""
_ANSWER_BYTES = (28, 128)
"""The size of a ring listener's address, and so of the root's answer, up to NCCL 2.22 and later."""
_PID_MASK = (1 << 22) - 1
"""A rank checks in from an address that ends in its process id. See `standin/sockets.c`."""
_PIECE_BYTES = 1 << 20
"""About how much of a stream is made, sent or compared at once."""
_BATCH_BYTES = 1 << 16
_MAX_MESSAGE_BYTES = 1 << 26
_SAMPLE_WAIT_S = 60.0
"""How long the measured rank waits for the other real ranks, which have far less to do."""


class _Ended(Exception):
    """A rank has closed its connection. The controller learns why from its process."""


class _WrongData(Exception):
    """A rank has passed on something else than it had received."""


class Impersonator:
    """Serves the real ranks of one run. Its threads and sockets end with the process."""

    def __init__(
        self, nranks: int, gpus: int, layout: Layout, on_failure: Callable[[Failure], None]
    ) -> None:
        """`on_failure` is called in one of the impersonator's threads."""
        self._nranks, self._gpus, self._on_failure = nranks, gpus, on_failure
        [self._measured], self._sample_ranks = layout.measured, layout.sample_ranks
        self._started, self._in_whole_job = layout.started, layout.in_whole_job
        self._magic = int.from_bytes(os.urandom(8))
        self._root = socket.create_server((_LOOPBACK, 0), backlog=len(self._started))
        self._pids: dict[int, int] = {}
        self._own_records: dict[int, bytes] = {}
        self._records: Records
        self._all_have_sent = threading.Barrier(len(self._started), action=self._extrapolate)
        self.allgathers: list[LibraryAllGather] = []
        """Those that the measured rank has begun."""
        self.irregular_fields: list[tuple[int, int]] = []
        """See `Observation.irregular_fields`."""
        self.is_verified = threading.Event()
        """Set while all that the measured rank has to pass on has come, and was right."""
        self.is_verified.set()

    def start(self, pids: dict[int, int]) -> str:
        """Begin to serve the real ranks, whose process ids are `pids`, and return the unique id
        that leads them here, in hexadecimal.
        """
        self._pids = pids
        self._in_thread(self._accept_check_ins)
        return UniqueId(self._magic, Address(*self._root.getsockname())).pack().hex()

    def _in_thread(self, work: Callable[[], None]) -> threading.Thread:
        def report_failure() -> None:
            name = rank_name(self._measured)
            try:
                with suppress(_Ended, ConnectionError, threading.BrokenBarrierError):
                    work()
            except NotExtrapolable as reason:
                self._on_failure(Failure(kind="not-impersonated", process=name, detail=str(reason)))
            except (OSError, MemoryError) as error:
                self._on_failure(Failure(kind="impersonator", detail=repr(error)))
            except _WrongData as wrong:
                rank, detail = wrong.args
                self._on_failure(Failure(kind="wrong-data", process=rank_name(rank), detail=detail))

        thread = threading.Thread(target=report_failure, daemon=True)
        thread.start()
        return thread

    def _accept_check_ins(self) -> None:
        ranks = {pid: rank for rank, pid in self._pids.items()}
        for _ in self._started:
            peer, (address, _) = self._root.accept()
            with peer:
                _receive(peer, HELLO_BYTES)
                check_in = _receive(peer, _receive_length(peer))
            rank = ranks.get(int.from_bytes(socket.inet_aton(address)) & _PID_MASK)
            if rank is None:
                raise NotExtrapolable("a rank's first connection is not its check-in at the root")
            self._in_thread(partial(self._serve_rank, rank, check_in))

    def _serve_rank(self, rank: int, check_in: bytes) -> None:
        """Close the ring around a rank, and then take part in its AllGathers."""
        # In every release a check-in has two addresses: where the root answers, and the rank's ring
        # listener. Its other fields are for a real root, which `--real bootstrap` has.
        addresses = list(_ADDRESS.finditer(check_in))
        if len(addresses) != 2:
            raise NotExtrapolable(
                f"the library's {len(check_in)}-byte check-in at the root does not hold two "
                "addresses"
            )
        reply, ring = addresses
        room = len(check_in) - ring.start()
        answer_bytes = max((size for size in _ANSWER_BYTES if size <= room), default=room)
        with socket.create_server((_LOOPBACK, 0)) as listener:
            port = struct.pack(">H", listener.getsockname()[1])
            answer = (ring[0][:2] + port + ring[0][4:]).ljust(answer_bytes, b"\0")
            with self._connect(reply["port"]) as answering:
                answering.sendall(frame(answer))
            following = listener.accept()[0]
        following.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with following, self._connect(ring["port"]) as preceding:
            _receive(following, HELLO_BYTES)
            while True:
                self._allgather(rank, preceding, following)

    def _connect(self, port: bytes) -> socket.socket:
        peer = socket.create_connection((_LOOPBACK, int.from_bytes(port)))
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        peer.sendall(pack_hello(self._magic, SocketType.BOOTSTRAP))
        return peer

    def _allgather(self, rank: int, preceding: socket.socket, following: socket.socket) -> None:
        """Take part in a rank's next AllGather, as both of its neighbours."""
        # NCCL exchanges lengths before it sends a record. If a length comes backwards next, and
        # not the record forwards, the ring runs both ways.
        record_bytes = _receive_length(following)
        length = record_bytes.to_bytes(LENGTH_BYTES, "little")
        preceding.sendall(length)
        two_way = preceding.fileno() in _wait_for_data(preceding, following)
        if two_way:
            _receive(preceding, LENGTH_BYTES)
            following.sendall(length)
        self._own_records[rank] = _receive(following, record_bytes)
        is_measured = rank == self._measured
        self._wait_for_all_records(is_measured)

        nranks, records = self._sample_ranks, self._records.for_sample
        if rank in self._in_whole_job:
            nranks, records = self._nranks, self._records.for_measured
        if is_measured:
            self.is_verified.clear()
            self.allgathers.append(LibraryAllGather(record_bytes=record_bytes, two_way=two_way))
        # The rank gets records from ever farther away, and passes on all but the last.
        from_behind, from_ahead = (nranks // 2, (nranks - 1) // 2) if two_way else (nranks - 1, 0)
        behind = (rank - np.arange(from_behind + 1)) % nranks
        ahead = (rank + np.arange(from_ahead + 1)) % nranks
        stream = partial(_Stream, records, record_bytes)
        transfers = [
            partial(stream(behind[1:], skip=LENGTH_BYTES).send, preceding),
            partial(stream(ahead[1:], skip=LENGTH_BYTES).send, following),
            partial(stream(behind[1:-1], skip=0).expect, following, rank),
            partial(stream(ahead[:-1], skip=LENGTH_BYTES).expect, preceding, rank),
        ]
        completed: list[None] = []
        threads = [self._in_thread(partial(_run_into, completed, work)) for work in transfers]
        for thread in threads:
            thread.join()
        if len(completed) < len(transfers):
            raise _Ended
        if is_measured:
            self.is_verified.set()

    def _wait_for_all_records(self, is_measured: bool) -> None:
        """Wait until every real rank has sent its own record. The others may wait long for the
        measured one, which works on all ranks' data between two AllGathers.
        """
        timeout_s = _SAMPLE_WAIT_S * len(self._in_whole_job)
        try:
            self._all_have_sent.wait(timeout_s if is_measured else None)
        except threading.BrokenBarrierError:
            if is_measured:
                raise NotExtrapolable(
                    f"the real rank runs AllGather {len(self.allgathers) + 1}, but the ranks of a "
                    f"job of size {self._sample_ranks} do not"
                ) from None
            raise

    def _extrapolate(self) -> None:
        try:
            self._records = Records(self._own_records, self._gpus, self._measured, self._pids)
        except NotExtrapolable as reason:
            # Reported here, before the broken barrier makes the other threads report less.
            detail = f"in AllGather {len(self.allgathers) + 1}, {reason}"
            self._on_failure(Failure(kind="not-impersonated", detail=detail))
            raise _Ended from None
        except CutOffRank as wrong:
            rank, field = wrong.args
            detail = f"in AllGather {len(self.allgathers) + 1}, {field}"
            self._on_failure(Failure(kind="cut-off-rank", process=rank_name(rank), detail=detail))
            raise _Ended from None
        for offset in self._records.irregular_offsets:
            self.irregular_fields.append((len(self.allgathers) + 1, offset))


class _Stream:
    """The messages with the records of some ranks, on one connection in one direction."""

    def __init__(
        self, records: Callable[[Ranks], bytes], record_bytes: int, ranks: Ranks, skip: int
    ) -> None:
        """The first `skip` bytes have been exchanged already."""
        self._records, self._ranks, self._skip = records, ranks, skip
        self._message_bytes = LENGTH_BYTES + record_bytes

    def _pieces(self) -> Iterator[bytes]:
        count = max(1, _PIECE_BYTES // self._message_bytes)
        for first in range(0, len(self._ranks), count):
            yield self._records(self._ranks[first : first + count])[0 if first else self._skip :]

    def send(self, peer: socket.socket) -> None:
        for piece in self._pieces():
            peer.sendall(piece)

    def expect(self, peer: socket.socket, rank: int) -> None:
        position = self._skip
        for piece in self._pieces():
            if (came := _receive_in_batches(peer, len(piece))) != piece:
                differs = np.frombuffer(came, np.uint8) != np.frombuffer(piece, np.uint8)
                message, offset = divmod(position + int(differs.argmax()), self._message_bytes)
                where = "its length" if offset < LENGTH_BYTES else f"byte {offset - LENGTH_BYTES}"
                raise _WrongData(
                    rank,
                    f"the {self._message_bytes - LENGTH_BYTES}-byte record of rank "
                    f"{self._ranks[message]} differs in {where}",
                )
            position += len(piece)


def _run_into(completed: list[None], work: Callable[[], None]) -> None:
    work()
    completed.append(None)


def _receive(peer: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:  # a signal may cut even MSG_WAITALL short
        if not (more := peer.recv(size - len(data), socket.MSG_WAITALL)):
            raise _Ended
        data += more
    return data


def _receive_in_batches(peer: socket.socket, size: int) -> bytes:
    """Receive many small messages without waking up for each. Over loopback the sender pays for a
    wake-up, which would add to the measured rank's CPU time, and by varying amounts.
    """
    batches = []
    for start in range(0, size, _BATCH_BYTES):
        batch_bytes = min(_BATCH_BYTES, size - start)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, batch_bytes)
        _wait_for_data(peer)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        batches.append(_receive(peer, batch_bytes))
    return b"".join(batches)


def _wait_for_data(*peers: socket.socket) -> list[int]:
    """Wait until one of the sockets is readable, and return the descriptors of those that are."""
    poller = select.poll()
    for peer in peers:
        poller.register(peer, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll()]


def _receive_length(peer: socket.socket) -> int:
    length = int.from_bytes(_receive(peer, LENGTH_BYTES), "little")
    if length > _MAX_MESSAGE_BYTES:
        raise NotExtrapolable(f"a message claims to have {length} bytes, too many for a record")
    return length
