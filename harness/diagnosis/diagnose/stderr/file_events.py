"""Holds the events of one file until its end, when it is known what its labels mean."""

import re
from collections import defaultdict

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import MAX_UNEXPLAINED, short_host
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.diagnose.stderr.attempts import Attempts, line_number
from emucoll.harness.diagnosis.diagnose.stderr.messages import Writer

USUAL_RANKS_PER_HOST = 8
_MAX_ALIKE = 16_384
"""How many equal events of unknown writers are kept. A log may repeat a warning without end."""
_RANK_IN_NAME = re.compile(
    r"(?<![a-z])(?P<local>local[-_]?)?rank[-_]?(?P<rank>\d{1,7})(?!\d)", re.I
)
_TORCHRUN_LOG_FOLDER = re.compile(r"attempt_\d+/(?P<local_rank>\d{1,3})/[^/]*$")
_HOST_IN_NAME = re.compile(
    r"(?:^|[/:])(?:(?:dmesg|kern|syslog|journal)[-_.](?P<after>[\w-]*\d[\w-]*)(?:\.[a-z]+)*"
    r"|(?P<before>[a-z][a-z-]{0,20}\d[a-z\d-]{0,20}?)[-_./](?:dmesg|kern|syslog|journal)[\w.]*)$"
)


class FileEvents:
    """The events that one file has given, each with the writer that its line names."""

    def __init__(self, name: str, attempts: Attempts) -> None:
        self._name, self._attempts = name, attempts
        self.unexplained: list[SourceLine] = []
        """The first and the last lines that report an error which is no event."""
        self._entries: list[tuple[Writer, Event]] = []
        self._positions = defaultdict[tuple[Writer, EventKind, str], list[int]](list)
        """Where the equal events of each writer are in `_entries`."""
        self._ranks_by_label: defaultdict[tuple[str, object], set[int]] = defaultdict(set)
        self._first_ranks: defaultdict[int | None, set[int]] = defaultdict(set)
        """The global rank of local rank 0 on each host whose lines show it, by task of srun."""
        self._ranks: set[int] = set()
        self.has_agents = False
        """Whether a launcher such as torchrun runs within the tasks of srun or mpirun."""
        self.has_labelled_watchdogs = False
        """Whether the watchdog's lines begin with `[rank3]:`, so that one without is a copy."""

    def add(self, writer: Writer, event: Event) -> Event | None:
        """Keep an event. If it only repeats earlier ones, drop one of them and return that."""
        if event.kind not in (EventKind.PROGRESS, EventKind.WAITS):
            self._attempts.note_error(event, writer.rank)
        if event.exit_code is not None:
            self._positions.clear()  # the next attempt may fail in the same way
        key = writer, event.kind, event.what
        positions = self._positions[key]
        limit = _MAX_ALIKE if writer.rank is None and writer.pid is None else 2
        if len(positions) < limit:
            positions.append(len(self._entries))
            self._entries.append((writer, event))
            return None
        last = self._entries[positions[-1]][1]
        if last.is_confirmed:
            return event
        # A process may survive an error many times, and die of it in the end.
        self._entries[positions[-1]] = writer, event
        return last

    def note_unexplained(self, line: SourceLine) -> None:
        """Keep a line that reports an error which is no event."""
        if len(self.unexplained) == 2 * MAX_UNEXPLAINED:
            del self.unexplained[MAX_UNEXPLAINED]
        self.unexplained.append(line)

    def learn(self, writer: Writer) -> None:
        """Note which labels stand beside a global rank."""
        if writer.rank is None:
            return
        self._ranks.add(writer.rank)
        if writer.local_rank is not None:
            self._ranks_by_label["local", (writer.task, writer.local_rank)].add(writer.rank)
            self._first_ranks[writer.task].add(writer.rank - writer.local_rank)
        if writer.task is not None:
            self._ranks_by_label["task", writer.task].add(writer.rank)
            self.has_agents = self.has_agents or writer.task != writer.rank
        if writer.pid is not None:
            self._ranks_by_label["process", (writer.host, writer.pid)].add(writer.rank)

    def finish(self) -> list[Event]:
        """Return the events, with the ranks, hosts and process ids of their writers."""
        default = self._writer_by_name()
        for writer, event in self._entries:
            event.host = event.host or writer.host or default.host
            event.pid = event.pid or writer.pid
            if event.rank is None and not event.bus:
                if writer.rank is None and writer.local_rank is None and writer.task is None:
                    writer = writer._replace(rank=default.rank, local_rank=default.local_rank)
                self._assign_rank(event, writer)
        return [event for _, event in self._entries]

    def assign_hosts(self, start: int) -> None:
        """Give the errors from line `start` on the hosts that the reports of exits imply: all ranks
        of a task of srun share a host, and so do a rank and its host's lower local ranks.
        """
        entries = [entry for entry in self._entries if line_number(entry[1]) >= start]
        by_task: defaultdict[int | None, dict[str, str]] = defaultdict(dict)
        by_rank: defaultdict[int | None, dict[str, str]] = defaultdict(dict)
        for writer, ended in entries:
            if ended.exit_code is None or not ended.host:
                continue
            if writer.task is not None:
                by_task[writer.task][short_host(ended.host)] = ended.host
            if ended.rank is not None and writer.local_rank is not None:
                for rank in range(ended.rank - writer.local_rank, ended.rank + 1):
                    by_rank[rank][short_host(ended.host)] = ended.host
        for writer, event in entries:
            hosts = by_task.get(writer.task, {}) | by_rank.get(event.rank, {})
            if len(hosts) == 1 and event.exit_code is None and not event.is_reported_by_peer:
                event.host = event.host or min(hosts.values())

    def _assign_rank(self, event: Event, writer: Writer) -> None:
        labels = (
            ("process", (writer.host, writer.pid)),
            ("local", (writer.task, writer.local_rank)),
        )
        known = (self._ranks_by_label.get(label, ()) for label in labels)
        learned = next((min(ranks) for ranks in known if len(ranks) == 1), None)
        if writer.rank is not None or learned is not None:
            event.rank = learned if writer.rank is None else writer.rank
        elif writer.local_rank is not None:
            self._assign_by_local_rank(event, writer.task, writer.local_rank)
        elif writer.task is not None and not self.has_agents:
            event.rank = writer.task
        elif writer.group_rank is not None and not self.has_labelled_watchdogs:
            event.rank = writer.group_rank  # PyTorch up to 2.1 prints no other rank

    def _assign_by_local_rank(self, event: Event, task: int | None, local_rank: int) -> None:
        """Add the host's first rank to a local one, if the file or the task has a single host."""
        first_ranks = {
            rank
            for other, ranks in self._first_ranks.items()
            if None in (task, other) or task == other
            for rank in ranks
        }
        if not self._first_ranks:
            event.is_confirmed = False
            first_ranks = {rank - rank % USUAL_RANKS_PER_HOST for rank in self._ranks} or {0}
        if len(first_ranks) == 1:
            event.rank = min(first_ranks) + local_rank

    def _writer_by_name(self) -> Writer:
        """Return what the file's name says about its writer, as in `rank3.log` or `dmesg.gpu7`."""
        if folder := _TORCHRUN_LOG_FOLDER.search(self._name):
            if len(self._ranks) == 1:
                return Writer(rank=min(self._ranks))
            return Writer(local_rank=int(folder["local_rank"]))
        if host := _HOST_IN_NAME.search(self._name):
            return Writer(host=host["after"] or host["before"])
        base_name = self._name.rpartition("/")[2]
        # `node_rank0.log` has the lines of a whole host.
        if (named := _RANK_IN_NAME.search(base_name)) and not (
            self.has_agents or "node" in base_name
        ):
            rank = int(named["rank"])
            if self._ranks <= {rank}:
                return Writer(local_rank=rank) if named["local"] else Writer(rank=rank)
        return Writer()
