"""Measure torchft's coordination at one size.

The lighthouse is real, and so are the managers of some replicas, whose ranks are emulated. The
managers of the other replicas are emulated. Heartbeats are sent beside them and timed. Each of
these runs in a process of its own.
"""

import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import msgspec

from emucoll.errors import HarnessError
from emucoll.harness.resilience.ft.coordination.clients import Assignment, Role, RoundResult
from emucoll.harness.resilience.ft.coordination.members import fake_replica_id, fake_store_address
from emucoll.harness.resilience.ft.coordination.schema import Round
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec, Size
from emucoll.harness.resilience.ft.torchft_process import TorchftProcess, run_torchft_server
from emucoll.harness.runtime.external.torchft import Lighthouse, Manager
from emucoll.harness.runtime.processes.children import SourceAddresses
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.usage import cpu_s_of

_POLL_S = 0.2
"""Seconds between two checks whether a manager has given up."""
_LOG_WAIT_S = 3.0
"""Seconds to wait for a manager's log to explain a failure that another process reported first."""
_REPLY_TIMEOUT_S = 10.0
"""Seconds that a helper process has to send a result that it already has."""
_QUORUM_FAILED = re.compile(
    rb'lighthouse quorum (?:failed|timeout)\. error: [^\n]*?message: "(?P<why>[^"\n]*)'
)
"""The log message of a manager that has no view. It does not tell its ranks, which keep waiting."""

_VIEW_TOO_LARGE = re.compile(r"found (\d+) bytes, the limit is: (\d+)")
"""The reason in that message where a view is larger than the manager accepts."""

ProgressCallback = Callable[[str], None]
"""A callback that is told, in words, what is being done."""


class Refusal(NamedTuple):
    """The reason why a manager has no view for its ranks, from its log."""

    why: str
    """The manager's own words."""
    found_bytes: int | None = None
    """The size of a view that was too large. None: the reason is another one."""
    limit_bytes: int | None = None
    """The largest view that the manager accepts. None: the reason is another one."""


class NoView(Exception):
    """Raised when a round fails."""

    def __init__(self, why: str, refused: Refusal | None = None) -> None:
        """`refused` is what a manager's log says of the failure. None: it says nothing."""
        super().__init__(why)
        self.refused = refused


class OutOfTime(NoView):
    """Raised when there was no view before the deadline."""


def parse_refusal(log: bytes) -> Refusal | None:
    """Return the reason in a manager's log why it got no view; None if the log has none."""
    found = _QUORUM_FAILED.search(log)
    if found is None:
        return None
    why = found["why"].decode(errors="replace")
    sizes = _VIEW_TOO_LARGE.search(why)
    return Refusal(why) if sizes is None else Refusal(why, int(sizes[1]), int(sizes[2]))


def measure(spec: CoordinationSpec, size: Size, report: ProgressCallback) -> list[Round]:
    """Measure as many rounds as fit into the deadline. The first one is a warm-up and is dropped if
    there are more.

    `report` is told what is being done. Raises NoView if not even one round completed, and
    HarnessError if a process was lost.
    """
    deadline_s = time.monotonic() + spec.deadline_s
    with _start_processes(spec, size, deadline_s, report) as processes:
        rounds: list[Round] = []
        longest_s = 0.0
        while not rounds or (
            len(rounds) <= spec.rounds and time.monotonic() + longest_s < deadline_s
        ):
            began_s = time.monotonic()
            try:
                rounds.append(
                    processes.measure_round(
                        partial(report, f"round {len(rounds)} of {spec.rounds}")
                    )
                )
            except OutOfTime:
                if not rounds:
                    raise
                break
            longest_s = max(longest_s, time.monotonic() - began_s)
    return rounds[1:] or rounds


class _Processes:
    """The connected processes of one size."""

    def __init__(
        self,
        lighthouse: TorchftProcess,
        managers: Sequence[TorchftProcess],
        askers: Sequence[Helper],
        beats: Helper,
        deadline_s: float,
    ) -> None:
        """`askers` emulate ranks and managers, and `beats` sends heartbeats. `deadline_s` is a time
        of the monotonic clock.
        """
        self._lighthouse = lighthouse.process
        self._managers = [each.process for each in managers]
        self._askers = askers
        self._beats = beats
        self._deadline_s = deadline_s
        self._read = [0] * len(managers)
        """The number of bytes of each manager's log that have been searched."""

    def measure_round(self, report: Callable[[], None]) -> Round:
        """Measure one round. `report` is called repeatedly meanwhile. Raises NoView,
        HarnessError.
        """
        servers = [self._lighthouse, *self._managers]
        before_s = [cpu_s_of(each.pid) for each in servers]
        for each in (self._beats, *self._askers):
            each.send("round")
        played = [self._await_result(asker, report) for asker in self._askers]
        lighthouse_s, *managers_s = (
            cpu_s_of(each.pid) - before for each, before in zip(servers, before_s, strict=True)
        )
        self._beats.send("enough")
        heartbeats = msgspec.convert(self._beats.receive(_REPLY_TIMEOUT_S), RoundResult)
        if heartbeats.error is not None:
            raise NoView(heartbeats.error)
        return Round(
            round_s=max(each.ended_s for each in played) - min(each.began_s for each in played),
            lighthouse_cpu_s=lighthouse_s,
            manager_cpu_s=sum(managers_s) / len(managers_s) if managers_s else None,
            heartbeat_s=heartbeats.slowest_s,
        )

    def _await_result(self, asker: Helper, report: Callable[[], None]) -> RoundResult:
        """Wait for a helper's result of the round. Raises NoView if a manager gave up or the
        deadline has passed.
        """
        report()
        while not asker.has_output_within(_POLL_S):
            report()
            if refused := self._find_refusal():
                raise NoView(refused.why, refused)
            if time.monotonic() > self._deadline_s:
                raise OutOfTime("there was no view in time")
        played = msgspec.convert(asker.receive(_REPLY_TIMEOUT_S), RoundResult)
        if played.error is not None:
            raise NoView(played.error, self._await_refusal())
        return played

    def _await_refusal(self) -> Refusal | None:
        """Wait briefly for a manager's log to explain a failure: an emulated manager may have
        reported it before the real ones did.
        """
        until_s = time.monotonic() + _LOG_WAIT_S
        while self._managers and time.monotonic() < until_s:
            if refused := self._find_refusal():
                return refused
            time.sleep(_POLL_S)
        return None

    def _find_refusal(self) -> Refusal | None:
        """Return why a manager has given up since the last check, or None."""
        for index, manager in enumerate(self._managers):
            log = manager.log(self._read[index])
            if refused := parse_refusal(log):
                return refused
            self._read[index] += log.rfind(b"\n") + 1  # the last line may be incomplete
        return None


@contextmanager
def _start_processes(
    spec: CoordinationSpec, size: Size, deadline_s: float, report: ProgressCallback
) -> Iterator[_Processes]:
    """Start and connect the processes of one size. Raises NoView, HarnessError."""
    sources = SourceAddresses(random.Random())
    emulated = size.replicas - size.managers
    with ExitStack() as stack:
        stack.callback(sources.release)
        # All helpers start at the same time, since Python takes longer to start than torchft's
        # servers do.
        module = "emucoll.harness.resilience.ft.coordination.clients"
        helpers = [
            stack.enter_context(Helper(module)) for _ in range(1 + (emulated > 0) + size.managers)
        ]
        # With so few cores, heartbeats may be later than in a cluster. The longer timeout keeps
        # replicas from counting as dead for that. The result tells the slowest heartbeat.
        asked = Lighthouse(size.replicas, heartbeat_timeout_s=2 * spec.deadline_s)
        lighthouse = stack.enter_context(run_torchft_server(spec.torchft, asked))
        managers = []
        for replica in range(size.managers):
            report(f"{replica} of {size.managers} managers")
            manager = Manager(
                fake_replica_id(replica),
                lighthouse.address,
                fake_store_address(replica),
                size.ranks,
            )
            managers.append(
                stack.enter_context(run_torchft_server(spec.torchft, manager, log_level="info"))
            )
        roles: list[tuple[Role, TorchftProcess, int, int]] = [("heartbeats", lighthouse, 0, 1)]
        if emulated:
            roles.append(("managers", lighthouse, size.managers, emulated))
        roles += [("ranks", each, index, size.ranks) for index, each in enumerate(managers)]
        report("connecting")
        for helper, (role, server, first, count) in zip(helpers, roles, strict=True):
            share = Assignment(
                role=role,
                source=sources.take("4"),
                server=server.address,
                first=first,
                count=count,
                ranks=size.ranks,
                has_handles=lighthouse.release.has_handles,
                deadline_s=max(deadline_s - time.monotonic(), _POLL_S),
            )
            helper.send(msgspec.to_builtins(share))
        for helper in helpers:
            while not helper.has_output_within(_POLL_S):
                report("connecting")
                if time.monotonic() > deadline_s:
                    raise OutOfTime("not all were connected in time")
            if error := helper.receive(_REPLY_TIMEOUT_S):
                raise HarnessError(error)
        beats, *askers = helpers
        yield _Processes(lighthouse, managers, askers, beats, deadline_s)
