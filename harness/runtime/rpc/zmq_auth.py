"""What the control plane needs to cross a network: CURVE's keys, and large messages in pieces."""

import hashlib
import secrets
from typing import NamedTuple

import zmq
from zmq.utils import z85

PIECE_BYTES = 1 << 20
"""The largest piece of a message. ZeroMQ encrypts a frame in one go, and no heartbeat passes
meanwhile.
"""
MAX_FRAME_BYTES = PIECE_BYTES + 1024
"""The largest frame that is accepted from a network."""
MAX_MESSAGE_BYTES = 256 * 1024 * 1024
"""The largest message that either side accepts."""
_MORE_PIECES_MARK = b"\xc1"
"""Begins each piece but the last. No message begins so: msgpack never uses this byte."""
_LAST_PIECE_MARK = b"\xc0"
"""Begins the last piece of several; it is msgpack's nil."""


class Keys(NamedTuple):
    """The token and the two secret keys of one run, in Z85."""

    token: str
    controller: bytes
    client: bytes

    @classmethod
    def make(cls, secret: bytes | None = None) -> Keys:
        """Derive a run's token and two CURVE keys from a shared `secret`, or from a random one."""
        seed = secrets.token_bytes(32) if secret is None else secret
        # BLAKE2's personalization string makes three independent values of one seed.
        token, controller, client = (
            hashlib.blake2s(seed, person=purpose).digest()
            for purpose in (b"token", b"server", b"client")
        )
        return cls(token.hex(), z85.encode(controller), z85.encode(client))

    @property
    def credentials(self) -> str:
        """What a process needs to join: the token, the controller's public key and the clients'
        secret key.
        """
        return f"{self.token} {zmq.curve_public(self.controller).decode()} {self.client.decode()}"


class AllowedKeys:
    """The clients that may connect, as a credentials provider for ZeroMQ's authenticator."""

    def __init__(self, keys: Keys) -> None:
        """Allow the clients of this run alone."""
        self._allowed = {zmq.curve_public(keys.client)}

    def callback(self, _domain: str, key: bytes) -> bool:
        """Return whether a client's public key, in Z85, is on the list."""
        return key in self._allowed


def split(data: bytes) -> list[bytes]:
    """Return an encoded message as frames of bounded size; a short one stays as it is. Each
    piece of a long one begins with a byte that tells `join` whether more pieces follow.
    """
    if len(data) <= PIECE_BYTES:
        return [data]
    starts = range(0, len(data), PIECE_BYTES)
    *earlier, last = (data[start : start + PIECE_BYTES] for start in starts)
    return [*(_MORE_PIECES_MARK + piece for piece in earlier), _LAST_PIECE_MARK + last]


def join(buffer: bytearray, frame: bytes) -> bytes | None:
    """Return the message that `frame` completes; None if more pieces are to come. `buffer`
    holds a sender's pieces meanwhile. Raises ValueError for a message that is too large.
    """
    if frame[:1] not in (_MORE_PIECES_MARK, _LAST_PIECE_MARK):  # a whole message in one frame
        return frame
    buffer += memoryview(frame)[1:]
    if len(buffer) > MAX_MESSAGE_BYTES:
        buffer.clear()
        raise ValueError(f"a message has more than {MAX_MESSAGE_BYTES} bytes")
    if frame[:1] == _MORE_PIECES_MARK:
        return None
    message = bytes(buffer)
    buffer.clear()
    return message
