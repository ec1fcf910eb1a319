"""The hosts of one run as the controller sees them: who has registered, what each answers, which
processes it runs, and whether it is still there (implements
`emucoll.harness.runtime.processes.site.Site`).
"""

import asyncio
import io
import re
import signal
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import zmq.asyncio

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.runtime.launch.clocks import Offset
from emucoll.harness.runtime.launch.launchers import POLL_S, choose_launcher
from emucoll.harness.runtime.processes.children import Process
from emucoll.harness.runtime.rpc import host_messages as h
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.rpc.join_token import (
    BEAT_S,
    HOST_PREFIX,
    LEASE_S,
    MISSED_BEATS,
    SECRET_VARIABLE,
    Ticket,
    keys_from_environment,
)
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.runtime.rpc.zmq_auth import Keys
from emucoll.harness.runtime.state_machine import HostLoss
from emucoll.harness.spec.launch import Launch

ROUND_TRIPS = 8
"""The round trips of which the quickest gives a clock's offset."""
END_TIMEOUT_S, HURRIED_END_S = 4.0, 1.0
"""The seconds that launchers have to end by themselves: usually, and if a host is missing."""
_Answer = TypeVar("_Answer", h.Facts, h.Probed, h.Pong)


class RemoteProcess(Process):
    """A worker or server on another host. Its process id means nothing on this one."""

    def __init__(self, spawned: h.Spawned, host: str, rpc: ControllerSocket) -> None:
        """Stand for a process that `host` has started."""
        super().__init__(spawned.name, spawned.pid, io.BytesIO())
        self.last_words = ""
        self._host, self._rpc = host, rpc

    def output_tail(self, lines: int = 3) -> str:
        """Return what the host has told when the process ended."""
        return self.last_words

    def signal(self, number: signal.Signals) -> None:
        """Have the host send the signal."""
        self._rpc.send(HOST_PREFIX + self._host, h.SendSignal(name=self.name, signal=number.name))


@dataclass(slots=True)
class _Host:
    """The state of a host that has registered."""

    protocol: int
    missed_beats: int = 0
    is_lost: bool = False
    answers: asyncio.Queue[m.AnyMessage | None] = field(default_factory=asyncio.Queue)
    """What it has answered; None once it is lost."""
    processes: dict[str, RemoteProcess] = field(default_factory=dict)


class Fleet:
    """The hosts of one run."""

    def __init__(self, context: zmq.asyncio.Context, launch: Launch, bind: str) -> None:
        """Listen at the address `bind`. Raises UsageError and HarnessError."""
        self._launch = launch
        self._launcher = choose_launcher(launch)
        self._keys = keys_from_environment() if launch.kind == "attach" else Keys.make()
        self.rpc = ControllerSocket(context, bind, self._expects, self._keys, launch.control_port)
        self.places: dict[str, tuple[str, str]] = {}
        """The host and the address of each process, once the ranks are shared out."""
        self.loss: HostLoss | None = None
        """The first loss of a host."""
        self._hosts: dict[str, _Host] = {}
        self._messages: asyncio.Queue[tuple[str, m.AnyMessage]] = asyncio.Queue()
        self._started: asyncio.Queue[Process | None] = asyncio.Queue()
        self._tasks = [asyncio.create_task(each) for each in (self._listen(), self._beat())]

    # -- before and after the run

    async def assemble(self) -> list[str]:
        """Start the hosts' processes, and return the hosts in order when all have registered.
        Raises UsageError for a host that cannot take part, HarnessError if one does not come.
        """
        launcher, deadline = self._launcher, time.monotonic() + self._launch.timeout_s
        launcher.start(
            Ticket(name="", controller=self.rpc.endpoint, credentials=self._keys.credentials)
        )
        while len(self._hosts) != launcher.count:
            for name, said in launcher.failures().items():
                if name not in self._hosts:
                    raise UsageError(_explain_failed_start(name, self._without_keys(said)))
            self._raise_if_lost()
            if time.monotonic() > deadline:
                raise HarnessError(self._explain_absence())
            await asyncio.sleep(POLL_S)
        for name, host in self._hosts.items():
            if host.protocol != m.PROTOCOL:
                raise UsageError(
                    f"host {name} has another version of emucoll, with protocol {host.protocol} "
                    f"instead of {m.PROTOCOL}: install the same on all hosts"
                )
        return launcher.names or sorted(self._hosts, key=lambda name: (len(name), name))

    def _without_keys(self, said: str) -> str:
        """Return a launcher's output without the run's keys, which a terminal echoes (ssh -tt)."""
        for key in self._keys.credentials.split():
            said = said.replace(key, "…")
        return said

    def _explain_absence(self) -> str:
        """Return who has not registered in time, and what to look at."""
        missing = [name for name in self._launcher.names if name not in self._hosts]
        what = f"host {', '.join(missing[:8])} did not register"
        if not missing:
            came = f" ({', '.join(list(self._hosts)[:8])})" if self._hosts else ""
            what = (
                f"only {len(self._hosts)} of {self._launcher.count or 'the'} hosts{came} registered"
            )
        needs = {
            "attach": f"has the same {SECRET_VARIABLE} and a name of its own",
            "ray": "has a free CPU in the cluster (RAY_ADDRESS, RAY_AUTH_TOKEN)",
        }.get(self._launch.kind, "is up")
        return (
            f"{what} within {self._launch.timeout_s:g} s: see that each {needs}, and reaches "
            f"{self.rpc.endpoint} (--bind, --control-port); --launch-timeout gives more time"
        )

    async def ask(self, name: str, question: m.AnyMessage, kind: type[_Answer]) -> _Answer:
        """Return a host's answer. Raises HarnessError if any host is lost."""
        self._raise_if_lost()
        self.rpc.send(HOST_PREFIX + name, question)
        try:
            async with asyncio.timeout(max(self._launch.timeout_s, 2 * MISSED_BEATS * BEAT_S)):
                answer = await self._hosts[name].answers.get()
        except TimeoutError:
            self._lose(name, "it sends heartbeats, and does not answer")
        self._raise_if_lost()
        assert isinstance(answer, kind), "a host is asked one thing at a time"
        return answer

    async def measure_clock(self, name: str) -> Offset:
        """Return the offset of a host's clocks by the quickest of some round trips."""
        offsets = []
        for _ in range(ROUND_TRIPS):
            sent = time.monotonic()
            pong = await self.ask(name, h.Ping(), h.Pong)
            half_s = (time.monotonic() - sent) / 2
            middle = sent + half_s
            offsets.append(Offset(pong.monotonic_s - middle, pong.time_of_day_s - middle, half_s))
        return min(offsets, key=lambda offset: offset.uncertainty_s)

    async def aclose(self) -> None:
        """Tell the hosts to end, and end the launchers. A host that does not hear it has its
        lease.
        """
        self.rpc.send_to_all([HOST_PREFIX + name for name in self._hosts], m.Stop())
        for task in self._tasks:
            task.cancel()
        is_whole = self.loss is None and len(self._hosts) == self._launcher.count
        try:
            await self._launcher.end(END_TIMEOUT_S if is_whole else HURRIED_END_S)
        finally:
            self.rpc.close()

    # -- the site

    async def start(self, names: Sequence[str]) -> AsyncIterator[Process]:
        """See Site.start. All hosts start theirs at the same time."""
        by_host: dict[str, list[str]] = {}
        for name in names:
            by_host.setdefault(self.places[name][0], []).append(name)
        for host, own in by_host.items():
            self.rpc.send(HOST_PREFIX + host, h.Spawn(names=own))
        for _ in names:
            if (process := await self._started.get()) is None:
                self._raise_if_lost()
                return
            yield process

    def cancel_start(self) -> None:
        """See Site.cancel_start. What starts nevertheless ends with its host's process."""
        self._started.put_nowait(None)

    def source_address(self, name: str) -> str:
        """See Site.source_address."""
        return self.places[name][1]

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """See Site.address_owners. With IPv6 the kernel chooses from which address to connect."""
        places = (self.places[name] for name in workers)
        return {address: HOST_PREFIX + host for host, address in places if ":" not in address}

    async def receive(self) -> tuple[str, m.AnyMessage]:
        """See Site.receive."""
        return await self._messages.get()

    def send_records(self, records: m.Records, workers: Sequence[str]) -> None:
        """Send the addresses once to each host, which says in which file its workers find them: of
        a million ranks they are 28 MB.
        """
        hosts = [HOST_PREFIX + name for name in self._hosts]
        self.rpc.send_to_all(workers if records.addresses is None else hosts, records)

    def common_loss(self, pids: dict[str, int]) -> HostLoss | None:
        """See Site.common_loss."""
        return self.loss

    # -- messages and heartbeats

    def _expects(self, process: str) -> bool:
        """Return whether a process of this name, which has shown the run's keys, may register."""
        if process.startswith(HOST_PREFIX):
            return len(self._hosts) != self._launcher.count
        return process in self.places

    async def _listen(self) -> None:
        """Act on the hosts' messages, and pass all others on to the controller."""
        while True:
            sender, message = await self.rpc.receive()
            if not sender.startswith(HOST_PREFIX):
                self._messages.put_nowait((sender, message))
            elif isinstance(message, m.Hello):
                self._hosts[sender.removeprefix(HOST_PREFIX)] = _Host(message.protocol)
            else:
                self._on_host_message(sender.removeprefix(HOST_PREFIX), message)

    def _on_host_message(self, name: str, message: m.AnyMessage) -> None:
        host = self._hosts[name]
        host.missed_beats = 0
        match message:
            case h.Spawned() if not host.is_lost:
                process = host.processes[message.name] = RemoteProcess(message, name, self.rpc)
                self._started.put_nowait(process)
            case h.Exited() if not host.is_lost:
                host.processes[message.name].last_words = message.last_words
                host.processes[message.name].record_exit(message.code)
            case m.Records():
                workers = [each for each in host.processes if each.startswith("worker")]
                self.rpc.send_to_all(workers, message)
            case m.Broken():
                self._lose(name, message.what)
            case h.Facts() | h.Probed() | h.Pong():
                host.answers.put_nowait(message)

    async def _beat(self) -> None:
        """Renew the hosts' leases, and give up those that are silent. Beats are counted instead of
        seconds, so that a controller that was itself held up blames nobody.
        """
        while True:
            for name, host in self._hosts.items():
                host.missed_beats += 1
                if host.missed_beats > MISSED_BEATS:
                    self._lose(name, f"no heartbeat came from it for {MISSED_BEATS * BEAT_S:g} s")
                elif not host.is_lost:
                    self.rpc.send(HOST_PREFIX + name, h.Beat())
            beat_at = time.monotonic()
            await asyncio.sleep(BEAT_S)
            if (held_s := time.monotonic() - beat_at) > LEASE_S:
                why = f"the controller was held up for {held_s:.0f} s, so all hosts' leases ran out"
                for name in self._hosts:
                    self._lose(name, why)

    def _lose(self, name: str, why: str) -> None:
        """Give a host up, and wake all that waits for it."""
        host = self._hosts[name]
        if host.is_lost:
            return
        host.is_lost, self.loss = True, self.loss or HostLoss(name, why)
        host.answers.put_nowait(None)
        self._started.put_nowait(None)
        for process in host.processes.values():
            process.record_exit(-signal.SIGKILL)

    def _raise_if_lost(self) -> None:
        if self.loss is not None:
            raise HarnessError(f"host {self.loss.host} was lost\n{self.loss.why}")


def _explain_failed_start(host: str, said: str) -> str:
    """Return why a host's command has ended before it registered, from what it has printed."""
    elsewhere = "or name an interpreter that has it with --remote-python"
    causes = {
        r"No module named '?emucoll\.": f"has another version of emucoll: install this one "
        f"there, {elsewhere}",
        r"No module named": f"has no emucoll, or not all that it needs: install it "
        f"there, {elsewhere}",
        r"Unknown option: -P": "has a Python before 3.11: name another with --remote-python",
        r"python.*(No such file|not found)|No such file.*python": "has no Python at this path: "
        "name one with --remote-python",
        r"the controller at": "cannot reach the controller: choose its address with --bind, "
        "and open a --control-port in the firewall",
    }
    otherwise = "cannot be reached, or the command failed there: try the launcher by hand"
    cause = next((text for sign, text in causes.items() if re.search(sign, said)), otherwise)
    return f"host {host} {cause}\n{said}"
