"""The one process that a launcher starts on each host: `python -m
emucoll.harness.runtime.launch.host`.

It reads its join token from stdin, where other users cannot see the keys. It describes the host to
the controller, forks the workers, and sends heartbeats: it runs no ranks, so it is never too busy
for them. It lives for one run, and ends with all its processes when no message has come from the
controller for LEASE_S.
"""

import asyncio
import os
import select
import signal
import sys
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from emucoll.code_cache import describe_ignored_files
from emucoll.errors import HarnessError, UsageError
from emucoll.harness.exit_codes import HARNESS, OK, USAGE
from emucoll.harness.reflow import fit_for
from emucoll.harness.runtime.launch import probe
from emucoll.harness.runtime.library.events import Event, decode_request
from emucoll.harness.runtime.processes.children import Launcher, Process
from emucoll.harness.runtime.processes.event_loop import LOOP, raise_descriptor_limit
from emucoll.harness.runtime.processes.forkserver import serve
from emucoll.harness.runtime.processes.forkserver_client import SINGLE_THREAD_ENV, fork_here
from emucoll.harness.runtime.rpc import host_messages, messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.rpc.join_token import HEARTBEAT_S, HOST_PREFIX, LEASE_S, JoinToken
from emucoll.loading import look_in
from emucoll.machine import listen_overflows, read_machine
from emucoll.memory_file import create_memory_file

if TYPE_CHECKING:  # workers are forked from this process, and need none of it
    from emucoll.harness.runtime.library.processes import RankProcesses

PROBE_TIMEOUT_S = 4.0
"""The seconds in which another host must accept a connection. The kernel tries three times."""


class Host:
    """A host's part in one run."""

    def __init__(self, token: JoinToken) -> None:
        """Connect to the controller."""
        self._token = token
        name = HOST_PREFIX + token.name
        self._rpc = RpcClient(token.controller, name, LOOP, token.credentials, token.connect_s)
        self._launcher = Launcher()
        self._processes: dict[str, Process] = {}
        self._real_ranks: RankProcesses | None = None
        """The processes of a real library, if the run has one."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._probe_listeners: list[asyncio.Server] = []
        self._source_address = ""
        """The first address of this host's ranks, from which connections to others are probed."""
        self._listen_overflows = listen_overflows()
        self._records_file = create_memory_file("records")
        """A file in memory, from which this host's workers read the addresses of all ranks."""
        self._end_reason: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

    async def run(self) -> int:
        """Serve the controller until the run is over for any reason, and return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # under nohup it stays ignored
                loop.add_signal_handler(number, self._end, f"it received {number.name}")
        if self._token.ends_with_stdin:
            # Nothing more is written to stdin, so it becomes readable only when it is closed.
            loop.add_reader(0, self._end, "its launcher has exited")
        self._start_task(self._serve_controller())
        reason = await self._end_reason  # None if the controller has ended the run normally

        loop.remove_reader(0)
        for task in self._tasks:
            task.cancel()
        self._launcher.close()
        if self._real_ranks is not None:
            self._real_ranks.close()
        for server in self._probe_listeners:
            server.close()
        if reason is not None:
            self._rpc.send(messages.Broken(kind="harness", what=reason))
            with suppress(OSError):  # stderr may lead to a launcher that has gone
                os.write(2, fit_for(sys.stderr, f"{reason}\n").encode())
        await self._rpc.close()
        return OK if reason is None else HARNESS

    def _end(self, reason: str | None) -> None:
        """Make `run` return. `reason` describes a failure; it is None if the run is over."""
        if not self._end_reason.done():
            self._end_reason.set_result(reason)

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. If it raises, this host leaves the run."""

        def when_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._end(str(error) or repr(error))

        task = asyncio.create_task(coroutine)
        task.add_done_callback(when_done)
        self._tasks.add(task)

    async def _serve_controller(self) -> None:
        """Handle the controller's messages until `Stop`. Heartbeats begin after the first one."""
        message = await self._rpc.receive()
        self._start_task(self._send_heartbeats())
        while not isinstance(message, messages.Stop):
            self._handle(message)
            message = await self._rpc.receive()
        self._end(None)

    async def _send_heartbeats(self) -> None:
        """Send heartbeats, and leave the run once the controller has been silent for LEASE_S."""
        while time.monotonic() - self._rpc.last_received_at < LEASE_S:
            self._rpc.send(host_messages.Heartbeat())
            await asyncio.sleep(HEARTBEAT_S)
        self._end(f"it has had no message from the controller for {LEASE_S:g} s")

    def _handle(self, message: messages.AnyMessage) -> None:
        """Act on one message of the controller. What takes time is done in a task of its own."""
        match message:
            case host_messages.Ping():
                pong = host_messages.Pong(
                    monotonic_s=time.monotonic(),
                    time_of_day_s=time.time(),
                    listen_overflows=self._listen_overflows,
                )
                self._rpc.send(pong)
            case host_messages.ProbeHost():
                self._start_task(self._describe_host(message))
            case host_messages.ProbeConnections():
                self._start_task(self._probe_connections(message.targets))
            case host_messages.Spawn():
                self._start_task(self._spawn(message))
            case host_messages.SendSignal():
                self._processes[message.name].signal(signal.Signals[message.signal])
            case host_messages.PrepareLibrary():
                self._start_task(self._prepare_library(message))
            case host_messages.ForRealRank() if self._real_ranks is not None:
                self._real_ranks.request(message.name, decode_request(message.json))
            case messages.Records():
                # Keep one copy of all ranks' addresses, and answer with its path in /proc. The
                # controller passes that on to this host's workers.
                os.pwrite(self._records_file, message.addresses or b"", 0)
                file = f"/proc/{os.readlink('/proc/self')}/fd/{self._records_file}"
                self._rpc.send(messages.Records(addresses=None, file=file))

    async def _describe_host(self, request: host_messages.ProbeHost) -> None:
        """Report this host's software, resources and addresses, and open listeners at which the
        other hosts can probe their connections.
        """
        with suppress(OSError):  # hosts need not share the folder
            await asyncio.to_thread(os.chdir, request.folder)  # an automount takes seconds
        look_in(request.folder, *request.search_path)  # for the user's own modules
        machine = read_machine()
        addresses = probe.rank_addresses(request.network, request.ipv6, self._token.controller)
        self._source_address = next(iter(addresses), "")

        # Each address gets a listener. If the host was probed before, some have one already.
        for address in addresses[len(self._probe_listeners) :]:
            listener = await asyncio.start_server(_hang_up, address, port=0, backlog=4096)
            self._probe_listeners.append(listener)

        low, high = machine.port_low or 0, machine.port_high or 0  # the ephemeral ports
        # Files are read in threads: a slow shared file system must not hold up the heartbeats.
        facts = host_messages.HostFacts(
            software=await asyncio.to_thread(probe.read_software, request.modules),
            machine=machine,
            kernel_id=probe.kernel_id(),
            addresses=addresses,
            all_addresses=list(probe.own_addresses()),
            ports_in_use=await asyncio.to_thread(probe.count_ports_in_use, addresses, low, high),
            probe_ports=[server.sockets[0].getsockname()[1] for server in self._probe_listeners],
            ignored_code=await asyncio.to_thread(describe_ignored_files),
        )
        self._rpc.send(facts)

    async def _probe_connections(self, targets: list[tuple[str, int]]) -> None:
        """Connect to every host as a rank would, and report where that fails."""
        failures: dict[str, str] = {}

        async def connect(address: str, port: int) -> None:
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    _, peer = await asyncio.open_connection(
                        address, port, local_addr=(self._source_address, 0)
                    )
                peer.close()
            except OSError as error:  # this includes TimeoutError, which has no errno
                timed_out = f"no answer within {PROBE_TIMEOUT_S:g} s"
                failures[address] = os.strerror(error.errno) if error.errno else timed_out

        await asyncio.gather(*(connect(address, port) for address, port in targets))
        self._rpc.send(host_messages.ConnectionFailures(failures=failures))

    async def _prepare_library(self, request: host_messages.PrepareLibrary) -> None:
        """Link a real library, and from then on pass its processes' events to the controller."""
        from emucoll.harness.runtime.external.libnccl import find_interface
        from emucoll.harness.runtime.library.build import prepare
        from emucoll.harness.runtime.library.processes import RankProcesses

        def forward(name: str, event: Event) -> None:
            self._rpc.send(host_messages.FromRealRank(name=name, json=msgspec.json.encode(event)))

        try:
            build = await asyncio.to_thread(prepare, request.path)
        except UsageError as error:
            self._rpc.send(host_messages.LibraryPrepared(error=str(error)))
            return
        interface = find_interface(request.address)
        self._real_ranks = RankProcesses(
            build, request.topology_xml, request.variables, interface, forward
        )
        self._rpc.send(host_messages.LibraryPrepared(digest=build.digest))

    async def _spawn(self, request: host_messages.Spawn) -> None:
        """Start workers and servers, which connect to the controller themselves."""
        for name in request.names:
            process = await self._launcher.start(
                name,
                self._token.controller,
                self._token.credentials,
                request.uses_engine,
                request.hash_seeds.get(name),
            )
            self._processes[name] = process
            self._rpc.send(host_messages.Spawned(name=name, pid=process.pid))
            self._start_task(self._report_exit(process))

    async def _report_exit(self, process: Process) -> None:
        """Wait until a worker or server has ended, and report that to the controller."""
        code = await process.wait()
        if self._launcher.lost is not None:
            raise HarnessError("the process that forks its workers has exited")
        # The controller asks after the run whether any accept queue has overflowed until now.
        self._listen_overflows = listen_overflows()
        self._rpc.send(
            host_messages.Exited(name=process.name, code=code, last_output=process.output_tail())
        )


def _hang_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Close a connection that another host has opened only to see that it can."""
    writer.close()


def run_host(token: JoinToken) -> int:
    """Run this host's part of the run that `token` is for, and return the exit code."""

    async def run() -> int:
        return await Host(token).run()

    raise_descriptor_limit()
    return asyncio.run(run())


def _read_join_token() -> JoinToken:
    """Read the join token from stdin. If none comes within LEASE_S seconds, print the likely reason
    and exit.
    """
    has_input = sys.stdin and select.select([0], [], [], LEASE_S)[0]
    line = sys.stdin.readline() if has_input else ""
    try:
        return msgspec.json.decode(line, type=JoinToken)
    except msgspec.ValidationError:  # it is JSON, but has other fields
        sys.stderr.write("The controller runs another version of emucoll.\n")
    except msgspec.DecodeError:  # it is no JSON at all, as an empty line
        sys.stderr.write(
            "The launcher must forward stdin. Give kubectl exec -i, and do not give ssh -n.\n"
        )
    raise SystemExit(USAGE)


def main() -> NoReturn:
    """Run a host's process from its start to its end."""
    os.environ.update(SINGLE_THREAD_ENV)
    token = _read_join_token()
    # Fork the process that will fork the workers. Only that new process gets a socket here.
    if (control := fork_here()) is not None:
        serve(control)  # never returns
    raise SystemExit(run_host(token))


if __name__ == "__main__":
    main()
