"""The records of impersonated ranks, against those that a made-up library would send."""

import socket
import struct
from collections.abc import Callable
from hashlib import sha256

import numpy as np
import pytest

from emucoll.harness.runtime.library.records import CutOffRank, NotExtrapolable, Records

GPUS, MEASURED, SAMPLE = 4, 1, 12
PIDS = {rank: 100 + 7 * rank + rank * rank for rank in range(200)}
RECORD = struct.Struct("<i i f i 8s 2s 2s 4s 3s")
"""Rank, next rank on the host, bandwidth, pid, host hash, a socket address, and an odd length."""


def record_of(rank: int) -> bytes:
    host, gpu = divmod(rank, GPUS)
    return RECORD.pack(
        rank,
        rank + 1 if gpu < GPUS - 1 else -1,
        48.0,
        PIDS[rank],
        sha256(b"%d" % host).digest(),
        *(b"\x02\x00", (20_000 + rank * rank).to_bytes(2), socket.inet_aton("127.0.0.1")),
        b"end",
    )


def records(make: Callable[[int], bytes] = record_of) -> Records:
    return Records({rank: make(rank) for rank in range(SAMPLE)}, GPUS, MEASURED, PIDS)


def unframed(messages: bytes, size: int) -> list[bytes]:
    framed = [messages[start : start + 4 + size] for start in range(0, len(messages), 4 + size)]
    assert {message[:4] for message in framed} == {size.to_bytes(4, "little")}
    return [message[4:] for message in framed]


def test_a_job_of_4000_ranks_from_three_hosts() -> None:
    made_up = unframed(records().for_measured(np.arange(4000)), RECORD.size)
    assert made_up[:GPUS] == [record_of(rank) for rank in range(GPUS)]
    ranks, nexts, bandwidths, _, hashes, families, _, addresses, ends = zip(
        *map(RECORD.unpack, made_up), strict=True
    )
    assert ranks == tuple(range(4000))
    assert nexts == tuple(-1 if (rank + 1) % GPUS == 0 else rank + 1 for rank in range(4000))
    assert (set(bandwidths), set(families), set(ends)) == ({48.0}, {b"\x02\x00"}, {b"end"})
    for per_host in (hashes, addresses):
        assert len(set(per_host)) == 1000
        assert all(per_host[rank] == per_host[rank - rank % GPUS] for rank in range(4000))
    assert {address[0] for address in addresses} == {127}


@pytest.mark.parametrize("measured", [9, 199])
def test_only_the_measured_ranks_own_host_has_real_addresses(measured: int) -> None:
    own_host = range(measured - measured % GPUS, measured - measured % GPUS + GPUS)
    real = {rank: record_of(rank) for rank in (*range(SAMPLE), *own_host)}
    messages = Records(real, GPUS, measured, PIDS).for_measured(np.arange(200))
    for rank, record in enumerate(unframed(messages, RECORD.size)):
        assert RECORD.unpack(record)[0] == rank
        assert (record == record_of(rank)) == (rank in own_host)


def test_the_other_real_ranks_get_the_real_records() -> None:
    ranks = np.array([11, 0, 5])
    assert unframed(records().for_sample(ranks), RECORD.size) == [record_of(r) for r in (11, 0, 5)]


def test_a_field_with_the_jobs_size_has_what_each_rank_was_told() -> None:
    told = records(lambda rank: struct.pack("<ii", rank, 98_304 if rank == MEASURED else SAMPLE))
    for_measured = unframed(told.for_measured(np.array([0, 5, 90_001])), 8)
    assert [struct.unpack("<ii", r) for r in for_measured] == [(r, 98_304) for r in (0, 5, 90_001)]
    assert unframed(told.for_sample(np.array([MEASURED])), 8) == [struct.pack("<ii", 1, SAMPLE)]


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (
            lambda rank: struct.pack("<ii", rank, rank // GPUS % 2),
            "byte 4 of the 8-byte .* is 0, 1 and 0",
        ),
        (lambda rank: struct.pack("<i", rank == 0), "is 1, 0 and 0 for GPU 0"),
        (
            lambda rank: bytes(512 if rank == MEASURED else 8),
            "has 512 bytes, but .* the record has 8",
        ),
    ],
)
def test_records_that_cannot_be_extrapolated(make: Callable[[int], bytes], reason: str) -> None:
    with pytest.raises(NotExtrapolable, match=reason):
        records(make)


def records_of_late_host(make: Callable[[int], bytes], first: int) -> Records:
    real = {rank: make(rank) for rank in (*range(SAMPLE), *range(first, first + GPUS))}
    return Records(real, GPUS, first + 1, PIDS)


@pytest.mark.parametrize(
    ("make", "first_wrong"),
    [
        (lambda rank: struct.pack("<iI", rank, rank & 0xFFFF), 65_536),
        (lambda rank: struct.pack("<ii", rank, (rank + 32_768) % 65_536 - 32_768), 32_768),
        (lambda rank: struct.pack("<iHH", rank, rank & 0xFFFF, 7), 65_536),
        (lambda rank: struct.pack("<iHH", rank, 7, rank & 0xFFFF), 65_536),
    ],
)
def test_a_rank_of_16_bits_in_a_record(make: Callable[[int], bytes], first_wrong: int) -> None:
    assert records_of_late_host(make, first_wrong - GPUS).irregular_offsets == []
    with pytest.raises(CutOffRank, match=f"instead of rank {first_wrong}"):
        records_of_late_host(make, first_wrong)


def test_a_late_host_shows_which_small_fields_were_predicted_wrongly() -> None:
    def make(rank: int) -> bytes:
        return struct.pack("<iii", rank, rank // 4096, rank // GPUS) + sha256(b"%d" % rank).digest()

    assert records_of_late_host(make, 98_300).irregular_offsets == [4]
