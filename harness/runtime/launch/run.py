"""Carries out a spec on several hosts: starts and probes them, distributes the ranks, runs them as
on one machine, and aligns their clocks.
"""

import asyncio
import ipaddress
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress

import zmq.asyncio
from msgspec.structs import replace

from emucoll.code_cache import WARNING_CODE
from emucoll.errors import ErrorCode, HarnessError, PreflightRefused, UsageError
from emucoll.harness.report.progress import Progress
from emucoll.harness.report.terminal import render_note
from emucoll.harness.results.files import FILES_NOT_SHARED
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import FullQueue, Host, RunError, RunResult, RunWarning
from emucoll.harness.runtime.failure.accept_queues import add_full_queues, find_full_queue
from emucoll.harness.runtime.launch import clocks, probe
from emucoll.harness.runtime.launch.hosts import RemoteSite
from emucoll.harness.runtime.launch.placement import Distribution, distribute
from emucoll.harness.runtime.launch.report import distribution_table
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.runtime.processes.supervisor import run_controller
from emucoll.harness.runtime.result.assemble import SATURATED_SHARE
from emucoll.harness.runtime.rpc import host_messages
from emucoll.harness.runtime.state_machine import DeadlineMissed, Interruption, RankFailure
from emucoll.harness.runtime.tcp.layout import resource_demand
from emucoll.harness.runtime.tcp.run import TcpRun
from emucoll.harness.runtime.validation import check_killed_workers, validate_run
from emucoll.harness.spec.launch import Launch
from emucoll.harness.spec.options.remarks import has_remark, remark
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import own_search_path

MAX_PORT_WAIT_S, PROBE_PAUSE_S = 65.0, 5.0
"""The seconds that a run waits for the ports of the run before it, and between two probes."""
_NOT_SHARED = (
    "The private layer of files cannot span hosts. Each worker has one of its own, which is then "
    "discarded, so ranks do not see the files that those of other workers write. To share a folder "
    f"for real, name it in {DIRECT_VARIABLE} on all hosts."
)


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec on its hosts and return the result. Raises UsageError and HarnessError for what
    fails before any worker starts; every other failure is described in the result.
    """
    resolved = resolve(spec)
    validate_run(resolved)
    with lock_directory(spec.out):
        tcp_run = TcpRun(resolved, progress)
        if resolved.workload.user_modules:
            remark(_NOT_SHARED, FILES_NOT_SHARED, is_urgent=True)
            tcp_run.warnings.append(RunWarning(code=FILES_NOT_SHARED, text=_NOT_SHARED))
        tcp_run.time_local_work_if_costly()
        multi_host = _MultiHostRun(resolved, tcp_run, progress)
        with_hosts(spec, multi_host.run)
        return tcp_run.finish(multi_host.add_hosts_to_result)


def preflight(resolved: Resolved) -> Distribution:
    """Start and probe the hosts, and return how the run would be distributed among them. Raises
    UsageError and HarnessError.
    """
    spec = resolved.spec
    return with_hosts(spec, lambda site: _probe_and_distribute(site, resolved, progress=None))


def with_hosts[T](spec: Spec, work: Callable[[RemoteSite], Awaitable[T]]) -> T:
    """Run `work` in a new event loop with a site for the spec's hosts, and stop the hosts
    afterwards. Raises KeyboardInterrupt for a signal that no controller has handled.
    """
    launch, bind = spec.launch, spec.bind
    assert launch is not None
    if ipaddress.ip_address(bind).is_loopback:  # other hosts could not reach it
        bind = probe.controller_address(launch.network)

    async def main() -> T:
        loop = asyncio.get_running_loop()
        with zmq.asyncio.Context() as context:
            site = RemoteSite(context, launch, bind)
            working = asyncio.ensure_future(work(site))
            with record_signals(lambda: loop.call_soon_threadsafe(working.cancel)) as signals:
                async with aclosing(site):
                    result = await working
        if signals:  # one came too late to cancel the work, as while the hosts were stopped
            raise asyncio.CancelledError
        return result

    raise_descriptor_limit()
    try:
        return run_controller(main)
    except asyncio.CancelledError:  # only a signal cancels the work
        raise KeyboardInterrupt from None


async def _probe_and_distribute(
    site: RemoteSite, resolved: Resolved, progress: Progress | None
) -> Distribution:
    """Start the hosts, validate them, and distribute the ranks. If `progress` belongs to a series
    of runs, wait for ports that the previous run has left in TIME_WAIT.
    """
    spec, launch = resolved.spec, resolved.spec.launch
    assert launch is not None
    names = await site.start_hosts()
    servers_on = choose_servers_host(launch, names)

    async def distribute_over(hosts: Mapping[str, host_messages.HostFacts]) -> Distribution:
        demand = resource_demand(resolved, hosts[servers_on].machine)
        # In a thread, so that the heartbeats go on meanwhile.
        return await asyncio.to_thread(distribute, demand, hosts, servers_on)

    distribution, give_up_at = None, time.monotonic() + MAX_PORT_WAIT_S
    while distribution is None:
        hosts = await probe_hosts(site, names, spec, launch.network)
        try:
            distribution = await distribute_over(hosts)
        except PreflightRefused:
            # In a series of runs, the ports of the previous one will soon leave TIME_WAIT.
            if not (progress and progress.expects_more_runs) or time.monotonic() >= give_up_at:
                raise
            # This raises if the ranks would not fit even with all ports free.
            await distribute_over(
                {name: replace(facts, ports_in_use=0) for name, facts in hosts.items()}
            )
            progress.note("waiting for ports that are still in use")
            await asyncio.sleep(PROBE_PAUSE_S)
    # Only now is the number of workers known. --inject may name one that does not exist.
    check_killed_workers(spec, len(distribution.placement.shares))
    await require_reachable(site, distribution.facts)
    return distribution


def choose_servers_host(launch: Launch, names: list[str]) -> str:
    """Return which of the hosts runs the root and the store. Raises UsageError."""
    servers_on = launch.servers_on or names[0]
    if servers_on not in names:
        raise UsageError(f"--servers-on {servers_on}: expected one of {', '.join(names[:16])}")
    return servers_on


async def probe_hosts(
    site: RemoteSite, names: list[str], spec: Spec, network: str | None
) -> dict[str, host_messages.HostFacts]:
    """Return each host's software, resources and addresses. Raises UsageError if they cannot
    work together.
    """
    modules = probe.with_user_imports(workload_of(spec).user_modules)  # to compare the hosts' code
    request = host_messages.ProbeHost(
        folder=os.getcwd(),
        modules=modules,
        network=network,
        ipv6=spec.ip == "6",
        search_path=own_search_path(),
    )
    answers = await asyncio.gather(
        *(site.ask(name, request, host_messages.HostFacts) for name in names)
    )
    hosts, our_software = dict(zip(names, answers, strict=True)), probe.read_software(modules)
    for name, facts in hosts.items():
        probe.validate_software(name, facts.software, our_software)
        # Warn, for the first host only, of cached machine code that it does not trust.
        if facts.ignored_code is not None and not has_remark(WARNING_CODE):
            remark(f"Host {name}: {facts.ignored_code}", WARNING_CODE)
    probe.validate_addresses(hosts, network)
    return hosts


async def require_reachable(site: RemoteSite, hosts: Mapping[str, host_messages.HostFacts]) -> None:
    """Raise UsageError unless every host can connect to every other."""
    if (unreachable := await _find_unreachable_host(site, hosts)) is not None:
        raise UsageError(f"{unreachable.what}. {unreachable.next}\n{unreachable.evidence}")


async def _find_unreachable_host(
    site: RemoteSite, hosts: Mapping[str, host_messages.HostFacts]
) -> RunError | None:
    """Have every host connect to every other, as ranks would. Return an error that describes the
    failures; None if there are none.
    """
    owners = {address: name for name, facts in hosts.items() for address in facts.addresses}
    targets: list[tuple[str, int]] = []
    for facts in hosts.values():
        targets += zip(facts.addresses, facts.probe_ports, strict=True)
    probes = (
        site.ask(
            name, host_messages.ProbeConnections(targets=targets), host_messages.ConnectionFailures
        )
        for name in hosts
    )
    failed = [
        (name, address, reason)
        for name, probed in zip(hosts, await asyncio.gather(*probes), strict=True)
        for address, reason in sorted(probed.failures.items())
    ]
    if not failed:
        return None
    # The error is about the first failure, and lists some more as evidence.
    name, address, _ = failed[0]
    machine = hosts[owners[address]].machine
    return RunError(
        code=ErrorCode.HOST_UNREACHABLE,
        what=f"host {name} cannot connect to host {owners[address]}",
        evidence="; ".join(
            f"{source} → {owners[target]} at {target}: {reason}"
            for source, target, reason in failed[:8]
        ),
        next=f"Open TCP ports {machine.port_low}-{machine.port_high} between all hosts in the "
        "firewall, or choose another --network.",
        host=name,
    )


def limit_warnings(distribution: Distribution) -> list[RunWarning]:
    """Return a warning for each kind of limit that is exceeded, about the first host that has
    it.
    """
    warnings: dict[str, RunWarning] = {}
    for host, limit in distribution.limits:
        if not limit.ok and limit.severity == "warn":
            text = f"Host {host}: {limit.as_warning().text}"
            warnings.setdefault(limit.name, RunWarning(code=limit.name, text=text))
    return list(warnings.values())


class _MultiHostRun:
    """What a run on several hosts has beyond one on this machine."""

    def __init__(self, resolved: Resolved, tcp_run: TcpRun, progress: Progress) -> None:
        self._resolved, self._tcp_run, self._progress = resolved, tcp_run, progress
        self._offsets: dict[str, clocks.Offset] = {}
        self._full_queues: list[FullQueue] = []
        self._unreachable: RunError | None = None
        # `run` sets these two.
        self._distribution: Distribution
        self._outcome: Outcome

    async def run(self, site: RemoteSite) -> None:
        """Probe the hosts, run the ranks on them, and put the reported times on one clock. The
        hosts' clocks are measured before and after the run.
        """
        tcp_run = self._tcp_run
        self._progress.note(f"waiting for the hosts at {site.rpc.endpoint}")
        distribution = await _probe_and_distribute(site, self._resolved, self._progress)
        self._distribution = distribution
        self._progress.note(render_note(distribution_table(distribution)))
        tcp_run.warnings += limit_warnings(distribution)
        layouts = (host.layout for host in distribution.hosts if host.layout is not None)
        tcp_run.warn_of_deadline(max(layouts, key=lambda layout: layout.estimates.seconds))
        tcp_run.environment = replace(tcp_run.environment, cores=distribution.cores)
        site.places, servers = distribution.places, distribution.servers_on

        # Hosts are measured one by one, since round trips that wait for each other are less exact.
        self._offsets = {
            host.name: await site.measure_clock(host.name) for host in distribution.hosts
        }
        # A `Pong` has the count of accept queue overflows, which is compared after the run.
        before = await site.ask(servers.name, host_messages.Ping(), host_messages.Pong)
        outcome = self._outcome = await tcp_run.run_ranks(
            distribution.placement, servers.facts.machine, site
        )
        if self._resolved.workload.user_modules:
            outcome.files.not_shared = _NOT_SHARED
        if isinstance(outcome.failure, Interruption):
            return

        with suppress(HarnessError):  # a lost host, which is reported below
            for name, offset in self._offsets.items():
                self._offsets[name] = clocks.combine(offset, await site.measure_clock(name))
            after = await site.ask(servers.name, host_messages.Ping(), host_messages.Pong)
            exceeded = [limit for _, limit in distribution.limits if not limit.ok]
            self._full_queues = find_full_queue(
                exceeded, before.listen_overflows, after.listen_overflows
            )
            # A hang or a failed rank may be due to a network that has broken during the run.
            if isinstance(outcome.failure, DeadlineMissed | RankFailure):
                self._unreachable = await _find_unreachable_host(site, distribution.facts)
        # Ranks often fail on a lost host before its heartbeats are missed. The host is the cause.
        if site.loss is not None:
            outcome.failure, self._unreachable = site.loss, None
        if outcome.failure is None:
            offsets = {name: self._offsets[host] for name, (host, _) in site.places.items()}
            clocks.align(outcome, offsets)

    def add_hosts_to_result(self, result: RunResult) -> None:
        """Add the hosts to the result, name the host in its error, and round its times to the
        accuracy of the hosts' clocks.
        """
        distribution, places = self._distribution, self._distribution.places
        result.hosts = [
            Host(
                name=host.name,
                addresses=host.addresses,
                ranks=host.ranks,
                workers=host.workers,
                start_window=host.window,
                has_servers=host is distribution.servers_on,
                clock_uncertainty_s=self._offsets[host.name].uncertainty_s,
            )
            for host in distribution.hosts
        ]
        add_full_queues(result, self._full_queues)
        if (error := result.error) is not None:
            # An error that names no worker may name a server as its peer: "root" or "store".
            process = str(error.peer) if error.worker is None else f"worker {error.worker}"
            if process in places:
                host_name, _address = places[process]
                result.error = replace(error, host=host_name)
            if (unreachable := self._unreachable) is not None:
                cause = (
                    f"{unreachable.what}, although it could before the run ({unreachable.evidence})"
                )
                result.error = replace(
                    error, cause=cause, next=unreachable.next, host=unreachable.host
                )
        if result.total_s:  # the run has completed
            result.saturated = result.saturated or self._is_a_host_saturated(result.total_s)
            worst_s = max(host.clock_uncertainty_s for host in result.hosts)
            clocks.coarsen(result, clocks.round_up_resolution_s(worst_s))

    def _is_a_host_saturated(self, total_s: float) -> bool:
        """Return whether the cores of one host were busy nearly all the time."""
        hosts, places = self._distribution.hosts, self._distribution.places
        cpu_s = {host.name: 0.0 for host in hosts}
        for name, report in self._outcome.finished.items():
            host_name, _address = places[name]
            cpu_s[host_name] += report.work.cpu_s or 0.0
        # A worker can keep one core busy, so a host uses as many as it has workers, at most.
        return any(
            cpu_s[host.name] > SATURATED_SHARE * total_s * min(host.workers, host.layout.base.cores)
            for host in hosts
            if host.layout is not None
        )
