"""Probes a host's addresses, ports and software, and validates that hosts can work together."""

import ast
import hashlib
import importlib.util
import ipaddress
import os
import platform
import socket
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import ModuleType

import psutil

import emucoll
from emucoll.errors import UsageError
from emucoll.harness.runtime.external.endpoints import format_proc_ip
from emucoll.harness.runtime.rpc.host_messages import HostFacts, Software
from emucoll.source_files import is_users_file

MAX_ADDRESSES = 16
"""The most addresses of one host that ranks use."""


def own_addresses() -> dict[str, str]:
    """Return the addresses at which others may reach this host, each with its interface."""
    interfaces_up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    interface_by_address = {}
    for name, entries in psutil.net_if_addrs().items():
        if name.partition(":")[0] not in interfaces_up:  # an alias, eth0:1, has eth0's state
            continue
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                ip = ipaddress.ip_address(entry.address)
                if not (ip.is_loopback or ip.is_link_local):
                    interface_by_address[entry.address] = name
    return interface_by_address


def addresses_in(network: str) -> list[str]:
    """Return this host's addresses in a network."""
    wanted = ipaddress.ip_network(network)
    return [address for address in own_addresses() if ipaddress.ip_address(address) in wanted]


def controller_address(network: str | None) -> str:
    """Return the address at which a controller on this host listens: one in the ranks' `network` if
    it has one. Otherwise the interface of the default route is preferred, and IPv4 to IPv6.
    """
    if network is not None and (in_network := addresses_in(network)):
        return in_network[0]
    routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()]
    # The default route has the destination 0.0.0.0, which the file writes in hexadecimal.
    default_interfaces = [name for name, destination, *_ in routes if destination == "00000000"]
    interface_by_address = own_addresses()

    def preferred_first(address: str) -> tuple[bool, bool]:
        return interface_by_address[address] not in default_interfaces, ":" in address  # IPv6 last

    return min(interface_by_address, key=preferred_first, default="127.0.0.1")


def rank_addresses(network: str | None, ipv6: bool, controller: str) -> list[str]:
    """Return the addresses for this host's ranks: those in `network`, else the one from which it
    reaches the endpoint `controller`.
    """
    if network is not None:
        # Connections over IPv6 are not bound to an address, so a second one would not be used.
        return addresses_in(network)[: 1 if ipv6 else MAX_ADDRESSES]
    host, _, port = controller.removeprefix("tcp://").rpartition(":")
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as udp,
    ):
        udp.connect((host.strip("[]"), int(port)))  # chooses a route, and sends nothing
        return [udp.getsockname()[0]]
    # There is no route to the controller in this IP version, so take any address of that version.
    return [address for address in own_addresses() if (":" in address) == ipv6][:1]


def count_ports_in_use(addresses: Sequence[str], low: int, high: int) -> int:
    """Return how many of the ports for listeners are in use or in TIME_WAIT, on the busiest of
    `addresses`. `low` to `high` is the range of ephemeral ports.
    """
    # The kernel gives listeners the ports at odd offsets in the range, and connections the others.
    for_listeners = range(low + 1, high + 1, 2)
    used: dict[str, set[int]] = defaultdict(set)
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table) as lines:
            next(lines)  # the column names
            for line in lines:
                _number, local_address, _rest = line.split(None, 2)
                ip, _, port = local_address.partition(":")
                if int(port, 16) in for_listeners:
                    used[ip].add(int(port, 16))
    return max((len(used[format_proc_ip(address)]) for address in addresses), default=0)


def kernel_id() -> str:
    """Return an id of the running kernel, which all containers on this machine share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return socket.gethostname()


def with_user_imports(modules: Sequence[str]) -> list[str]:
    """Return the names in `modules`, and of all modules of the user's that they import, directly or
    not. This process must have imported them already.

    An installed module counts as the user's only if it is in the same package as one of `modules`.
    """
    user_modules = list(modules)
    user_packages = {name.partition(".")[0] for name in modules}
    for importer in user_modules:  # modules that are appended below are visited, too
        for name in _names_imported_by(sys.modules[importer]):
            file = getattr(sys.modules.get(name), "__file__", None)
            if name in user_modules or file is None or not is_users_file(file):
                continue
            is_installed = "-packages/" in file  # site-packages or dist-packages
            if not is_installed or name.partition(".")[0] in user_packages:
                user_modules.append(name)
    return user_modules


def _names_imported_by(module: ModuleType) -> Iterator[str]:
    """Yield all names in a module's import statements that may be modules; none without source."""
    with suppress(OSError, SyntaxError, ValueError, ImportError):
        for node in ast.walk(ast.parse(Path(module.__file__ or "").read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                relative_name = "." * node.level + (node.module or "")
                origin = importlib.util.resolve_name(relative_name, module.__package__)
                # In `from a import b`, b may be a submodule.
                yield from (origin, *(f"{origin}.{alias.name}" for alias in node.names))


def read_software(modules: Sequence[str]) -> Software:
    """Return this process's Python and emucoll, and which code the user's `modules` have here."""
    return Software(
        python=f"{platform.python_implementation()} {sys.version_info[0]}.{sys.version_info[1]}",
        version=emucoll.__version__,
        source=_source_digest(),
        modules={name: _module_digest(name) for name in modules},
    )


@cache
def _source_digest() -> str:
    """Return a digest of all of emucoll's Python files."""
    digest = hashlib.blake2s(digest_size=4)
    # In a checkout, emucoll/harness is a link.
    for folder, _, names in sorted(os.walk(Path(emucoll.__file__).parent, followlinks=True)):
        for name in sorted(names):
            if name.endswith(".py"):
                digest.update(Path(folder, name).read_bytes())
    return digest.hexdigest()


def _module_digest(name: str) -> str | None:
    """Return a digest of a module's file; None if there is none."""
    try:
        spec = importlib.util.find_spec(name)
        if spec is None or spec.origin is None:
            return None
        return hashlib.blake2s(Path(spec.origin).read_bytes(), digest_size=4).hexdigest()
    except ImportError, OSError, ValueError:
        return None


def validate_software(host: str, theirs: Software, ours: Software) -> None:
    """Raise UsageError if a host would run other code than the controller."""
    remedy = "Install the same version on all hosts, or choose another Python with --remote-python."
    if theirs.python != ours.python:
        raise UsageError(
            f"host {host} has {theirs.python}, but the controller has {ours.python}. {remedy}"
        )
    if theirs.source != ours.source:
        raise UsageError(
            f"host {host} has emucoll {theirs.version} (source {theirs.source}), but the "
            f"controller has {ours.version} (source {ours.source}). {remedy}"
        )
    for name, digest in ours.modules.items():
        if theirs.modules.get(name) != digest:
            how = "does not find" if theirs.modules.get(name) is None else "has another version of"
            raise UsageError(
                f"host {host} {how} your module {name}. Install it on each host, or work in a "
                "folder that all hosts share. For check --base, they must also share TMPDIR."
            )


def validate_addresses(hosts: Mapping[str, HostFacts], network: str | None) -> None:
    """Raise UsageError unless each host has addresses of its own."""
    owners: dict[str, str] = {}
    for host, facts in hosts.items():
        if not facts.addresses:
            others_have_one = any(other.addresses for other in hosts.values())
            subject = f"host {host} has no" if others_have_one else "no host has an"
            wanted = f"in --network {network}" if network else "of this --ip version"
            raise UsageError(
                f"{subject} address {wanted}. Choose a --network that contains all hosts. The "
                f"addresses of {host} are: {', '.join(facts.all_addresses[:8]) or 'none'}"
            )
        for address in facts.addresses:
            if (first_owner := owners.setdefault(address, host)) != host:
                raise UsageError(
                    f"hosts {first_owner} and {host} both have the address {address}. List each "
                    "machine only once, or choose a --network in which their addresses differ."
                )
