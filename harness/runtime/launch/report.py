"""Formats how the ranks of a run are distributed over hosts."""

from emucoll.harness.formatting import format_bytes
from emucoll.harness.report.model import Table
from emucoll.harness.runtime.launch.placement import Distribution


def distribution_table(distribution: Distribution) -> Table:
    """Return a table with a line for each host: its hardware, its capacity and its ranks."""
    rows = []
    for host in distribution.hosts:
        machine = host.facts.machine
        address, *other_addresses = host.addresses
        if other_addresses:
            address += f" +{len(other_addresses)}"
        hardware = machine.cores_allowed or None, format_bytes(machine.memory_available_bytes)
        capacity = host.capacity.ranks, host.capacity.limit
        assigned = host.ranks, host.workers, host.window or None
        servers = "servers" if host is distribution.servers_on else ""
        rows.append((host.name, address, *hardware, *capacity, *assigned, servers))
    head = ("host", "address", "cores", "memory", "capacity", "limited by", "ranks", "workers")
    return Table((*head, "window", "role"), rows, text_columns=2)
