"""Carries out a spec with a real library on several hosts.

Each host links the library itself, from the same path, and runs the processes of some emulated
hosts. The ranks of one emulated host stay together, since they share memory.
"""

import asyncio

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import Host, RunResult
from emucoll.harness.results.storage import prepare_directory
from emucoll.harness.runtime.launch.hosts import RemoteSite
from emucoll.harness.runtime.launch.run import (
    choose_servers_host,
    probe_hosts,
    require_reachable,
    with_hosts,
)
from emucoll.harness.runtime.library import events
from emucoll.harness.runtime.library.build import file_digest
from emucoll.harness.runtime.library.controller import LibraryController
from emucoll.harness.runtime.library.environment import (
    environment_warnings,
    rank_variables,
    refuse_missing_store,
)
from emucoll.harness.runtime.library.limits import require_room
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.runtime.library.result import build_result, save_result
from emucoll.harness.runtime.library.run import explain_missing_stacks
from emucoll.harness.runtime.library.symbols import library_name
from emucoll.harness.runtime.rpc import host_messages
from emucoll.harness.runtime.rpc.join_token import HOST_PREFIX
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.topology import host_topology

_WATCH_INTERVAL_S = 0.25


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec on its hosts and return the result. Raises UsageError and HarnessError for what
    fails before any rank starts; every other failure is described in the result.
    """
    with lock_directory(spec.out), explain_missing_stacks():
        spread = _SpreadRun(spec, progress)
        seen = with_hosts(spec, spread.run)
        warnings = environment_warnings(spec, spread.topology)
        result, times = build_result(spec, spread.name, spread.digest, seen, warnings)
        result.hosts = spread.hosts
        if (error := result.error) is not None and error.rank is not None:
            host = spread.places[events.rank_name(error.rank)]
            result.error = msgspec.structs.replace(error, host=host)
        if spec.out is not None:
            save_result(result, times, seen, spec.out)
        return result


class _SpreadRun:
    def __init__(self, spec: Spec, progress: Progress) -> None:
        """Raises UsageError if this machine lacks the library."""
        assert spec.library is not None and spec.launch is not None
        self._spec, self._launch, self._progress = spec, spec.launch, progress
        self._path = spec.library
        self.name = library_name(self._path)  # rejects other files before any host is started
        refuse_missing_store(spec, self.name)
        self.digest, self.topology = file_digest(self._path), host_topology(spec.host_map.most)
        self.places: dict[str, str] = {}
        """The host of each process."""
        self.hosts: list[Host] = []

    async def run(self, site: RemoteSite) -> Observation:
        self._progress.note(f"waiting for the hosts at {site.rpc.endpoint}")
        names = await site.start_hosts()
        facts = await probe_hosts(site, names, self._spec, self._launch.network)
        await self._place_ranks(site, facts)
        await require_reachable(site, facts)
        await asyncio.gather(*(self._prepare(site, host) for host in self.hosts))
        if self._spec.out is not None:
            prepare_directory(self._spec.out)

        def request(name: str, request: events.Request) -> None:
            message = host_messages.ForRealRank(name=name, json=msgspec.json.encode(request))
            site.rpc.send(HOST_PREFIX + self.places[name], message)

        async def on_loaded(_pids: dict[str, int]) -> None:
            """The ids are those of other machines, and would name unrelated processes here."""

        controller = LibraryController(self._spec, request)
        site.on_real_rank = lambda name, json: controller.on_event(name, events.decode_event(json))
        watching = asyncio.create_task(self._watch(site, controller))
        try:
            return await controller.run(on_loaded)
        finally:
            watching.cancel()

    async def _place_ranks(
        self, site: RemoteSite, facts: dict[str, host_messages.HostFacts]
    ) -> None:
        """Give each host an equal share of the emulated hosts. Raises UsageError."""
        names, emulated = list(facts), self._spec.host_map
        servers_on = self.places[events.ROOT] = choose_servers_host(self._launch, names)
        counts = dict.fromkeys(names, 0)
        for rank in range(self._spec.nranks):
            name = names[emulated.host_of(rank) * len(names) // emulated.count]
            self.places[events.rank_name(rank)] = name
            counts[name] += 1
        for name, ranks in counts.items():
            # Containers of one machine share its memory.
            kernel = facts[name].kernel_id
            beside = sum(counts[other] for other in names if facts[other].kernel_id == kernel)
            require_room(self._spec, facts[name].machine, beside, f"host {name}")
            host = Host(
                name=name,
                addresses=facts[name].addresses[:1],
                ranks=ranks,
                workers=ranks,
                start_window=None,
                has_servers=name == servers_on,
                clock_uncertainty_s=(await site.measure_clock(name)).uncertainty_s,
            )
            self.hosts.append(host)
        shares = ", ".join(f"{host.ranks} on {host.name}" for host in self.hosts)
        self._progress.note(f"placing the real ranks: {shares}")

    async def _prepare(self, site: RemoteSite, host: Host) -> None:
        """Have a host link the library. Raises UsageError."""
        request = host_messages.PrepareLibrary(
            path=self._path,
            topology_xml=self.topology.xml,
            variables=rank_variables(self._spec, self.topology),
            address=host.addresses[0],
        )
        answer = await site.ask(host.name, request, host_messages.LibraryPrepared)
        if answer.error is not None:
            raise UsageError(f"on host {host.name}, {answer.error}")
        if answer.digest != self.digest:
            raise UsageError(
                f"the file {printable(self._path)} on host {host.name} differs from the one on "
                "this machine. Copy it there, or put it on a shared file system."
            )

    async def _watch(self, site: RemoteSite, controller: LibraryController) -> None:
        """Show the progress until a host is lost, and then end the run."""
        while (loss := site.loss) is None:
            self._progress.step(*controller.status, None)
            await asyncio.sleep(_WATCH_INTERVAL_S)
        controller.on_failure(Failure(kind="host-lost", process=loss.host, detail=loss.why))
