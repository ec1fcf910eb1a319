"""What gRPC puts into HTTP/2: deadlines, framing and statuses. The statuses are those that
torchft's servers send.
"""

import pytest

from emucoll.errors import CallFailed, DeadlineExceeded, EmucollError, RemoteProtocolError
from emucoll.wire.grpc import failure, frame, request_headers, unframe


@pytest.mark.parametrize(
    ("deadline_s", "sent"),
    [(5, "5000m"), (0.0001, "1m"), (0.0101, "11m"), (99_999.999, "99999999m"), (1e5, "100000S")],
)
def test_a_deadline_is_never_shorter_than_meant(deadline_s: float, sent: str) -> None:
    assert dict(request_headers("/a/b", "h:1", deadline_s))["grpc-timeout"] == sent


def test_a_message_is_framed() -> None:
    assert frame(b"abc") == bytes.fromhex("00 00000003 616263")
    assert unframe(frame(b"abc")) == b"abc"
    assert unframe(frame(b"")) == b""


@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("", "no message"),
        ("00 000000", "no message"),
        ("01 00000001 61", "compressed"),
        ("00 00000002 61", "2 bytes was announced, but 1 arrived"),
        ("00 00000000 61", "0 bytes was announced, but 1 arrived"),
    ],
)
def test_a_body_that_is_no_message(body: str, why: str) -> None:
    with pytest.raises(RemoteProtocolError, match=why):
        unframe(bytes.fromhex(body))


@pytest.mark.parametrize(
    ("headers", "kind", "text"),
    [
        ({"grpc-status": "1", "grpc-message": "Timeout%20expired"}, DeadlineExceeded, "deadline"),
        ({"grpc-status": "4"}, DeadlineExceeded, "deadline"),
        ({":status": "404"}, CallFailed, r"HTTP status 404.*UNIMPLEMENTED"),
        ({":status": "500"}, CallFailed, r"HTTP status 500.*UNKNOWN"),
        ({":status": "200"}, RemoteProtocolError, "has no gRPC status"),
        ({"grpc-status": "x"}, RemoteProtocolError, "has no gRPC status"),
        ({"grpc-status": "99"}, CallFailed, r"no reason given \(an unknown status\)"),
    ],
)
def test_what_went_wrong(headers: dict[str, str], kind: type[EmucollError], text: str) -> None:
    error = failure("/a/b", headers)
    assert type(error) is kind
    with pytest.raises(kind, match=f"^/a/b.*{text}"):
        raise error


def test_a_server_s_own_error() -> None:
    error = failure("/a/b", {"grpc-status": "3", "grpc-message": "missing%20requester"})
    assert isinstance(error, CallFailed)
    assert (error.status, error.reason) == (3, "missing requester")
    assert str(error) == "/a/b failed: missing requester (INVALID_ARGUMENT)"


def test_a_call_that_went_well() -> None:
    assert failure("/a/b", {":status": "200", "grpc-status": "0"}) is None
