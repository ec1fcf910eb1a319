"""Find the servers that the user has started already, at the addresses given by `--root` and
`--store`.

Ranks have loopback addresses, and so must the servers that they connect to.
"""

import contextlib
import ipaddress
import socket
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.spec.run import Spec, is_endpoint
from emucoll.wire.address import Address
from emucoll.wire.nccl import DEFAULT_COMM_MAGIC, UNIQUE_ID_BYTES, UniqueId

_LISTEN_STATE = "0A"
"""The state of a listening socket in /proc/net/tcp."""


def external_store(spec: Spec) -> Address | None:
    """Return the store's address if `--store` gives one, else None. Raises UsageError."""
    return _resolve_address("--store", spec.store) if is_endpoint(spec.store) else None


def external_root(spec: Spec) -> UniqueId | None:
    """Return the root's unique id if `--root` gives its address, else None.

    Its magic is that of the `--unique-id` file. Without such a file it is the one that NCCL uses
    where NCCL_COMM_ID names the root. Raises UsageError.
    """
    if not is_endpoint(spec.root):
        return None
    address = _resolve_address("--root", spec.root)
    if spec.unique_id is None:
        return UniqueId(DEFAULT_COMM_MAGIC, address)
    return UniqueId(_read_unique_id(spec.unique_id).magic, address)


def check_servers_listen(spec: Spec) -> None:
    """Raise UsageError if nothing listens at the address of a server that should be running
    already.

    The kernel is asked, not the server: up to NCCL 2.23.4 a root does not survive a peer that
    connects and leaves.
    """
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if is_endpoint(server) and not _is_listening(_resolve_address(flag, server)):
            raise UsageError(f"{flag} {server}: nothing listens there. Start the server first.")


def _is_listening(address: Address) -> bool:
    """Return whether a socket listens at the address, according to the kernel's tables; True if
    they cannot be read.
    """
    # The tables write addresses as IP:PORT in hexadecimal. A listener on a wildcard counts, too.
    port = f"{address.port:04X}"
    matching = {f"{format_proc_ip(ip)}:{port}" for ip in (address.host, "0.0.0.0", "::")}
    if not address.is_ipv6:  # a dual-stack listener is listed with the IPv4-mapped address
        matching.add(f"{format_proc_ip(f'::ffff:{address.host}')}:{port}")
    try:
        for table in ("/proc/net/tcp", "/proc/net/tcp6"):
            with open(table) as lines:
                next(lines)  # the header
                for line in lines:
                    _, local_address, _, state, *_ = line.split()
                    if state != _LISTEN_STATE:  # listeners come first, then only connections
                        break
                    if local_address in matching:
                        return True
    except OSError, StopIteration:
        return True
    return False


def format_proc_ip(ip: str) -> str:
    """Return the IP address as /proc/net/tcp and tcp6 write it on a little-endian machine: in
    hexadecimal, with the bytes of each 32-bit word reversed. 127.0.0.1 becomes 0100007F.
    """
    packed = ipaddress.ip_address(ip).packed
    return "".join(
        packed[start : start + 4][::-1].hex().upper() for start in range(0, len(packed), 4)
    )


def external_servers(spec: Spec) -> set[str]:
    """Return which of "root" and "store" the user has started already."""
    return {name for name in ("root", "store") if is_endpoint(getattr(spec, name))}


def _read_unique_id(path: str) -> UniqueId:
    """Read a unique id from a file that holds it as bytes or in hexadecimal. Raises UsageError."""
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"--unique-id {path}: {error.strerror}") from None
    if len(data) != UNIQUE_ID_BYTES:
        with contextlib.suppress(ValueError):  # no hexadecimal either: reported below
            data = bytes.fromhex(data.decode())
    if len(data) != UNIQUE_ID_BYTES:
        raise UsageError(
            f"--unique-id {path} has {len(data)} bytes, but a unique id has {UNIQUE_ID_BYTES}. "
            "The file must hold those bytes, either raw or in hexadecimal."
        )
    return UniqueId.unpack(data)


def _resolve_address(flag: str, text: str) -> Address:
    """Return the address that `text`, the HOST:PORT given to the option `flag`, resolves to.

    Raises UsageError unless it is a loopback address.
    """
    host, _, port = text.rpartition(":")
    number = int(port)
    if not 0 < number < 65_536:
        raise UsageError(f"{flag} {text}: there is no port {number}")
    try:
        *_, sockaddr = socket.getaddrinfo(host.strip("[]"), number, type=socket.SOCK_STREAM)[0]
    except socket.gaierror as error:
        raise UsageError(f"{flag} {text}: {error.strerror}") from None
    ip = ipaddress.ip_address(sockaddr[0])
    if not ip.is_loopback:
        raise UsageError(
            f"{flag} {text}: ranks have loopback addresses, and cannot reach any other. Give a "
            "loopback address, such as 127.0.0.1."
        )
    return Address(str(ip), number)
