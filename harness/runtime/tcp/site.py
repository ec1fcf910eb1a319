"""Where the processes of a run are: what a controller needs of that, and this machine as one such
site. Several hosts are the other (`emucoll.harness.runtime.launch.hosts`).
"""

import random
import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import zmq.asyncio

from emucoll.harness.runtime.processes.children import FORKING, Launcher, Process, SourceAddresses
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.runtime.state_machine import HostLoss, ProcessLoss
from emucoll.harness.spec.run import Spec


class Site(Protocol):
    """Starts the workers and servers of one run, and brings their messages."""

    reception: ControllerSocket

    def start(self, names: Sequence[str]) -> AsyncIterator[Process]:
        """Start these processes, and yield each when it runs. Raises HarnessError."""

    def cancel_start(self) -> None:
        """Start no more processes."""

    def source_address(self, name: str) -> str:
        """Return the address at which a process listens, and from which it connects."""

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """Return whose each address of the workers is; nothing if strangers have the same."""

    async def receive(self) -> tuple[str, m.AnyMessage]:
        """Return the next message of a worker or server, with its name."""

    def share(self, records: m.Records, workers: Sequence[str]) -> None:
        """Give all workers the addresses that all ranks have published."""

    def common_loss(self, pids: dict[str, int]) -> ProcessLoss | HostLoss | None:
        """Return the loss with which many processes have ended at once, if there was one. A process
        that it names is added to `pids`.
        """


class ThisMachine:
    """The site of a run on loopback (implements `Site`)."""

    def __init__(self, context: zmq.asyncio.Context, spec: Spec) -> None:
        """Listen for the run's processes. Raises HarnessError."""
        self._expected: set[str] = set()
        self.reception = ControllerSocket(context, spec.bind, self._expected.__contains__)
        self._ip = spec.ip
        self._launcher = Launcher()
        self._is_cancelled = False
        self._sources = SourceAddresses(random.Random(secrets.randbits(64)))
        self._source_of: dict[str, str] = {}

    async def start(self, names: Sequence[str]) -> AsyncIterator[Process]:
        """See Site.start."""
        self._expected.update(names)
        for name in names:
            if not self._is_cancelled:
                yield await self._launcher.start(
                    name, self.reception.endpoint, self.reception.token
                )

    def cancel_start(self) -> None:
        """See Site.cancel_start."""
        self._is_cancelled = True
        self._launcher.cancel_start()

    def source_address(self, name: str) -> str:
        """Return an address that is the process's alone. After a restart it is the same as before,
        though ports of it may still be in TIME_WAIT.
        """
        if name not in self._source_of:
            self._source_of[name] = self._sources.take(self._ip)
        return self._source_of[name]

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """See Site.address_owners. With IPv6 everybody has ::1."""
        return {} if self._ip == "6" else {self.source_address(name): name for name in workers}

    async def receive(self) -> tuple[str, m.AnyMessage]:
        """See Site.receive."""
        return await self.reception.receive()

    def share(self, records: m.Records, workers: Sequence[str]) -> None:
        """See Site.share."""
        self.reception.send_to_all(workers, records)

    def common_loss(self, pids: dict[str, int]) -> ProcessLoss | None:
        """Return how the forking process has ended, if it has."""
        if self._launcher.lost is not None and self._launcher.pid is not None:
            pids[FORKING] = self._launcher.pid
        return self._launcher.lost

    def close(self) -> None:
        """Kill what still runs, and give back the port and the addresses."""
        self._launcher.close()
        self._sources.release()
        self.reception.close()
