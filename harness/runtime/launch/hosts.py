"""The hosts of one run as the controller sees them: their registration, their answers to requests,
their processes and their heartbeats.
"""

import asyncio
import io
import re
import signal
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import zmq.asyncio

from emucoll.errors import ErrorCode, HarnessError, UsageError
from emucoll.harness.runtime.launch.clocks import Offset
from emucoll.harness.runtime.launch.launchers import POLL_S, choose_launcher
from emucoll.harness.runtime.processes.children import Process
from emucoll.harness.runtime.rpc import host_messages, messages
from emucoll.harness.runtime.rpc.join_token import (
    HEARTBEAT_S,
    HOST_PREFIX,
    LEASE_S,
    MAX_MISSED_HEARTBEATS,
    SECRET_VARIABLE,
    JoinToken,
    keys_from_environment,
)
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.runtime.rpc.zmq_auth import Keys
from emucoll.harness.runtime.state_machine import HostLoss
from emucoll.harness.spec.launch import Launch

ROUND_TRIPS = 8
"""The round trips of which the quickest gives a clock's offset."""
END_TIMEOUT_S, SHORT_END_TIMEOUT_S = 4.0, 1.0
"""The seconds that launchers have to end by themselves: usually, and if a host is missing."""
HEARTBEAT_TIMEOUT_S = MAX_MISSED_HEARTBEATS * HEARTBEAT_S


class RemoteProcess(Process):
    """A worker or server on another host. Its process id means nothing on this one."""

    def __init__(self, spawned: host_messages.Spawned, host: str, rpc: ControllerSocket) -> None:
        """Stand for a process that `host` has started."""
        super().__init__(spawned.name, spawned.pid, log=io.BytesIO())  # the real log is on its host
        self.output = ""
        self._host, self._rpc = host, rpc

    def output_tail(self) -> str:
        """Return the last lines of output, which the host reported when the process ended."""
        return self.output

    def signal(self, number: signal.Signals) -> None:
        """Have the host send the signal."""
        self._rpc.send(
            HOST_PREFIX + self._host, host_messages.SendSignal(name=self.name, signal=number.name)
        )


@dataclass(slots=True)
class _Host:
    """The state of a host that has registered."""

    protocol: int
    missed_heartbeats: int = 0
    is_lost: bool = False
    answers: asyncio.Queue[messages.AnyMessage | None] = field(default_factory=asyncio.Queue)
    """Its answers to requests; None is queued when it is lost."""
    processes: dict[str, RemoteProcess] = field(default_factory=dict)


class RemoteSite:
    """Runs the processes on several hosts (implements `Site`)."""

    def __init__(self, context: zmq.asyncio.Context, launch: Launch, bind: str) -> None:
        """Listen at the address `bind`. Raises UsageError and HarnessError."""
        self._launch = launch
        self._launcher = choose_launcher(launch)
        # Hosts that the user starts (attach) cannot be handed random keys, and derive them instead.
        self._keys = keys_from_environment() if launch.kind == "attach" else Keys.make()
        self.rpc = ControllerSocket(
            context, bind, self._may_register, self._keys, launch.control_port
        )
        self.places: dict[str, tuple[str, str]] = {}
        """The host and the address of each process, once the ranks are distributed."""
        self.loss: HostLoss | None = None
        """The first loss of a host."""
        self.on_real_rank: Callable[[str, bytes], None] = lambda _name, _json: None
        """Receives the events of a real library's processes."""
        self._hosts: dict[str, _Host] = {}
        self._process_messages: asyncio.Queue[tuple[str, messages.AnyMessage]] = asyncio.Queue()
        self._started_processes: asyncio.Queue[Process | None] = asyncio.Queue()
        """None is queued when the start is cancelled or a host is lost."""
        self._tasks = [
            asyncio.create_task(self._listen()),
            asyncio.create_task(self._exchange_heartbeats()),
        ]

    # -- before and after the run

    async def start_hosts(self) -> list[str]:
        """Start the hosts' processes, and return the hosts in order when all have registered.
        Raises UsageError for a host that cannot take part, HarnessError if one does not come.
        """
        launcher, deadline = self._launcher, time.monotonic() + self._launch.timeout_s
        # The launcher fills in each host's name.
        launcher.start(
            JoinToken(name="", controller=self.rpc.endpoint, credentials=self._keys.credentials)
        )
        while len(self._hosts) != launcher.count:  # Ray's count is None at first
            for name, output in launcher.failures().items():
                if name not in self._hosts:  # once it has registered, its heartbeats decide
                    why = _explain_failed_start(name, self._redact_keys(output))
                    raise UsageError(why, error_code=ErrorCode.HOST_UNREACHABLE)
            self._raise_if_lost()
            if time.monotonic() > deadline:
                why = self._explain_missing_hosts()
                raise HarnessError(why, error_code=ErrorCode.HOST_UNREACHABLE)
            await asyncio.sleep(POLL_S)
        for name, host in self._hosts.items():
            if host.protocol != messages.PROTOCOL:
                raise UsageError(
                    f"host {name} has another version of emucoll, with protocol {host.protocol} "
                    f"instead of {messages.PROTOCOL}. Install the same version on all hosts."
                )
        # Hosts that attach have no given order. Sorting by length first puts node2 before node10.
        return launcher.names or sorted(self._hosts, key=lambda name: (len(name), name))

    def _redact_keys(self, output: str) -> str:
        """Return a launcher's output without the run's keys, which a terminal echoes (ssh -tt)."""
        for key in self._keys.credentials.split():
            output = output.replace(key, "…")
        return output

    def _explain_missing_hosts(self) -> str:
        """Return who has not registered in time, and what to look at."""
        missing = [name for name in self._launcher.names if name not in self._hosts]
        if missing:
            problem = f"host {', '.join(missing[:8])} did not register"
        else:  # the launcher does not know the hosts' names
            registered = f" ({', '.join(list(self._hosts)[:8])})" if self._hosts else ""
            expected = self._launcher.count or "the"
            problem = f"only {len(self._hosts)} of {expected} hosts{registered} registered"
        needs = {
            "attach": f"has the same {SECRET_VARIABLE} and a unique name",
            "ray": "has a free CPU in the cluster (RAY_ADDRESS, RAY_AUTH_TOKEN)",
        }.get(self._launch.kind, "is up")
        return (
            f"{problem} within {self._launch.timeout_s:g} s. Check that each host {needs}, and can "
            f"reach {self.rpc.endpoint} (--bind, --control-port). To wait longer, raise "
            "--launch-timeout."
        )

    async def ask[
        Answer: (
            host_messages.HostFacts,
            host_messages.ConnectionFailures,
            host_messages.Pong,
            host_messages.LibraryPrepared,
        )
    ](self, name: str, request: messages.AnyMessage, kind: type[Answer]) -> Answer:
        """Send a host a request, and return its answer of type `kind`. Raises HarnessError if any
        host is lost.
        """
        self._raise_if_lost()
        self.rpc.send(HOST_PREFIX + name, request)
        try:
            async with asyncio.timeout(max(self._launch.timeout_s, 2 * HEARTBEAT_TIMEOUT_S)):
                answer = await self._hosts[name].answers.get()
        except TimeoutError:
            self._mark_lost(name, "it sends heartbeats, but does not answer requests")
        self._raise_if_lost()  # also after the timeout, which has marked the host as lost
        assert isinstance(answer, kind), "a host is asked one thing at a time"
        return answer

    async def measure_clock(self, name: str) -> Offset:
        """Return how far a host's clocks are ahead of ours. As in NTP, the host is assumed to read
        them in the middle of a round trip, and the quickest of several trips is the most accurate.
        """
        offsets = []
        for _ in range(ROUND_TRIPS):
            sent_at = time.monotonic()
            pong = await self.ask(name, host_messages.Ping(), host_messages.Pong)
            half_trip_s = (time.monotonic() - sent_at) / 2
            middle = sent_at + half_trip_s
            monotonic_s, time_of_day_s = pong.monotonic_s - middle, pong.time_of_day_s - middle
            offsets.append(Offset(monotonic_s, time_of_day_s, uncertainty_s=half_trip_s))
        return min(offsets, key=lambda offset: offset.uncertainty_s)

    async def aclose(self) -> None:
        """Send the hosts `Stop`, and end the launchers. A host that misses the message exits when
        its lease runs out.
        """
        self.rpc.send_to_all([HOST_PREFIX + name for name in self._hosts], messages.Stop())
        for task in self._tasks:
            task.cancel()
        # The launcher of a missing host may never end by itself, so it is not waited for as long.
        has_all_hosts = self.loss is None and len(self._hosts) == self._launcher.count
        try:
            await self._launcher.end(END_TIMEOUT_S if has_all_hosts else SHORT_END_TIMEOUT_S)
        finally:
            self.rpc.close()

    # -- the site

    async def start(
        self, names: Sequence[str], uses_engine: bool, hash_seeds: Mapping[str, int]
    ) -> AsyncIterator[Process]:
        """Have all hosts start their processes at the same time, and yield each when it runs.
        Raises HarnessError if a host is lost.
        """
        by_host: dict[str, list[str]] = {}
        for name in names:
            host, _address = self.places[name]
            by_host.setdefault(host, []).append(name)
        for host, processes in by_host.items():
            spawn = host_messages.Spawn(
                names=processes, uses_engine=uses_engine, hash_seeds=dict(hash_seeds)
            )
            self.rpc.send(HOST_PREFIX + host, spawn)
        for _ in names:
            # None means that the start was cancelled, or that a host is lost.
            if (process := await self._started_processes.get()) is None:
                self._raise_if_lost()
                return
            yield process

    def cancel_start(self) -> None:
        """Stop waiting for processes. Those that still start end with their host's process."""
        self._started_processes.put_nowait(None)  # makes `start` return

    def source_address(self, name: str) -> str:
        """Return the address at which a process listens, and from which it connects."""
        _host, address = self.places[name]
        return address

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """Return the host of each IPv4 address of these workers. IPv6 addresses are left out, since
        the kernel chooses from which of them to connect.
        """
        places = (self.places[name] for name in workers)
        return {address: HOST_PREFIX + host for host, address in places if ":" not in address}

    async def receive(self) -> tuple[str, messages.AnyMessage]:
        """Return the next message of a worker or server, with its name."""
        return await self._process_messages.get()

    def send_records(self, records: messages.Records, workers: Sequence[str]) -> None:
        """Give all workers the addresses that all ranks have published.

        For a million ranks these are 28 MB, so they are sent only once to each host. It answers
        with the file in which its workers find them, and that answer is passed on to the workers.
        """
        if records.addresses is None:  # there is nothing to store
            self.rpc.send_to_all(workers, records)
        else:
            self.rpc.send_to_all([HOST_PREFIX + name for name in self._hosts], records)

    def common_loss(self, pids: dict[str, int]) -> HostLoss | None:
        """Return the first loss of a host; None if all are alive."""
        return self.loss

    # -- messages and heartbeats

    def _may_register(self, process: str) -> bool:
        """Return whether a process of this name, which has shown the run's keys, may register."""
        if process.startswith(HOST_PREFIX):
            # A host may have any name, as long as some are missing or their number is unknown.
            return len(self._hosts) != self._launcher.count
        return process in self.places  # a worker or server must have been assigned to a host

    async def _listen(self) -> None:
        """Act on the hosts' messages, and pass all others on to the controller."""
        while True:
            sender, message = await self.rpc.receive()
            if not sender.startswith(HOST_PREFIX):
                self._process_messages.put_nowait((sender, message))
            elif isinstance(message, messages.Hello):
                self._hosts[sender.removeprefix(HOST_PREFIX)] = _Host(message.protocol)
            else:
                self._on_host_message(sender.removeprefix(HOST_PREFIX), message)

    def _on_host_message(self, name: str, message: messages.AnyMessage) -> None:
        """Handle a message from the host `name`. Any message counts as a heartbeat."""
        host = self._hosts[name]
        host.missed_heartbeats = 0
        match message:
            case host_messages.Spawned() if not host.is_lost:
                host.processes[message.name] = RemoteProcess(message, name, self.rpc)
                self._started_processes.put_nowait(host.processes[message.name])
            case host_messages.Exited() if not host.is_lost:
                host.processes[message.name].output = message.last_output
                host.processes[message.name].record_exit(message.code)
            case messages.Records():
                # The host has stored all ranks' addresses in a file. Tell its workers the path.
                workers = [process for process in host.processes if process.startswith("worker")]
                self.rpc.send_to_all(workers, message)
            case host_messages.FromRealRank():
                self.on_real_rank(message.name, message.json)
            case messages.Broken():
                self._mark_lost(name, message.what)
            case (
                host_messages.HostFacts()
                | host_messages.ConnectionFailures()
                | host_messages.Pong()
                | host_messages.LibraryPrepared()
            ):
                host.answers.put_nowait(message)

    async def _exchange_heartbeats(self) -> None:
        """Send heartbeats to the hosts, which exit after LEASE_S seconds without one, and mark
        silent hosts as lost. Missed heartbeats are counted instead of seconds, so that a controller
        that was itself stalled blames no host.
        """
        while True:
            for name, host in self._hosts.items():
                host.missed_heartbeats += 1  # each message from the host resets it
                if host.missed_heartbeats > MAX_MISSED_HEARTBEATS:
                    self._mark_lost(name, f"it has sent no heartbeat for {HEARTBEAT_TIMEOUT_S:g} s")
                elif not host.is_lost:
                    self.rpc.send(HOST_PREFIX + name, host_messages.Heartbeat())
            slept_at = time.monotonic()
            await asyncio.sleep(HEARTBEAT_S)
            if (slept_s := time.monotonic() - slept_at) > LEASE_S:
                reason = (
                    f"the controller stalled for {slept_s:.0f} s, so all hosts stopped waiting "
                    "for it"
                )
                for name in self._hosts:
                    self._mark_lost(name, reason)

    def _mark_lost(self, name: str, reason: str) -> None:
        """Record a host as lost, with all its processes, and wake whatever waits for it."""
        host = self._hosts[name]
        if host.is_lost:
            return
        host.is_lost = True
        self.loss = self.loss or HostLoss(name, reason)
        # None wakes `ask` and `start`, which then raise.
        host.answers.put_nowait(None)
        self._started_processes.put_nowait(None)
        for process in host.processes.values():
            process.record_exit(-signal.SIGKILL)

    def _raise_if_lost(self) -> None:
        if self.loss is not None:
            raise HarnessError(f"host {self.loss.host} was lost\n{self.loss.why}")


def _explain_failed_start(host: str, output: str) -> str:
    """Return why a host's command has ended before it registered, from what it has printed."""
    or_other_python = "or choose another Python with --remote-python."
    # The first pattern that matches counts. If only a submodule is missing, emucoll is there.
    causes = {
        r"No module named '?emucoll\.": "has another version of emucoll. Install this version "
        f"there, {or_other_python}",
        r"No module named": "has no emucoll, or lacks one of its dependencies. Install emucoll "
        f"there, {or_other_python}",
        r"Unknown option: -P": "has a Python older than 3.11. Choose another with --remote-python.",
        r"python.*(No such file|not found)|No such file.*python": "has no Python at this path. "
        "Give the right path with --remote-python.",
        r"the controller at": "cannot reach the controller. Choose the controller's address with "
        "--bind, and open its --control-port in the firewall.",
    }
    default = "cannot be reached, or the command failed there. Try the launcher by hand."
    cause = next((text for pattern, text in causes.items() if re.search(pattern, output)), default)
    return f"host {host} {cause}\n{output}"
