"""What NCCL's warnings mean: who reached a socket, what failed, and what only follows from it."""

import pytest

from emucoll.harness.diagnosis.init_analysis.nccl_warnings import (
    Relevance,
    format_warnings,
    interpret_warning,
    most_relevant_warning,
)
from emucoll.harness.diagnosis.init_analysis.unexpected_clients import identify_client
from emucoll.harness.diagnosis.nccl_logs.records import Origin, Warn
from emucoll.wire.nccl import DEFAULT_COMM_MAGIC
from emucoll.wire.tcpstore import validate
from tests.unit.diagnosis.logs.logs import log_of, problems

SOMEBODY = Origin("", "n7", 12, 13)


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (b"GET /metrics HTTP/1.1\r\n", 'an HTTP request ("GET /met…")'),
        (b"POST /v1/traces", 'an HTTP request ("POST /v1…")'),
        (b"OPTIONS * HTTP/1.0", "an HTTP request"),
        (b"PRI * HTTP/2.0\r\n\r\n", "an HTTP/2 connection"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc", "a TLS handshake"),
        (b"SSH-2.0-OpenSSH_9.6", "an SSH client"),
        (b"\r\n\r\n\x00\r\nQUIT\n", "a PROXY header"),
        (validate() + bytes(8), "a client of PyTorch's TCPStore"),
        (b"hello world", 'text ("hello wo…")'),
        (DEFAULT_COMM_MAGIC.to_bytes(8, "little"), "a rank with NCCL_COMM_ID"),
        (bytes.fromhex("2a5f8c01d3e7b96a"), "a rank of another communicator"),
    ],
)
def test_an_unexpected_client_is_identified_by_its_first_bytes(first: bytes, expected: str) -> None:
    protocol, _ = identify_client(int.from_bytes(first[:8], "little"))
    assert protocol.startswith(expected)


def test_a_scraper_at_a_socket_is_told_from_the_warning() -> None:
    magic = f"{int.from_bytes(b'GET /met', 'little'):x}"
    text = f"n7:12:13 [0] misc/socket.cc:9 NCCL WARN wrong magic {magic} != 51e0f3a1b2c3d4e5\n"
    (found,) = problems(text)
    assert found.kind == "stranger"
    assert found.what.startswith('Process n7:12: an HTTP request ("GET /met…") reached')
    assert "a metrics scraper" in found.what
    log = log_of(text)
    log.finish()
    assert "a metrics scraper" in format_warnings(log.warnings)[0]


def test_the_cause_is_said_before_what_follows_from_it() -> None:
    texts = (
        "socketProgress: Connection closed by remote peer n8<4000>",
        "some text that nobody knows",
        "Error while creating shared memory segment /dev/shm/nccl-x (size 9)",
    )
    warns = [Warn(SOMEBODY, None, text) for text in texts]
    assert most_relevant_warning(warns) is warns[2]
    assert most_relevant_warning(warns[:2]) is warns[1]
    assert most_relevant_warning([]) is None


def test_levels_of_later_releases() -> None:
    fatal = Warn(SOMEBODY, None, "something that nobody knows", level="FATAL")
    assert interpret_warning(fatal).relevance is Relevance.CAUSE
    log = log_of("")
    log.add(0, Warn(SOMEBODY, None, "[OK] all links are up", level="DIAG"))
    log.add(0, Warn(SOMEBODY, None, "[ERROR] link 3 is down", level="DIAG"))
    log.add(0, fatal)
    log.add(0, fatal)
    log.finish()
    assert format_warnings(log.warnings) == [
        "DIAG from n7:12: [ERROR] link 3 is down.",
        "FATAL from n7:12 (2 times): something that nobody knows.",
    ]
