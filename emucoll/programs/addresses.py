"""What the host names and ports of a program mean.

Each emulated host has a name and an address. 127.0.0.1 is one more address that all ranks share, so
that a program for one machine runs at any size. Nothing else can be reached.
"""

import errno
import itertools
import operator
import socket
from collections.abc import Iterator

from emucoll.hosts import host_address, host_name
from emucoll.programs.environment import host_at, host_named
from emucoll.programs.ports import LOOPBACK, Binding, Endpoint, PortTable
from emucoll.programs.process import EmulatedProcess, NotEmulated

ANY = -2
"""In place of a host's number: 0.0.0.0."""
_SPECIAL_HOSTS = {
    **dict.fromkeys(("127.0.0.1", "localhost", "::1"), LOOPBACK),
    **dict.fromkeys(("0.0.0.0", "", "::"), ANY),
}
_FIRST_PORT, _FIRST_EPHEMERAL_PORT, _PORTS_END = 1024, 32_768, 65_536
MAX_PORTS_TRIED = 1000


def resolve_host(process: EmulatedProcess, name: object) -> int:
    """Return the number of a host, LOOPBACK or ANY. Raises NotEmulated for any other name."""
    if isinstance(name, bytes):
        name = name.decode(errors="replace")
    if isinstance(name, str) and name in _SPECIAL_HOSTS:
        return _SPECIAL_HOSTS[name]
    for find in (host_named, host_at):
        if (host := find(name, process)) is not None:
            return host
    raise NotEmulated(
        f"the address {name!r}, which is outside the job,",
        f"ranks can reach only each other, at 127.0.0.1 or at a host name such as {host_name(0)}. "
        "Use socket.gethostname() or MASTER_ADDR",
    )


def resolve_port(port: int | str | bytes | None) -> int:
    """Return the number of a port, which may be given as text."""
    if isinstance(port, str | bytes) and not port.isdigit():
        raise socket.gaierror(socket.EAI_SERVICE, "Servname not supported for ai_socktype")
    number = int(port) if isinstance(port, str | bytes) else operator.index(port or 0)
    if not 0 <= number < _PORTS_END:
        raise OverflowError("port must be 0-65535.")
    return number


def address_text(host: int) -> str:
    """Return the IP address of what `resolve_host` has returned."""
    return {LOOPBACK: "127.0.0.1", ANY: "0.0.0.0"}.get(host) or host_address(host)


def ephemeral_port(process: EmulatedProcess) -> int:
    """Return the rank's next port. Those of different ranks differ as long as there are enough,
    and are the same in every run.
    """
    taken: int = next(process.own(ephemeral_port, itertools.count))
    step = taken * process.shared.job.nranks
    count = _PORTS_END - _FIRST_PORT
    # `step // count` shifts the sequence by one each time that it wraps around. Otherwise a rank
    # would cycle through only a few ports if `nranks` and `count` had a large common factor.
    offset = _FIRST_EPHEMERAL_PORT - _FIRST_PORT + process.rank.rank + step + step // count
    return _FIRST_PORT + offset % count


def port_table(process: EmulatedProcess) -> PortTable:
    """Return the run's table of ports. Raises NotEmulated if it has none."""
    if process.shared.ports is None:
        raise NotEmulated("an asyncio stream with --launcher", "run the program on one machine")
    return process.shared.ports


def bind(process: EmulatedProcess, host: int, port: int) -> Endpoint:
    """Take a port for a server; with 0, any that is free. Raises OSError as the kernel does."""
    if host not in (LOOPBACK, ANY, process.host):
        raise bind_error(errno.EADDRNOTAVAIL, host, port)
    table, binding = port_table(process), Binding(process.rank.rank, host == ANY)
    for candidate in _candidate_ports(process, port):
        endpoint = Endpoint(process.host if host == ANY else host, candidate)
        if not _overlaps(process, host, candidate) and table.claim(endpoint, binding):
            return endpoint
    if port:
        raise bind_error(errno.EADDRINUSE, host, port)
    raise NotEmulated(
        f"one more server on {address_text(host)}",
        "its ports are used up. Listen on 0.0.0.0 and publish socket.gethostname()",
    )


def _candidate_ports(process: EmulatedProcess, port: int) -> Iterator[int]:
    return iter((port,)) if port else (ephemeral_port(process) for _ in range(MAX_PORTS_TRIED))


def _overlaps(process: EmulatedProcess, host: int, port: int) -> bool:
    """Return whether 0.0.0.0 and 127.0.0.1 would both be bound to this port on the rank's host."""
    if host == LOOPBACK:
        return _wildcard_server(process, port) is not None
    other = port_table(process).find(Endpoint(LOOPBACK, port)) if host == ANY else None
    return other is not None and process.shared.hosts.host_of(other.rank) == process.host


def _wildcard_server(process: EmulatedProcess, port: int) -> Binding | None:
    binding = port_table(process).find(Endpoint(process.host, port))
    return binding if binding is not None and binding.is_wildcard else None


def bind_error(code: int, host: int, port: int) -> OSError:
    """Return asyncio's exception for a server that cannot be bound."""
    reason = "address already in use" if code == errno.EADDRINUSE else "cannot assign it"
    name = address_text(host), port
    return OSError(code, f"error while attempting to bind on address {name!r}: {reason}")


def find_server(process: EmulatedProcess, endpoint: Endpoint) -> Binding | None:
    """Return the server that a rank reaches at an endpoint."""
    # As on a real host, 127.0.0.1 first reaches a server of the same host that is bound to 0.0.0.0.
    own = _wildcard_server(process, endpoint.port) if endpoint.host == LOOPBACK else None
    return own or port_table(process).find(endpoint)
