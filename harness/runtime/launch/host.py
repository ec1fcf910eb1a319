"""The one process that a launcher starts on each host: `python -m
emucoll.harness.runtime.launch.host`.

It reads its ticket from stdin, where other users cannot see the keys. It tells the controller what
the host has, forks the workers, and sends heartbeats: it runs no ranks, so it is never too busy for
them. It lives for one run, and ends with all its processes when the controller has not been heard
for LEASE_S.
"""

import asyncio
import os
import select
import signal
import sys
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from emucoll.code_cache import describe_ignored_files
from emucoll.errors import HarnessError
from emucoll.harness.exit_codes import HARNESS, OK, USAGE
from emucoll.harness.runtime.launch import probe as survey
from emucoll.harness.runtime.preflight.machine import listen_overflows, read_machine
from emucoll.harness.runtime.processes.children import Launcher, Process
from emucoll.harness.runtime.processes.event_loop import LOOP, raise_descriptor_limit
from emucoll.harness.runtime.processes.forkserver import serve
from emucoll.harness.runtime.processes.forkserver_client import SINGLE_THREAD_ENV, fork_here
from emucoll.harness.runtime.rpc import host_messages as h
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.rpc.client import Link
from emucoll.harness.runtime.rpc.join_token import BEAT_S, HOST_PREFIX, LEASE_S, Ticket
from emucoll.loading import look_in

PROBE_TIMEOUT_S = 4.0
"""The seconds in which another host must accept a connection. The kernel tries three times."""


class Host:
    """A host's part in one run."""

    def __init__(self, ticket: Ticket) -> None:
        """Connect to the controller."""
        self._ticket = ticket
        name = HOST_PREFIX + ticket.name
        self._link = Link(ticket.controller, name, LOOP, ticket.credentials, ticket.connect_s)
        self._launcher = Launcher()
        self._processes: dict[str, Process] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._probed: list[asyncio.Server] = []
        self._source = ""
        self._overflows = listen_overflows()
        self._records = os.memfd_create("records")
        self._ended: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

    async def run(self) -> int:
        """Serve the controller until the run is over for any reason, and return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                loop.add_signal_handler(number, self._end, f"it was told to end by {number.name}")
        if self._ticket.ends_with_stdin:
            loop.add_reader(0, self._end, "what had started it has ended")
        self._start_task(self._obey())
        why = await self._ended
        loop.remove_reader(0)
        for task in self._tasks:
            task.cancel()
        self._launcher.close()
        for server in self._probed:
            server.close()
        if why is not None:
            self._link.send(m.Broken(kind="harness", what=why))
            with suppress(OSError):  # stderr may lead to a launcher that has gone
                os.write(2, f"{why}\n".encode())
        await self._link.close()
        return OK if why is None else HARNESS

    def _end(self, why: str | None) -> None:
        """End this host's part; `why` is None if the run is over."""
        if not self._ended.done():
            self._ended.set_result(why)

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine beside the others. Its failure ends this host's part."""

        def when_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._end(str(error) or repr(error))

        task = asyncio.create_task(coroutine)
        task.add_done_callback(when_done)
        self._tasks.add(task)

    async def _obey(self) -> None:
        """Do what the controller asks for."""
        message = await self._link.receive()
        self._start_task(self._beat())
        while not isinstance(message, m.Stop):
            self._handle(message)
            message = await self._link.receive()
        self._end(None)

    async def _beat(self) -> None:
        """Send heartbeats for as long as the lease holds."""
        while time.monotonic() - self._link.heard_at < LEASE_S:
            self._link.send(h.Beat())
            await asyncio.sleep(BEAT_S)
        self._end(f"the controller has not been heard for {LEASE_S:g} s")

    def _handle(self, message: m.AnyMessage) -> None:
        """Act on one message, without waiting."""
        match message:
            case h.Ping():
                self._link.send(
                    h.Pong(
                        monotonic_s=time.monotonic(),
                        time_of_day_s=time.time(),
                        listen_overflows=self._overflows,
                    )
                )
            case h.Survey():
                self._start_task(self._survey(message))
            case h.Probe():
                self._start_task(self._probe(message.targets))
            case h.Spawn():
                self._start_task(self._spawn(message.names))
            case h.SendSignal():
                self._processes[message.name].signal(signal.Signals[message.signal])
            case m.Records():
                os.pwrite(self._records, message.addresses or b"", 0)
                file = f"/proc/{os.readlink('/proc/self')}/fd/{self._records}"
                self._link.send(m.Records(addresses=None, file=file))

    async def _survey(self, asked: h.Survey) -> None:
        """Tell what this host has, and listen for the probes of the others."""
        with suppress(OSError):  # hosts need not share the folder
            await asyncio.to_thread(os.chdir, asked.folder)  # an automount takes seconds
        look_in(asked.folder)
        machine = read_machine()
        addresses = survey.rank_addresses(asked.network, asked.ipv6, self._ticket.controller)
        self._source = next(iter(addresses), "")
        for address in addresses[len(self._probed) :]:  # a host may be surveyed again
            self._probed.append(
                await asyncio.start_server(lambda _, peer: peer.close(), address, 0, backlog=4096)
            )
        ports = machine.port_low or 0, machine.port_high or 0
        # In a thread, since a shared file system can take longer than a heartbeat may be missing.
        facts = h.Facts(
            software=await asyncio.to_thread(survey.read_software, asked.modules),
            machine=machine,
            kernel_id=survey.kernel_id(),
            addresses=addresses,
            all_addresses=list(survey.own_addresses()),
            ports_in_use=await asyncio.to_thread(survey.count_ports_in_use, addresses, *ports),
            probe_ports=[server.sockets[0].getsockname()[1] for server in self._probed],
            ignored_code=await asyncio.to_thread(describe_ignored_files),
        )
        self._link.send(facts)

    async def _probe(self, targets: list[tuple[str, int]]) -> None:
        """Connect to every host as a rank would, and tell where that fails."""
        failures: dict[str, str] = {}

        async def connect(address: str, port: int) -> None:
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    _, peer = await asyncio.open_connection(
                        address, port, local_addr=(self._source, 0)
                    )
                peer.close()
            except OSError as error:
                silence = f"no answer within {PROBE_TIMEOUT_S:g} s"
                failures[address] = os.strerror(error.errno) if error.errno else silence

        await asyncio.gather(*(connect(*target) for target in targets))
        self._link.send(h.Probed(failures=failures))

    async def _spawn(self, names: list[str]) -> None:
        """Start workers and servers, which connect to the controller themselves."""
        for name in names:
            process = await self._launcher.start(
                name, self._ticket.controller, self._ticket.credentials
            )
            self._processes[name] = process
            self._link.send(h.Spawned(name=name, pid=process.pid))
            self._start_task(self._report_exit(process))

    async def _report_exit(self, process: Process) -> None:
        code = await process.wait()
        if self._launcher.lost is not None:
            raise HarnessError("the process that forks its workers was ended")
        self._overflows = listen_overflows()
        self._link.send(h.Exited(name=process.name, code=code, last_words=process.output_tail()))


def take_part(ticket: Ticket) -> int:
    """Take part in the run that the ticket is for, and return the exit code."""

    async def run() -> int:
        return await Host(ticket).run()

    raise_descriptor_limit()
    return asyncio.run(run())


def _read_ticket() -> Ticket:
    """Return the ticket on stdin, or end the process with the reason why there is none."""
    line = sys.stdin.readline() if sys.stdin and select.select([0], [], [], LEASE_S)[0] else ""
    try:
        return msgspec.json.decode(line, type=Ticket)
    except msgspec.ValidationError:
        sys.stderr.write("the controller is another version of emucoll\n")
    except msgspec.DecodeError:
        sys.stderr.write("the launcher must pass stdin on: kubectl exec needs -i, ssh no -n\n")
    raise SystemExit(USAGE)


def main() -> NoReturn:
    """Run a host's process from its start to its end."""
    os.environ.update(SINGLE_THREAD_ENV)
    ticket = _read_ticket()
    if (control := fork_here()) is not None:
        serve(control)
    raise SystemExit(take_part(ticket))


if __name__ == "__main__":
    main()
