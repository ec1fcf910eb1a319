"""Carries out a spec on several hosts: starts and surveys them, shares the ranks out, runs them as
on one machine, and brings their times together.
"""

import asyncio
import ipaddress
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from typing import TypeVar

import zmq.asyncio
from msgspec.structs import replace

from emucoll.code_cache import WARNING_CODE
from emucoll.errors import HarnessError, PreflightRefused, UsageError
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import FullQueue, Host, RunError, RunResult, RunWarning
from emucoll.harness.runtime.failure.accept_queues import add_full_queues, find_full_queue
from emucoll.harness.runtime.launch import clocks
from emucoll.harness.runtime.launch import probe as survey
from emucoll.harness.runtime.launch.hosts import Fleet
from emucoll.harness.runtime.launch.placement import Distribution, distribute
from emucoll.harness.runtime.launch.report import distribution_lines
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.runtime.result.assemble import SATURATED_SHARE
from emucoll.harness.runtime.rpc import host_messages as h
from emucoll.harness.runtime.state_machine import DeadlineMissed, Interruption, RankFailure
from emucoll.harness.runtime.tcp.layout import resource_demand
from emucoll.harness.runtime.tcp.run import RealRun
from emucoll.harness.runtime.validation import refuse_impossible, refuse_missing_worker
from emucoll.harness.spec.options.remarks import has_remark, remark
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.loading import is_path

TIME_WAIT_S, SURVEY_PAUSE_S = 65.0, 5.0
"""The seconds that a run waits for the ports of the run before it, and between two looks.
"""
_T = TypeVar("_T")


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec on its hosts and return the result. Raises UsageError and HarnessError for what
    fails before any worker starts; every other failure is described in the result.
    """
    resolved = resolve(spec)
    refuse_impossible(resolved)
    with lock_directory(spec.out):
        real = RealRun(resolved, progress)
        real.charge_local_work()
        spread = _SpreadRun(resolved, real, progress)
        _with_fleet(spec, spread.run)
        return real.finish(spread.adapt)


def preflight(resolved: Resolved) -> Distribution:
    """Return how the run would be shared out among its hosts. Raises what `run` raises."""
    return _with_fleet(resolved.spec, lambda fleet: _survey_and_distribute(fleet, resolved, None))


def _with_fleet(spec: Spec, work: Callable[[Fleet], Awaitable[_T]]) -> _T:
    """Do some work with the spec's hosts, and leave nothing of them. Raises KeyboardInterrupt for a
    signal that no controller has taken.
    """
    launch, bind = spec.launch, spec.bind
    assert launch is not None
    if ipaddress.ip_address(bind).is_loopback:
        bind = survey.controller_address(launch.network)

    async def main() -> _T:
        loop = asyncio.get_running_loop()
        with zmq.asyncio.Context() as context:
            fleet = Fleet(context, launch, bind)
            working = asyncio.ensure_future(work(fleet))
            with record_signals(lambda: loop.call_soon_threadsafe(working.cancel)) as signals:
                async with aclosing(fleet):
                    done = await working
        if signals:
            raise asyncio.CancelledError
        return done

    raise_descriptor_limit()
    try:
        return asyncio.run(main())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _survey_and_distribute(
    fleet: Fleet, resolved: Resolved, progress: Progress | None
) -> Distribution:
    """Start the hosts, check all that can be known of them beforehand, and share the ranks out.
    One of several runs, as its `progress` tells, waits for ports that are in use.
    """
    spec, launch = resolved.spec, resolved.spec.launch
    assert launch is not None
    names = await fleet.assemble()
    servers_on = launch.servers_on or names[0]
    if servers_on not in names:
        raise UsageError(f"--servers-on {servers_on}: expected one of {', '.join(names[:16])}")

    async def share_out(hosts: Mapping[str, h.Facts]) -> Distribution:
        demand = resource_demand(resolved, hosts[servers_on].machine)
        return await asyncio.to_thread(distribute, demand, hosts, servers_on)  # leases go on

    distribution, give_up_at = None, time.monotonic() + TIME_WAIT_S
    while distribution is None:
        hosts = await _survey(fleet, names, spec, launch.network)
        try:
            distribution = await share_out(hosts)
        except PreflightRefused:
            if not (progress and progress.expects_more_runs) or time.monotonic() >= give_up_at:
                raise
            # This is refused, too, if waiting cannot help.
            await share_out({name: replace(each, ports_in_use=0) for name, each in hosts.items()})
            progress.note("waiting for ports that are still in use")
            await asyncio.sleep(SURVEY_PAUSE_S)
    refuse_missing_worker(spec, len(distribution.placement.shares))
    if (path := await _find_broken_path(fleet, distribution)) is not None:
        raise UsageError(f"{path.what}: {path.next}\n{path.evidence}")
    return distribution


async def _survey(
    fleet: Fleet, names: list[str], spec: Spec, network: str | None
) -> dict[str, h.Facts]:
    """Return what each host has. Raises UsageError if they cannot work together."""
    algorithms = (spec.plan, spec.formation, spec.allgather)
    modules = survey.with_own_imports(
        [name.partition(":")[0] for name in algorithms if name and is_path(name)]
    )
    question = h.Survey(folder=os.getcwd(), modules=modules, network=network, ipv6=spec.ip == "6")
    answers = await asyncio.gather(*(fleet.ask(name, question, h.Facts) for name in names))
    hosts, ours = dict(zip(names, answers, strict=True)), survey.read_software(modules)
    for name, facts in hosts.items():
        survey.refuse_other_software(name, facts.software, ours)
        if facts.ignored_code is not None and not has_remark(WARNING_CODE):
            remark(f"on host {name}, {facts.ignored_code}", WARNING_CODE)
    survey.refuse_bad_addresses(hosts, network)
    return hosts


async def _find_broken_path(fleet: Fleet, distribution: Distribution) -> RunError | None:
    """Return which hosts cannot connect to which, at a port such as ranks have; None if all can."""
    hosts = {host.name: host.facts for host in distribution.hosts}
    owners = {address: name for name, facts in hosts.items() for address in facts.addresses}
    targets = [
        t for each in hosts.values() for t in zip(each.addresses, each.probe_ports, strict=True)
    ]
    probes = (fleet.ask(name, h.Probe(targets=targets), h.Probed) for name in hosts)
    failed = [
        (name, address, why)
        for name, probed in zip(hosts, await asyncio.gather(*probes), strict=True)
        for address, why in sorted(probed.failures.items())
    ]
    if not failed:
        return None
    name, address, _ = failed[0]
    machine = hosts[owners[address]].machine
    return RunError(
        what=f"host {name} cannot connect to host {owners[address]}",
        evidence="; ".join(f"{one} → {owners[at]} at {at}: {why}" for one, at, why in failed[:8]),
        next=f"open TCP ports {machine.port_low}-{machine.port_high} between all hosts in the "
        "firewall, or choose another --network",
        host=name,
    )


def limit_warnings(distribution: Distribution) -> list[RunWarning]:
    """Return a warning for each kind of limit that is exceeded, about the first host that has
    it.
    """
    warnings: dict[str, RunWarning] = {}
    for host, limit in distribution.limits:
        if not limit.ok and limit.severity == "warn":
            text = f"host {host}: {limit.because}; {limit.remedy}"
            warnings.setdefault(limit.name, RunWarning(code=limit.name, text=text))
    return list(warnings.values())


class _SpreadRun:
    """What a run on several hosts has beyond one on this machine."""

    def __init__(self, resolved: Resolved, real: RealRun, progress: Progress) -> None:
        self._resolved, self._real, self._progress = resolved, real, progress
        self._offsets: dict[str, clocks.Offset] = {}
        self._full_queues: list[FullQueue] = []
        self._broken_path: RunError | None = None
        self._distribution: Distribution
        self._outcome: Outcome

    async def run(self, fleet: Fleet) -> None:
        """Survey the hosts and run the ranks, between two measurements of the clocks."""
        real = self._real
        self._progress.note(f"waiting for the hosts at {fleet.rpc.endpoint}")
        shared = self._distribution = await _survey_and_distribute(
            fleet, self._resolved, self._progress
        )
        self._progress.note("\n".join(distribution_lines(shared)))
        real.warnings += limit_warnings(shared)
        layouts = (host.layout for host in shared.hosts if host.layout is not None)
        real.warn_of_deadline(max(layouts, key=lambda layout: layout.estimates.seconds))
        real.environment = replace(real.environment, cores=shared.cores)
        fleet.places, servers = shared.places, shared.servers_on
        # One after the other: round trips that wait for each other are less certain.
        self._offsets = {host.name: await fleet.measure_clock(host.name) for host in shared.hosts}
        before = await fleet.ask(servers.name, h.Ping(), h.Pong)
        outcome = self._outcome = await real.control(shared.placement, servers.facts.machine, fleet)
        if isinstance(outcome.trouble, Interruption):
            return
        with suppress(HarnessError):  # a loss, which is told below
            for name, offset in self._offsets.items():
                self._offsets[name] = clocks.combine(offset, await fleet.measure_clock(name))
            after = await fleet.ask(servers.name, h.Ping(), h.Pong)
            exceeded = [limit for _, limit in shared.limits if not limit.ok]
            self._full_queues = find_full_queue(
                exceeded, before.listen_overflows, after.listen_overflows
            )
            if isinstance(outcome.trouble, DeadlineMissed | RankFailure):
                self._broken_path = await _find_broken_path(fleet, shared)
        # Ranks often notice a lost host before its heartbeats are missed. They are not the cause.
        if fleet.loss is not None:
            outcome.trouble, self._broken_path = fleet.loss, None
        if outcome.trouble is None:
            clocks.align(
                outcome, {name: self._offsets[host] for name, (host, _) in fleet.places.items()}
            )

    def adapt(self, result: RunResult) -> None:
        """Add the hosts to the result, and take from its times what their clocks cannot tell."""
        shared, places = self._distribution, self._distribution.places
        result.hosts = [
            Host(
                name=host.name,
                addresses=host.addresses,
                ranks=host.ranks,
                workers=host.workers,
                start_window=host.window,
                has_servers=host is shared.servers_on,
                clock_uncertainty_s=self._offsets[host.name].uncertainty_s,
            )
            for host in shared.hosts
        ]
        add_full_queues(result, self._full_queues)
        if (error := result.error) is not None:
            process = str(error.peer) if error.worker is None else f"worker {error.worker}"
            if process in places:
                result.error = replace(error, host=places[process][0])
            if (path := self._broken_path) is not None:
                cause = f"{path.what}, as it could before the run ({path.evidence})"
                result.error = replace(error, cause=cause, next=path.next, host=path.host)
        if result.total_s:
            result.saturated = result.saturated or self._is_a_host_saturated(result.total_s)
            worst_s = max(host.clock_uncertainty_s for host in result.hosts)
            clocks.coarsen(result, clocks.resolution_of(worst_s))

    def _is_a_host_saturated(self, total_s: float) -> bool:
        """Return whether the cores of one host were busy nearly all the time."""
        hosts, places = self._distribution.hosts, self._distribution.places
        cpu_s = {host.name: 0.0 for host in hosts}
        for name, report in self._outcome.finished.items():
            cpu_s[places[name][0]] += report.work.cpu_s or 0.0
        return any(
            cpu_s[host.name] > SATURATED_SHARE * total_s * min(host.workers, host.layout.base.cores)
            for host in hosts
            if host.layout is not None
        )
