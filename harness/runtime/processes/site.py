"""The place where a controller's processes run: the interface, and its implementation for this
machine. `launch.hosts` implements it for several hosts.
"""

import random
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Protocol

import zmq.asyncio

from emucoll.harness.runtime.processes.children import (
    FORK_SERVER_NAME,
    Launcher,
    Process,
    SourceAddresses,
)
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.runtime.state_machine import HostLoss, ProcessLoss


class Site(Protocol):
    """Starts the workers and servers of one run, and delivers their messages."""

    rpc: ControllerSocket

    def start(
        self, names: Sequence[str], uses_engine: bool, hash_seeds: Mapping[str, int]
    ) -> AsyncIterator[Process]:
        """Start these processes, and yield each when it runs. With `uses_engine`, they share the
        compiled engine. Those in `hash_seeds` get that seed. Raises HarnessError.
        """

    def cancel_start(self) -> None:
        """Start no more processes."""

    def source_address(self, name: str) -> str:
        """Return the address at which a process listens, and from which it connects."""

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """Return the name of the owner of each source address of these workers. It is empty if
        other programs may connect from the same addresses.
        """

    async def receive(self) -> tuple[str, messages.AnyMessage]:
        """Return the next message of a worker or server, with its name."""

    def send_records(self, records: messages.Records, workers: Sequence[str]) -> None:
        """Give all workers the addresses that all ranks have published."""

    def common_loss(self, pids: dict[str, int]) -> ProcessLoss | HostLoss | None:
        """Return the loss of the fork server or of a host, which ends many processes at once; None
        if there was none. A lost fork server is added to `pids`.
        """


class LocalSite:
    """Runs the processes on this machine, over loopback (implements `Site`)."""

    def __init__(
        self, context: zmq.asyncio.Context, bind: str, ip: str, modules: Mapping[str, str]
    ) -> None:
        """Listen for the processes at the address `bind`. `ip` is the IP version of their source
        addresses, "4" or "6". `modules` has the module to run for each role, such as "worker".
        Raises HarnessError.
        """
        self._expected_names: set[str] = set()
        self.rpc = ControllerSocket(context, bind, lambda name: name in self._expected_names)
        self._ip = ip
        self._launcher = Launcher(modules)
        self._is_cancelled = False
        self._sources = SourceAddresses(random.Random(secrets.randbits(64)))
        self._source_by_process: dict[str, str] = {}

    async def start(
        self, names: Sequence[str], uses_engine: bool, hash_seeds: Mapping[str, int]
    ) -> AsyncIterator[Process]:
        """Fork these processes one by one, and yield each. Raises HarnessError."""
        self._expected_names.update(names)  # only these may register with the controller
        for name in names:
            if not self._is_cancelled:
                yield await self._launcher.start(
                    name, self.rpc.endpoint, self.rpc.token, uses_engine, hash_seeds.get(name)
                )

    def cancel_start(self) -> None:
        """Start no more processes."""
        self._is_cancelled = True
        self._launcher.cancel_start()

    def source_address(self, name: str) -> str:
        """Return an address that is the process's alone. After a restart it is the same as before,
        though ports of it may still be in TIME_WAIT.
        """
        if name not in self._source_by_process:
            self._source_by_process[name] = self._sources.take(self._ip)
        return self._source_by_process[name]

    def address_owners(self, workers: Sequence[str]) -> dict[str, str]:
        """Return the worker of each source address; empty with IPv6, where all share ::1."""
        return {} if self._ip == "6" else {self.source_address(name): name for name in workers}

    async def receive(self) -> tuple[str, messages.AnyMessage]:
        """Return the next message of a worker or server, with its name."""
        return await self.rpc.receive()

    def send_records(self, records: messages.Records, workers: Sequence[str]) -> None:
        """Send all workers the addresses that all ranks have published."""
        self.rpc.send_to_all(workers, records)

    def common_loss(self, pids: dict[str, int]) -> ProcessLoss | None:
        """Return how the fork server has ended, which has ended all processes; None if it still
        runs. If it has ended, its id is added to `pids`, the run's process ids by name.
        """
        if self._launcher.lost is not None and self._launcher.pid is not None:
            pids[FORK_SERVER_NAME] = self._launcher.pid
        return self._launcher.lost

    def close(self) -> None:
        """Kill what still runs, and give back the port and the addresses."""
        self._launcher.close()
        self._sources.release()
        self.rpc.close()
