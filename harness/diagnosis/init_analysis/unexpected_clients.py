"""Recognizes programs that connect to one of NCCL's sockets without being a rank, by the first
eight bytes that they send.

NCCL expects a magic number there, and prints the one that it received in hexadecimal. Most such
programs are recognized by how their protocol begins: clients for HTTP, TLS and SSH, health checks
of load balancers, and scanners.
"""

from dataclasses import dataclass

from emucoll.wire.nccl import DEFAULT_COMM_MAGIC
from emucoll.wire.tcpstore import validate

MAGIC_BYTES = 8
"""The size of NCCL's magic number in bytes."""


@dataclass(frozen=True, slots=True)
class Stranger:
    """A connection to one of NCCL's sockets that does not come from a rank of this communicator."""

    what: str
    """The protocol or text that was received."""
    sender: str
    """The kind of program that sends such data."""


_HTTP_METHODS = (
    "GET ",
    "HEAD ",
    "POST ",
    "PUT ",
    "DELETE ",
    "OPTIONS ",
    "PATCH ",
    "TRACE ",
    "CONNECT ",
)
_PROTOCOL_PREFIXES = (
    (b"PRI * HT", Stranger("an HTTP/2 connection", "a gRPC client, or a proxy")),
    (b"\x16\x03", Stranger("a TLS handshake", "an HTTPS client, or a proxy of a service mesh")),
    (b"SSH-", Stranger("an SSH client", "a scanner, or ssh with a wrong port")),
    (b"PROXY ", Stranger("a PROXY header", "a load balancer, or its health check")),
    (b"\r\n\r\n\0\r\nQ", Stranger("a PROXY header", "a load balancer, or its health check")),
    (validate()[:5], Stranger("a client of PyTorch's TCPStore", "a rank with a wrong MASTER_PORT")),
    (b"\xff\0\0\0\0\0\0", Stranger("a ZeroMQ peer", "another program, with a wrong port")),
    (b"*1\r\n$", Stranger("a Redis client", "a program with a wrong port, or a scanner")),
    (b"\0\0\0\x08\x04\xd2", Stranger("a PostgreSQL client", "a program with a wrong port")),
    (b"\x03\0\0", Stranger("a remote desktop client", "a scanner")),
    (b"EHLO", Stranger("a mail client", "a scanner")),
    (b"\r\n", Stranger("an empty line", "a scanner")),
)
"""The first bytes of protocols, and which programs send them."""


def identify_stranger(magic: int) -> Stranger:
    """Return what sent `magic`, the number that NCCL read from the first bytes of a connection."""
    begin = magic.to_bytes(MAGIC_BYTES, "little")
    text = begin.decode("latin-1")
    shown = "".join(c if c.isascii() and c.isprintable() else "·" for c in text)
    if text.startswith(_HTTP_METHODS):
        sender = "a client that takes the port for a web server: a health check, or a scanner"
        if text.startswith("GET /met"):
            sender = "a scraper of metrics, such as Prometheus"
        return Stranger(f'an HTTP request ("{shown}…")', sender)
    for head, stranger in _PROTOCOL_PREFIXES:
        if begin.startswith(head):
            return stranger
    if "·" not in shown:
        return Stranger(f'text ("{shown}…")', "a program that takes the port for another one's")
    if magic == DEFAULT_COMM_MAGIC:
        return Stranger("a rank with NCCL_COMM_ID", "a job, or part of this one, that has it set")
    return Stranger("a rank of another communicator", "an older or another job on the same port")
