"""The connection between a rank and the coordinator."""

import pickle
import socket
import struct
from multiprocessing.connection import wait
from typing import Any

_LENGTH = struct.Struct("!Q")
_LARGE_BYTES = 1 << 20
"""A smaller array stays in the pickle, because copying it costs less than further system calls."""


class Channel:
    """Carries pickled messages over a stream socket.

    A scatter among 98,304 ranks has hundreds of megabytes, which `multiprocessing` would copy four
    times. Here, large arrays follow their pickle, and go straight from and to their own memory.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection

    def fileno(self) -> int:
        """Return the descriptor to wait for."""
        return self._socket.fileno()

    def poll(self) -> bool:
        """Return whether a message has begun to arrive, or the other side has closed."""
        return bool(wait([self._socket], 0))

    def send(self, message: object) -> None:
        """Send a message. Raises ConnectionError."""
        arrays: list[memoryview] = []

        def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
            if buffer.raw().nbytes < _LARGE_BYTES:
                return True
            arrays.append(buffer.raw())
            return False

        pickled = pickle.dumps(message, protocol=5, buffer_callback=stays_in_pickle)
        lengths = [len(part) for part in (pickled, *arrays)]
        header = b"".join(map(_LENGTH.pack, (len(lengths), *lengths)))
        # A single call keeps a small message whole, even if a child of the rank sends one too.
        self._socket.sendall(header + pickled)
        for array in arrays:
            self._socket.sendall(array)

    def recv(self) -> Any:
        """Wait for the next message. Raises EOFError or ConnectionError."""
        (count,) = _LENGTH.unpack(self._read(_LENGTH.size))
        lengths = _LENGTH.iter_unpack(self._read(count * _LENGTH.size))
        pickled, *arrays = [self._read(length) for (length,) in lengths]
        return pickle.loads(pickled, buffers=arrays)

    def _read(self, nbytes: int) -> bytearray:
        data = bytearray(nbytes)
        missing = memoryview(data)
        while missing:
            received = self._socket.recv_into(missing)
            if not received:
                raise EOFError
            missing = missing[received:]
        return data

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
