"""Formats how the ranks of a run are distributed over hosts."""

from emucoll.harness.formatting import format_bytes
from emucoll.harness.report.model import Reworded, Table
from emucoll.harness.runtime.launch.placement import Distribution


def distribution_table(distribution: Distribution) -> Reworded:
    """Return a table with a line for each host: its hardware, its capacity and its ranks."""
    head = ("host", "address", "cores", "memory", "holds", "by its", "ranks", "workers", "window")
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
    # The last column has no heading. The first two hold words, and are flush left.
    in_pipe = Table((*head, ""), rows, text_columns=2)
    # A narrow terminal would move that column into a table of its own, so the mark joins the name.
    marked = [(f"{name} ({mark})" if mark else name, *cells) for name, *cells, mark in rows]
    return Reworded(in_pipe, Table(head, marked, text_columns=2))
