"""Projects a million ranks on 16 hosts with preflight's own arithmetic. Nothing runs.

python -m benchmarks.million
"""

from emucoll.errors import PreflightRefused
from emucoll.harness.report.terminal import text_lines
from emucoll.harness.runtime.launch.placement import Distribution, distribute
from emucoll.harness.runtime.launch.probe import read_software
from emucoll.harness.runtime.launch.report import distribution_table
from emucoll.harness.runtime.rpc.host_messages import HostFacts
from emucoll.harness.runtime.tcp.layout import resource_demand
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.machine import Machine

USUAL_PORTS, ALL_PORTS = (32768, 60999), (1024, 65535)


def assumed_host(
    number: int, ports: tuple[int, int] = USUAL_PORTS, addresses: int = 1, gib: int = 128
) -> HostFacts:
    """Return a host of 32 cores with systemd's limit of open files."""
    own = [f"10.0.{number}.{1 + each}" for each in range(addresses)]
    machine = Machine(
        nofile_hard=524_288,
        cores_online=32,
        cores_allowed=32,
        memory_available_bytes=gib << 30,
        port_low=ports[0],
        port_high=ports[1],
        somaxconn=4096,
    )
    return HostFacts(
        software=read_software([]),
        machine=machine,
        kernel_id=str(number),
        addresses=own,
        all_addresses=own,
        ports_in_use=0,
        probe_ports=[],
    )


def share_out(spec: Spec, hosts: list[HostFacts]) -> Distribution:
    """Return the layout of a spec on these hosts. Raises PreflightRefused."""
    demand = resource_demand(resolve(spec), hosts[0].machine)
    return distribute(demand, {f"n{number}": each for number, each in enumerate(hosts)}, "n0")


def main() -> None:
    """Print what gives out, and the layout that fits."""
    for ports, addresses in ((USUAL_PORTS, 1), (ALL_PORTS, 1), (ALL_PORTS, 2)):
        print(
            f"# projected, with ports {ports[0]}-{ports[1]} on {addresses} of each host's addresses"
        )
        try:
            found = share_out(
                Spec(nranks=1_000_000), [assumed_host(n, ports, addresses) for n in range(16)]
            )
        except PreflightRefused as refusal:
            print(*str(refusal).splitlines()[:2], sep="\n")
            continue
        print(*text_lines(distribution_table(found))[:3], sep="\n")
        print(
            *(f"{limit.name}: {limit.because}" for host, limit in found.limits if host == "n0"),
            sep="\n",
        )
        assert found.servers_on.layout is not None
        estimates = found.servers_on.layout.estimates
        print(
            f"AllGather on one host: {estimates.moved_bytes:.3g} bytes, "
            f"{estimates.allgather_s:.0f} s"
        )


if __name__ == "__main__":
    main()
