"""Measure torchft's coordination at one size.

The lighthouse is real, and so are the managers of some replicas, whose ranks are emulated. The
managers of the other replicas are emulated. Heartbeats are sent beside them and timed. Each of
these runs in a process of its own.
"""

import random
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from emucoll.errors import HarnessError
from emucoll.harness.resilience.ft.coordination.clients import Assignment, Role, RoundResult
from emucoll.harness.resilience.ft.coordination.members import fake_replica_id, fake_store_address
from emucoll.harness.resilience.ft.coordination.schema import Round
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec, Size
from emucoll.harness.runtime.external.torchft import (
    Lighthouse,
    Manager,
    TorchftProcess,
    run_torchft_server,
)
from emucoll.harness.runtime.processes.children import SourceAddresses
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.usage import read_process_cpu_s

_POLL_S = 0.2
"""Seconds between two checks whether a manager has given up."""
_LOG_WAIT_S = 3.0
"""Seconds to wait for a manager's log to explain a failure that another process reported first."""
_REPLY_TIMEOUT_S = 10.0
"""Seconds that a helper process has to send a result that it already has."""
_QUORUM_FAILED = re.compile(
    rb'lighthouse quorum (?:failed|timeout)\. error: [^\n]*?message: "(?P<reason>[^"\n]*)'
)
"""The log message of a manager that has no view. Its ranks get no error, and keep waiting."""

_VIEW_TOO_LARGE = re.compile(r"found (?P<found>\d+) bytes, the limit is: (?P<limit>\d+)")
"""The reason in that message where a view is larger than the manager accepts."""

ProgressCallback = Callable[[str], None]
"""A callback that receives a description of what is being done."""


class QuorumError(NamedTuple):
    """The reason why a manager has no view for its ranks, from its log."""

    reason: str
    """The message in the manager's log."""
    found_bytes: int | None = None
    """The size of a view that was too large. None: the reason is another one."""
    limit_bytes: int | None = None
    """The largest view that the manager accepts. None: the reason is another one."""


class NoView(Exception):
    """Raised when a round fails."""

    def __init__(self, reason: str, quorum_error: QuorumError | None = None) -> None:
        """`quorum_error` is the failure as a manager logged it. None: no manager logged one."""
        super().__init__(reason)
        self.quorum_error = quorum_error


class OutOfTime(NoView):
    """Raised when there was no view before the deadline."""


def parse_quorum_error(log: bytes) -> QuorumError | None:
    """Return the reason in a manager's log why it got no view; None if the log has none. If the
    view was too large, the result also has its size and the manager's limit.
    """
    match = _QUORUM_FAILED.search(log)
    if match is None:
        return None
    reason = match["reason"].decode(errors="replace")
    sizes = _VIEW_TOO_LARGE.search(reason)
    if sizes is None:
        return QuorumError(reason)
    return QuorumError(reason, int(sizes["found"]), int(sizes["limit"]))


def measure_size(spec: CoordinationSpec, size: Size, on_progress: ProgressCallback) -> list[Round]:
    """Measure as many rounds as fit into the deadline. The first one is a warm-up and is dropped if
    there are more.

    `on_progress` receives the progress. Raises NoView if not even one round completed, and
    HarnessError if a process was lost.
    """
    deadline_s = time.monotonic() + spec.deadline_s
    with _start_processes(spec, size, deadline_s, on_progress) as processes:
        rounds: list[Round] = []
        longest_round_s = 0.0
        for index in range(1 + spec.rounds):
            began_s = time.monotonic()
            # Begin no round that is likely to miss the deadline, but always try the first.
            if rounds and began_s + longest_round_s >= deadline_s:
                break
            report_round = partial(on_progress, f"round {index} of {spec.rounds}")
            try:
                rounds.append(processes.measure_round(report_round))
            except OutOfTime:
                if not rounds:
                    raise
                break
            longest_round_s = max(longest_round_s, time.monotonic() - began_s)
    return rounds[1:] or rounds


@dataclass
class _Processes:
    """The connected processes of one size."""

    lighthouse: Helper
    managers: Sequence[Helper]
    clients: Sequence[Helper]
    """The processes that emulate ranks and managers."""
    heartbeat_sender: Helper
    deadline_s: float
    """A time of the monotonic clock."""
    _log_offsets: Counter[int] = field(default_factory=Counter)
    """How many bytes of each manager's log have been searched, by the manager's index."""

    def measure_round(self, on_progress: Callable[[], None]) -> Round:
        """Let all clients ask for one view, and measure the wall time, the servers' CPU time and
        the slowest heartbeat. `on_progress` is called repeatedly meanwhile. Raises NoView,
        HarnessError.
        """
        servers = [self.lighthouse, *self.managers]
        cpu_before_s = {server.pid: read_process_cpu_s(server.pid) for server in servers}
        for helper in (self.heartbeat_sender, *self.clients):
            helper.send("round")  # any line starts a round
        results = [self._await_result(client, on_progress) for client in self.clients]
        lighthouse_cpu_s, *manager_cpus_s = (
            read_process_cpu_s(pid) - cpu_s for pid, cpu_s in cpu_before_s.items()
        )
        self.heartbeat_sender.send("enough")  # heartbeats go on until any line ends their round
        heartbeats = msgspec.convert(self.heartbeat_sender.receive(_REPLY_TIMEOUT_S), RoundResult)
        if heartbeats.error is not None:
            raise NoView(heartbeats.error)
        began_s = min(result.began_s for result in results)
        return Round(
            round_s=max(result.ended_s for result in results) - began_s,
            lighthouse_cpu_s=lighthouse_cpu_s,
            manager_cpu_s=sum(manager_cpus_s) / len(manager_cpus_s) if manager_cpus_s else None,
            heartbeat_s=heartbeats.slowest_s,
        )

    def _await_result(self, client: Helper, on_progress: Callable[[], None]) -> RoundResult:
        """Wait for a helper's result of the round. Raises NoView if a manager gave up or the
        deadline has passed.
        """
        on_progress()
        while not client.has_output_within(_POLL_S):
            on_progress()
            # A manager that gets no view only logs that, and leaves its ranks waiting.
            if quorum_error := self._find_quorum_error():
                raise NoView(quorum_error.reason, quorum_error)
            if time.monotonic() > self.deadline_s:
                raise OutOfTime("there was no quorum in time")
        result = msgspec.convert(client.receive(_REPLY_TIMEOUT_S), RoundResult)
        if result.error is not None:
            raise NoView(result.error, self._await_quorum_error())
        return result

    def _await_quorum_error(self) -> QuorumError | None:
        """Wait briefly for a manager's log to explain a failure: an emulated manager may have
        reported it before the real ones did.
        """
        until_s = time.monotonic() + _LOG_WAIT_S
        while self.managers and time.monotonic() < until_s:
            if quorum_error := self._find_quorum_error():
                return quorum_error
            time.sleep(_POLL_S)
        return None

    def _find_quorum_error(self) -> QuorumError | None:
        """Search what the real managers have logged since the last check, and return why one of
        them got no view, or None.
        """
        for index, manager in enumerate(self.managers):
            log = manager.log(self._log_offsets[index])
            if quorum_error := parse_quorum_error(log):
                return quorum_error
            # Advance by whole lines only: an incomplete last line is searched again next time.
            self._log_offsets[index] += log.rfind(b"\n") + 1
        return None


@contextmanager
def _start_processes(
    spec: CoordinationSpec, size: Size, deadline_s: float, on_progress: ProgressCallback
) -> Iterator[_Processes]:
    """Start and connect the processes of one size: torchft's real lighthouse and `size.managers`
    real managers, and the helpers that emulate their clients.

    `deadline_s` is a time of the monotonic clock. Raises NoView, HarnessError.
    """
    source_addresses = SourceAddresses(random.Random())
    emulated_managers = size.replicas - size.managers
    with ExitStack() as stack:
        stack.callback(source_addresses.release)
        # All helpers start at the same time, since Python takes longer to start than torchft's
        # servers do.
        module = "emucoll.harness.resilience.ft.coordination.clients"
        # One sends heartbeats, one is all emulated managers, and each real one gets its ranks.
        lighthouse_clients = 2 if emulated_managers else 1
        helpers = [
            stack.enter_context(Helper(module)) for _ in range(lighthouse_clients + size.managers)
        ]
        # With so few cores, heartbeats may be later than in a cluster. The longer timeout keeps
        # replicas from counting as dead for that. The result reports the slowest heartbeat.
        settings = Lighthouse(required=size.replicas, heartbeat_timeout_s=2 * spec.deadline_s)
        lighthouse = stack.enter_context(run_torchft_server(spec.torchft, settings))
        managers = []
        for replica in range(size.managers):
            on_progress(f"started {replica} of {size.managers} managers")
            replica_id, store = fake_replica_id(replica), fake_store_address(replica)
            manager = Manager(replica_id, lighthouse.address, store, size.ranks)
            # The log is searched later for the reason why a manager got no view.
            running = run_torchft_server(spec.torchft, manager, log_level="info")
            managers.append(stack.enter_context(running))
        # For each helper: its role, its server, its first replica and its number of connections.
        roles: list[tuple[Role, TorchftProcess, int, int]] = [("heartbeats", lighthouse, 0, 1)]
        if emulated_managers:
            roles.append(("managers", lighthouse, size.managers, emulated_managers))
        roles += [("ranks", server, index, size.ranks) for index, server in enumerate(managers)]
        on_progress("connecting")
        for helper, (role, server, first_replica, count) in zip(helpers, roles, strict=True):
            assignment = Assignment(
                role=role,
                source=source_addresses.take(ip="4"),
                server=server.address,
                first_replica=first_replica,
                count=count,
                ranks=size.ranks,
                has_handles=lighthouse.release.has_handles,
                deadline_s=max(deadline_s - time.monotonic(), _POLL_S),  # must be positive
            )
            helper.send(msgspec.to_builtins(assignment))
        # Each helper answers when it is connected: with None, or with the text of an error.
        for helper in helpers:
            while not helper.has_output_within(_POLL_S):
                on_progress("connecting")
                if time.monotonic() > deadline_s:
                    raise OutOfTime("not all clients connected in time")
            if error := helper.receive(_REPLY_TIMEOUT_S):
                raise HarnessError(error)
        heartbeat_sender, *clients = helpers
        manager_processes = [manager.process for manager in managers]
        yield _Processes(
            lighthouse.process, manager_processes, clients, heartbeat_sender, deadline_s
        )
