"""Collects the events of all sources, and what they reveal about the job's size and its hosts."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable

from emucoll.harness.diagnosis.diagnose.clock import YEAR_S, find_time
from emucoll.harness.diagnosis.diagnose.events import BlockedTask, Event, EventKind
from emucoll.harness.diagnosis.diagnose.flight_recorder import MAX_RANKS
from emucoll.harness.diagnosis.diagnose.schema import SourceLine

MAX_UNEXPLAINED = 3
"""How many lines with an unexplained error are kept."""
MAX_KERNEL_LEAD_S = 1800.0
"""How long before a job's first problem a message of the kernel may be its cause."""
_ATTEMPT_FOLDER = re.compile(r"attempt_(?P<number>\d{1,6})/\d{1,3}/[^/]*$")
"""Matches where torchrun's --log-dir has a rank's output."""
_PROBLEMS = frozenset(EventKind) - {EventKind.PROGRESS, EventKind.WAITS}
_SHOWS_WAITING = (EventKind.WAITS, EventKind.TIMED_OUT, EventKind.LOST_PEER)


class Evidence:
    """Everything that is known to have happened in one job. Readers add to it; after `complete`,
    the rules read it.
    """

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.stated_size = 0
        """The largest size of a group that some message states or implies."""
        self.nranks = 0
        """The job's size as far as all sources show it. The real job may be larger."""
        self.host_by_rank: dict[int, str] = {}
        self.host_by_address: dict[str, str] = {}
        self.unexplained: list[SourceLine] = []
        """The first lines that report an error which is no event, or one that was survived."""
        self.blocked_tasks: list[BlockedTask] = []
        """They are no events, since they may belong to other jobs."""
        self.failure_notice: SourceLine | None = None
        """A launcher's statement that the job has failed."""
        self.step_termination: SourceLine | None = None
        """srun's statement that it ends the remaining tasks."""
        self.ranks_of_only_host = 0
        """The job's size, if its launcher says that it has one host, and a rank for each GPU."""
        self.finish_notice: SourceLine | None = None
        """The program's statement that its training has ended."""
        self.last_step: SourceLine | None = None
        """The last step in a file that does not show the end of training."""
        self.survived: list[SourceLine] = []
        """The errors after which training has provably gone on. They are no events."""
        self.has_steps_after_failure = False
        """Whether training steps follow a launcher's last report of a failure."""
        self.ended_processes = 0
        """How many processes the launchers have seen fail, or have signalled."""
        self.earlier_attempts: list[list[Event]] = []
        """The events of each attempt but the last. `events` has only those of the last."""
        self.attempt_starts: dict[str, int] = {}
        """The line at which the last attempt begins, for the files that have several."""
        self._attempt_folders: dict[str, int] = {}
        self._restart_s: float | None = None
        self.waiting_ranks: set[int] = set()
        """The ranks that waited for others or lost them."""
        self.gave_up: set[int] = set()
        """Those of them that have reported a timeout or a lost peer."""
        self._by_kind: defaultdict[EventKind, list[Event]] = defaultdict(list)
        self._by_rank: defaultdict[int, list[Event]] = defaultdict(list)

    def note_file(self, name: str) -> None:
        """Note the attempt that a file belongs to, if its name tells."""
        if folder := _ATTEMPT_FOLDER.search(name):
            self._attempt_folders[name] = int(folder["number"])

    def note_size(self, size: int) -> None:
        """Note that the job has a group of `size` ranks."""
        if size <= MAX_RANKS:
            self.stated_size = max(self.stated_size, size)

    def note_unexplained(self, line: SourceLine) -> None:
        """Note a line that keeps the job from being called healthy."""
        if len(self.unexplained) < MAX_UNEXPLAINED:
            self.unexplained.append(line)

    def note_restart(
        self, file: str, line: int, time_s: float | None, earlier: list[list[Event]]
    ) -> None:
        """Note where and when the last attempt begins in a file, and the attempts before it."""
        self.attempt_starts[file] = line
        if time_s is not None:
            self._restart_s = max(time_s, self._restart_s or 0.0)
        for number, events in enumerate(earlier):
            if number == len(self.earlier_attempts):
                self.earlier_attempts.append([])
            self.earlier_attempts[number] += events

    def complete(self, find_rank: Callable[[Event], int | None]) -> None:
        """Index the events, after all were added. `find_rank` looks up the rank of an event that
        names only a process or a GPU.
        """
        self._set_earlier_attempts_aside()
        self._assign_ranks(find_rank)
        self._carry_times_over_new_year()
        self._set_old_kernel_messages_aside()
        self._take_garbled_objects_as_waits()
        self._set_survived_errors_aside()
        for event in self.events:
            if event.rank is not None and event.rank >= MAX_RANKS:  # the line is garbled
                event.rank, event.is_confirmed = None, False
            if event.may_be_handled and event.line is not None:
                self.note_unexplained(event.line)
            self._by_kind[event.kind].append(event)
            if event.rank is not None:
                self._by_rank[event.rank].append(event)
                if event.host:
                    self.host_by_rank.setdefault(event.rank, event.host)
                if event.kind in _SHOWS_WAITING and not event.may_be_handled:
                    self.waiting_ranks.add(event.rank)
                    self.gave_up.update(() if event.kind is EventKind.WAITS else (event.rank,))
        named = (rank for event in self.events for rank in event.missing)
        highest = max((*self._by_rank, *named), default=-1)
        self.nranks = min(MAX_RANKS, max(self.stated_size, highest + 1))

    @property
    def is_size_stated(self) -> bool:
        """Whether `nranks` rests on a statement, and not only on the highest rank seen."""
        return self.stated_size == self.nranks > 0

    @property
    def has_failed(self) -> bool:
        """Whether anything shows that the job has failed, beyond errors that it may handle."""
        problems = (event for event in self.events if event.kind in _PROBLEMS)
        return self.failure_notice is not None or any(
            not event.may_be_handled for event in problems
        )

    @property
    def lacks_final_report(self) -> bool:
        """Whether torchrun has seen a rank fail, but never printed the report that names hosts."""
        exits = [event for event in self.events if event.is_first_of_host and event.exit_code]
        return bool(exits) and not any(event.host for event in exits)

    def of_kind(self, *kinds: EventKind) -> list[Event]:
        """Return the events of these kinds, except errors that may have been handled."""
        return [
            event for kind in kinds for event in self._by_kind[kind] if not event.may_be_handled
        ]

    def of_rank(self, rank: int | None) -> list[Event]:
        """Return a rank's events, in the order in which they were read."""
        return [] if rank is None else self._by_rank.get(rank, [])

    def ranks_with_events(self) -> Iterable[int]:
        """Return the ranks about which anything is known."""
        return self._by_rank.keys()

    def host_of(self, event: Event) -> str:
        """Return the host on which an event happened, or an empty text if it is unknown."""
        return event.host or ("" if event.rank is None else self.host_by_rank.get(event.rank, ""))

    def host_name(self, peer: str) -> str:
        """Return the name of the host with this address, or else the address."""
        return self.host_by_address.get(peer, peer)

    def _set_earlier_attempts_aside(self) -> None:
        """Move the events of earlier attempts out of files that do not show the restart themselves,
        such as those of other hosts.
        """
        # With stdout in a file of its own, only the end of training shows torchrun's restart.
        if self.finish_notice is not None and self.lacks_final_report:
            self._restart_s = find_time(self.finish_notice.text) or self._restart_s
        last_old_line: dict[str, float] = {}
        for event in self.events if self._restart_s is not None else ():
            line, time_s = event.line, event.time_s
            is_old = time_s is not None and 0 < (self._restart_s or 0.0) - time_s < YEAR_S / 2
            if is_old and line and line.line and line.file not in self.attempt_starts:
                last_old_line[line.file] = max(line.line, last_old_line.get(line.file, 0))
        last_folder = max(self._attempt_folders.values(), default=0)
        for file, number in self._attempt_folders.items():
            if number < last_folder:
                last_old_line[file] = float("inf")

        def is_earlier(line: SourceLine | None) -> bool:
            return line is not None and (line.line or 1) <= last_old_line.get(line.file, 0)

        if earlier := [event for event in self.events if is_earlier(event.line)]:
            self.earlier_attempts = self.earlier_attempts or [[]]
            self.earlier_attempts[-1] += earlier
            self.events = [event for event in self.events if not is_earlier(event.line)]
            self.unexplained = [line for line in self.unexplained if not is_earlier(line)]
            self.failure_notice = None if is_earlier(self.failure_notice) else self.failure_notice

    def _assign_ranks(self, find_rank: Callable[[Event], int | None]) -> None:
        """Fill in the ranks that other sources know, such as that of a process id in dmesg."""
        processes: defaultdict[int, set[tuple[str, int]]] = defaultdict(set)
        for event in self.events:
            if event.pid is not None and event.rank is not None:
                processes[event.pid].add((short_host(event.host), event.rank))
        for event in self.events:
            if event.rank is not None or not (event.pid or event.bus or event.gpu_index):
                continue
            host = short_host(event.host)
            candidates = processes.get(event.pid or -1, ())
            ranks = {rank for other, rank in candidates if not (host and other) or host == other}
            event.rank = ranks.pop() if len(ranks) == 1 else find_rank(event)
            event.is_confirmed = event.is_confirmed and not (
                event.rank is None and event.is_from_kernel
            )

    def _set_survived_errors_aside(self) -> None:
        """Mark errors that seem survived as handled, if there is no other sign of a failure."""
        problems = [event for event in self.events if event.kind in _PROBLEMS]
        # When training has finished, ranks lose their peers as these exit.
        has_finished = self.finish_notice is not None
        are_harmless = (
            event.may_be_handled
            or event.seems_survived
            or (has_finished and event.kind is EventKind.LOST_PEER and not event.is_confirmed)
            for event in problems
        )
        if self.failure_notice is None and all(are_harmless):
            for event in problems:
                event.may_be_handled = True

    def _take_garbled_objects_as_waits(self) -> None:
        """Reinterpret errors within collectives of Python objects that follow a timeout. An aborted
        collective returns garbage, from which PyTorch takes the size to allocate or unpickle.
        """
        timeout = next((event for event in self.events if event.kind is EventKind.TIMED_OUT), None)
        failures = [event for event in self.events if event.kind is EventKind.FAILED]
        garbled = set()
        for event in failures:
            if (
                timeout
                and event.work
                and "object" in event.work.operation
                and timeout.precedes(event)
            ):
                garbled.add(event.what)
                event.kind, event.recognized = EventKind.TIMED_OUT, None
                event.what, event.advice = f"{event.work.operation} at {event.work.call_site}", None
        for event in failures:
            event.may_be_handled |= event.kind is EventKind.FAILED and event.what in garbled

    def _set_old_kernel_messages_aside(self) -> None:
        """Mark the kernel's messages from long before the job's first problem as survived."""
        problems = (
            event for event in self.events if event.kind in _PROBLEMS and not event.is_from_kernel
        )
        starts_s = [event.time_s - event.waited_s for event in problems if event.time_s is not None]
        oldest_s = min(starts_s, default=0.0) - MAX_KERNEL_LEAD_S
        for event in self.events:
            if event.is_from_kernel and event.time_s is not None and event.time_s < oldest_s:
                event.may_be_handled, event.rank = True, None

    def _carry_times_over_new_year(self) -> None:
        """Move the times of January behind those of December, since logs print no year."""
        times_s = [event.time_s for event in self.events if event.time_s is not None]
        if times_s and max(times_s) - min(times_s) > 0.9 * YEAR_S:
            for event in self.events:
                if event.time_s is not None and event.time_s < YEAR_S / 2:
                    event.time_s += YEAR_S


def short_host(host: str) -> str:
    """Return a host's name without its domain, which only some programs print."""
    return host if host[:1].isdigit() else host.partition(".")[0]
