"""What a manager's log says of a view that it could not get: lines as torchft writes them."""

import pytest

from emucoll.harness.resilience.ft.coordination.measure import QuorumError, parse_quorum_error

HEAD = b"2026-12-24T20:24:39.685 [INFO] [torchft::manager] - [Replica r0] "
TOO_LARGE = (
    "Error, decoded message length too large: found 6006111 bytes, the limit is: 4194304 bytes"
)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"All workers joined - starting quorum", None),
        (
            b'lighthouse quorum failed. error: status: OutOfRange, message: "'
            + TOO_LARGE.encode()
            + b'", details: [], metadata: MetadataMap { headers: {} }',
            QuorumError(TOO_LARGE, 6006111, 4194304),
        ),
        (
            b'lighthouse quorum failed. error: status: Unavailable, message: "transport error"',
            QuorumError("transport error"),
        ),
    ],
)
def test_a_line(line: bytes, expected: QuorumError | None) -> None:
    before = HEAD + b"Start quorum for group_rank 995\n"
    assert parse_quorum_error(before + HEAD + line + b"\n" + before) == expected
    assert parse_quorum_error(b"") is None
