"""A client of PyTorch's TCPStore, with the requests that ranks need.

It counts its requests in the rank's trace. The protocol's source is TCPStore.cpp of PyTorch 2.13.
This module must not know which network it runs on.
"""

import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Protocol

import numpy as np

from emucoll.errors import RemoteProtocolError
from emucoll.formation.base import connect
from emucoll.net.base import Channel
from emucoll.net.retries import alike
from emucoll.rank import Job, Rank
from emucoll.wire.tcpstore import (
    LENGTH_BYTES,
    NUMBER_BYTES,
    STOP_WAITING,
    Op,
    Request,
    add_request,
    decode_number,
    get_request,
    multi_get_request,
    ping,
    set_request,
    validate,
    value_length,
    wait_request,
)

Pauses = Callable[[random.Random], Iterator[float]]
"""A function that yields the seconds to wait before each further try."""
READ_BYTES = 256 * 1024
"""The most bytes of a long answer that are read at once."""
_FEW_KEYS = 32
"""Up to about so many values, slicing is quicker than setting up NumPy's arrays."""


def ncclx_pauses(jitter: random.Random) -> Iterator[float]:
    """Yield NCCLX's pauses between tries to reach the store, in seconds: 500 ms, then 1.5 times as
    long each time, up to 3 s, each varied by up to 10 %. They never end.
    """
    return _growing_pauses(jitter, 3.0, 0.1)


def pytorch_pauses(jitter: random.Random) -> Iterator[float]:
    """Yield PyTorch's pauses between tries to reach the store, in seconds: 500 ms, then 1.5 times
    as long each time, up to 60 s, each varied by up to 50 %. They never end.
    """
    return _growing_pauses(jitter, 60.0, 0.5)


def _growing_pauses(jitter: random.Random, most_s: float, spread: float) -> Iterator[float]:
    """Yield pauses in seconds that grow from 0.5 to `most_s`, each varied by up to the fraction
    `spread`.
    """
    pause_s = 0.5
    while True:
        yield pause_s * jitter.uniform(1 - spread, 1 + spread)
        pause_s = min(most_s, 1.5 * pause_s)


class _MultiGet:
    """A MULTI_GET of keys that all ranks ask for in the same way. The request is encoded only once,
    and the answer, which is the same for all ranks, is decoded only once.
    """

    def __init__(self, keys: tuple[bytes, ...], value_bytes: int) -> None:
        """`value_bytes` is the length of each value."""
        self.keys, self.value_bytes = keys, value_bytes
        self.wait, self.get = wait_request(keys), multi_get_request(keys)
        self.answer_bytes = len(keys) * (LENGTH_BYTES + value_bytes)
        self._answer = self._values = b""

    def values(self, answer: bytes) -> bytes:
        """Return the values in an answer to MULTI_GET, one after another, without their lengths."""
        if answer != self._answer:
            self._values = self._without_lengths(answer)
            self._answer = answer
        return self._values

    def _without_lengths(self, answer: bytes) -> bytes:
        """Return the values without their lengths. Raises RemoteProtocolError if a value has
        another length than expected.
        """
        prefix = self.value_bytes.to_bytes(LENGTH_BYTES, "little")
        row_bytes = LENGTH_BYTES + self.value_bytes
        if len(self.keys) <= _FEW_KEYS:
            parts = [answer[at : at + row_bytes] for at in range(0, len(answer), row_bytes)]
            if all(part.startswith(prefix) for part in parts):
                return b"".join(part[LENGTH_BYTES:] for part in parts)
        rows = np.frombuffer(answer, dtype=np.uint8).reshape(len(self.keys), -1)
        expected = np.frombuffer(prefix, dtype=np.uint8)
        wrong = np.flatnonzero((rows[:, :LENGTH_BYTES] != expected).any(axis=1))
        if len(wrong):
            its = value_length(rows[wrong[0], :LENGTH_BYTES].tobytes())
            raise RemoteProtocolError(
                f"the store answered MULTI_GET with {its} bytes for {self.keys[wrong[0]]!r}, but "
                f"the call has value_bytes={self.value_bytes}"
            )
        return rows[:, LENGTH_BYTES:].tobytes()


_last_multi_get = _MultiGet((), 0)


def _prepare_multi_get(keys: tuple[bytes, ...], value_bytes: int) -> _MultiGet:
    """Return the encoded request for these keys. The last one is kept and reused if it is for the
    same keys: a cache that hashed a thousand keys for each lookup would be slow.
    """
    global _last_multi_get
    is_last = keys is _last_multi_get.keys or keys == _last_multi_get.keys
    if not is_last or value_bytes != _last_multi_get.value_bytes:
        _last_multi_get = _MultiGet(keys, value_bytes)
    return _last_multi_get


def _refuse_text(*strings: object) -> None:
    """PyTorch's client also takes `str`, so this is a common mistake."""
    for string in strings:
        if isinstance(string, str):
            raise TypeError(f"a formation's keys and values are bytes: use {string!r}.encode()")


class Store(Protocol):
    """The requests of `StoreClient`, for code that also runs on a model of the store."""

    async def set(self, key: bytes, value: bytes) -> None:
        """See StoreClient.set."""

    async def add(self, key: bytes, delta: int) -> int:
        """See StoreClient.add."""

    async def wait(self, keys: tuple[bytes, ...]) -> None:
        """See StoreClient.wait."""

    async def get(self, key: bytes, limit: int) -> bytes:
        """See StoreClient.get."""

    async def multi_get(self, keys: tuple[bytes, ...], value_bytes: int) -> bytes:
        """See StoreClient.multi_get."""


class StoreClient:
    """One client connection to a TCPStore."""

    def __init__(self, channel: Channel, rank: Rank) -> None:
        """Use an established connection, on which the store has been greeted."""
        self.channel = channel
        self._rank = rank

    @classmethod
    async def open(cls, rank: Rank, job: Job, pauses: Pauses = ncclx_pauses) -> StoreClient:
        """Connect to the job's store, with the same handshake as PyTorch's client. A failed attempt
        is repeated after a pause.
        """
        assert job.store is not None, "this needs a store"
        nonce = rank.rank & 0xFFFFFFFF
        # VALIDATE has no reply, so only the echo of PING shows that the store is serving this
        # client.
        greeting = validate() + ping(nonce)
        pause_s = pauses(rank.random)
        # Failed connections and failed handshakes share one iterator, so the pauses keep growing.
        backoff = alike(pause_s)
        while True:
            channel = await connect(rank, job.store, job, backoff)
            try:
                await channel.send(greeting, messages=2)
                echo = await channel.recv(4)
            # The kernel accepted the connection, and a store that could not keep up then reset it.
            except RemoteProtocolError:
                channel.close()
                rank.trace.retries += 1
                await rank.clock.sleep(next(pause_s))
                continue
            if int.from_bytes(echo, "little") != nonce:
                raise RemoteProtocolError(f"the store answered PING {nonce} with {echo.hex(' ')}")
            rank.trace.requests += 2
            return cls(channel, rank)

    async def set(self, key: bytes, value: bytes) -> None:
        """Store a value under a key. The store does not answer."""
        _refuse_text(key, value)
        self._rank.trace.requests += 1
        if (note := self._rank.trace.on_store_request) is not None:
            note(self._rank.rank, Request(Op.SET, (key,), (value,)), None)
        await self.channel.send(set_request(key, value))

    async def add(self, key: bytes, delta: int) -> int:
        """Add `delta` to the number under a key and return the new total."""
        _refuse_text(key)
        self._rank.trace.requests += 1
        if (note := self._rank.trace.on_store_request) is not None:
            note(self._rank.rank, Request(Op.ADD, (key,), (), delta), None)
        await self.channel.send(add_request(key, delta))
        return decode_number(await self.channel.recv(NUMBER_BYTES))

    async def get(self, key: bytes, limit: int) -> bytes:
        """Wait until the key exists and return its value. This takes two requests. Raises
        RemoteProtocolError for a value of more than `limit` bytes.
        """
        # GET does not wait for a missing key, so PyTorch's client also sends WAIT first.
        await self.wait((key,))
        self._rank.trace.requests += 1
        await self.channel.send(get_request(key))
        length = value_length(await self.channel.recv(LENGTH_BYTES))
        if not 0 <= length <= limit:
            raise RemoteProtocolError(
                f"the store answered GET {key!r} with {length} bytes; at most {limit} were expected"
            )
        return await self.channel.recv(length)

    async def multi_get(self, keys: tuple[bytes, ...], value_bytes: int) -> bytes:
        """Wait until all keys exist, then return their values as one byte string. This takes two
        requests. Each value must have `value_bytes` bytes. For thousands of keys, the store's time
        grows with the square of their number.
        """
        _refuse_text(*islice(keys, 1))
        many, answer = _prepare_multi_get(keys, value_bytes), b""
        await self.wait(many.keys)
        self._rank.trace.requests += 1
        if (note := self._rank.trace.on_store_batch) is not None and len(keys) > 1:
            note(self._rank.rank, Request(Op.MULTI_GET, tuple(keys)))
        await self.channel.send(many.get)
        while len(answer) < many.answer_bytes:
            piece = await self.channel.recv_some(min(many.answer_bytes - len(answer), READ_BYTES))
            if not len(piece):
                raise RemoteProtocolError(
                    f"the store closed the connection after {len(answer)} bytes of its answer to "
                    "MULTI_GET"
                )
            # The piece must be copied, because its buffer is reused after the next await.
            answer = answer + piece if answer else bytes(piece)
        return many.values(answer)

    async def wait(self, keys: tuple[bytes, ...]) -> None:
        """Wait until all keys exist."""
        _refuse_text(*islice(keys, 1))
        self._rank.trace.requests += 1
        if (note := self._rank.trace.on_store_batch) is not None and len(keys) > 1:
            note(self._rank.rank, Request(Op.WAIT, tuple(keys)))
        is_encoded = keys is _last_multi_get.keys
        await self.channel.send(_last_multi_get.wait if is_encoded else wait_request(keys))
        answer = await self.channel.recv(1)
        if answer[0] != STOP_WAITING:
            raise RemoteProtocolError(f"the store answered WAIT with {answer[0]}")

    def close(self) -> None:
        """Close the connection."""
        self.channel.close()
