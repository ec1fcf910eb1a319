"""Recognizes programs that connect to one of NCCL's sockets without being a rank, by the first
eight bytes that they send.

NCCL expects a magic number there, and prints the one that it received in hexadecimal. Most such
programs are recognized by how their protocol begins: clients for HTTP, TLS and SSH, health checks
of load balancers, and scanners.
"""

import re

from emucoll.wire.nccl import DEFAULT_COMM_MAGIC
from emucoll.wire.tcpstore import validate

MAGIC_BYTES = 8
"""The size of NCCL's magic number in bytes."""


_HTTP_REQUEST = re.compile(r"(?:GET|HEAD|POST|PUT|DELETE|OPTIONS|PATCH|TRACE|CONNECT) ")
_PROTOCOL_PREFIXES = {
    b"PRI * HT": ("an HTTP/2 connection", "a gRPC client, or a proxy"),
    b"\x16\x03": ("a TLS handshake", "an HTTPS client, or a proxy of a service mesh"),
    b"SSH-": ("an SSH client", "a scanner, or ssh with a wrong port"),
    b"PROXY ": ("a PROXY header", "a load balancer, or its health check"),
    b"\r\n\r\n\0\r\nQ": ("a PROXY header", "a load balancer, or its health check"),
    validate()[:5]: ("a client of PyTorch's TCPStore", "a rank with a wrong MASTER_PORT"),
    b"\xff\0\0\0\0\0\0": ("a ZeroMQ peer", "another program, with a wrong port"),
    b"*1\r\n$": ("a Redis client", "a program with a wrong port, or a scanner"),
    b"\0\0\0\x08\x04\xd2": ("a PostgreSQL client", "a program with a wrong port"),
    b"\x03\0\0": ("a remote desktop client", "a scanner"),
    b"EHLO": ("a mail client", "a scanner"),
    b"\r\n": ("an empty line", "a scanner"),
}
"""The protocol and its likely sender, by the first bytes of a connection."""


def identify_client(magic: int) -> tuple[str, str]:
    """Return a description of what arrived, and of its likely sender. `magic` is the number that
    NCCL read from the first bytes of the connection.
    """
    first_bytes = magic.to_bytes(MAGIC_BYTES, "little")
    text = first_bytes.decode("latin-1")
    shown = "".join(char if char.isascii() and char.isprintable() else "·" for char in text)
    if _HTTP_REQUEST.match(text):
        sender = "a health check or a scanner that expects a web server on this port"
        if text.startswith("GET /met"):
            sender = "a metrics scraper such as Prometheus"
        return f'an HTTP request ("{shown}…")', sender
    for prefix, client in _PROTOCOL_PREFIXES.items():
        if first_bytes.startswith(prefix):
            return client
    if "·" not in shown:
        return f'text ("{shown}…")', "a program that expects a different service on this port"
    # NCCL uses a fixed magic number if NCCL_COMM_ID is set.
    if magic == DEFAULT_COMM_MAGIC:
        return (
            "a rank with NCCL_COMM_ID",
            "another job, or a part of this job, that has this variable set",
        )
    return "a rank of another communicator", "an earlier job or another job that uses the same port"
