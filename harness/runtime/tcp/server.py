"""Run the roots or the store in a process of its own. The fork server calls `main`.

It starts what the controller asks for: emucoll's own roots or store, the root threads of a real
libnccl, or PyTorch's store. It reports where they listen and, when it is stopped, what they did.
This module never imports the command line or the reports.
"""

import asyncio
import os
import secrets
import signal
from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from emucoll.engine.store import CompiledStore, allocate
from emucoll.errors import EmucollError, UsageError
from emucoll.harness.results.vitals import CPU, MEMORY, VITALS_INTERVAL_S, Vitals
from emucoll.harness.runtime.processes.child_main import measure_work, run_process
from emucoll.harness.runtime.processes.compiled_loops import load_engine
from emucoll.harness.runtime.processes.usage import cpu_s, rss_bytes
from emucoll.harness.runtime.ranks.server_report import report_servers
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.tcp.time_series import SAMPLE_INTERVAL_S, TimeSeries
from emucoll.harness.runtime.tcp.unexpected_clients import ServerClients
from emucoll.net.clock import TcpClock
from emucoll.net.delay import make_network
from emucoll.net.kernel_limits import STORE_BACKLOG
from emucoll.net.tcp import TcpListener, TcpNetwork
from emucoll.servers.root import RootServer
from emucoll.servers.root_state import state_of_root
from emucoll.servers.store import StoreServer
from emucoll.spans import PER_CLIENT, SpanLog
from emucoll.wire.address import pack_address
from emucoll.wire.nccl import CheckInLayout, UniqueId, layout_for, layout_of_size, version_text

if TYPE_CHECKING:
    from emucoll.harness.runtime.external.torch_store import TorchStore


MAX_STUCK_KEYS = 8
"""How many of the keys that clients wait for are reported."""


class Server:
    """The servers of one process, from their setup to their report."""

    def __init__(self, rpc: RpcClient, setup: messages.ServerSetup) -> None:
        """Nothing listens before `start` is called."""
        self._rpc = rpc
        self._setup = setup
        self._network: TcpNetwork | None = None
        self._roots: list[RootServer] = []
        self._store: StoreServer | None = None
        self._compiled_store: CompiledStore | None = None
        self._torch_store: TorchStore | None = None
        self._store_listener: TcpListener | None = None
        """The listener of emucoll's own store."""
        self._tasks: list[asyncio.Task[None]] = []
        self._checked_in = 0
        self._cpu_before_s = 0.0
        self._listeners: list[TcpListener] = []
        self._series = TimeSeries(self._series_columns)
        self._spans: SpanLog | None = None
        self._clients = ServerClients(setup.workers, setup.external)

    def start(self) -> messages.ServerReady:
        """Start listening and return the addresses. A recorded or live run is sampled from here."""
        ready = self._start_listening()
        self._cpu_before_s = cpu_s()
        if self._setup.record:
            self._tasks.append(asyncio.create_task(self._sample_periodically()))
        if self._setup.live:
            self._tasks.append(asyncio.create_task(self._send_vitals()))
        return ready

    def restart(self, setup: messages.ServerSetup) -> messages.ServerReady:
        """Serve ranks that start anew. The store goes on with the keys that it has, while the roots
        are replaced by new ones. Return the addresses.
        """
        self._setup = setup
        return self._start_listening()

    def _start_listening(self) -> messages.ServerReady:
        """Start the kind of server that the setup names, and return where it listens."""
        if self._setup.record:
            self._spans = SpanLog(self._setup.nranks, PER_CLIENT)  # with room for each rank's spans
        start_by_kind = {
            "store": self._start_store,
            "root": self._start_roots,
            "libnccl": self._start_libnccl,
            "torch": self._start_torch,
        }
        return start_by_kind[self._setup.kind]()

    def _start_store(self) -> messages.ServerReady:
        """Start emucoll's own store, unless it runs already, and return where it listens."""
        setup = self._setup
        if self._store_listener is None:
            self._network = make_network(setup.source, setup.hop_delay_s)
            self._store = StoreServer(
                TcpClock(),
                setup.handshake_s,
                self._kill_self_if_due,  # is given the number of clients at each new one
                is_unexpected=self._clients.is_unexpected,
            )
            self._store_listener = self._network.listen(STORE_BACKLOG)
            self._clients.watch(self._store_listener)
            self._listeners.append(self._store_listener)
            # The compiled loop serves first. Python takes over what it cannot handle.
            fast_path = None
            if self._suits_compiled_loop() and (loop := load_engine("store").loop):
                memory = allocate(setup.compiled_keys, setup.workers)
                self._compiled_store = CompiledStore(
                    loop, memory, self._store, self._network, self._store_listener
                )
                fast_path = partial(self._compiled_store.serve, setup.handshake_s)
            serving = self._store.serve(self._store_listener, fast_path)
            self._tasks.append(asyncio.create_task(self._serve_or_report(serving)))
        assert self._store is not None
        self._store.spans = self._spans  # each restart of the ranks has a new log
        return messages.ServerReady(address=pack_address(self._store_listener.address))

    def _suits_compiled_loop(self) -> bool:
        """Return whether the compiled loop can serve the store: it needs clients that are known by
        their addresses, and no hop delay or injected fault.
        """
        setup = self._setup
        is_enabled = setup.compiled_keys > 0  # it is 0 with --driver python
        knows_all_clients = bool(setup.workers) and not setup.external
        return is_enabled and knows_all_clients and not setup.hop_delay_s and setup.kill_at is None

    def _start_torch(self) -> messages.ServerReady:
        """Start PyTorch's store, unless it runs already."""
        from emucoll.harness.runtime.external.torch_store import TorchStore

        if self._torch_store is None:
            self._torch_store = TorchStore(self._setup.source)
        return messages.ServerReady(
            address=pack_address(self._torch_store.address), version=self._torch_store.version
        )

    def _start_roots(self) -> messages.ServerReady:
        """Start the roots of the world communicator and of all process groups in this process,
        each with a listener of its own. Return their unique ids in that order.
        """
        layout = layout_of_size(self._setup.check_in_bytes)
        if self._network is None:  # it is kept over restarts of the ranks
            self._network = make_network(self._setup.source, self._setup.hop_delay_s)
        network = self._network
        nranks, nroots = self._setup.nranks, self._setup.nroots
        ids = [
            self._start_root(network, layout, nranks, iroot, nroots, self._spans)
            for iroot in range(nroots)
        ]
        for group_size, iroot, group_nroots in self._setup.group_roots:
            ids.append(self._start_root(network, layout, group_size, iroot, group_nroots))
        return messages.ServerReady(address=b"".join(ids), check_in_bytes=layout.size)

    def _start_root(
        self,
        network: TcpNetwork,
        layout: CheckInLayout,
        nranks: int,
        iroot: int,
        nroots: int,
        spans: SpanLog | None = None,
    ) -> bytes:
        """Start root number `iroot` of the `nroots` of a communicator of `nranks` ranks, and return
        its unique id. `layout` is the format of the ranks' check-in messages.

        Roots of process groups record no `spans`, because their ranks have other numbers.
        """
        setup = self._setup
        magic = secrets.randbits(64)
        root = RootServer(
            network,
            TcpClock(),
            state_of_root(layout, nranks, iroot, nroots),
            magic,
            layout,
            setup.handshake_s,
            self._count_check_in,
            spans,
            iroot,
        )
        self._roots.append(root)
        listener = network.listen()
        self._listeners.append(listener)
        serving = self._serve_or_report(root.serve(listener, setup.deadline_s))
        self._tasks.append(asyncio.create_task(serving))
        return UniqueId(magic, listener.address).pack()

    def _start_libnccl(self) -> messages.ServerReady:
        """Start the roots of a real libnccl, each with a thread of its own."""
        from emucoll.harness.runtime.external.libnccl import (
            LibncclRoot,
            find_interface,
            find_library,
        )

        nccl = LibncclRoot(find_library(self._setup.library), find_interface(self._setup.source))
        version = version_text(nccl.version())
        layout = layout_for(nccl.version())  # the format of this release's check-in message
        self._check_nccl_release(version, layout)
        root_count = self._setup.nroots + len(self._setup.group_roots)
        # Each call of ncclGetUniqueId starts one root.
        ids = b"".join(nccl.unique_id().pack() for _ in range(root_count))
        return messages.ServerReady(
            address=ids, check_in_bytes=layout.size, version=f"NCCL {version}"
        )

    def _check_nccl_release(self, version: str, layout: CheckInLayout) -> None:
        """Raise UsageError if the roots of this NCCL release can't do what is asked for. `layout`
        is the format of its check-in message.
        """
        setup = self._setup
        supports_several_roots, waits_for_all_ranks = layout.has_roots, layout.collects
        if setup.several_roots and not supports_several_roots:
            raise UsageError(
                f"NCCL {version} supports only one root, but the formation {setup.formation} needs "
                "several. Use NCCL 2.23 or later, or a formation or plan with one root."
            )
        if waits_for_all_ranks and setup.windowed:
            raise UsageError(
                f"the root of NCCL {version} answers only after all {setup.nranks} ranks have "
                "checked in, which a start window prevents. Remove --start-window."
            )

    async def _serve_or_report(self, serving: Coroutine[Any, Any, None]) -> None:
        """Serve, and report any exception to the controller."""
        try:
            await serving
        except EmucollError as error:
            self._rpc.send(messages.Broken(kind="harness", what=str(error)))
        except Exception as error:
            what = f"the {self._setup.kind} crashed: {type(error).__name__}: {error}"
            self._rpc.send(messages.Broken(kind="harness", what=what))

    def _count_check_in(self, _root_check_ins: int) -> None:
        """Count one more check-in over all roots, for fault injection. The calling root's own count
        is not needed.
        """
        self._checked_in += 1
        self._kill_self_if_due(self._checked_in)

    def _kill_self_if_due(self, check_ins: int) -> None:
        """End this process if the fault injection asks for it at this number of check-ins."""
        if check_ins == self._setup.kill_at:
            os.kill(os.getpid(), signal.SIGKILL)

    async def _sample_periodically(self) -> None:
        """Take a sample every SAMPLE_INTERVAL_S seconds, until cancelled."""
        while True:
            self._series.sample()
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    async def _send_vitals(self) -> None:
        """Send what a live page shows of this server, until cancelled."""
        while True:
            counts = self._series_columns()
            # Levels rise and fall, like the length of a queue. Totals only grow.
            levels: dict[str, float] = {MEMORY: rss_bytes()}
            if "accept_queue" in counts:
                levels["accept queue"] = counts.pop("accept_queue")
            totals = {**counts, CPU: cpu_s()}
            self._rpc.send(Vitals(at_s=TcpClock().now(), totals=totals, levels=levels))
            await asyncio.sleep(VITALS_INTERVAL_S)

    def _series_columns(self) -> dict[str, float]:
        """Return the server's columns for its time series; none for libnccl or PyTorch's store."""
        counts: dict[str, float] = {}
        if servers := self._own_servers():
            counts["connections"] = float(sum(server.connections for server in servers))
        if self._store is not None:
            counts["requests"] = float(self._store.state.requests)
        if self._listeners:
            counts["accept_queue"] = float(sum(listener.waiting() for listener in self._listeners))
        return counts

    def _own_servers(self) -> list[RootServer | StoreServer]:
        """Return emucoll's own servers in this process; none if libnccl or PyTorch serves."""
        return [*self._roots, *([] if self._store is None else [self._store])]

    def stuck_keys(self) -> list[tuple[bytes, int]]:
        """Return the MAX_STUCK_KEYS keys that most clients of emucoll's own store wait for, each
        with their number.
        """
        # Clients wait in the compiled loop until it hands over to the Python store.
        if self._compiled_store is not None and (stuck := self._compiled_store.stuck_waits()):
            return stuck[:MAX_STUCK_KEYS]
        return [] if self._store is None else self._store.state.stuck_waits()[:MAX_STUCK_KEYS]

    def stall_report(self) -> messages.RootStall | None:
        """Return what keeps emucoll's own root from serving its ranks; of several roots, the one
        that has lost the most time. None if no root is still serving.
        """
        if not self._roots:  # this process serves a store, or libnccl's roots
            return None
        now = TcpClock().now()
        stalls = [
            self._clients.stall_report(root, listener, now)
            for root, listener in zip(self._roots, self._listeners, strict=True)
            if not root.is_done
        ]
        return max(stalls, key=lambda stall: stall.silent_s + stall.wasted_s, default=None)

    def report(self) -> messages.ServerReport:
        """Return what the server did since it was ready."""
        counters = None if self._network is None else self._network.counters
        if self._setup.record:
            self._series.sample()  # so that the series reaches to the end
        work = measure_work(counters, self._cpu_before_s)
        report = report_servers(self._own_servers(), work, self._spans, self._series.columns)
        unexpected = self._clients.unexpected_addresses
        return msgspec.structs.replace(
            report,
            compiled_requests=0 if self._compiled_store is None else self._compiled_store.requests,
            unexpected_clients=list(unexpected),
            unexpected_client_count=unexpected.in_all,
            unexpected_client_requests=0
            if self._store is None
            else self._store.unexpected_requests,
        )

    def close(self) -> None:
        """Close every connection and listener."""
        for task in self._tasks:
            task.cancel()
        if self._network is not None:
            self._network.close()
        if self._torch_store is not None:
            self._torch_store.close()


async def _serve(rpc: RpcClient, setup: messages.ServerSetup) -> None:
    """Start the server, answer the controller's requests until it stops the process,
    then report.
    """
    server = Server(rpc, setup)
    try:
        rpc.send(server.start())
    except EmucollError as error:
        kind = "usage" if isinstance(error, UsageError) else "harness"
        rpc.send(messages.Broken(kind=kind, what=str(error)))
    while not isinstance(message := await rpc.receive(), messages.Stop):
        if isinstance(message, messages.ServerSetup):  # the ranks are brought up again
            rpc.send(server.restart(message))
        elif isinstance(message, messages.Dump):  # the run hangs
            rpc.send(messages.StuckKeys(keys=server.stuck_keys()))
            if (stall := server.stall_report()) is not None:
                rpc.send(stall)
    rpc.send(server.report())
    server.close()


def main(endpoint: str, name: str) -> None:
    """Run a server's process, which connects to the controller at `endpoint` as `name`."""
    run_process(endpoint, name, messages.ServerSetup, _serve, is_server=True)
