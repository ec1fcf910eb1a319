"""The loop that serves the real ranks until all have finished."""

import os
import selectors
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.runtime.script import failure
from emucoll.harness.runtime.script.collectives import Collectives
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.messages import (
    Call,
    Failed,
    Finished,
    Grew,
    Joined,
    Message,
)
from emucoll.harness.runtime.script.processes import ForkServer
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.roster import Roster, first_ranks
from emucoll.harness.runtime.script.store import Stores
from emucoll.harness.spec.run import Spec

_WATCH_INTERVAL_S = 0.05
_MAX_LINE_BYTES, _MAX_PRINTED_LINES = 10_000, 1000


class Coordinator:
    """Fills in `recording`. It answers a call that needs absent ranks only when all real ranks are
    waiting, so that the samples, and with them the result, do not depend on timing.
    """

    def __init__(
        self,
        spec: Spec,
        server: ForkServer,
        recording: Recording,
        shape: JobShape,
        memory_limit: int,
        progress: Progress,
    ) -> None:
        self._spec, self._server, self._recording = spec, server, recording
        self._shape, self._progress = shape, progress
        self._selector = selectors.DefaultSelector()
        self._roster = Roster(spec, server, recording, memory_limit, self._listen_to)
        self._collectives = Collectives(self._roster, shape, uses_gloo=spec.real == "all")
        self._stores = Stores(self._roster, shape)
        self._unprinted: dict[int, bytes] = {}
        self._printed_lines: dict[int, int] = {}

    def run(self) -> None:
        """Run the script. Raises ScriptStopped."""
        try:
            for rank, why in first_ranks(self._spec).items():
                self._roster.start(rank, why)
            watched_at, has_advanced = 0.0, False
            while self._roster.running:
                for key, _ in self._selector.select(0 if has_advanced else _WATCH_INTERVAL_S):
                    key.data()
                if time.monotonic() - watched_at > _WATCH_INTERVAL_S:
                    self._watch()
                    watched_at = time.monotonic()
                has_advanced = self._roster.is_settled() and self._advance()
        finally:
            for rank in self._server.ranks:
                self._print_output(rank, is_last=True)
            self._selector.close()

    def _listen_to(self, rank: int) -> None:
        process = self._server.ranks[rank]
        self._selector.register(process.link, selectors.EVENT_READ, partial(self._read, rank))
        self._selector.register(
            process.output, selectors.EVENT_READ, partial(self._print_output, rank)
        )

    def _print_output(self, rank: int, is_last: bool = False) -> None:
        output, data = self._server.ranks[rank].output, b""
        with suppress(BlockingIOError):
            if not (data := os.read(output, 1 << 16)) and not is_last:
                self._selector.unregister(output)
        *lines, rest = (self._unprinted.get(rank, b"") + data).split(b"\n")
        lines += [rest] if rest and is_last else []
        # A progress bar rewrites its line after a carriage return.
        self._unprinted[rank] = rest[-_MAX_LINE_BYTES:]
        for line in lines:
            count = self._printed_lines[rank] = self._printed_lines.get(rank, 0) + 1
            text = (
                line.rstrip(b"\r").rpartition(b"\r")[2][:_MAX_LINE_BYTES].decode(errors="replace")
            )
            if count <= _MAX_PRINTED_LINES:
                self._progress.show_output(f"[rank {rank}] {text}")
            elif count == _MAX_PRINTED_LINES + 1:
                self._progress.note(f"Further output of rank {rank} is not shown.")

    def _read(self, rank: int) -> bool:
        """Handle a rank's next message. Return False if its connection has closed."""
        link = self._server.ranks[rank].link
        try:
            message: Message = link.recv()
        except (EOFError, OSError):
            with suppress(KeyError):
                self._selector.unregister(link)
            return False
        self._handle(rank, message)
        return True

    def _handle(self, rank: int, message: Message) -> None:
        recording = self._recording
        if isinstance(message, Joined):
            if message.group not in recording.members:
                recording.members[message.group] = message.members
                recording.kind_of[message.group] = message.kind
                self._shape.add_group(message.members)
        elif isinstance(message, Grew):
            event = recording.ranks[rank].events[message.event]
            event.nbytes = max(event.nbytes, message.nbytes)
        elif isinstance(message, Failed):
            recording.add_kinds(message.groups)
            raise failure.RankFailed(rank, message)
        elif isinstance(message, Finished):
            recording.add_kinds(message.groups)
            recording.ranks[rank].finished = message
            self._roster.advance(rank, message.cpu_s)
            self._roster.waiting[rank].clear()
            self._collectives.review_all()
        else:
            self._roster.receive(rank, message)
            if isinstance(message, Call):
                self._collectives.receive(rank, message)
            else:
                self._stores.receive(rank, message)

    def _advance(self) -> bool:
        """Deal with the earliest call that needs absent ranks. Return whether there was one.

        A rank that waits at an earlier call may still bring a sample to a later one.
        """
        steps: list[tuple[int, Callable[[], bool]]] = [
            *(
                (at, partial(self._collectives.answer, q))
                for at, q in self._collectives.questions()
            ),
            *((at, partial(self._stores.answer, q)) for at, q in self._stores.questions()),
        ]
        if any(step() for _, step in sorted(steps, key=lambda each: each[0])):
            return True
        roster = self._roster
        # A rank's other threads may still act, so a deadlock is certain only when all is quiet.
        if not all(roster.is_blocked(rank) and roster.is_idle(rank) for rank in roster.running):
            return False
        if self._stores.give_up():
            return True
        waits = {
            rank: (call, self._collectives.waits_for(rank, call))
            for rank in roster.running
            for call in roster.waiting[rank].values()
            if isinstance(call, Call)
        }
        if waits:
            raise failure.Deadlock(waits)
        return False

    def _watch(self) -> None:
        """Check that the ranks are alive, and within their memory and their time."""
        roster, processes = self._roster, self._server.ranks
        for rank in [rank for rank, process in processes.items() if not process.measure()]:
            while processes[rank].link.poll() and self._read(rank):
                pass
            if rank in roster.running:
                stack = processes[rank].stack()
                raise failure.RankDied(rank, self._server.exit_status(rank), stack)
        if sum(process.rss_bytes for process in processes.values()) > roster.memory_limit:
            rank = max(processes, key=lambda each: processes[each].rss_bytes)
            rss_bytes = processes[rank].rss_bytes
            raise failure.OutOfMemory(rank, processes[rank].stack(), rss_bytes, roster.memory_limit)
        if time.monotonic() > roster.ends_at:
            stacks = {
                r: processes[r].stack() for r in sorted(roster.running, key=roster.is_blocked)
            }
            raise failure.DeadlinePassed(self._spec, stacks, self._recording.has_absent_ranks)
        done, calls = len(processes) - len(roster.running), len(self._recording.ranks[0].events)
        detail = f"{len(processes)} real ranks, {pluralize(calls, 'collective')}"
        busy = next((rank for rank in roster.running if not roster.is_blocked(rank)), None)
        if busy is not None and (line := processes[busy].latest_line()):
            detail += f", rank {busy} at {line}"
        self._progress.step("running", done / len(processes), detail, None)
