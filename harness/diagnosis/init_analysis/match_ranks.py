"""Combines the records of NCCL logs into communicators: which rank did what, in which
initialization.

Bootstrap timings name neither a rank nor a communicator, and Init timings name no communicator.
Both are assigned to the Init START and COMPLETE of the thread that wrote them. A communicator is
identified by its commId. One that was split, shrunk or grown from another is identified by its
parent, the number of the split and its color.

Nothing is guessed. An initialization whose communicator no line names is kept apart, unless exactly
one communicator of its size lacks its rank (`Member.adopted`). A line that is in two files counts
once. If a rank comes again, the job was restarted, and the rank belongs to another generation of
the communicator.

This module does not depend on log lines, files or statistics. It needs a few hundred bytes of
memory for each rank of each communicator.
"""

from dataclasses import dataclass

from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    Key,
    LoggedWarning,
    Member,
    Process,
    ProcessName,
)
from emucoll.harness.diagnosis.nccl_logs.records import (
    BootstrapTimings,
    InitLine,
    InitTimings,
    Origin,
    ProcessSeen,
    Record,
    StepReached,
    Topology,
    Version,
    Warn,
)

MAX_WARNINGS = 100
"""The highest number of different warnings that are kept; further ones are only counted."""
_MAX_PROCESS_WARNINGS = 4
"""The highest number of warnings that are kept for each process."""


@dataclass(slots=True)
class _Thread:
    """What is known about a thread at the current line."""

    current: Member | None = None
    """The initialization that the thread is in, or was in last."""
    waiting: BootstrapTimings | None = None
    """Bootstrap timings whose Init START was lost. The next Init COMPLETE shows which rank they
    belong to.
    """
    shared: bool = False
    """True if threads of several processes have this name, that is, the same host, process id and
    thread id.
    """


class InitLog:
    """Combines the records of all sources. Call `add` for the records of each source in their
    order, then `finish` once.
    """

    def __init__(self) -> None:
        self.complaint_count = 0
        """The number of all warnings."""
        self._complaints: dict[str, LoggedWarning] = {}
        self._groups: dict[Key, list[Communicator]] = {}
        """The generations of each communicator."""
        self._threads: dict[tuple[int, Origin], _Thread] = {}
        self._processes: dict[ProcessName, Process] = {}
        self._loose_versions: dict[str, int] = {}
        """The numbers of version lines that name no process, by version."""
        self._strays: list[tuple[Origin, BootstrapTimings]] = []
        """Bootstrap timings that could be assigned to no rank, with their threads."""
        self._records = 0
        """The number of records so far."""
        self.shared_threads = 0
        """The number of thread names that threads of several processes have; known after
        `finish`.
        """

    @property
    def complaints(self) -> list[LoggedWarning]:
        """The warnings in their order, each text once."""
        return list(self._complaints.values())

    @property
    def processes(self) -> list[Process]:
        """All processes that wrote something."""
        return list(self._processes.values())

    def add(self, source: int, record: Record) -> None:
        """Add one record. `source` is any number that identifies the source."""
        self._records += 1
        match record:
            case InitLine():
                self._add_init_line(source, record)
            case InitTimings():
                self._add_init_timings(source, record)
            case BootstrapTimings():
                self._add_bootstrap_timings(source, record)
            case Topology():
                member = self._process(source, record.origin).by_address.get(record.comm)
                if (
                    member is not None
                    and member.communicator is not None
                    and member.rank == record.rank
                ):
                    member.communicator.nodes.add(record.nodes)
                    member.last_step = max(member.last_step, InitProgress.MAPPED)
            case StepReached():
                member = self._thread(source, record.origin).current
                if member is not None and member.is_pending:
                    step = (
                        InitProgress.MAPPED
                        if record.step == "connecting"
                        else InitProgress.CONNECTED
                    )
                    member.last_step = max(member.last_step, step)
            case ProcessSeen():
                self._process(source, record.origin)
            case Version():
                self._add_version(source, record)
            case Warn():
                self._add_warning(source, record)

    def finish(self) -> list[Communicator]:
        """Return all communicators: those that a line names first, and otherwise in the order of
        the logs.
        """
        for (_, origin), thread in self._threads.items():
            self.shared_threads += thread.shared
            if thread.waiting is not None:
                self._strays.append((origin, thread.waiting))
        self._threads.clear()
        self._adopt_unnamed_members()
        for group in self._groups.values():
            _merge_false_restarts(group)
        found = [each for group in self._groups.values() for each in group if each.members]
        if self._strays:
            found.append(self._collect_strays())
        return sorted(found, key=lambda each: (each.nranks is None, not each.named, each.is_child))

    def versions(self) -> dict[str, int]:
        """Return how many processes reported each version."""
        seen: dict[str, int] = {}
        for process in self._processes.values():
            if process.version is not None:
                seen[process.version] = seen.get(process.version, 0) + 1
        # Up to NCCL 2.22, rank 0 prints the version to stdout without a header, and again to its
        # own file. Only versions that no process reported are added here.
        seen |= {name: n for name, n in self._loose_versions.items() if name not in seen}
        kept: dict[str, int] = {}
        for name in sorted(seen, key=lambda each: -seen[each]):
            # A torn line may end within the version, or continue with text of another line.
            alike = next((k for k in kept if k.startswith(name) or name.startswith(k)), name)
            kept[alike] = kept.get(alike, 0) + seen[name]
        return kept

    # -- records

    def _add_version(self, source: int, record: Version) -> None:
        """Count a version line for its process, or separately if it names no process."""
        name = f"{record.library} {record.version}"
        if record.origin is None:
            self._loose_versions[name] = self._loose_versions.get(name, 0) + 1
        else:
            self._process(source, record.origin).version = name

    def _add_warning(self, source: int, record: Warn) -> None:
        """Keep a warning: once for each text, and a few for each process. Diagnostics without a
        problem are ignored.
        """
        if record.level == "DIAG" and record.text.startswith(("[OK]", "[INFO]")):
            return
        self.complaint_count += 1 + record.more
        process = self._process(source, record.origin)
        if len(process.complaints) < _MAX_PROCESS_WARNINGS:
            process.complaints.append(record)
        after = bool(process.members) and all(member.done for member in process.members)
        if (known := self._complaints.get(record.text)) is not None:
            known.times += 1
            known.after_init = known.after_init and after
        elif len(self._complaints) < MAX_WARNINGS:
            self._complaints[record.text] = LoggedWarning(record, after)

    def _add_init_line(self, source: int, line: InitLine) -> None:
        """Add an Init START or COMPLETE, and make its initialization the thread's current one."""
        if line.rank >= line.nranks:
            return
        thread = self._thread(source, line.origin)
        member = self._member(source, line)
        if line.stage == "START":
            self._orphan_pending_timings(line.origin, thread)
            before = thread.current
            if (
                before is not None
                and before is not member
                and before.communicator is member.communicator
            ):
                # A single thread cannot begin a second rank of a communicator before the first one
                # is done, so several threads must have this name.
                thread.shared = thread.shared or not before.done
            if not member.started:
                member.started, member.began = True, (source, self._records)
        elif line.stage == "COMPLETE":
            member.completed = True
            before = thread.current
            open_before = before is not None and before is not member and not before.done
            if before is not None and open_before and not member.started:
                # Lines between the two initializations are lost. So the Bootstrap timings of the
                # first one may belong to the second, and are assigned to neither.
                thread.waiting = None
                if before.bootstrap is not None:
                    self._strays.append((line.origin, before.bootstrap))
                    before.bootstrap = None
            # Only the START of this initialization was lost, so the waiting timings belong to it.
            if thread.waiting is not None and member.bootstrap is None and not member.started:
                member.bootstrap, thread.waiting = thread.waiting, None
        thread.current = member

    def _add_init_timings(self, source: int, times: InitTimings) -> None:
        """Add Init timings to the thread's current initialization. If they do not fit it, find
        another one of the same process, or create one.
        """
        if times.rank >= times.nranks:
            return
        thread = self._thread(source, times.origin)
        member = thread.current
        same = member is not None and (member.rank, member.nranks) == (times.rank, times.nranks)
        if member is None or not same or not _are_timings_compatible(member.init, times):
            member = self._find_member_in_process(source, times) or self._member_from_timings(
                source, times
            )
            thread.current = member
        if member.init is None or not member.init.whole:
            member.init = times
        member.function = member.function or times.function
        if thread.waiting is not None and member.bootstrap is None:
            member.bootstrap, thread.waiting = thread.waiting, None

    def _add_bootstrap_timings(self, source: int, times: BootstrapTimings) -> None:
        """Add Bootstrap timings to the thread's current initialization. If that is impossible, keep
        them until a later line shows which rank they belong to.
        """
        thread = self._thread(source, times.origin)
        member = thread.current
        if thread.shared:
            self._strays.append((times.origin, times))
            return
        if member is not None and member.bootstrap is not None:
            if member.bootstrap == times:
                return  # the log has the same line twice
            if not member.bootstrap.whole and _are_timings_compatible(member.bootstrap, times):
                member.bootstrap = times
                return
        if member is not None and member.bootstrap is None and not member.done:
            member.bootstrap = times
            return
        if thread.waiting is not None and _are_timings_compatible(thread.waiting, times):
            thread.waiting = times
            return
        self._orphan_pending_timings(times.origin, thread)
        thread.waiting = times

    # -- threads, processes and communicators

    def _thread(self, source: int, origin: Origin) -> _Thread:
        """Return the state of a thread, which is created at its first line."""
        return self._threads.setdefault((source, origin), _Thread())

    def _process(self, source: int, origin: Origin) -> Process:
        """Return the process of a thread, which is created at its first line."""
        name = (source, origin.tag, origin.host, origin.pid)
        if (process := self._processes.get(name)) is None:
            process = self._processes[name] = Process(origin.host, origin.pid, source=source)
        return process

    def _orphan_pending_timings(self, origin: Origin, thread: _Thread) -> None:
        """Note that the thread's waiting Bootstrap timings belong to no known rank."""
        if thread.waiting is not None:
            self._strays.append((origin, thread.waiting))
            thread.waiting = None

    def _member(self, source: int, line: InitLine) -> Member:
        """Return the initialization that an Init line belongs to, creating it where necessary."""
        process = self._process(source, line.origin)
        known = process.by_address.get(line.comm)
        if known is not None and not _may_belong_to(known, line):
            known = None  # an earlier communicator had the same address
        # A torn line says nothing new about a known communicator. Nor does COMPLETE after START,
        # and it even has another form than START if the communicator was grown.
        says_nothing_new = line.stage is None or (
            line.stage == "COMPLETE" and known and known.started
        )
        if known is not None and says_nothing_new:
            return self._update(known, line)
        key = self._key(process, line)
        communicator = None if known is None else known.communicator
        if (
            known is not None
            and communicator is not None
            and key is not None
            and not communicator.named
        ):
            # The initialization began with a torn line, and only this line names its communicator.
            del communicator.members[known.rank]
            return self._assign(known, key, process, line)
        member = Member(rank=line.rank, nranks=line.nranks)
        return self._assign(member, key or ("unnamed", line.nranks), process, line)

    def _assign(self, member: Member, key: Key, process: Process, line: InitLine) -> Member:
        """Assign an initialization to the communicator with this key, and return it. If that
        communicator already has the same initialization from another source, return that one.
        """
        self._update(member, line)
        communicator = self._find_generation(key, member)
        if (existing := communicator.members.get(member.rank)) is not None:
            member = self._update(existing, line)
        else:
            member.communicator = communicator
            communicator.members[member.rank] = member
        if communicator.comm_id is None and line.parent is None:
            communicator.comm_id = line.comm_id
        if line.parent is not None:
            parent = process.by_address.get(line.parent)
            communicator.is_child = True
            communicator.parent = communicator.parent or (
                None if parent is None else parent.communicator
            )
            communicator.color, communicator.child_count = line.color, line.child_count
        if process.by_address.get(line.comm) is not member:
            process.by_address[line.comm] = member
            _record_init_start(process, member)
        return member

    def _key(self, process: Process, line: InitLine) -> Key | None:
        """Return what identifies the communicator of an Init line, or None if the line does not say
        it.
        """
        if line.parent is None:
            return None if line.comm_id is None else ("id", line.comm_id, line.nranks)
        count = line.child_count
        parent = process.by_address.get(line.parent)
        communicator = None if parent is None else parent.communicator
        if parent is not None and count is None:
            if line.comm not in parent.children:
                parent.children.append(line.comm)
            count = parent.children.index(line.comm)
        above = None if communicator is None else (communicator.key, communicator.generation)
        return ("child", above, count, line.color, line.nranks)

    def _find_generation(self, key: Key, member: Member) -> Communicator:
        """Return the communicator's first generation in which this rank is missing, or which
        already has this very initialization. Create a generation if there is none.
        """
        group = self._groups.setdefault(key, [])
        for each in group:
            existing = each.members.get(member.rank)
            if existing is None or _is_same(existing, member):
                return each
        group.append(Communicator(key=key, nranks=member.nranks, generation=len(group)))
        return group[-1]

    def _update(self, member: Member, line: InitLine) -> Member:
        """Add what an Init line says to an initialization."""
        member.host, member.pid, member.comm = line.origin.host, line.origin.pid, line.comm
        member.function = line.function or member.function
        member.cuda_dev = member.cuda_dev if line.cuda_dev is None else line.cuda_dev
        member.nvml_dev = member.nvml_dev if line.nvml_dev is None else line.nvml_dev
        return member

    def _find_member_in_process(self, source: int, times: InitTimings) -> Member | None:
        """Return the only initialization of this process that these timings can belong to,
        whichever thread wrote them, or None.
        """
        members = self._process(source, times.origin).by_address.values()
        fitting = [
            member
            for member in members
            if (member.rank, member.nranks) == (times.rank, times.nranks) and member.init is None
        ]
        return fitting[0] if len(fitting) == 1 else None

    def _member_from_timings(self, source: int, times: InitTimings) -> Member:
        """Return an initialization of which only the timings are known."""
        key = ("unnamed", times.nranks)
        member = Member(rank=times.rank, nranks=times.nranks, function=times.function)
        member.host, member.pid, member.init = times.origin.host, times.origin.pid, times
        for each in self._groups.get(key, ()):  # the same line may be in two files
            existing = each.members.get(times.rank)
            if existing is not None and existing.init == times:
                return existing
        member.communicator = self._find_generation(key, member)
        member.communicator.members[member.rank] = member
        _record_init_start(self._process(source, times.origin), member)
        return member

    # -- at the end

    def _adopt_unnamed_members(self) -> None:
        """Assign initializations without a named communicator to the only communicator that they
        can belong to, if there is exactly one.
        """
        sizes: dict[int, list[Communicator]] = {}
        for group in self._groups.values():
            for each in group:
                if each.named and each.nranks is not None:
                    sizes.setdefault(each.nranks, []).append(each)
        for key, group in self._groups.items():
            named = sizes.get(group[0].nranks or 0, [])
            if key[0] != "unnamed" or len(named) != 1:
                continue
            for rank in dict.fromkeys(rank for each in group for rank in each.members):
                homes = [each for each in group if rank in each.members]
                if len(homes) == 1 and _adopt_member(named[0], homes[0].members[rank]):
                    del homes[0].members[rank]

    def _collect_strays(self) -> Communicator:
        """Return a communicator with all Bootstrap timings that could be assigned to no rank."""
        communicator = Communicator(key=("unnamed",), nranks=None)
        for number, (origin, times) in enumerate(self._strays):
            member = Member(rank=number, nranks=0, host=origin.host, pid=origin.pid)
            member.bootstrap, member.communicator = times, communicator
            communicator.members[number] = member
        return communicator


def _record_init_start(process: Process, member: Member) -> None:
    """Add an initialization to those that a process has begun."""
    process.members.append(member)
    member.process = member.process or process


def _may_belong_to(known: Member, line: InitLine) -> bool:
    """Return whether `line` can belong to the communicator that is known at the same address of the
    same process.
    """
    if (known.rank, known.nranks) != (line.rank, line.nranks):
        return False
    existing = None if known.communicator is None else known.communicator.comm_id
    return existing is None or line.comm_id is None or existing == line.comm_id


def _is_same(existing: Member, member: Member) -> bool:
    """Return whether both are the same initialization of the same process."""
    if existing.comm is None or member.comm is None:
        return False
    return (existing.host, existing.pid, existing.comm) == (member.host, member.pid, member.comm)


def _merge_false_restarts(generations: list[Communicator]) -> None:
    """Undo the division into generations where there was no restart. Ranks come again if a job is
    restarted with the same commId; otherwise several processes claim the same rank at the same
    time.
    """
    communicator, *others = generations
    if communicator.comm_id is None or not others or any(map(_is_restart, generations, others)):
        return
    for other in others:
        for rank, member in other.members.items():
            member.communicator = communicator
            if rank in communicator.members:
                communicator.rivals.setdefault(rank, []).append(member)
            else:
                communicator.members[rank] = member
        other.members.clear()


def _is_restart(before: Communicator, after: Communicator) -> bool:
    """Return whether `after` is a restart of `before`, and not a second claim to the same ranks.

    If a rank is claimed twice, no initialization ends. And the second attempt of a job has the same
    ranks as the first, and begins after all of them have begun; a single rank is not enough to
    tell.
    """
    first, second = before.members.values(), after.members.values()
    if any(member.done for member in (*first, *second)):
        return True
    sources = {member.began[0] for member in (*first, *second)}
    return (
        len(first) > 1
        and len(sources) == 1
        and before.members.keys() == after.members.keys()
        and max(member.began for member in first) < min(member.began for member in second)
    )


def _adopt_member(communicator: Communicator, member: Member) -> bool:
    """Add `member` to `communicator` if its rank or its timings are missing there, and return
    whether it was added.
    """
    existing = communicator.members.get(member.rank)
    if existing is None:
        communicator.members[member.rank] = member
        member.communicator, member.adopted = communicator, True
        return True
    if not _has_missing_timings(existing, member):
        return False
    existing.init, existing.adopted = member.init, True
    existing.bootstrap = existing.bootstrap or member.bootstrap
    return True


def _has_missing_timings(existing: Member, member: Member) -> bool:
    """Return whether `member` has the timings that `existing`, of the same process, lacks."""
    same = (existing.host, existing.pid) == (member.host, member.pid)
    return same and existing.init is None and member.comm is None


def _are_timings_compatible(
    existing: InitTimings | BootstrapTimings | None, times: InitTimings | BootstrapTimings
) -> bool:
    """Return whether `times` can be the complete form of the torn timings in `existing`, or are the
    same line again.
    """
    if existing is None or existing == times:
        return True
    if existing.whole or (existing.total is not None and existing.total != times.total):
        return False
    return existing.parts.items() <= times.parts.items()
