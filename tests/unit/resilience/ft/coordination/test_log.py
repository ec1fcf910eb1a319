"""What a manager's log says of a view that it could not get: lines as torchft writes them."""

import pytest

from emucoll.harness.resilience.ft.coordination.measure import Refusal, parse_refusal

HEAD = b"2026-12-24T20:24:39.685 [INFO] [torchft::manager] - [Replica r0] "
TOO_LARGE = (
    "Error, decoded message length too large: found 6006111 bytes, the limit is: 4194304 bytes"
)


@pytest.mark.parametrize(
    ("line", "refused"),
    [
        (b"All workers joined - starting quorum", None),
        (
            b'lighthouse quorum failed. error: status: OutOfRange, message: "'
            + TOO_LARGE.encode()
            + b'", details: [], metadata: MetadataMap { headers: {} }',
            Refusal(TOO_LARGE, 6006111, 4194304),
        ),
        (
            b'lighthouse quorum failed. error: status: Unavailable, message: "transport error"',
            Refusal("transport error"),
        ),
    ],
)
def test_a_line(line: bytes, refused: Refusal | None) -> None:
    before = HEAD + b"Start quorum for group_rank 995\n"
    assert parse_refusal(before + HEAD + line + b"\n" + before) == refused
    assert parse_refusal(b"") is None
