"""The loop that serves the real ranks until all have finished."""

import os
import selectors
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import wait

from emucoll.harness.report.progress import DRAW_INTERVAL_S, Progress
from emucoll.harness.runtime.layer.limits import lines_with_limits
from emucoll.harness.runtime.script import failure
from emucoll.harness.runtime.script.agreement import require_same_splits
from emucoll.harness.runtime.script.collectives import Collectives
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.messages import (
    CollectiveCall,
    Failed,
    Finished,
    Grew,
    Joined,
    Message,
    Sleep,
)
from emucoll.harness.runtime.script.processes import ForkServer
from emucoll.harness.runtime.script.rank_progress import describe_ranks
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.roster import Roster
from emucoll.harness.runtime.script.sleepers import Sleepers
from emucoll.harness.runtime.script.store import Stores
from emucoll.harness.runtime.script.unlike_ranks import UnlikeRanks
from emucoll.harness.runtime.script.written_files import WrittenFiles
from emucoll.harness.spec.run import Spec

_WATCH_INTERVAL_S, _OTHER_FAILURES_S = 0.05, 2.0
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
        files: WrittenFiles,
        progress: Progress,
    ) -> None:
        self._spec, self._server, self._recording = spec, server, recording
        self._shape, self._progress = shape, progress
        self._selector = selectors.DefaultSelector()
        self._roster = Roster(spec, server, recording, memory_limit, self._listen_to)
        self._collectives = Collectives(self._roster, shape)
        self._sleepers = Sleepers(self._roster)
        self._stores = Stores(self._roster, shape, self._sleepers)
        self._files, self._roster.before_reply = files, files.publish
        self._unprinted: dict[int, bytes] = {}
        self._printed_lines: dict[int, int] = {}

    def run(self, first_ranks: dict[int, str]) -> None:
        """Run the script, beginning with these ranks. Raises ScriptStopped."""
        unlike_ranks = UnlikeRanks(self._roster, self._shape)
        try:
            for rank, why in first_ranks.items():
                self._roster.start(rank, why)
            watched_at, shown_at, has_advanced = 0.0, 0.0, False
            while self._roster.running or unlike_ranks.start():
                for key, _ in self._selector.select(0 if has_advanced else _WATCH_INTERVAL_S):
                    key.data()
                if time.monotonic() - watched_at > _WATCH_INTERVAL_S:
                    self._watch()
                    watched_at = time.monotonic()
                if watched_at - shown_at > DRAW_INTERVAL_S:
                    self._show_progress()
                    shown_at = watched_at
                has_advanced = self._roster.is_settled() and self._advance()
                self._sleepers.wake_overdue()
            self._roster.keep_common_imports()
            self._collectives.require_all_members()
            require_same_splits(self._recording)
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
            self._recording.lines_with_limits.extend(lines_with_limits(text))
            if count <= _MAX_PRINTED_LINES:
                self._progress.show_output(f"[rank {rank}] {text}")
            elif count == _MAX_PRINTED_LINES + 1:
                self._progress.note(f"Further output of rank {rank} is not shown.")

    def _read(self, rank: int) -> bool:
        """Handle a rank's next message. Return False if its connection has closed."""
        link = self._server.ranks[rank].link
        try:
            message: Message = link.recv()
        except EOFError, OSError:
            with suppress(KeyError):
                self._selector.unregister(link)
            return False
        self._handle(rank, message)
        return True

    def _handle(self, rank: int, message: Message) -> None:
        recording = self._recording
        if not isinstance(message, Joined | Grew):
            self._files.add(rank, message.new_files)
        if isinstance(message, CollectiveCall | Finished):
            self._sleepers.note_progress()
            self._stores.note_progress()
        if isinstance(message, Joined):
            if message.group not in recording.members:
                recording.members[message.group] = message.members
                recording.kind_of[message.group] = message.kind
                self._shape.add_group(message.members)
        elif isinstance(message, Grew):
            event = recording.ranks[rank].events[message.event]
            event.nbytes = max(event.nbytes, message.nbytes)
            event.connects_peers |= message.connects_peers
        elif isinstance(message, Failed):
            recording.add_kinds(message.groups)
            raise self._plainest_failure(rank, message)
        elif isinstance(message, Finished):
            recording.add_kinds(message.groups)
            recording.ranks[rank].finished = message
            recording.ranks[rank].read_trust = message.trust
            self._roster.advance(rank, message.elapsed)
            self._roster.waiting[rank].clear()
            self._collectives.review_all()
        else:
            self._roster.receive(rank, message)
            self._server.ranks[rank].forget_line()
            if isinstance(message, CollectiveCall):
                self._collectives.receive(rank, message)
            elif isinstance(message, Sleep):
                self._sleepers.receive(rank, message)
            else:
                self._sleepers.note_store_request(rank)
                self._stores.receive(rank, message)

    def _plainest_failure(self, first: int, failed: Failed) -> failure.RankFailed:
        """Give the other ranks a moment to fail too. The failure of a rank that has run from the
        start says the most, and which of them is reported should not depend on timing.
        """
        roster, failures = self._roster, {first: failed}
        busy = [rank for rank in roster.running if rank != first and not roster.is_blocked(rank)]
        links = {self._server.ranks[rank].link.fileno(): rank for rank in busy}
        give_up_at = time.monotonic() + _OTHER_FAILURES_S
        while links and (ready := wait(list(links), max(0.0, give_up_at - time.monotonic()))):
            for link in [link for link in links if link in ready]:
                try:
                    message: Message | None = self._server.ranks[links[link]].link.recv()
                except EOFError, OSError:
                    message = None
                if isinstance(message, Failed):
                    failures[links[link]] = message
                if message is not None and not isinstance(message, Joined | Grew):
                    self._files.add(links[link], message.new_files)
                if not isinstance(message, Joined) or time.monotonic() > give_up_at:
                    del links[link]
        rank = min(failures, key=lambda rank: (self._recording.ranks[rank].is_late, rank))
        return failure.RankFailed(rank, failures[rank])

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
        if self._collectives.answer_poll():
            return True
        if self._sleepers.has_sleepers:
            return self._sleepers.wake_earliest()
        roster = self._roster
        # A rank's other threads may still act, so a deadlock is certain only when all is quiet.
        # One that waits again after a timeout has had that time already.
        for rank in roster.running:
            is_quiet = roster.is_idle(rank) or self._stores.is_retrying(rank)
            if not (roster.is_blocked(rank) and is_quiet):
                return False
        if self._stores.give_up():
            return True
        if waits := self._collectives.waits():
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
        stuck = self._stores.stuck_ranks()
        may_act = (rank for rank in roster.running if not roster.is_blocked(rank))
        if stuck and stuck.keys() >= {*may_act} and not self._sleepers.has_sleepers:
            raise failure.EndlessWait(*min(stuck.items()))
        if time.monotonic() > roster.ends_at:
            stacks = {
                r: processes[r].stack() for r in sorted(roster.running, key=roster.is_blocked)
            }
            raise failure.DeadlinePassed(self._spec, stacks, self._recording)

    def _show_progress(self) -> None:
        lines = {rank: process.latest_line() for rank, process in self._server.ranks.items()}
        self._progress.activity("running the script", describe_ranks(self._roster, lines))
