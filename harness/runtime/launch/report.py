"""Formats how a run is shared out among hosts."""

from emucoll.harness.formatting import format_bytes
from emucoll.harness.runtime.launch.placement import Distribution
from emucoll.harness.runtime.report import align


def distribution_lines(distribution: Distribution) -> list[str]:
    """Return a table with a line for each host: what it has, can hold and gets."""
    rows = [
        ("host", "address", "cores", "memory", "holds", "by its", "ranks", "workers", "window", "")
    ]
    for host in distribution.hosts:
        machine, (address, *more) = host.facts.machine, host.addresses
        rows.append(
            (
                host.name,
                f"{address} +{len(more)}" if more else address,
                str(machine.cores_allowed or "-"),
                format_bytes(machine.memory_available_bytes),
                str(host.room.ranks),
                host.room.limit,
                str(host.ranks),
                str(host.workers),
                str(host.window or "-"),
                "servers" if host is distribution.servers_on else "",
            )
        )
    return align(rows, left=2)
